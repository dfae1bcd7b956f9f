//! Names from earlier releases. Types are re-exported, because an alias cannot construct or match every type.

use tokio::sync::{broadcast, watch};

#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "use `Node::status` or `Observation::LeaderChanged`")]
pub use crate::observe::status::Leadership;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `BootstrapMode`")]
pub use crate::options::BootstrapMode as FoundingMode;
use crate::{
    handle::Node,
    observe::{event::NodeEvent, status::MemberStatus},
};

impl Node {
    #[doc(hidden)]
    #[deprecated(since = "0.1.2", note = "use `Node::observe`")]
    pub fn events(&self) -> broadcast::Receiver<NodeEvent> {
        self.shared.state.events.subscribe(self.shared.options.events_max)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.2", note = "use `Node::status`, `Node::wait_for_leader` or `Observation::LeaderChanged`")]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.clone()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.2", note = "use `node.status().members`")]
    pub fn members(&self) -> Vec<MemberStatus> {
        self.status().members
    }
}

// Auto traits that these types had in earlier releases, and that their fields no longer imply.
impl std::panic::UnwindSafe for crate::BootstrapControl {}
impl std::panic::RefUnwindSafe for crate::BootstrapControl {}
impl std::panic::UnwindSafe for crate::Reservation {}
impl std::panic::RefUnwindSafe for crate::Reservation {}
impl std::panic::UnwindSafe for crate::Observer {}
impl std::panic::RefUnwindSafe for crate::Observer {}
impl std::panic::UnwindSafe for crate::Observers {}
impl std::panic::RefUnwindSafe for crate::Observers {}
impl std::panic::UnwindSafe for crate::NodeOptions {}
impl std::panic::RefUnwindSafe for crate::NodeOptions {}
impl std::panic::UnwindSafe for crate::GroupOptions {}
impl std::panic::RefUnwindSafe for crate::GroupOptions {}
impl std::panic::UnwindSafe for crate::StartOptions {}
impl std::panic::RefUnwindSafe for crate::StartOptions {}
impl<S: std::panic::UnwindSafe> std::panic::UnwindSafe for crate::External<S> {}
impl<S: std::panic::RefUnwindSafe> std::panic::RefUnwindSafe for crate::External<S> {}
