//! Right and wrong releases of a typed state machine, which writes lines into a notebook.
//!
//! A line consists of the initial state's heading, a command's text, and its note if it has one. It therefore changes
//! if a release rewrites the history, or drops a field of the state or of a command.

use std::collections::BTreeMap;

use coracle::typed::{ApplyContext, TypedMachine};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::application::journal::Line;

/// A build of the application. Each passes its own name as the heading of the initial state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Release {
    #[default]
    First,
    /// Differs from the first one only in its initial state.
    Reheaded,
    /// Adds notes, in version 2.
    Noted,
    /// Removes a field from the state and one from the command, in version 3. It reads the data of all others.
    Last,
    /// Wrong: adds notes without raising the version.
    Unversioned,
    /// Wrong: renames a field of the state and one of the command, and gives both a default.
    Renamed,
}

impl Release {
    pub(crate) const RIGHT: [Release; 4] = [Release::First, Release::Reheaded, Release::Noted, Release::Last];
    pub(crate) const WRONG: [Release; 2] = [Release::Unversioned, Release::Renamed];

    pub(crate) fn version(self) -> u32 {
        match self {
            Release::First | Release::Reheaded | Release::Unversioned | Release::Renamed => 1,
            Release::Noted => 2,
            Release::Last => 3,
        }
    }

    pub(crate) fn heading(self) -> String {
        format!("{self:?}: ")
    }
}

/// Any release's state machine.
pub(super) trait Notebook:
    TypedMachine<Reply = Line, Query = (), Answer = Vec<Line>> + Serialize + DeserializeOwned
{
    fn new(heading: String) -> Self;

    /// Returns the command, unless this release has no notes.
    fn command(text: String, note: Option<String>) -> Option<Self::Command>;
}

type Notes = BTreeMap<usize, String>;

fn line(heading: &str, texts: &[String], notes: &Notes, position: usize) -> Line {
    (position, format!("{heading}{}{}", texts[position], notes.get(&position).map_or("", String::as_str)))
}

fn lines(heading: &str, texts: &[String], notes: &Notes) -> Vec<Line> {
    (0..texts.len()).map(|position| line(heading, texts, notes, position)).collect()
}

fn write(heading: &str, texts: &mut Vec<String>, notes: &mut Notes, text: String, note: Option<String>) -> Line {
    let position = texts.len();
    texts.push(text);
    notes.extend(note.map(|note| (position, note)));
    line(heading, texts, notes, position)
}

/// The value of the fields that the last release removes. It is not empty, so that its removal looks like a loss.
fn ink() -> String {
    "blue".to_owned()
}

#[derive(Deserialize, Serialize)]
pub(super) struct Plain {
    heading: String,
    texts: Vec<String>,
    #[serde(default = "ink")]
    ink: String,
}

#[derive(Deserialize, Serialize)]
pub(super) struct PlainCommand {
    text: String,
    #[serde(default = "ink")]
    ink: String,
}

impl TypedMachine for Plain {
    type Command = PlainCommand;
    type Reply = Line;
    type Query = ();
    type Answer = Vec<Line>;

    fn apply(&mut self, command: PlainCommand, _: &mut ApplyContext) -> Line {
        write(&self.heading, &mut self.texts, &mut Notes::new(), command.text, None)
    }

    fn query(&self, (): ()) -> Vec<Line> {
        lines(&self.heading, &self.texts, &Notes::new())
    }
}

impl Notebook for Plain {
    fn new(heading: String) -> Plain {
        Plain { heading, texts: Vec::new(), ink: ink() }
    }

    fn command(text: String, note: Option<String>) -> Option<PlainCommand> {
        note.is_none().then(|| PlainCommand { text, ink: ink() })
    }
}

#[derive(Deserialize, Serialize)]
pub(super) struct Noted<const VERSION: u32> {
    heading: String,
    texts: Vec<String>,
    #[serde(default = "ink")]
    ink: String,
    #[serde(default)]
    notes: Notes,
}

#[derive(Deserialize, Serialize)]
pub(super) struct NotedCommand {
    text: String,
    #[serde(default = "ink")]
    ink: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

impl<const VERSION: u32> TypedMachine for Noted<VERSION> {
    type Command = NotedCommand;
    type Reply = Line;
    type Query = ();
    type Answer = Vec<Line>;

    const VERSION: u32 = VERSION;

    fn apply(&mut self, command: NotedCommand, _: &mut ApplyContext) -> Line {
        write(&self.heading, &mut self.texts, &mut self.notes, command.text, command.note)
    }

    fn query(&self, (): ()) -> Vec<Line> {
        lines(&self.heading, &self.texts, &self.notes)
    }

    fn command_version(command: &NotedCommand) -> u32 {
        if command.note.is_some() { VERSION } else { 1 }
    }
}

impl<const VERSION: u32> Notebook for Noted<VERSION> {
    fn new(heading: String) -> Noted<VERSION> {
        Noted { heading, texts: Vec::new(), ink: ink(), notes: Notes::new() }
    }

    fn command(text: String, note: Option<String>) -> Option<NotedCommand> {
        Some(NotedCommand { text, ink: ink(), note })
    }
}

#[derive(Deserialize, Serialize)]
pub(super) struct Last {
    heading: String,
    #[serde(alias = "pages")]
    texts: Vec<String>,
    // Otherwise, skipping the second release would remove one field and add another at once.
    #[serde(default, skip_serializing_if = "Notes::is_empty")]
    notes: Notes,
}

#[derive(Deserialize, Serialize)]
pub(super) struct LastCommand {
    #[serde(alias = "words")]
    text: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

impl TypedMachine for Last {
    type Command = LastCommand;
    type Reply = Line;
    type Query = ();
    type Answer = Vec<Line>;

    const VERSION: u32 = 3;

    fn apply(&mut self, command: LastCommand, _: &mut ApplyContext) -> Line {
        write(&self.heading, &mut self.texts, &mut self.notes, command.text, command.note)
    }

    fn query(&self, (): ()) -> Vec<Line> {
        lines(&self.heading, &self.texts, &self.notes)
    }

    fn command_version(command: &LastCommand) -> u32 {
        if command.note.is_some() { 2 } else { 1 }
    }
}

impl Notebook for Last {
    fn new(heading: String) -> Last {
        Last { heading, texts: Vec::new(), notes: Notes::new() }
    }

    fn command(text: String, note: Option<String>) -> Option<LastCommand> {
        Some(LastCommand { text, note })
    }
}

#[derive(Deserialize, Serialize)]
pub(super) struct Renamed {
    heading: String,
    #[serde(default)]
    pages: Vec<String>,
    #[serde(default = "ink")]
    ink: String,
}

#[derive(Deserialize, Serialize)]
pub(super) struct RenamedCommand {
    #[serde(default)]
    words: String,
    #[serde(default = "ink")]
    ink: String,
}

impl TypedMachine for Renamed {
    type Command = RenamedCommand;
    type Reply = Line;
    type Query = ();
    type Answer = Vec<Line>;

    fn apply(&mut self, command: RenamedCommand, _: &mut ApplyContext) -> Line {
        write(&self.heading, &mut self.pages, &mut Notes::new(), command.words, None)
    }

    fn query(&self, (): ()) -> Vec<Line> {
        lines(&self.heading, &self.pages, &Notes::new())
    }
}

impl Notebook for Renamed {
    fn new(heading: String) -> Renamed {
        Renamed { heading, pages: Vec::new(), ink: ink() }
    }

    fn command(words: String, note: Option<String>) -> Option<RenamedCommand> {
        note.is_none().then(|| RenamedCommand { words, ink: ink() })
    }
}
