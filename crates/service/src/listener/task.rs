//! A task that serves a port and drains it on shutdown.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::{sync::oneshot, task::JoinHandle, time::timeout};

/// Time for requests in flight to complete during a shutdown.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(2);

/// Task that serves clients until it is stopped.
pub(crate) struct ServingTask {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl ServingTask {
    /// Starts the future that `serve` returns. Its argument is ready when the task has to complete its requests in flight.
    pub(crate) fn start<F>(serve: impl FnOnce(BoxFuture<'static, ()>) -> F) -> ServingTask
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (stop, stopped) = oneshot::channel::<()>();
        let stopped = async move {
            // A dropped sender means the same as a message.
            let _ = stopped.await;
        };
        ServingTask { stop, task: tokio::spawn(serve(Box::pin(stopped))) }
    }

    /// Waits until the task ends on its own, and returns the reason.
    pub(crate) async fn ended(&mut self) -> String {
        match (&mut self.task).await {
            Ok(()) => "it returned".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    /// Stops the task, and waits until its requests in flight are complete. Aborts those that take too long.
    pub(crate) async fn stop(self) {
        let ServingTask { stop, mut task } = self;
        // An error means that the task has already ended.
        let _ = stop.send(());
        if !task.is_finished() && timeout(COMPLETION_TIMEOUT, &mut task).await.is_err() {
            tracing::warn!("aborted clients' requests that were not complete in time");
            task.abort();
        }
    }
}
