//! Two releases of a typed state machine, which appends entries to a journal.

use coracle::typed::{ApplyContext, TypedMachine};
use serde::{Deserialize, Serialize};

use crate::shape::millis;

/// The time after which a delayed entry is appended.
const DELAY_MILLIS: u64 = 700;

/// An entry's position in the journal, from 0, and its text.
pub(crate) type Line = (usize, String);

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Entry {
    /// The log index at which it was appended.
    pub(crate) index: u64,
    pub(super) text: String,
    pub(crate) is_delayed: bool,
}

/// The state that both releases have.
#[derive(Default, Deserialize, Serialize)]
struct Book {
    entries: Vec<Entry>,
    /// The delayed entries, each with its deadline in milliseconds.
    delayed: Vec<(u64, String)>,
}

impl Book {
    fn append(&mut self, text: String, context: &ApplyContext) -> Line {
        self.entries.push(Entry { index: context.index().0, text: text.clone(), is_delayed: false });
        (self.entries.len() - 1, text)
    }

    fn append_later(&mut self, text: String, context: &mut ApplyContext) -> Option<Line> {
        self.delayed.push((context.wake_after(millis(DELAY_MILLIS)).as_millis(), text));
        None
    }

    /// Appends the entries that are due, and returns their number.
    fn wake(&mut self, context: &ApplyContext) -> usize {
        let len_before = self.entries.len();
        let due = self.delayed.extract_if(.., |(deadline, _)| *deadline <= context.time().as_millis());
        self.entries.extend(due.map(|(_, text)| Entry { index: context.index().0, text, is_delayed: true }));
        self.entries.len() - len_before
    }
}

#[derive(Default, Deserialize, Serialize)]
pub(crate) struct FirstJournal {
    book: Book,
}

#[derive(Deserialize, Serialize)]
pub(crate) enum FirstCommand {
    Append(String),
    AppendLater(String),
}

impl TypedMachine for FirstJournal {
    type Command = FirstCommand;
    type Reply = Option<Line>;
    type Query = ();
    type Answer = Vec<Entry>;

    fn apply(&mut self, command: FirstCommand, context: &mut ApplyContext) -> Option<Line> {
        match command {
            FirstCommand::Append(text) => Some(self.book.append(text, context)),
            FirstCommand::AppendLater(text) => self.book.append_later(text, context),
        }
    }

    fn query(&self, (): ()) -> Vec<Entry> {
        self.book.entries.clone()
    }

    fn wake(&mut self, context: &mut ApplyContext) {
        self.book.wake(context);
    }
}

#[derive(Default, Deserialize, Serialize)]
pub(crate) struct SecondJournal {
    book: Book,
    /// The number of entries, once the state has been migrated.
    #[serde(default)]
    count: Option<usize>,
}

/// The second release's commands.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Command {
    /// Replies with the new line.
    Append(String),
    /// Appends the entry after a delay, and has no reply.
    AppendLater(String),
    /// Like `Append`, but needs version 2. The position comes from the new field, so a faulty migration shows.
    AppendCounted(String),
}

impl Command {
    pub(crate) fn text(&self) -> &String {
        let (Command::Append(text) | Command::AppendLater(text) | Command::AppendCounted(text)) = self;
        text
    }
}

impl TypedMachine for SecondJournal {
    type Command = Command;
    type Reply = Option<Line>;
    type Query = ();
    type Answer = Vec<Entry>;

    const VERSION: u32 = 2;

    fn apply(&mut self, command: Command, context: &mut ApplyContext) -> Option<Line> {
        let reply = match command {
            Command::Append(text) => Some(self.book.append(text, context)),
            Command::AppendLater(text) => return self.book.append_later(text, context),
            Command::AppendCounted(text) => self.count.zip(Some(self.book.append(text, context).1)),
        };
        self.count = self.count.map(|count| count + 1);
        reply
    }

    fn query(&self, (): ()) -> Vec<Entry> {
        self.book.entries.clone()
    }

    fn wake(&mut self, context: &mut ApplyContext) {
        let appended = self.book.wake(context);
        self.count = self.count.map(|count| count + appended);
    }

    fn command_version(command: &Command) -> u32 {
        if matches!(command, Command::AppendCounted(_)) { 2 } else { 1 }
    }

    fn migrate(&mut self, _: u32) {
        // A repeated migration counts the entries twice.
        self.count = Some(self.count.unwrap_or(0) + self.book.entries.len());
    }
}
