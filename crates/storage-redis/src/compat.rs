//! Auto traits that these types had in earlier releases, and that their fields no longer imply.

impl std::panic::UnwindSafe for crate::RedisStore {}
impl std::panic::RefUnwindSafe for crate::RedisStore {}
