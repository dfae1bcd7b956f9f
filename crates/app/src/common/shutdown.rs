//! Requests to shut down.

use std::{io, thread};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
};

use super::exit::{Failure, Outcome};

/// Shutdown triggers: signals, and EOF on standard input.
pub struct ShutdownRequest {
    terminate: Signal,
    interrupt: Signal,
    input: Option<oneshot::Receiver<()>>,
}

impl ShutdownRequest {
    /// Installs the signal handlers. With `standard_input`, its end is a request too.
    pub fn watch(standard_input: bool) -> Outcome<ShutdownRequest> {
        let listen = |kind| signal(kind).map_err(|error| Failure::io("could not install signal handlers", &error));
        Ok(ShutdownRequest {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            input: if standard_input { Some(watch_input()?) } else { None },
        })
    }

    /// Waits for a request, and returns its source.
    pub async fn wait(&mut self) -> &'static str {
        let input = async {
            match &mut self.input {
                // The thread always drops its sender, so a read error also counts as EOF.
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

/// Watches standard input on a dedicated thread. The thread is never joined, because its read cannot be cancelled.
pub fn watch_input() -> Outcome<oneshot::Receiver<()>> {
    let (closing, closed) = oneshot::channel();
    let thread = thread::Builder::new().name("stdin".to_owned()).spawn(move || {
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        drop(closing);
    });
    thread.map_err(|error| Failure::io("could not watch standard input", &error))?;
    Ok(closed)
}
