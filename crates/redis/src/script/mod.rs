//! Lua scripts and functions: a sandbox around Lua 5.1, with Redis's libraries.
//!
//! The sandbox knows no commands. A script reaches them through its [`Host`].
//!
//! Redis patches Lua against hostile scripts, but `lua-src` includes only the fix for CVE-2014-5461, so a prelude
//! replaces those patches. Lua 5.1 is unmaintained, so each new fix in Redis needs a row here:
//!
//! | Risk | Defense |
//! |---|---|
//! | Modified globals (CVE-2022-24735, CVE-2022-24736) | Read-only proxies |
//! | Bytecode | The parser reads a space first, so it expects text |
//! | A collected chunk name (CVE-2025-49844) | Scripts cannot load code, and the name stays on the stack |
//! | Finalizers and environments (CVE-2024-46981, CVE-2025-46818) | No `newproxy`, `getfenv` or `setfenv` |
//! | Overflow in `unpack` (CVE-2025-46817) | A range check |
//! | Overflow in the lexer (CVE-2025-46819) | At most 1 MiB of source |
//! | Overflows in `cjson`, `cmsgpack`, `bit` and `struct` | Rust implementations |
//!
//! A hook checks the time and the stack, but only between instructions, so slow library functions are wrapped or
//! replaced. The pattern matcher is ours because Lua's cannot be interrupted, and the JSON parser because it must
//! accept invalid UTF-8 and report Redis's errors. An `xpcall` handler runs after the stack has unwound, because the
//! hook is disabled until then.
//!
//! The collector runs whole cycles, because incremental steps cannot keep up with large strings. A script reruns if it
//! outgrows its first 16 MiB, or passes a command over 7,900 words, which needs a wrapper that can lose line numbers.

mod budget;
mod cache;
mod header;
mod library;
mod sandbox;
#[cfg(test)]
mod tests;
mod values;

use std::{
    fmt,
    time::{Duration, Instant},
};

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(crate) use self::{
    cache::{LocalCache, Owner},
    header::ScriptFlags,
    sandbox::{Call, FunctionInfo, Kind, Sandbox},
};
use crate::{
    data::{Db, Failure, Result},
    resp::Reply,
};

/// Maximum script or library size, which equals the store's default value limit.
pub(crate) const SOURCE_BYTES_MAX: usize = 1 << 20;

/// A node's settings and state for scripts.
#[derive(Debug)]
pub(crate) struct Scripts {
    pub(crate) is_enabled: bool,
    pub(crate) limits: Limits,
    pub(crate) local: LocalCache,
}

impl Scripts {
    pub(crate) fn new(is_enabled: bool) -> Scripts {
        let limits = Limits {
            timeout: Duration::from_secs(5),
            elapsed: Duration::ZERO,
            memory_bytes_max: 128 << 20,
            is_trial: false,
        };
        Scripts { is_enabled, limits, local: LocalCache::default() }
    }

    /// Returns the limits for a procedure's next scripting command, or fails if it must not start.
    pub(crate) fn admit(&self, db: &mut Db<'_>) -> Result<Limits> {
        self.check_enabled()?;
        let elapsed = db.scripts_started.get_or_insert_with(Instant::now).elapsed();
        let memory_bytes_max = db.script_heap.unwrap_or(TRIAL_BYTES);
        let is_trial = memory_bytes_max < self.limits.memory_bytes_max;
        let limits = Limits { elapsed, memory_bytes_max, is_trial, ..self.limits };
        if limits.elapsed > limits.timeout { Err(limits.timed_out()) } else { Ok(limits) }
    }

    /// Fails if the operator has disabled scripting. The leader checks this too, because it runs other nodes' scripts.
    pub(crate) fn check_enabled(&self) -> std::result::Result<(), Reply> {
        if self.is_enabled { Ok(()) } else { Err(Reply::error("ERR scripting is disabled on this server")) }
    }
}

/// The heap with which a script is tried first. It needs no reservation, because only a few threads run scripts.
const TRIAL_BYTES: usize = 16 << 20;
/// The limit's name when a script outgrows that heap.
pub(crate) const TRIAL: &str = "script trial memory";

/// The budget of one run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) timeout: Duration,
    /// The part of `timeout` that earlier scripts in the same procedure have used.
    pub(crate) elapsed: Duration,
    /// Maximum size for the Lua heap, and for each reply, request or encoding that is built from it.
    pub(crate) memory_bytes_max: usize,
    /// Whether exceeding that size fails the procedure with [`TRIAL`], after which it runs again with a larger heap.
    pub(crate) is_trial: bool,
}

impl Limits {
    fn timed_out(self) -> Failure {
        Reply::refusal(format!("ERR script timed out after {} ms", self.timeout.as_millis())).into()
    }
}

/// The commands that a script can call.
pub(crate) trait Host {
    /// Executes a command. A script can catch an error reply, whereas a failure aborts it.
    fn call(&mut self, request: &[Bytes]) -> Result<Reply>;

    /// Returns whether the user may execute a command, or the error for an invalid request.
    fn permits(&self, request: &[Bytes]) -> std::result::Result<bool, Reply>;
}

/// The SHA-1 digest that identifies a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Digest(pub(crate) [u8; 20]);

impl Digest {
    pub(crate) fn of(bytes: &[u8]) -> Digest {
        let mut out = [0; 20];
        out.copy_from_slice(digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes).as_ref());
        Digest(out)
    }

    /// Parses 40 hexadecimal digits in either case.
    pub(crate) fn parse(text: &[u8]) -> Option<Digest> {
        let mut out = [0; 20];
        hex::decode_to_slice(text, &mut out).ok().map(|()| Digest(out))
    }

    /// Returns the first 64 bits.
    pub(crate) fn short(self) -> u64 {
        self.0.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}
