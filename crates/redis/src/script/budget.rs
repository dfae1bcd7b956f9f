//! Enforces a script's time, stack and memory limits.

use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant},
};

use mlua::{Error, Lua, Result};

use super::{Limits, TRIAL};
use crate::{data::Failure, resp::Reply};

/// Maximum stack that a run uses. A blocking thread has 2 MiB, and the rest is for the commands that it calls.
const STACK_BYTES_MAX: usize = 1400 << 10;
/// Maximum size of data that is converted without a memory limit.
const SMALL_BYTES: usize = 8 << 10;
/// More than the Lua values for such data take: MessagePack can describe a table with one byte. Only a growing
/// string table can exceed it, and the next allocation then fails.
const SMALL_HEAP_BYTES: usize = 256 * SMALL_BYTES;

/// The current run's remaining [`Limits`].
///
/// Once a run is aborted, every [check](Budget::check) fails. The prelude checks after each error that it catches, so
/// no more of the script runs.
pub(super) struct Budget {
    limits: Cell<Limits>,
    deadline: Cell<Instant>,
    stack_start: Cell<usize>,
    failure: RefCell<Option<Failure>>,
}

impl Budget {
    pub(super) fn new() -> Budget {
        Budget {
            limits: Cell::new(Limits {
                timeout: Duration::ZERO,
                elapsed: Duration::ZERO,
                memory_bytes_max: 0,
                is_trial: false,
            }),
            deadline: Cell::new(Instant::now()),
            stack_start: Cell::new(0),
            failure: RefCell::new(None),
        }
    }

    /// Starts a run. Its time counts from `started`.
    pub(super) fn start(&self, limits: Limits, started: Instant) {
        self.limits.set(limits);
        self.deadline.set(started + limits.timeout.saturating_sub(limits.elapsed));
        self.stack_start.set(stack_position());
    }

    /// Ends a run. Returns the reason why it was aborted, if it was.
    pub(super) fn finish(&self) -> Option<Failure> {
        self.failure.take()
    }

    /// Aborts the run, and returns the error that unwinds it. The first reason is kept.
    pub(super) fn abort(&self, failure: Failure) -> Error {
        self.failure.borrow_mut().get_or_insert(failure);
        aborted()
    }

    /// Aborts the run because it has exceeded a limit.
    pub(super) fn refuse(&self, problem: String) -> Error {
        self.abort(Reply::refusal(format!("ERR {problem}")).into())
    }

    pub(super) fn out_of_memory(&self) -> Error {
        let Limits { memory_bytes_max: max, is_trial, .. } = self.limits.get();
        if is_trial {
            let limit = TRIAL.to_owned();
            let max = max as u64;
            return self.abort(coracle_level::Error::LimitExceeded { limit, max, got: max + 1 }.into());
        }
        self.refuse(format!("script uses too much memory: maximum {max} bytes"))
    }

    pub(super) fn is_aborted(&self) -> bool {
        self.failure.borrow().is_some()
    }

    pub(super) fn is_overdue(&self) -> bool {
        Instant::now() >= self.deadline.get()
    }

    /// Checks the time and the stack.
    pub(super) fn check(&self) -> Result<()> {
        if self.is_aborted() {
            return Err(aborted());
        }
        if self.is_overdue() {
            return Err(self.abort(self.limits.get().timed_out()));
        }
        if stack_position().abs_diff(self.stack_start.get()) > STACK_BYTES_MAX {
            return Err(self.refuse(format!("script nests too deeply: maximum {STACK_BYTES_MAX} bytes of stack")));
        }
        Ok(())
    }

    /// Checks the size of data outside the Lua heap.
    pub(super) fn check_size(&self, bytes: usize) -> Result<()> {
        if bytes > self.limits.get().memory_bytes_max { Err(self.out_of_memory()) } else { Ok(()) }
    }
}

/// Runs `create`, which makes Lua values from `bytes` bytes of data, and runs no Lua code.
///
/// While a memory limit is set, mlua protects each allocation with a call that costs more than a short string. The
/// limit is therefore lifted if it is out of reach.
pub(super) fn allocate<T>(lua: &Lua, bytes: usize, create: impl FnOnce() -> Result<T>) -> Result<T> {
    let limit = lua.set_memory_limit(0)?;
    if bytes > SMALL_BYTES || lua.used_memory() + SMALL_HEAP_BYTES > limit {
        lua.set_memory_limit(limit)?;
    }
    let created = create();
    lua.set_memory_limit(limit)?;
    created
}

fn aborted() -> Error {
    Error::runtime("script aborted")
}

fn stack_position() -> usize {
    let marker = 0_u8;
    (&raw const marker).addr()
}
