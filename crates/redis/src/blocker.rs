//! Lets a procedure's thread wait for the store, even while the runtime shuts down.

use std::{
    future::{pending, poll_fn},
    pin::pin,
    sync::{Arc, OnceLock},
    task::{Poll, Waker},
};

use coracle_level::{Error, Result};
use parking_lot::Mutex;
use tokio::{runtime::Handle, task::AbortHandle};

/// Blocks a thread on requests to the store.
///
/// [`Handle::block_on`] alone would panic at the next timer once the runtime has shut down. A runtime drops its tasks
/// before it stops its timers, so an idle task serves as the warning.
pub(crate) struct Blocker {
    runtime: Handle,
    /// Spawned on first use, because most procedures never block.
    sentinel: OnceLock<(AbortHandle, Arc<Mutex<Shutdown>>)>,
}

#[derive(Default)]
struct Shutdown {
    has_begun: bool,
    waiting: Option<Waker>,
}

struct Sentinel(Arc<Mutex<Shutdown>>);

impl Blocker {
    /// Must be called within a tokio runtime.
    pub(crate) fn new() -> Blocker {
        Blocker { runtime: Handle::current(), sentinel: OnceLock::new() }
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    pub(crate) fn block_on<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let (_, shutdown) = self.sentinel.get_or_init(|| self.spawn_sentinel());
        let mut request = pin!(request);
        self.runtime.block_on(poll_fn(|context| {
            // The lock delays the shutdown until this poll is over.
            let mut shutdown = shutdown.lock();
            if shutdown.has_begun {
                return Poll::Ready(Err(Error::Closed));
            }
            shutdown.waiting = Some(context.waker().clone());
            request.as_mut().poll(context)
        }))
    }

    fn spawn_sentinel(&self) -> (AbortHandle, Arc<Mutex<Shutdown>>) {
        let shutdown = Arc::<Mutex<Shutdown>>::default();
        let sentinel = Sentinel(shutdown.clone());
        let task = self.runtime.spawn(async move {
            let _sentinel = sentinel;
            pending::<()>().await;
        });
        (task.abort_handle(), shutdown)
    }
}

impl Drop for Blocker {
    fn drop(&mut self) {
        if let Some((task, _)) = self.sentinel.get() {
            task.abort();
        }
    }
}

impl Drop for Sentinel {
    fn drop(&mut self) {
        let mut shutdown = self.0.lock();
        shutdown.has_begun = true;
        if let Some(waiting) = shutdown.waiting.take() {
            waiting.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread, time::Duration};

    use tokio::{runtime::Builder, time::sleep};

    use super::*;

    #[test]
    fn requests_fail_without_a_panic_once_the_runtime_shuts_down() {
        for mut builder in [Builder::new_current_thread(), Builder::new_multi_thread()] {
            let runtime = builder.enable_time().build().unwrap();
            let [early, late] = runtime.block_on(async { [Blocker::new(), Blocker::new()] });
            let (waiting, is_waiting) = mpsc::channel();
            let request = move || {
                let waiting = waiting.clone();
                async move {
                    waiting.send(()).unwrap();
                    sleep(Duration::from_secs(3600)).await;
                    Ok(())
                }
            };
            let requests = thread::spawn(move || [early.block_on(request()), late.block_on(request())]);
            is_waiting.recv().unwrap();
            drop(runtime);
            assert!(requests.join().unwrap().iter().all(Result::is_err));
        }
    }
}
