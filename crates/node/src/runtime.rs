//! The runtime of a node's event loop, timers and connections.

use std::{future::poll_fn, pin::pin, sync::Arc};

use tokio::runtime::{Builder, Handle, Runtime};

use crate::{
    Node, StartError,
    inbox::{Inbox, Lifecycle},
};

/// Runtime on which nodes run: their event loops, timers and connections. Clones are cheap.
///
/// Work that blocks this runtime delays heartbeats, which can cost a leader its term.
/// Nodes on a runtime of their own are not affected by the rest of the program.
#[derive(Clone, Debug)]
pub struct NodeRuntime {
    handle: Handle,
    /// `None` for a runtime of the caller.
    threads: Option<Arc<Threads>>,
}

/// A runtime whose threads end when it is dropped, also in one of them.
#[derive(Debug)]
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Shuts a node down when it is dropped.
struct ShutDownOnDrop(Arc<Inbox>);

impl Drop for ShutDownOnDrop {
    fn drop(&mut self) {
        self.0.advance(Lifecycle::ShuttingDown);
    }
}

impl NodeRuntime {
    /// Starts a runtime with `threads` threads. They end after all clones are dropped, and all nodes on it have stopped.
    ///
    /// # Errors
    /// Returns an error if the operating system refuses a thread.
    pub fn start(threads: usize) -> Result<NodeRuntime, StartError> {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(threads.max(1)).thread_name("coracle-node").enable_all().build();
        let runtime = runtime.map_err(|source| StartError::Environment { what: "cannot start a runtime", source })?;
        Ok(NodeRuntime { handle: runtime.handle().clone(), threads: Some(Arc::new(Threads(Some(runtime)))) })
    }

    /// Returns whether the current runtime belongs to a test with a paused clock.
    #[doc(hidden)]
    pub fn is_clock_paused() -> bool {
        let (tokio_start, start) = (tokio::time::Instant::now(), std::time::Instant::now());
        while start.elapsed().is_zero() {}
        tokio_start.elapsed().is_zero()
    }

    /// Returns the handle of the runtime.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Runs `work` in the caller's task. Its timers, connections and spawned tasks belong to this runtime.
    pub async fn enter<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            let _entered = self.handle.enter();
            work.as_mut().poll(context)
        })
        .await
    }

    /// Starts a node on this runtime. If the runtime has threads of its own, the node also ends with the caller's runtime: a remaining handle would otherwise keep its port and its store open.
    pub(crate) async fn start_node(
        &self,
        starting: impl Future<Output = Result<Node, StartError>>,
    ) -> Result<Node, StartError> {
        let node = self.enter(starting).await?;
        if self.threads.is_some() {
            let (end, mut stopped) = (ShutDownOnDrop(node.shared.inbox.clone()), node.shared.stopped.clone());
            tokio::spawn(async move {
                let _ = stopped.wait_for(Option::is_some).await;
                drop(end);
            });
        }
        Ok(node)
    }
}

/// Uses a runtime of the caller, which has to run as long as the nodes. It needs timers, and I/O for nodes on sockets.
impl From<Handle> for NodeRuntime {
    fn from(handle: Handle) -> NodeRuntime {
        NodeRuntime { handle, threads: None }
    }
}
