//! The decoders behind generated calls: JSON arguments, polls, announced commands, callers, seeds and timers.

use std::{collections::BTreeMap, time::Duration};

use coracle::prelude::*;
use coracle_core::{ClusterId, Entry, EntryBatch, EntryKind, FORMAT_MAX, LogTime, Membership, NodeId, Term, WallTime};
use coracle_service::internal::json::Request;
use coracle_typed::{
    Caller,
    internal::{Encoding, Link, Seen, count_in, decode_poll, encode_poll, encode_query},
    wire::{Command, caller_of, with_caller},
};
use serde::{Deserialize, Serialize};

use crate::source::Source;

#[derive(Default, Serialize, Deserialize)]
struct Shelf {
    items: BTreeMap<u8, Item>,
    expiries: Timers<u8>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Item {
    text: String,
    weight: f32,
    parts: BTreeMap<u8, Option<Item>>,
}

#[coracle::machine(name = "shelf")]
impl Shelf {
    pub fn put(&mut self, context: &mut ApplyContext, slot: u8, item: Item, #[since(2)] seconds: Option<u64>) {
        let drawn = context.random_below(slot.into());
        let text = format!("{:?} {:?} {drawn}", context.now(), context.caller());
        self.items.insert(slot, Item { text, ..item });
        self.expiries.set(context, slot, Duration::from_secs(seconds.unwrap_or(1)));
    }

    #[wait(count)]
    pub fn take(&mut self, slot: u8) -> Option<Item> {
        self.items.remove(&slot)
    }

    pub fn count(&self, slot: u8) -> usize {
        self.items.get(&slot).into_iter().count()
    }

    #[timer(expiries)]
    fn expire(&mut self, slot: u8) {
        self.items.remove(&slot);
    }
}

/// The first byte selects the decoder.
pub(crate) fn calls(data: &[u8]) {
    let mut source = Source::new(data);
    let which = source.below(5);
    let data = source.rest();
    match which {
        0 => json(data),
        1 => {
            let response = started().query(&encode_poll([data, &count()].into_iter())).expect("a query cannot fail");
            assert!(matches!(decode_poll(&response).1.len(), 1 | 2), "a poll answers at least its first query");
        }
        2 => drop((decode_poll(data), Seen::of(data), count_in(data), caller_of(data))),
        3 => {
            let date = Entry::dated_time(LogTime::from_millis(9000), WallTime { earliest: 5, latest: 6 });
            let entries = [Entry::command(data.to_vec()), date, Entry::command(put(&Caller::new("ada", true)))];
            if let Err(error) = apply(&mut started(), entries) {
                assert!(!error.contains("panicked"), "{error}");
            }
        }
        _ => timers(data),
    }
}

fn json(arguments: &[u8]) {
    for (method, wait) in [("put", false), ("take", true), ("count", false)] {
        let _ = Request::parse::<Shelf>(method, arguments, wait);
    }
}

/// Checks that stored timers fire once each.
fn timers(data: &[u8]) {
    let Ok(mut timers) = Encoding::Lossless.decode::<Timers<u8>>(data) else { return };
    let len = timers.len();
    let mut context = ApplyContext::new(coracle_core::Index(1), LogTime::from_millis(u64::MAX), 1);
    assert_eq!(std::iter::from_fn(|| timers.pop_due(&mut context)).count(), len);
}

fn apply(machine: &mut Typed<Shelf>, entries: impl IntoIterator<Item = Entry>) -> Result<(), String> {
    let batch = EntryBatch::new(machine.applied().applied.next(), Term(1), entries);
    machine.apply(&[batch], &mut Vec::new()).map_err(|error| error.to_string())
}

/// Returns a state whose first member has announced its commands, and the second member's announcement.
fn announced() -> (Typed<Shelf>, Vec<u8>) {
    let mut machine = Typed::new(Shelf::default());
    let members = Membership::of_voters([NodeId(1), NodeId(2)]).with_format(FORMAT_MAX);
    apply(&mut machine, [Entry { kind: EntryKind::Membership, data: members.encode() }]).expect("the entry is valid");
    let link = Link::of(&mut machine).expect("the state machine is typed");
    let [first, second] = [1, 2].map(|id| link.announcement(NodeId(id)).expect("nothing is announced").encode());
    apply(&mut machine, [Entry::command(first)]).expect("the entry is valid");
    (machine, second.to_vec())
}

fn started() -> Typed<Shelf> {
    announced().0
}

fn encoded(value: &impl Serialize) -> Vec<u8> {
    encode_query(value).expect("the value is serializable")
}

fn count() -> Vec<u8> {
    encoded(&ShelfQuery::Count { slot: 1 })
}

fn put(caller: &Caller) -> Vec<u8> {
    let payload = &encoded(&ShelfCommand::Put { slot: 1, item: Item::default(), seconds: None });
    with_caller(caller, &Command::Apply { once: None, version: 1, encoding: Encoding::Lossless, payload }.encode())
        .to_vec()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut timers = Timers::default();
    timers.set(&mut ApplyContext::new(coracle_core::Index(1), LogTime::ZERO, 1), 7_u8, Duration::from_secs(1));
    let answer = encoded(&(9_u64, ShelfAnswer::Count(1)));
    let polled = [&[0; 11][..], &[16 + answer.len() as u8], &[1; 16], &answer].concat();
    let seeds = [
        (0, br#"{"slot":1,"item":{"text":"a","weight":0.5,"parts":{"2":{"other":1},"3":null}},"seconds":9}"#.to_vec()),
        (0, br#"{"slot":1}"#.to_vec()),
        (1, count()),
        (2, answer),
        (2, polled),
        (3, announced().1),
        (3, Command::Seed(ClusterId(7), &[1; 32]).encode().to_vec()),
        (3, put(&Caller::new("web", false))),
        (4, encoded(&timers)),
    ];
    seeds.into_iter().map(|(which, bytes)| [vec![which], bytes].concat()).collect()
}
