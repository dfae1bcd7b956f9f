//! The process's async runtime.

use std::{future::pending, io, thread};

use tokio::runtime::Builder;

/// Runs a command on the calling thread, and its tasks on `threads` others, by default one for each core.
///
/// Does not wait for the tasks at the end: blocked threads, such as a reader of standard input, must not delay the
/// exit.
///
/// # Errors
/// Returns an error if the operating system refuses a thread or a file descriptor.
pub fn block_on<T>(threads: Option<usize>, command: impl Future<Output = T>) -> io::Result<T> {
    if threads == Some(1) {
        // This scheduler does no work stealing, so each wake-up is cheaper.
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        // The command may block, for example on its output, but the node's timers and connections must keep running.
        thread::Builder::new().name("coracle-node".to_owned()).spawn(move || runtime.block_on(pending::<()>()))?;
        return Ok(handle.block_on(command));
    }
    let mut builder = Builder::new_multi_thread();
    if let Some(threads) = threads {
        builder.worker_threads(threads);
    }
    let runtime = builder.enable_all().build()?;
    let outcome = runtime.block_on(command);
    runtime.shutdown_background();
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use tokio::runtime::Handle;

    use super::*;

    #[test]
    fn tasks_and_timers_continue_while_the_command_blocks() {
        for threads in [1, 2] {
            let command = async {
                let (sender, receiver) = mpsc::channel();
                tokio::spawn(async move {
                    let _ = tokio::time::timeout(Duration::from_millis(1), pending::<()>()).await;
                    sender.send(Handle::current().metrics().num_workers())
                });
                receiver.recv_timeout(Duration::from_secs(60))
            };
            assert_eq!(block_on(Some(threads), command).unwrap(), Ok(threads));
        }
    }
}
