//! Auto traits that these types had in earlier releases, and that their fields no longer imply.

impl std::panic::RefUnwindSafe for crate::LogLimit {}
impl std::panic::RefUnwindSafe for crate::links::Link {}
impl std::panic::UnwindSafe for crate::links::Peers {}
impl std::panic::RefUnwindSafe for crate::links::Peers {}
impl std::panic::RefUnwindSafe for crate::PeerTable {}
