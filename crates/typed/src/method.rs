//! Descriptions of a state machine's commands and queries.

/// A command or query in [`TypedMachine::METHODS`](crate::TypedMachine::METHODS).
///
/// ```
/// use coracle_typed::{Argument, Method};
///
/// const ADD: Method = Method::command("add", &[Argument::new("amount", "u64")], "u64").since(2);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Method {
    /// The variant's serialized name.
    pub name: &'static str,
    /// Whether this is a command, rather than a query.
    pub is_command: bool,
    /// The variant's fields.
    pub arguments: &'static [Argument],
    /// The result's Rust type, for display.
    pub returns: &'static str,
    /// The version that added the command.
    pub since: u32,
    /// Whether the command is refused, but still applied if it is in the log.
    pub is_retired: bool,
    /// The query that counts how many calls of this command could succeed.
    pub waits_for: Option<&'static str>,
    /// The documentation.
    pub docs: &'static str,
}

impl Method {
    /// Describes a command.
    pub const fn command(name: &'static str, arguments: &'static [Argument], returns: &'static str) -> Method {
        Method { name, is_command: true, arguments, returns, since: 1, is_retired: false, waits_for: None, docs: "" }
    }

    /// Describes a query.
    pub const fn query(name: &'static str, arguments: &'static [Argument], returns: &'static str) -> Method {
        Method { is_command: false, ..Method::command(name, arguments, returns) }
    }

    /// Sets the version that added the command. Default: 1.
    #[must_use]
    pub const fn since(self, version: u32) -> Method {
        Method { since: version, ..self }
    }

    /// Marks the command as retired.
    #[must_use]
    pub const fn retired(self) -> Method {
        Method { is_retired: true, ..self }
    }

    /// Names the query that grants this command's [permits](crate::Connection::permit). It receives the command's
    /// arguments of the same names.
    #[must_use]
    pub const fn waiting_for(self, query: &'static str) -> Method {
        Method { waits_for: Some(query), ..self }
    }

    /// Sets the documentation.
    #[must_use]
    pub const fn documented(self, docs: &'static str) -> Method {
        Method { docs, ..self }
    }

    /// Returns the highest version that a call can require.
    pub(crate) fn version_max(&self) -> u32 {
        self.arguments.iter().map(|argument| argument.since).fold(self.since, u32::max)
    }
}

/// A [`Method`]'s argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Argument {
    /// The field's serialized name.
    pub name: &'static str,
    /// The Rust type as written. Members compare it as far as it consists of `Option`, `Vec`, `String` and primitives.
    pub type_name: &'static str,
    /// The version that added the argument.
    pub since: u32,
}

impl Argument {
    /// Describes an argument.
    pub const fn new(name: &'static str, type_name: &'static str) -> Argument {
        Argument { name, type_name, since: 1 }
    }

    /// Sets the version that added the argument, which must be omitted if it is `None`. Default: 1.
    #[must_use]
    pub const fn since(self, version: u32) -> Argument {
        Argument { since: version, ..self }
    }
}
