//! Auto traits that these types had in earlier releases, and that their fields no longer imply.

impl std::panic::UnwindSafe for crate::Presence {}
impl std::panic::RefUnwindSafe for crate::Presence {}
impl std::panic::UnwindSafe for crate::Observer {}
impl std::panic::RefUnwindSafe for crate::Observer {}
