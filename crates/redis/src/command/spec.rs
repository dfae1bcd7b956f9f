//! Command metadata.

use bytes::Bytes;

use super::{Arguments, Outcome, Services, subcommand::Subcommand};
use crate::{data::Db, number, resp::Reply};

/// A command, with its name in lower case.
#[derive(Clone, Copy)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    /// Number of words, including the name. A negative number is a minimum.
    pub(crate) arity: i8,
    pub(super) flags: u8,
    pub(crate) keys: Keys,
    pub(crate) run: Run,
    /// Checked before the command runs, so that `MULTI` does not queue an invalid subcommand.
    pub(crate) subcommands: &'static [Subcommand],
}

/// Command flags.
#[derive(Clone, Copy)]
pub(crate) struct Flags(u8);

impl Flags {
    /// The command changes keys.
    pub(crate) const WRITE: Flags = Flags(1);
    /// The command may write, although Redis does not count it as a write command, such as `EVAL` or `PUBLISH`.
    pub(crate) const MAY_WRITE: Flags = Flags(2);
    /// The command may return [`Failure::Blocked`](crate::data::Failure::Blocked).
    pub(crate) const BLOCKING: Flags = Flags(4);
    /// Scripts cannot call the command.
    pub(crate) const NO_SCRIPT: Flags = Flags(8);
    /// The command runs Lua, and so never runs on the runtime's thread.
    pub(crate) const SCRIPTING: Flags = Flags(16);
    /// Only the node itself can send the command.
    pub(crate) const INTERNAL: Flags = Flags(32);
}

/// A command's handler.
#[derive(Clone, Copy)]
pub(crate) enum Run {
    /// The reply depends on no state.
    Constant(fn(Arguments<'_>) -> Result<Reply, Reply>),
    Data(DataFunction),
    Serviced(ServicedFunction),
    /// The connection executes the command, once no other is in flight.
    Connection(Group),
}

type DataFunction = fn(&mut Db<'_>, Arguments<'_>) -> Outcome;
type ServicedFunction = fn(&mut Db<'_>, &Services, Arguments<'_>) -> Outcome;

/// The part of a connection that executes a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Group {
    Server,
    Session,
    Subscription,
    Transaction,
}

/// The key positions in a request. The command name is at position 0.
#[derive(Clone, Copy)]
pub(crate) enum Keys {
    None,
    /// The first and the last position, and the step. A negative position counts from the end.
    Range(i8, i8, i8),
    /// The word at this position is the number of keys that follow it.
    Counted(u8),
    /// A key, followed by a number of further keys.
    OneAndCounted,
    /// The positions depend on the options. The range covers the keys that are always present.
    Found((i8, i8, i8), fn(&[Bytes]) -> Vec<usize>),
}

impl Keys {
    pub(crate) const ONE: Keys = Keys::Range(1, 1, 1);
    pub(crate) const TWO: Keys = Keys::Range(1, 2, 1);
    pub(crate) const ALL: Keys = Keys::Range(1, -1, 1);
    pub(crate) const BUT_LAST: Keys = Keys::Range(1, -2, 1);

    /// Returns the key positions in a request, or `None` if its `numkeys` is invalid.
    pub(crate) fn positions(self, request: &[Bytes]) -> Option<Vec<usize>> {
        let counted = |at: usize| {
            let end = usize::try_from(number::integer(request.get(at)?)?).ok()?.checked_add(at + 1)?;
            (end <= request.len()).then_some(at + 1..end)
        };
        Some(match self {
            Keys::None => Vec::new(),
            Keys::Range(first, last, step) => {
                let end = usize::try_from(last + 1).ok().filter(|_| last >= 0);
                let end = end.unwrap_or((request.len() + 1).saturating_sub(last.unsigned_abs().into()));
                (first.unsigned_abs().into()..end.min(request.len())).step_by(step.unsigned_abs().into()).collect()
            }
            Keys::Counted(at) => counted(at.into())?.collect(),
            Keys::OneAndCounted => [1].into_iter().chain(counted(2)?).collect(),
            Keys::Found(_, find) => find(request),
        })
    }
}

impl Spec {
    pub(super) const fn read(name: &'static str, arity: i8, keys: Keys, run: DataFunction) -> Spec {
        Spec { name, arity, flags: 0, keys, run: Run::Data(run), subcommands: &[] }
    }

    pub(super) const fn write(name: &'static str, arity: i8, keys: Keys, run: DataFunction) -> Spec {
        Spec::read(name, arity, keys, run).with(Flags::WRITE)
    }

    /// Describes a command that also needs the node's [`Services`]. Unless flags say otherwise, it only reads.
    pub(super) const fn serviced(name: &'static str, arity: i8, keys: Keys, run: ServicedFunction) -> Spec {
        Spec { name, arity, flags: 0, keys, run: Run::Serviced(run), subcommands: &[] }
    }

    pub(super) const fn constant(
        name: &'static str,
        arity: i8,
        run: fn(Arguments<'_>) -> Result<Reply, Reply>,
    ) -> Spec {
        Spec { name, arity, flags: 0, keys: Keys::None, run: Run::Constant(run), subcommands: &[] }
    }

    pub(super) const fn connection(name: &'static str, arity: i8, group: Group) -> Spec {
        Spec { name, arity, flags: Flags::NO_SCRIPT.0, keys: Keys::None, run: Run::Connection(group), subcommands: &[] }
    }

    pub(super) const fn with(self, flag: Flags) -> Spec {
        Spec { flags: self.flags | flag.0, ..self }
    }

    pub(super) const fn with_subcommands(self, subcommands: &'static [Subcommand]) -> Spec {
        Spec { subcommands, ..self }
    }

    pub(crate) fn has(&self, flag: Flags) -> bool {
        self.flags & flag.0 != 0
    }

    pub(crate) fn may_write(&self) -> bool {
        self.has(Flags::WRITE) || self.has(Flags::MAY_WRITE)
    }
}
