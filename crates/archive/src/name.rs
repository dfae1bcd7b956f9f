//! Object names, which describe an archive's whole structure. There is no manifest and no lock.

use std::{fmt, num::ParseIntError, str::FromStr};

use coracle::core::{ClusterId, Index};
use serde::{Deserialize, Serialize};

/// Number of folders above each object.
const FOLDERS: usize = 4;
/// Highest number in a name, which leaves room for arithmetic on indexes and times.
const NUMBER_MAX: u64 = 1 << 53;

/// Identifies a [`Timeline`](crate::Timeline). It is written as 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TimelineId(pub(crate) u64);

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for TimelineId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<TimelineId, ParseIntError> {
        u64::from_str_radix(text, 16).map(TimelineId)
    }
}

/// The point from which a timeline's cluster was restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Parent {
    /// The timeline that was replayed, which may be in another archive.
    pub timeline: TimelineId,
    /// The last entry that was replayed.
    pub index: Index,
}

/// The folder for one Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Group {
    /// For a store, the cluster ID of the typed state machine beside it.
    pub(crate) cluster: ClusterId,
    pub(crate) number: u64,
    /// Whether this is the key-value store beside a typed state machine.
    pub(crate) is_store: bool,
}

impl Group {
    fn parse(cluster: &str, group: &str) -> Option<Group> {
        let store = group.strip_suffix("-store");
        let number = store.unwrap_or(group).parse().ok()?;
        Some(Group { cluster: ClusterId(hex(cluster)?), number, is_store: store.is_some() })
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}{}", self.cluster, self.number, if self.is_store { "-store" } else { "" })
    }
}

/// The folder for the consecutive entries that one leader has uploaded. No other leader writes to it, so a clone of
/// the cluster can add a branch, but never change a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Run {
    pub(crate) group: Group,
    pub(crate) timeline: TimelineId,
    pub(crate) id: u64,
    /// The run that this one continues, or 0 for a timeline's first run.
    pub(crate) parent: u64,
    /// The last index that this run takes from its parent.
    pub(crate) fork: Index,
    /// The run's first entry. It follows `fork`, unless the leader has lost the entries in between.
    pub(crate) first: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum File {
    /// Log entries. `time` is the latest time note in Unix milliseconds, or 0 if there is none.
    Segment { first: Index, last: Index, time: u64 },
    /// A piece of a snapshot.
    Part { index: Index, id: u64, number: u64 },
    /// The description of a snapshot, which is uploaded after its parts.
    Base { index: Index, id: u64, parts: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct Name {
    pub(crate) run: Run,
    pub(crate) file: File,
}

impl Name {
    /// Returns `None` for any name that an archive would not write.
    pub(crate) fn parse(text: &str) -> Option<Name> {
        let [cluster, group, timeline, run, file] = split(text, '/')?;
        let group = Group::parse(cluster, group)?;
        let [id, parent, fork, first] = split(run, '-')?;
        let timeline = TimelineId(hex(timeline)?);
        let fork = Index(decimal(fork)?);
        let first = Some(Index(decimal(first)?)).filter(|first| *first > fork)?;
        let run = Run { group, timeline, id: hex(id)?, parent: hex(parent)?, fork, first };
        let [numbers, extension] = split(file, '.')?;
        let [index, middle, number] = split(numbers, '-')?;
        let index = Index(decimal(index)?);
        let file = match extension {
            "log" => {
                let last = Some(Index(decimal(middle)?)).filter(|last| *last >= index)?;
                File::Segment { first: index, last, time: decimal(number)? }
            }
            "part" => File::Part { index, id: hex(middle)?, number: decimal(number)? },
            "base" => File::Base { index, id: hex(middle)?, parts: decimal(number)? },
            _ => return None,
        };
        Some(Name { run, file }).filter(|name| index >= first && name.to_string() == text)
    }

    /// Returns the last index that the object covers.
    pub(crate) fn end(&self) -> Index {
        match self.file {
            File::Segment { last, .. } => last,
            File::Part { index, .. } | File::Base { index, .. } => index,
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Run { group, timeline, id, parent, fork, first } = self.run;
        write!(f, "{group}/{timeline}/{id:016x}-{parent:016x}-{fork}-{first}/")?;
        match self.file {
            File::Segment { first, last, time } => write!(f, "{:016}-{:016}-{time}.log", first.0, last.0),
            File::Part { index, id, number } => write!(f, "{:016}-{id:016x}-{number}.part", index.0),
            File::Base { index, id, parts } => write!(f, "{:016}-{id:016x}-{parts}.base", index.0),
        }
    }
}

impl From<Name> for String {
    fn from(name: Name) -> String {
        name.to_string()
    }
}

impl TryFrom<String> for Name {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Name, &'static str> {
        Name::parse(&text).ok_or("invalid object name")
    }
}

/// The name of an empty object, by which the members recognize their archive. Version 0.1.4 writes none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Label {
    pub(crate) group: Group,
    pub(crate) timeline: TimelineId,
    /// The ID in the cluster's record.
    pub(crate) id: u64,
    pub(crate) parent: Option<Parent>,
}

impl Label {
    /// Returns `None` for any name that an archive would not write.
    pub(crate) fn parse(text: &str) -> Option<Label> {
        let [cluster, group, timeline, file] = split(text, '/')?;
        let [id, parent, index] = split(file.strip_suffix(".label")?, '-')?;
        let parent = Parent { timeline: TimelineId(hex(parent)?), index: Index(decimal(index)?) };
        let parent = Some(parent).filter(|parent| parent.timeline.0 != 0);
        let label =
            Label { group: Group::parse(cluster, group)?, timeline: TimelineId(hex(timeline)?), id: hex(id)?, parent };
        Some(label).filter(|label| label.to_string() == text)
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Label { group, timeline, id, parent } = self;
        let parent = parent.unwrap_or(Parent { timeline: TimelineId(0), index: Index::ZERO });
        write!(f, "{group}/{timeline}/{id:016x}-{}-{}.label", parent.timeline, parent.index)
    }
}

/// Returns whether a folder may hold objects. That excludes `lost+found`, which may be unreadable, and loops of links.
pub(crate) fn is_archive_folder(name: &str) -> bool {
    let cluster = name.split('/').next().unwrap_or_default();
    hex(cluster).is_some_and(|id| ClusterId(id).to_string() == cluster) && name.split('/').count() <= FOLDERS
}

fn split<const N: usize>(text: &str, separator: char) -> Option<[&str; N]> {
    Vec::from_iter(text.split(separator)).try_into().ok()
}

fn hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

fn decimal(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number| *number <= NUMBER_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "00000000000000ab/2-store/0000000000000007/0000000000000008-0000000000000007-40-41";

    #[test]
    fn names_keep_their_text() {
        let files = [
            (
                "0000000000000041-0000000000000050-1234.log",
                File::Segment { first: Index(41), last: Index(50), time: 1234 },
            ),
            ("0000000000000045-00000000000000ff-0.part", File::Part { index: Index(45), id: 255, number: 0 }),
            ("0000000000000045-00000000000000ff-1.base", File::Base { index: Index(45), id: 255, parts: 1 }),
        ];
        let group = Group { cluster: ClusterId(0xab), number: 2, is_store: true };
        let run = Run { group, timeline: TimelineId(7), id: 8, parent: 7, fork: Index(40), first: Index(41) };
        for (text, file) in files {
            assert_eq!(Name::parse(&format!("{RUN}/{text}")), Some(Name { run, file }));
        }
        let parent = Some(Parent { timeline: TimelineId(6), index: Index(30) });
        let text = "00000000000000ab/2-store/0000000000000007/0000000000000009-0000000000000006-30.label";
        assert_eq!(Label::parse(text), Some(Label { group, timeline: TimelineId(7), id: 9, parent }));
    }

    #[test]
    fn foreign_names_are_ignored() {
        for file in [
            "0000000000000041-0000000000000050-1234.log.tmp",
            "0000000000000050-0000000000000041-1234.log",
            "0000000000000040-0000000000000050-1234.log",
            "41-50-1234.log",
            "0000000000000041-18446744073709551615-1234.log",
            "notes.txt",
        ] {
            assert_eq!(Name::parse(&format!("{RUN}/{file}")), None, "{file}");
        }
    }
}
