//! The version at which a new cluster starts, and data that belongs to the other kind of typed state.

use std::{
    collections::BTreeMap,
    io::{Cursor, Read},
    sync::Arc,
};

use bytes::Bytes;
use coracle::{
    ExternalError, MemoryNetwork,
    prelude::*,
    testing::TestCluster,
    typed::{Protocol, Record, RecordChange},
};
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A limit that each migration raises by 10. Its only command exists in version 1, and replies with the limit.
#[derive(Default, Serialize, Deserialize)]
struct Limit<const VERSION: u32>(u8);

impl<const VERSION: u32> TypedMachine for Limit<VERSION> {
    type Command = ();
    type Reply = u8;
    type Query = ();
    type Answer = u8;
    const VERSION: u32 = VERSION;

    fn command_version((): &()) -> u32 {
        1
    }

    fn apply(&mut self, (): (), _: &mut ApplyContext) -> u8 {
        self.0
    }

    fn query(&self, (): ()) -> u8 {
        self.0
    }

    fn migrate(&mut self, _: u32) {
        self.0 += 10;
    }
}

type Disk = Arc<Mutex<(u8, BTreeMap<Bytes, Bytes>)>>;

/// [`Limit`] in a database.
struct StoredLimit<const VERSION: u32>(Disk);

impl<const VERSION: u32> TypedExternalState for StoredLimit<VERSION> {
    type Command = ();
    type Reply = u8;
    type Query = ();
    type Answer = u8;
    const VERSION: u32 = VERSION;

    fn command_version((): &()) -> u32 {
        1
    }

    async fn recover(&mut self) -> Result<Vec<Record>, ExternalError> {
        Ok(self.0.lock().1.clone().into_iter().collect())
    }

    async fn apply(&mut self, (): (), _: &mut ApplyContext) -> Result<u8, ExternalError> {
        Ok(self.0.lock().0)
    }

    async fn commit(&mut self, changes: &[RecordChange]) -> Result<(), ExternalError> {
        let records = &mut self.0.lock().1;
        for (key, value) in changes.iter().cloned() {
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
        Ok(())
    }

    async fn query(&mut self, (): ()) -> Result<u8, ExternalError> {
        Ok(self.0.lock().0)
    }

    async fn save(&mut self) -> Result<Box<dyn Read + Send>, ExternalError> {
        Ok(Box::new(Cursor::new(self.0.lock().0.to_string())))
    }

    async fn load(&mut self, snapshot: &mut dyn Read, records: &[Record]) -> Result<(), ExternalError> {
        *self.0.lock() = (std::io::read_to_string(snapshot)?.parse()?, records.iter().cloned().collect());
        Ok(())
    }

    async fn migrate(&mut self, _: u32) -> Result<(), ExternalError> {
        self.0.lock().0 += 10;
        Ok(())
    }
}

/// A release with either kind of state.
trait Release: Protocol<Command = (), Reply = u8, Query = (), Answer = u8> {
    fn install(builder: Builder, disk: Disk) -> impl Future<Output = Builder> + Send;
}

type External<const VERSION: u32> = TypedExternal<StoredLimit<VERSION>>;

impl<const VERSION: u32> Release for Limit<VERSION> {
    async fn install(builder: Builder, _: Disk) -> Builder {
        builder.state_machine(Typed::new(Self::default()))
    }
}

impl<const VERSION: u32> Release for External<VERSION> {
    async fn install(builder: Builder, disk: Disk) -> Builder {
        builder.state_machine(TypedExternal::new(StoredLimit::<VERSION>(disk)).await.unwrap())
    }
}

/// Starts three nodes, and returns as early as an application's `build` does.
async fn bootstrap<R: Release>() -> Vec<Node> {
    let network = MemoryNetwork::new();
    let peers = ["/memory/1", "/memory/2", "/memory/3"];
    let builder = |address| Node::builder().address(address).peers(peers).network(&network).storage("memory:");
    let start = async |address| R::install(builder(address), Disk::default()).await.build().await;
    try_join_all(peers.map(start)).await.unwrap()
}

async fn check_first_requests<R: Release>() {
    for consistency in [Consistency::Linearizable, Consistency::Lease, Consistency::Stale] {
        let nodes = bootstrap::<R>().await;
        let handle = |at: usize| nodes[at].typed::<R>().unwrap().with_consistency(consistency);
        let handles = [0, 1, 2].map(handle);
        let results = tokio::join!(handles[0].query(()), handles[1].cluster_version(), handles[2].propose(()));
        assert_eq!(results, (Ok(20), Ok(3), Ok(20)), "{consistency:?}");
        join_all(nodes.iter().map(|node| node.shutdown())).await;
    }
}

#[tokio::test(start_paused = true)]
async fn c20_first_requests_in_a_new_cluster_see_the_migrated_state() {
    check_first_requests::<Limit<3>>().await;
    check_first_requests::<External<3>>().await;
}

#[tokio::test(start_paused = true)]
async fn c20_first_remote_query_in_a_new_cluster_sees_the_migrated_state() {
    use coracle::internal::{CheckedQuery, Gateway, ResponseMemory};

    struct Plenty;
    impl ResponseMemory for Plenty {
        fn bytes(&self) -> usize {
            1 << 20
        }

        fn empty(&self) -> Plenty {
            Plenty
        }

        fn try_cover(&mut self, _: usize) -> bool {
            true
        }

        async fn reserve(&mut self, _: usize) -> coracle::level::Result<()> {
            Ok(())
        }
    }
    async fn check<R: Release>() {
        let nodes = bootstrap::<R>().await;
        let gateway = Gateway::new::<R>(&nodes[1]).unwrap();
        let encoding = coracle_typed::internal::Encoding::Lossless;
        let query = || CheckedQuery::new::<R>(&encoding.encode_checked(&()).unwrap()).unwrap().1;
        nodes[1].group().catch_up().await.unwrap();
        let answer = gateway.query(query(), Consistency::Linearizable, &mut Plenty).await.unwrap().unwrap();
        assert_eq!(encoding.decode::<(u64, u8)>(&answer).unwrap().1, 10);
    }
    check::<Limit<2>>().await;
    check::<External<2>>().await;
}

/// Makes the nodes from `first_new` on start with `New`, and the others with `Old`.
fn mixed<Old: Release, New: Release>(
    disks: &[Disk; 3],
    first_new: usize,
) -> impl Fn(usize, Builder) -> futures_util::future::BoxFuture<'static, Builder> + use<Old, New> {
    let disks = disks.clone();
    move |index, builder| match index >= first_new {
        true => Box::pin(New::install(builder, disks[index].clone())),
        false => Box::pin(Old::install(builder, disks[index].clone())),
    }
}

async fn deploy<R: Release>(cluster: &TestCluster, disks: &[Disk; 3]) -> TypedHandle<R> {
    cluster.reconfigure(mixed::<R, R>(disks, 0));
    for index in 0..3 {
        cluster.restart(index).await;
    }
    cluster.node(0).typed().unwrap()
}

async fn check_rollback<Old: Release, New: Release>() {
    for has_command in [false, true] {
        let disks = Default::default();
        let cluster = TestCluster::start_with(3, mixed::<Old, Old>(&disks, 0)).await;
        if has_command {
            cluster.node(0).typed::<Old>().unwrap().propose(()).await.unwrap();
        }
        for _ in 0..2 {
            let upgraded = deploy::<New>(&cluster, &disks).await;
            cluster.wait_until("the upgrade", async || upgraded.cluster_version().await == Ok(2)).await;
            assert_eq!(upgraded.query(()).await, Ok(0));
        }
        assert_eq!(deploy::<Old>(&cluster, &disks).await.propose(()).await, Ok(0));
    }
}

#[tokio::test(start_paused = true)]
async fn c20_existing_cluster_can_roll_back_even_without_any_command() {
    check_rollback::<Limit<1>, Limit<2>>().await;
    check_rollback::<External<1>, External<2>>().await;
}

#[tokio::test(start_paused = true)]
async fn c20_new_cluster_serves_with_an_old_member_and_migrates_after_its_upgrade() {
    let disks = Default::default();
    let cluster = TestCluster::start_with(3, mixed::<External<1>, External<2>>(&disks, 1)).await;
    assert_eq!(cluster.node(1).typed::<External<2>>().unwrap().query(()).await, Ok(0));
    // The databases remember that the cluster is new.
    for index in 0..3 {
        cluster.stop(index).await;
    }
    let upgraded = deploy::<External<2>>(&cluster, &disks).await;
    cluster.wait_until("the migration", async || upgraded.query(()).await == Ok(10)).await;
}

async fn check_wrong_kind<Owner: Release, Other: Release>(expected: &str) {
    let disks: [Disk; 3] = Default::default();
    let owner = || {
        let install = mixed::<Owner, Owner>(&disks, 0);
        move |index, builder: Builder| install(index, builder.options(|it| it.replica.log_entries_kept = 0))
    };
    let cluster = TestCluster::start_with(1, owner()).await;
    cluster.node(0).snapshot().await.unwrap();
    cluster.reconfigure(mixed::<Other, Other>(&Default::default(), 0));
    let error = cluster.try_restart(0).await.unwrap_err().to_string();
    assert!(error.contains(expected) && !error.contains("damaged") && !error.contains("corrupt"), "{error}");
    cluster.reconfigure(owner());
    assert_eq!(cluster.restart(0).await.typed::<Owner>().unwrap().query(()).await, Ok(10));
}

#[tokio::test(start_paused = true)]
async fn c28_snapshot_of_the_other_kind_of_state_names_its_owner_and_stays_usable() {
    check_wrong_kind::<Limit<2>, External<2>>("an in-memory state machine wrote it").await;
    check_wrong_kind::<External<2>, Limit<2>>("needs TypedExternal").await;
}
