//! Finds the Redis server that tests run.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
    sync::LazyLock,
};

use crate::skip;

/// Major and minor version of the server, or `None` if it does not start.
static VERSION: LazyLock<Option<(u32, u32)>> = LazyLock::new(|| {
    let output = Command::new(redis_server()).arg("--version").output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let mut numbers = text.split_once(" v=")?.1.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
});

/// Returns the program in `CORACLE_REDIS_SERVER`, the one that `cargo xtask redis` downloaded, or the one on the PATH.
pub fn redis_server() -> PathBuf {
    let downloaded = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/redis/redis-server");
    let named = env::var_os("CORACLE_REDIS_SERVER").map(PathBuf::from);
    named.or(downloaded.is_file().then_some(downloaded)).unwrap_or_else(|| "redis-server".into())
}

/// Returns whether Redis 7 or later is available, and reports a skip if not.
pub fn has_redis() -> bool {
    let is_available = VERSION.is_some_and(|(major, _)| major >= 7);
    if !is_available {
        skip("redis", "install redis-server 7 or later, or set CORACLE_REDIS_SERVER");
    }
    is_available
}

/// Returns whether Redis 7.0, the reference for replies, is available, and reports a skip if not.
pub fn has_redis_7_0() -> bool {
    let is_available = *VERSION == Some((7, 0));
    if !is_available && has_redis() {
        skip("redis-7.0", "other versions reply differently; set CORACLE_REDIS_SERVER");
    }
    is_available
}
