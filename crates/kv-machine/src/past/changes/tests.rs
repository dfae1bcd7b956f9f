use std::{
    sync::atomic::{AtomicUsize, Ordering},
    task::Wake,
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{Entry, Index, Term};
use coracle_kv::{Changes, KeyRange, Op, Result, Txn};
use futures_util::{FutureExt, StreamExt, task::noop_waker};
use tokio::{runtime::Builder, time::Instant};

use super::*;
use crate::command::{Command, encode_command};

/// A recorder that publishes single-key puts.
struct Source {
    recorder: ChangeRecorder,
    revision: u64,
}

impl Source {
    fn new() -> Source {
        let mut recorder = ChangeRecorder::new(0);
        recorder.start(0);
        Source { recorder, revision: 0 }
    }

    /// Publishes a put for each key, as one run.
    fn put(&mut self, keys: &[Bytes], value: usize) {
        let entry = |key: &Bytes| {
            let ops = vec![Op::Put { key: key.clone(), value: vec![b'v'; value].into() }];
            Entry::command(encode_command(&Command::Txn { txn: Txn { ops }, once: None }))
        };
        let run = EntryBatch::new(Index(self.revision + 1), Term(1), keys.iter().map(entry).collect::<Vec<_>>());
        for following in (0..keys.len()).rev() {
            self.revision += 1;
            self.recorder.put(Revision(self.revision), 1);
            self.recorder.end_entry(following);
        }
        self.recorder.end_run(&run, LogTime::ZERO);
        self.recorder.publish(self.revision, &[]);
    }

    fn watch(&self, range: KeyRange, after: Option<u64>) -> ChangeStream {
        self.recorder.feed().watch(WatchSpec { range, after: after.map(Revision), values: true })
    }
}

fn key(number: usize) -> Bytes {
    format!("key/{number:06}").into()
}

/// Returns the next item if it is ready.
fn next(watch: &mut ChangeStream) -> Option<Result<Changes>> {
    watch.next().now_or_never().map(|item| item.expect("the stream has not ended"))
}

#[test]
fn large_batch_reaches_exactly_the_affected_of_many_range_watchers() {
    let mut source = Source::new();
    let mut ranges: Vec<_> = (0..1000).map(|at| KeyRange::new(key(3 * at)..key(3 * at + 2))).collect();
    ranges.extend([KeyRange::prefix("key/0001"), KeyRange::prefix("none"), KeyRange::key(key(7)), KeyRange::all()]);
    let mut watches: Vec<_> = ranges.iter().map(|range| source.watch(range.clone(), None)).collect();
    for watch in &mut watches {
        assert!(next(watch).is_some() && next(watch).is_none());
    }
    let keys: Vec<_> = (0..2000).rev().map(key).collect();
    source.put(&keys, 1);
    for (range, watch) in ranges.iter().zip(&mut watches) {
        let changes = std::iter::from_fn(|| next(watch)).flat_map(|changes| changes.unwrap().changes);
        let seen: Vec<_> = changes.map(|change| change.key().clone()).collect();
        assert!(seen.iter().eq(keys.iter().filter(|key| range.contains(key))), "{range:?}: {seen:?}");
    }
}

#[test]
fn watcher_that_is_too_slow_ends_and_others_continue() {
    let mut source = Source::new();
    let mut slow = source.watch(KeyRange::all(), None);
    let mut quiet = source.watch(KeyRange::key("quiet"), None);
    let start = Changes { revision: Revision(0), changes: vec![] };
    assert_eq!((next(&mut slow), next(&mut quiet)), (Some(Ok(start.clone())), Some(Ok(start))));
    for _ in 0..40 {
        source.put(&[key(0)], 1 << 20);
    }
    let Some(Err(Error::Compacted { after, oldest })) = next(&mut slow) else { panic!("expected Compacted") };
    assert!(after == Revision(0) && (Revision(20)..Revision(30)).contains(&oldest), "{oldest}");
    assert_eq!(slow.next().now_or_never(), Some(None));
    assert!(next(&mut quiet).is_none(), "a watcher whose key does not change misses nothing");
    source.put(&["quiet".into()], 1);
    assert_eq!(next(&mut quiet).unwrap().unwrap().revision, Revision(41));

    let after = Revision(oldest.0 - 1);
    let mut gone = source.watch(KeyRange::all(), Some(after.0));
    assert_eq!(next(&mut gone), Some(Err(Error::Compacted { after, oldest })));
    let mut past = source.watch(KeyRange::all(), Some(oldest.0));
    let revisions: Vec<u64> = std::iter::from_fn(|| next(&mut past)).map(|item| item.unwrap().revision.0).collect();
    assert_eq!(revisions, (oldest.0..=41).collect::<Vec<_>>(), "the first item is the beginning");
}

#[test]
fn watcher_of_many_changes_gets_each_once() {
    let mut source = Source::new();
    let mut watches = [KeyRange::all(), KeyRange::prefix("key/00000"), KeyRange::new("key/000005"..)]
        .map(|range| source.watch(range, None));
    watches.iter_mut().for_each(|watch| drop(next(watch)));
    let keys: Vec<Bytes> = (0..20).map(key).collect();
    for round in 1..=500 {
        source.put(&keys, 1);
        if round % 100 > 0 {
            continue;
        }
        // More changes have arrived than a group of watchers remembers.
        for (watch, expected) in watches.iter_mut().zip([0..20, 0..10, 5..20]) {
            for at in (round - 100) * 20..round * 20 {
                if expected.contains(&(at % 20)) {
                    assert_eq!(next(watch).unwrap().unwrap().revision.0, at as u64 + 1);
                }
            }
            assert_eq!(next(watch), None);
        }
    }
}

#[test]
fn watcher_that_joins_another_one_gets_earlier_changes() {
    let mut source = Source::new();
    let mut first = source.watch(KeyRange::key(key(0)), None);
    assert!(next(&mut first).is_some());
    for revision in 1..=3 {
        source.put(&[key(0)], 1);
        assert_eq!(next(&mut first).unwrap().unwrap().revision, Revision(revision));
        assert_eq!(next(&mut first), None);
    }
    let mut second = source.watch(KeyRange::key(key(0)), Some(1));
    let revisions: Vec<u64> = std::iter::from_fn(|| next(&mut second)).map(|item| item.unwrap().revision.0).collect();
    assert_eq!(revisions, [1, 2, 3], "the first item is the beginning");
}

struct Counter(AtomicUsize);

impl Wake for Counter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn put_wakes_only_the_watcher_of_its_key() {
    let mut source = Source::new();
    let woken = Arc::new(Counter(AtomicUsize::new(0)));
    let waker = Waker::from(woken.clone());
    let poll =
        |watch: &mut ChangeStream, waker: &Waker| watch.as_mut().poll_next(&mut std::task::Context::from_waker(waker));
    let mut watches: Vec<ChangeStream> =
        (0..10_000).map(|number| source.watch(KeyRange::key(key(number)), None)).collect();
    for watch in &mut watches {
        assert!(poll(watch, &waker).is_ready() && poll(watch, &waker).is_pending());
    }
    for round in 0..10 {
        source.put(&(0..100).map(|number| key(number * 100 + round)).collect::<Vec<_>>(), 1);
        assert_eq!(woken.0.swap(0, Ordering::Relaxed), 100);
    }
    let changed = watches.iter_mut().filter_map(|watch| match poll(watch, &noop_waker()) {
        std::task::Poll::Ready(Some(Ok(changes))) => Some(changes.changes.len()),
        _ => None,
    });
    assert_eq!(changed.sum::<usize>(), 1000);
    drop(watches);
    assert!(source.recorder.feed().state.lock().watchers.is_empty());
}

#[test]
fn replaced_state_ends_watches_that_missed_changes() {
    let mut source = Source::new();
    let mut old = source.watch(KeyRange::all(), None);
    let mut new = source.watch(KeyRange::all(), Some(9));
    let begins = |item: Option<Result<Changes>>| item.unwrap().unwrap().changes.is_empty();
    assert!(begins(next(&mut old)) && begins(next(&mut new)));
    source.recorder.start(9);
    source.revision = 9;
    source.put(&[key(0)], 1);
    assert_eq!(next(&mut old), Some(Err(Error::Compacted { after: Revision(0), oldest: Revision(9) })));
    assert_eq!(next(&mut new).unwrap().unwrap().revision, Revision(10));
    drop(source);
    assert_eq!(next(&mut new), Some(Err(Error::Closed)));
}

#[test]
fn first_format_has_no_watches() {
    let recorder = ChangeRecorder::new(3);
    let spec = WatchSpec { range: KeyRange::all(), after: None, values: true };
    assert!(matches!(next(&mut recorder.feed().watch(spec)), Some(Err(Error::Unsupported(_)))));
}

#[tokio::test(start_paused = true)]
async fn idle_watcher_reports_its_progress() {
    let mut source = Source::new();
    let mut watch = source.watch(KeyRange::key("quiet"), None);
    assert_eq!(watch.next().await.unwrap().unwrap().revision, Revision(0));
    let mut waiting = watch.next();
    assert!((&mut waiting).now_or_never().is_none());
    source.put(&[key(0)], 1);
    let report = waiting.await.unwrap().unwrap();
    assert_eq!(report, Changes { revision: Revision(1), changes: vec![] });
}

#[test]
fn read_of_the_last_changes_registers_for_the_next() {
    let mut source = Source::new();
    let woken = Arc::new(Counter(AtomicUsize::new(0)));
    let waker = Waker::from(woken.clone());
    let mut watch = source.watch(KeyRange::prefix("key/"), None);
    let mut poll = || watch.as_mut().poll_next(&mut std::task::Context::from_waker(&waker));
    assert!(poll().is_ready() && poll().is_pending());
    for round in 1..=3 {
        source.put(&[key(0), "other".into(), key(1), "other".into()], 1);
        assert_eq!(woken.0.load(Ordering::Relaxed), round);
        assert!(poll().is_ready() && poll().is_ready());
    }
    assert!(poll().is_pending());
}

#[tokio::test(start_paused = true)]
async fn watchers_share_a_timer() {
    let mut source = Source::new();
    let mut watches = Vec::new();
    for _ in 0..3 {
        let mut watch = source.watch(KeyRange::key("quiet"), None);
        assert!(next(&mut watch).is_some() && next(&mut watch).is_none());
        watches.push(watch);
        tokio::time::advance(Duration::from_millis(100)).await;
    }
    source.put(&[key(0)], 1);
    let mut reported = Vec::new();
    for watch in &mut watches {
        assert_eq!(watch.next().await.unwrap().unwrap().revision, Revision(1));
        reported.push(Instant::now());
    }
    reported.dedup();
    assert_eq!(reported.len(), 1, "{reported:?}");
}

#[test]
fn timer_continues_in_another_runtime() {
    let runtime = || Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let mut source = Source::new();
    let mut watch = source.watch(KeyRange::key("quiet"), None);
    runtime().block_on(async { assert!(next(&mut watch).is_some() && next(&mut watch).is_none()) });
    source.put(&[key(0)], 1);
    assert_eq!(runtime().block_on(watch.next()).unwrap().unwrap().revision, Revision(1));
}

#[tokio::test(start_paused = true)]
async fn watch_ends_after_two_ticks_without_a_leader() {
    let source = Source::new();
    let ticks = Arc::new(AtomicUsize::new(0));
    let has_leader = {
        let ticks = ticks.clone();
        move || [true, false, true, false, false][ticks.fetch_add(1, Ordering::Relaxed)]
    };
    let spec = WatchSpec { range: KeyRange::all(), after: None, values: true };
    let mut watch = source.recorder.feed().watch_with_leader(spec, has_leader);
    assert!(watch.next().await.unwrap().is_ok());
    let error = watch.next().await.unwrap().unwrap_err();
    assert!(matches!(&error, Error::Unavailable(why) if why.contains("leader")), "{error:?}");
    assert_eq!((ticks.load(Ordering::Relaxed), watch.next().await), (5, None));
}
