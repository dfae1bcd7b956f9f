//! Transactions and subscribers on a node that loses its cluster or its history.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use coracle_level::{
    Error, MemoryKv, Result, Revision,
    store::{self, Answer, Call, ChangeStream, Kv, WatchSpec},
};
use futures_util::{StreamExt, stream};
use tokio::{sync::Notify, time};

use crate::common::{Client, start};

struct FailingStore {
    kv: Arc<dyn Kv>,
    /// Whether reads fail, as on a node without a leader.
    is_cut_off: AtomicBool,
    /// Ends the open watches, as the installation of a snapshot does.
    compacted: Arc<Notify>,
}

impl FailingStore {
    fn check(&self) -> Result<()> {
        if self.is_cut_off.load(Ordering::Relaxed) { Err(Error::Unavailable("no leader".to_owned())) } else { Ok(()) }
    }
}

#[async_trait::async_trait]
impl store::Kv for FailingStore {
    async fn call(&self, call: Call) -> Result<Answer> {
        if matches!(call, Call::GetMany { .. } | Call::ContainsMany { .. }) {
            self.check()?;
        }
        self.kv.call(call).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        let changes = self.kv.watch(spec).take_until(self.compacted.clone().notified_owned());
        Box::pin(changes.chain(stream::iter([Err(Error::Compacted { after: Revision(1), oldest: Revision(2) })])))
    }
}

async fn clients<const N: usize>() -> (Arc<FailingStore>, [Client; N]) {
    let kv =
        Arc::new(FailingStore { kv: Arc::new(MemoryKv::new()), is_cut_off: false.into(), compacted: Arc::default() });
    let (address, mut clients) = (start(kv.clone()).await, Vec::new());
    for _ in 0..N {
        clients.push(Client::connect(address).await);
    }
    (kv, clients.try_into().ok().unwrap())
}

/// Lets time pass, with or without a leader.
async fn pass(kv: &FailingStore, is_cut_off: bool, seconds: u64) {
    kv.is_cut_off.store(is_cut_off, Ordering::Relaxed);
    time::pause();
    for _ in 0..10 * seconds {
        time::advance(Duration::from_millis(100)).await;
    }
    time::resume();
    kv.is_cut_off.store(false, Ordering::Relaxed);
}

async fn increment(client: &mut Client) -> String {
    client.ask("MULTI").await;
    client.ask("INCR n").await;
    client.ask("EXEC").await
}

#[tokio::test]
async fn exec_aborts_after_a_failed_watch() {
    const ABORTED: &str = "-EXECABORT Transaction discarded because WATCH failed.";
    let (kv, [mut client]) = clients().await;
    for (then, expected) in [("PING", ABORTED), ("WATCH other", ABORTED), ("WATCH n", "[:1]"), ("UNWATCH", "[:2]")] {
        kv.is_cut_off.store(true, Ordering::Relaxed);
        assert!(client.ask("WATCH n").await.starts_with("-CLUSTERDOWN "));
        kv.is_cut_off.store(false, Ordering::Relaxed);
        client.ask(then).await;
        assert_eq!(increment(&mut client).await, expected, "{then}");
    }
    for keys in ["n !redis!x".to_owned(), "k".repeat(5000), "k ".repeat(10_001)] {
        assert!(client.ask(&format!("WATCH {keys}")).await.starts_with("-ERR "));
        assert_eq!(increment(&mut client).await, ABORTED, "{keys:.20}");
    }
    assert_eq!(increment(&mut client).await, "[:3]");
}

#[tokio::test]
async fn subscribers_are_disconnected_when_their_watch_ends() {
    let (kv, [mut messages, mut events, mut former, mut later]) = clients().await;
    messages.ask("SUBSCRIBE news").await;
    events.ask("PSUBSCRIBE __keyspace@0__:*").await;
    former.ask("SUBSCRIBE news").await;
    former.ask("UNSUBSCRIBE").await;
    kv.compacted.notify_waiters();
    assert_eq!([messages.reply().await, events.reply().await], ["closed", "closed"]);
    later.ask("SUBSCRIBE news").await;
    former.ask("PUBLISH news x").await;
    assert_eq!(later.reply().await, r#"["message", "news", "x"]"#);
}

#[tokio::test]
async fn subscribers_survive_an_election_but_not_a_partition() {
    let (kv, [mut subscriber, mut publisher]) = clients().await;
    subscriber.ask("SUBSCRIBE news").await;
    pass(&kv, true, 3).await;
    pass(&kv, false, 10).await;
    assert_eq!(publisher.ask("PUBLISH news x").await, ":1");
    assert_eq!(subscriber.reply().await, r#"["message", "news", "x"]"#);
    pass(&kv, true, 8).await;
    assert_eq!(subscriber.reply().await, "closed");
}
