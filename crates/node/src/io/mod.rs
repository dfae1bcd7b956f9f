//! Storage access: the threads that write the log and run the state machine, and the store's identity.

pub(crate) mod disk_reserve;
pub(crate) mod external;
pub(crate) mod identity;
pub(crate) mod log_thread;
pub(crate) mod long_queries;
pub(crate) mod pool;
pub(crate) mod resources;
pub(crate) mod storage;
pub(crate) mod workers;
