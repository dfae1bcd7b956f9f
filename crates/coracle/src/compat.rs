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

impl<S: crate::typed::TypedExternalState> crate::typed::TypedExternal<S> {
    #[doc(hidden)]
    #[deprecated(since = "0.1.3", note = "use `TypedExternal::new`, whose error also works with `?` under anyhow")]
    pub async fn open(state: S) -> Result<Self, crate::ExternalError> {
        Self::new(state).await.map_err(|error| error.0)
    }
}
