//! Requests to shut down, and tasks that complete their work first.

use std::{
    io::{self, Read},
    thread,
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
    task::JoinHandle,
    time::timeout,
};

use crate::exit::{Failure, Outcome};

/// Time for requests in flight to complete during a shutdown.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(2);

/// Sources of a request to shut down: signals, and the end of standard input.
pub(crate) struct ShutdownRequest {
    terminate: Signal,
    interrupt: Signal,
    input: Option<oneshot::Receiver<()>>,
}

impl ShutdownRequest {
    pub(crate) fn watch(standard_input: bool) -> Outcome<ShutdownRequest> {
        let listen = |kind| signal(kind).map_err(|error| Failure::io("could not listen for signals", &error));
        Ok(ShutdownRequest {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            input: if standard_input { Some(watch_input()?) } else { None },
        })
    }

    /// Waits for a request, and returns its source.
    pub(crate) async fn wait(&mut self) -> &'static str {
        let input = async {
            match &mut self.input {
                // The thread drops its sender in any case, so that an error is the end of the input too.
                Some(closed) => {
                    let _ = closed.await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            () = input => "standard input was closed",
        }
    }
}

/// Watches standard input on a thread of its own. Nothing waits for that thread to end, since its read cannot be cancelled.
pub(crate) fn watch_input() -> Outcome<oneshot::Receiver<()>> {
    let (closing, closed) = oneshot::channel();
    let thread = thread::Builder::new().name("stdin".to_owned()).spawn(move || {
        let mut input = io::stdin().lock();
        let mut ignored = [0; 1024];
        loop {
            match input.read(&mut ignored) {
                Ok(0) => break,
                Err(error) if error.kind() != io::ErrorKind::Interrupted => break,
                Ok(_) | Err(_) => {}
            }
        }
        drop(closing);
    });
    thread.map_err(|error| Failure::io("could not watch standard input", &error))?;
    Ok(closed)
}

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
