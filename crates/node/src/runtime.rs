//! The runtime for a node's event loop, timers and connections.

use std::{future::poll_fn, pin::pin, sync::Arc};

use tokio::runtime::{Builder, Handle, Runtime};

use crate::{clock, error::StartError};

/// The tokio runtime that runs nodes' event loops, timers and connections. Cloning is cheap.
///
/// Blocking this runtime delays heartbeats and can trigger an election.
/// A dedicated runtime isolates the nodes from the rest of the application.
#[derive(Clone, Debug)]
pub struct NodeRuntime {
    handle: Handle,
    /// `None` if the caller owns the runtime.
    threads: Option<Arc<Threads>>,
}

/// Shuts the runtime down on drop, even from one of its own threads.
#[derive(Debug)]
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl NodeRuntime {
    /// Starts a dedicated runtime with `threads` threads. They exit once every clone is dropped and all its nodes have
    /// stopped.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn start(threads: usize) -> Result<NodeRuntime, StartError> {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(threads.max(1)).thread_name("coracle-node").enable_all().build();
        let runtime = runtime.map_err(|source| StartError::Environment { what: "cannot start a runtime", source })?;
        Ok(NodeRuntime { handle: runtime.handle().clone(), threads: Some(Arc::new(Threads(Some(runtime)))) })
    }

    /// Returns whether the current runtime belongs to a test with a paused clock.
    pub fn is_clock_paused() -> bool {
        clock::is_paused()
    }

    /// Blocks a storage thread until `future` completes. A paused clock keeps advancing in the meantime.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        clock::block_on(&self.handle, future)
    }

    /// Returns whether the runtime has its own threads.
    pub(crate) fn is_dedicated(&self) -> bool {
        self.threads.is_some()
    }

    /// Returns the runtime's handle.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Runs `work` in the calling task, but registers its timers, connections and spawned tasks with this runtime.
    pub async fn enter<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            let _entered = self.handle.enter();
            work.as_mut().poll(context)
        })
        .await
    }
}

/// Uses an existing runtime, which must outlive its nodes. It needs time enabled, and I/O too for socket transports.
impl From<Handle> for NodeRuntime {
    fn from(handle: Handle) -> NodeRuntime {
        NodeRuntime { handle, threads: None }
    }
}
