//! Auto traits that these types had in earlier releases, and that their fields no longer imply.

impl std::panic::UnwindSafe for crate::MemoryNetwork {}
impl std::panic::RefUnwindSafe for crate::MemoryNetwork {}
impl std::panic::UnwindSafe for crate::MemoryTransport {}
impl std::panic::RefUnwindSafe for crate::MemoryTransport {}
