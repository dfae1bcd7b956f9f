//! Auto traits that these types had in earlier releases, and that their fields no longer imply.

impl std::panic::UnwindSafe for crate::MemoryStore {}
impl std::panic::RefUnwindSafe for crate::MemoryStore {}
