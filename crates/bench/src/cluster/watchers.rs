//! Watchers, and writers that wait until all watchers have received their event.

use std::{
    cell::Cell,
    ops::Range,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::{sync::Notify, task::JoinSet, time};

use super::{
    Failure,
    load::{CONNECTIONS, Data, key},
    meter::{self, Recorder, Sample, Timing},
    system::{Client, System},
};
use crate::ENTRY_BYTES;

/// Description of the method.
pub(super) const METHOD: &str = "Watches: watchers either all watch the whole keyspace, or watch different ranges that each contain every written key. Each writer puts a key and waits until every watcher has the event, with enough writers to keep 10,000 events in flight. Up to 100 watches share a stream, and Coracle sends an event once per stream for watches on the same range. Latency is measured from put to event.";

/// Ranges of the watchers. Each contains all keys that the writers put, so that each event reaches all watchers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ranges {
    /// All watchers watch all keys.
    Same,
    /// Each watcher has a range of its own, so that no system can share the work for an event between them.
    Different,
}

impl Ranges {
    /// Returns the upper bounds of the ranges of some watchers. `None` stands for all keys.
    fn ends(self, watchers: Range<usize>) -> Vec<Option<Bytes>> {
        // Every key begins with "key/", and "0" follows "/".
        let end = |watcher| (self == Ranges::Different).then(|| Bytes::from(format!("key0{watcher:05}")));
        watchers.map(end).collect()
    }
}

/// Number of events in flight.
const IN_FLIGHT: usize = 10_000;
/// Maximum number of watches on a connection. Coracle permits 16 streams of them.
const WATCHES_PER_CONNECTION: usize = 1000;
/// Maximum number of watches on a stream. With more, etcd's buffer for a stream is too small for an event of all
/// watches.
const WATCHES_PER_STREAM: usize = 100;
/// Maximum time until a watch begins. Until a node notices that the watches of the last round have ended, they count
/// against its limit.
const BEGIN_WAIT: Duration = Duration::from_secs(30);
/// Pause between two attempts to begin a watch.
const PAUSE: Duration = Duration::from_millis(50);

/// Runs watchers and writers on the leader.
pub(super) async fn run(system: &System, watchers: usize, ranges: Ranges, timing: Timing) -> Result<Sample, Failure> {
    let leader = system.wait_until_ready().await?;
    let connections = watchers.div_ceil(WATCHES_PER_CONNECTION).max(CONNECTIONS);
    let per_stream = (watchers / connections).min(WATCHES_PER_STREAM);
    let writers = IN_FLIGHT / watchers;
    let events = Rc::new(Events::new(writers, watchers, Recorder::new()?));
    let mut watching = JoinSet::new();
    let clients = system.clients(leader, watchers / per_stream, connections).await?;
    for (client, first) in clients.into_iter().zip((0..).step_by(per_stream)) {
        watching.spawn_local(watch(client, ranges.ends(first..first + per_stream), Rc::clone(&events)));
    }
    tokio::select! {
        () = events.all_began.notified() => {}
        Some(failed) = watching.join_next() => failed??,
    }
    let writers = system.clients(leader, writers, CONNECTIONS.min(writers)).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn_local(write(writers, watching, Rc::clone(&events)));
    meter::measure(system, leader, tasks, &events.recorder, timing).await
}

/// Receives events until the task is aborted. There is a watch for each upper bound.
async fn watch(mut client: Client, ends: Vec<Option<Bytes>>, events: Rc<Events>) -> Result<(), Failure> {
    let deadline = Instant::now() + BEGIN_WAIT;
    let mut stream = loop {
        match client.watch(&ends).await {
            Err(_) if Instant::now() < deadline => time::sleep(PAUSE).await,
            begun => break begun?,
        }
    };
    events.watches_began(ends.len());
    loop {
        stream.next().await?.iter().try_for_each(|key| events.received(key))?;
    }
}

/// Runs the writers until the measurement is over, then ends the watches.
async fn write(
    clients: Vec<Client>,
    mut watching: JoinSet<Result<(), Failure>>,
    events: Rc<Events>,
) -> Result<(), Failure> {
    let mut writing = JoinSet::new();
    for (writer, client) in clients.into_iter().enumerate() {
        writing.spawn_local(write_repeatedly(client, writer, Rc::clone(&events)));
    }
    loop {
        tokio::select! {
            ended = writing.join_next() => match ended {
                Some(ended) => ended??,
                None => return Ok(()),
            },
            Some(failed) = watching.join_next() => failed??,
        }
    }
}

async fn write_repeatedly(mut client: Client, writer: usize, events: Rc<Events>) -> Result<(), Failure> {
    let (data, event) = (Data::new(ENTRY_BYTES), &events.writers[writer]);
    for number in 0.. {
        if events.recorder.is_over() {
            break;
        }
        event.begun.set(Instant::now());
        event.missing.set(events.watchers);
        client.put(key(writer as u64), data.value(number)).await?;
        event.is_complete.notified().await;
    }
    Ok(())
}

/// Events in flight, at most one of each writer.
struct Events {
    writers: Vec<Event>,
    /// Number of watchers.
    watchers: usize,
    /// Number of watches that have begun.
    begun: Cell<usize>,
    all_began: Notify,
    recorder: Recorder,
}

/// Event of a writer, whose number is that of the key.
struct Event {
    /// Time of the put.
    begun: Cell<Instant>,
    /// Number of watchers that have not received the event.
    missing: Cell<usize>,
    is_complete: Notify,
}

impl Events {
    fn new(writers: usize, watchers: usize, recorder: Recorder) -> Events {
        let event = || Event { begun: Cell::new(Instant::now()), missing: Cell::new(0), is_complete: Notify::new() };
        let writers = (0..writers).map(|_| event()).collect();
        Events { writers, watchers, begun: Cell::new(0), all_began: Notify::new(), recorder }
    }

    fn watches_began(&self, watches: usize) {
        self.begun.set(self.begun.get() + watches);
        if self.begun.get() == self.watchers {
            self.all_began.notify_one();
        }
    }

    /// Records that a watcher has received the event of a key.
    fn received(&self, key: &Bytes) -> Result<(), Failure> {
        let writer = key.strip_prefix(b"key/").and_then(|number| str::from_utf8(number).ok()?.parse::<usize>().ok());
        let event = writer.and_then(|writer| self.writers.get(writer)).filter(|event| event.missing.get() > 0);
        let event = event
            .ok_or_else(|| format!("a watcher received an unexpected event for key \"{}\"", key.escape_ascii()))?;
        self.recorder.record(event.begun.get(), 1);
        event.missing.set(event.missing.get() - 1);
        if event.missing.get() == 0 {
            event.is_complete.notify_one();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_range_contains_the_written_keys() {
        assert_eq!(Ranges::Same.ends(0..2), [None, None]);
        let ends = Ranges::Different.ends(9_998..10_000);
        assert!(ends[0] < ends[1] && ends[0] > Some(key(u64::MAX)), "{ends:?}");
    }

    #[test]
    fn repeated_and_unknown_events_are_errors() {
        let events = Events::new(2, 3, Recorder::new().unwrap());
        events.writers[1].missing.set(3);
        for _ in 0..3 {
            events.received(&key(1)).unwrap();
        }
        for unexpected in [key(1), key(0), key(2), Bytes::from("key/x")] {
            assert!(events.received(&unexpected).is_err(), "{unexpected:?}");
        }
    }
}
