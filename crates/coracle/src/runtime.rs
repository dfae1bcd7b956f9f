//! The runtime on which nodes run by default.

use coracle_node::{NodeRuntime, StartError};
use tokio::runtime::Handle;

/// Starts a dedicated runtime. In a test with a paused clock, returns the current runtime instead, because that clock
/// jumps to the next timeout as soon as its runtime waits for another thread.
pub(crate) fn start(threads: usize) -> Result<NodeRuntime, StartError> {
    if NodeRuntime::is_clock_paused() { Ok(Handle::current().into()) } else { NodeRuntime::start(threads) }
}
