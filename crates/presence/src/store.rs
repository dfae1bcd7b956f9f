//! A handle to the store that a cluster's processes share.

use std::{fmt, sync::Arc};

use crate::session::Backend;

/// The store that a cluster's processes share. Clones refer to the same store.
#[derive(Clone)]
pub struct Store {
    pub(crate) backend: Arc<dyn Backend>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").finish_non_exhaustive()
    }
}

impl Store {
    /// Returns a new in-memory store, for tests.
    #[cfg(feature = "memory")]
    pub fn in_memory() -> Store {
        Store { backend: Arc::new(crate::memory_store::MemoryStore::new()) }
    }

    /// Returns a Redis store for a URL such as `redis://:password@host:6379/0`, `rediss://host` or
    /// `redis+unix:///run/redis.sock`. It connects on first use.
    ///
    /// # Errors
    /// [`Error::InvalidOptions`](crate::Error::InvalidOptions) if the URL is invalid.
    #[cfg(feature = "redis")]
    pub fn redis(url: &str) -> crate::Result<Store> {
        // The library's error omits the URL, which may contain a password.
        let invalid = |error: redis::RedisError| crate::Error::InvalidOptions(format!("the URL of Redis: {error}"));
        redis::Client::open(url).map(Store::from_redis_client).map_err(invalid)
    }

    /// Returns a Redis store that uses an existing client. Each process opens its own connection.
    #[cfg(feature = "redis")]
    pub fn from_redis_client(client: redis::Client) -> Store {
        Store { backend: Arc::new(crate::redis_store::RedisStore::new(client)) }
    }

    /// Returns a store backed by a Coracle database, in the `presence` sublevel.
    #[cfg(feature = "level")]
    pub fn level(db: &coracle_level::Level) -> Store {
        Store { backend: Arc::new(crate::level_store::LevelStore(db.kv().clone())) }
    }
}
