//! Auto traits that these types had in earlier releases, and that their fields no longer imply.

impl std::panic::UnwindSafe for crate::ReplicaOptions {}
impl std::panic::RefUnwindSafe for crate::ReplicaOptions {}
impl std::panic::UnwindSafe for crate::Replica {}
impl std::panic::RefUnwindSafe for crate::Replica {}
