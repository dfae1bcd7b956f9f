//! The task behind a port.

use std::{future::pending, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{
    sync::oneshot,
    task::{JoinError, JoinSet},
    time::timeout,
};

/// Default time that requests in flight get to finish during a shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A task that serves clients until it is stopped. Dropping it aborts the task.
pub(crate) struct ServingTask {
    stop: oneshot::Sender<()>,
    task: JoinSet<()>,
    drain_timeout: Duration,
}

impl ServingTask {
    /// Spawns the future that `serve` returns. Its argument completes when the task should drain its connections.
    pub(crate) fn start<F>(serve: impl FnOnce(BoxFuture<'static, ()>) -> F) -> ServingTask
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let ((stop, stopped), mut task) = (oneshot::channel(), JoinSet::new());
        task.spawn(serve(stopped.map(drop).boxed()));
        ServingTask { stop, task, drain_timeout: DRAIN_TIMEOUT }
    }

    /// Sets the time that requests in flight get to finish during a shutdown.
    pub(crate) fn drain_timeout(self, drain_timeout: Duration) -> ServingTask {
        ServingTask { drain_timeout, ..self }
    }

    /// Waits until the task panics or its runtime shuts down.
    pub(crate) async fn failed(&mut self) -> JoinError {
        match self.task.join_next().await {
            Some(Err(error)) => error,
            _ => pending().await,
        }
    }

    /// Drains the connections, and aborts those that take too long.
    pub(crate) async fn stop(self) {
        let ServingTask { stop, mut task, drain_timeout } = self;
        drop(stop);
        if timeout(drain_timeout, task.join_next()).await.is_err() {
            tracing::warn!("aborted client requests that did not finish within the shutdown timeout");
            task.shutdown().await;
        }
    }
}
