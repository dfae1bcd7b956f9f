//! Names from earlier releases. They are re-exports, because a type alias cannot construct or match every type.

#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `BootstrapMode`")]
pub use crate::BootstrapMode as FoundingMode;
use crate::StateEngine;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "use `Node::status` or `Observation::LeaderChanged`")]
pub use coracle_node::Leadership;

impl StateEngine {
    #[doc(hidden)]
    #[deprecated(since = "0.1.2", note = "renamed to `StateEngine::Disk`")]
    pub const DISK: StateEngine = StateEngine::Disk;
}
