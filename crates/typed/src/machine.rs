//! The traits that applications implement.

use std::{error::Error, io::Read};

use serde::{Serialize, de::DeserializeOwned};

use crate::{ApplyContext, Method, tables::failure::is_error};

/// A state machine with typed commands and queries, in memory or in [tables](crate::tables). Wrap it in
/// [`Typed`](crate::Typed) to replicate it.
///
/// The attribute `#[coracle::machine]` implements this trait from ordinary methods.
///
/// Every replica applies the same commands in the same order, so [`apply`](TypedMachine::apply),
/// [`wake`](TypedMachine::wake) and [`migrate`](TypedMachine::migrate) must be deterministic. They may depend only on
/// the state, the command and the context: never on the system clock, randomness or a `HashMap`'s iteration order.
///
/// Values are encoded as MessagePack with field and variant names, so you can add enum variants, and fields that have a
/// `#[serde(default)]`. Every release must decode the commands of all earlier ones: a node that cannot decode a
/// committed command is suspended.
///
/// Types use their human-readable form. Values that round-trip through `serde_json` also do here, including under
/// `tag`, `untagged` and `flatten`, and so do `Some(None)`, `Some(Value::Null)` and maps with any keys. If a double
/// option inside one of those attributes has a `deserialize_with` function, all such options behave as in JSON.
pub trait TypedMachine: Send + 'static {
    /// A request that changes the state.
    type Command: Serialize + DeserializeOwned;
    /// A command's result. Use a `Result` if commands can be invalid.
    type Reply: Serialize + DeserializeOwned;
    /// A request that reads the state.
    type Query: Serialize + DeserializeOwned;
    /// A query's result.
    type Answer: Serialize + DeserializeOwned;

    /// The highest version that this code supports, starting at 1. Raise it when you add a command, change what one
    /// does, or change how a command or the state is serialized, as by adding or removing a field.
    const VERSION: u32 = 1;

    /// The name that identifies the state machine in its data and to remote clients, unless the node's builder sets
    /// another. Empty by default, which leaves it unnamed.
    const NAME: &'static str = "";

    /// The commands and queries, if they are enum variants with named fields, and each reply or answer is a variant
    /// with the same name. JSON calls use this list, and a node stops if its commands contradict another member's.
    const METHODS: &'static [Method] = &[];

    /// Executes a committed command. A panic stops the node.
    fn apply(&mut self, command: Self::Command, context: &mut ApplyContext) -> Self::Reply;

    /// Answers a query. A panic fails only the query, so this must not change the state through a `Cell` or a lock.
    fn query(&self, query: Self::Query) -> Self::Answer;

    /// Handles the deadlines that have passed, which are those up to [`context.time()`](ApplyContext::time).
    /// Request a deadline with [`ApplyContext::wake_after`].
    fn wake(&mut self, context: &mut ApplyContext) {
        let _ = context;
    }

    /// Returns the lowest version that executes `command` exactly as this code does. The cluster rejects the command
    /// until all members support that version.
    ///
    /// The default is [`VERSION`](TypedMachine::VERSION), so upgraded nodes can propose nothing until the upgrade is
    /// complete. Return the old version for unchanged commands to keep them available. A command that uses a new field
    /// has changed, because it would suspend older nodes.
    fn command_version(command: &Self::Command) -> u32 {
        let _ = command;
        Self::VERSION
    }

    /// Returns whether this release refuses `command`, but still applies it if it is in the log.
    fn is_retired(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// Converts the state from the previous version to `version`.
    ///
    /// Each replica calls this once per version from 2 on. A new cluster does so before its first command or query. An
    /// existing one waits for the first command that requires the version, unless it
    /// [migrates early](crate::Typed::migrate_early). From then on, older code can no longer run the group.
    fn migrate(&mut self, version: u32) {
        let _ = version;
    }

    /// Follows each call to [`migrate`](TypedMachine::migrate), with the entry's context. Use it to set a timer that
    /// converts a large state in steps.
    fn migrated(&mut self, version: u32, context: &mut ApplyContext) {
        let _ = (version, context);
    }

    /// Returns whether a reply reports an error, so that its command's changes to [tables](crate::tables) and its
    /// wake-up requests are discarded. A state in memory keeps them.
    ///
    /// The default recognizes an `Err`, also inside a newtype, a `Some`, or an enum variant with one unnamed field.
    fn is_failure(reply: &Self::Reply) -> bool {
        is_error(reply)
    }
}

/// An error from a [`CustomSnapshot`]. Any error converts into it with `?`.
pub type SnapshotError = Box<dyn Error + Send + Sync>;

/// A snapshot encoding that replaces serde's, for
/// [`Typed::with_custom_snapshots`](crate::Typed::with_custom_snapshots).
///
/// `version` is the state's version: the highest that any applied command has required. During a rolling upgrade it is
/// still the old version, and nodes with the old code must be able to load the snapshot.
pub trait CustomSnapshot {
    /// Appends the whole state to `out`.
    ///
    /// # Errors
    /// An error stops the node.
    fn save(&self, version: u32, out: &mut Vec<u8>) -> Result<(), SnapshotError>;

    /// Replaces the state with one that [`save`](CustomSnapshot::save) wrote.
    ///
    /// # Errors
    /// An error stops the node.
    fn load(&mut self, version: u32, snapshot: &mut dyn Read) -> Result<(), SnapshotError>;

    /// Returns a separate machine in the initial state, usually `Self::default()`.
    ///
    /// Each new snapshot is loaded into such a machine before the log is compacted behind it, so it must share no state
    /// with this one. It also lets the replica rebuild its state after a [skip](crate::Typed::skip_entry).
    fn spare(&self) -> Self
    where
        Self: Sized;
}

/// A typed state machine's requests and responses, wherever it keeps its state. Every [`TypedMachine`] implements this
/// trait.
#[diagnostic::on_unimplemented(
    note = "use a type with `#[coracle::machine]` or `impl TypedMachine`, or `TypedExternal<YourState>`"
)]
pub trait Protocol: 'static {
    /// See [`TypedMachine::Command`].
    type Command: Serialize + DeserializeOwned;
    /// See [`TypedMachine::Reply`].
    type Reply: Serialize + DeserializeOwned;
    /// See [`TypedMachine::Query`].
    type Query: Serialize + DeserializeOwned;
    /// See [`TypedMachine::Answer`].
    type Answer: Serialize + DeserializeOwned;

    /// See [`TypedMachine::NAME`].
    const NAME: &'static str = "";
    /// See [`TypedMachine::METHODS`].
    const METHODS: &'static [Method] = &[];

    /// See [`TypedMachine::command_version`].
    fn required_version(command: &Self::Command) -> u32;

    /// See [`TypedMachine::is_retired`].
    fn refuses(command: &Self::Command) -> bool {
        let _ = command;
        false
    }
}

impl<M: TypedMachine> Protocol for M {
    type Command = M::Command;
    type Reply = M::Reply;
    type Query = M::Query;
    type Answer = M::Answer;

    const NAME: &'static str = <M as TypedMachine>::NAME;
    const METHODS: &'static [Method] = <M as TypedMachine>::METHODS;

    fn required_version(command: &M::Command) -> u32 {
        M::command_version(command)
    }

    fn refuses(command: &M::Command) -> bool {
        M::is_retired(command)
    }
}
