use std::{
    ops::Bound,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use coracle::level::{
    KeyRange, Level, MemoryKv, Step,
    history::{HistoryCommand, Retention},
    store::{self, Answer, Call},
};
use coracle_listener::Budget;
use futures_util::future::join_all;

use super::*;

const KEYS: usize = 400;
const VERSIONS: u8 = 20;
const VALUE_BYTES: usize = 300;

/// Counts the reads of the history's events.
struct Counted(Arc<dyn Kv>, AtomicUsize);

#[tonic::async_trait]
impl store::Kv for Counted {
    async fn call(&self, call: Call) -> Result<Answer> {
        let is_read =
            matches!(call, Call::Lookup { lookup: ReadRequest::Events(_) | ReadRequest::ManyEvents { .. }, .. });
        self.1.fetch_add(usize::from(is_read), Relaxed);
        self.0.call(call).await
    }
}

fn key(number: usize) -> Bytes {
    format!("key{number:03}").into()
}

/// Returns a store in which each key has many versions, and the revision before the first.
async fn filled() -> (Arc<Counted>, CatchUp, Revision) {
    let kv = Arc::new(Counted(Arc::new(MemoryKv::new()), AtomicUsize::new(0)));
    let status = Level::new(kv.clone()).change_history(HistoryCommand::Enable(Retention::default())).await.unwrap();
    for version in 1..=VERSIONS {
        let puts = (0..KEYS).map(|number| Step::put(key(number), vec![version; VALUE_BYTES])).collect();
        kv.0.call(Call::write(puts, None)).await.unwrap();
    }
    let catch_up = CatchUp::new(SharedHistory::new(kv.clone()), Budget::new(1 << 30).account("test", None));
    (kv, catch_up, status.unwrap().latest)
}

/// Reads to the end of the history. Returns each change's key, version and value length.
async fn read_all(catch_up: &CatchUp, range: KeyRange, after: Revision, values: bool) -> Vec<(Bytes, u64, usize)> {
    let mut query = EventQuery { range, from: Position::after(after), values, previous: false };
    let mut all = Vec::new();
    loop {
        let (page, _memory) = catch_up.clone().read(query.clone()).await.unwrap();
        assert!(page.events.iter().map(|event| size(&event.change)).sum::<usize>() < PAGE_BYTES + PAGE_BYTES / 4);
        all.extend(page.events.into_iter().map(|event| match event.change {
            Change::Put { key, value } => (key, value.version, value.value.len()),
            other => panic!("{other:?}"),
        }));
        if !page.more {
            return all;
        }
        query.from = page.next;
    }
}

#[tokio::test(start_paused = true)]
async fn c34_lagging_watches_share_one_pass_and_each_gets_exactly_its_changes() {
    let (kv, catch_up, after) = filled().await;
    let own = |number: usize| match number % 3 {
        1 => KeyRange { from: Bound::Excluded(key(number - 1)), to: Bound::Included(key(number)) },
        _ => KeyRange::key(key(number)),
    };
    let narrow = join_all((0..KEYS).map(|number| read_all(&catch_up, own(number), after, number % 2 == 0)));
    let (narrow, wide) = tokio::join!(narrow, read_all(&catch_up, KeyRange::all(), after, true));
    let versions = || 1..=u64::from(VERSIONS);
    for (number, seen) in narrow.into_iter().enumerate() {
        let len = if number % 2 == 0 { VALUE_BYTES } else { 0 };
        assert_eq!(seen, Vec::from_iter(versions().map(|version| (key(number), version, len))));
    }
    assert!(wide.into_iter().eq(versions().flat_map(|it| (0..KEYS).map(move |number| (key(number), it, VALUE_BYTES)))));
    assert!(kv.1.load(Relaxed) < KEYS / 20, "{:?} reads", kv.1);
}

#[tokio::test(start_paused = true)]
async fn compacted_changes_are_not_served_from_the_cache() {
    let (kv, catch_up, after) = filled().await;
    assert_eq!(read_all(&catch_up, KeyRange::key(key(0)), after, true).await.len(), usize::from(VERSIONS));
    Level::new(kv).change_history(HistoryCommand::Compact(Revision(after.0 + 5))).await.unwrap();
    let query =
        EventQuery { range: KeyRange::key(key(0)), from: Position::after(after), values: true, previous: false };
    assert!(matches!(catch_up.read(query).await, Err(Error::Compacted { .. })));
}
