//! Groups below the format floor switch before they serve, and never run beside an earlier version (C26).

use coracle::{
    BuildError, Builder, Groups, MemoryNetwork, Node, StartError,
    core::{FORMAT_MAX, FORMAT_MIN},
    testing::TestCluster,
};
use coracle_replica::FoundingRefusal;
use futures_util::future::join_all;
use tempfile::TempDir;

const PEERS: [&str; 3] = ["/memory/1", "/memory/2", "/memory/3"];

/// Three nodes' directories and their network.
struct Site(TempDir, MemoryNetwork);

impl Site {
    fn new() -> Site {
        Site(tempfile::tempdir().unwrap(), MemoryNetwork::new())
    }

    fn storage(&self, index: usize) -> String {
        format!("file:{}", self.0.path().join(index.to_string()).display())
    }

    /// Configures a node of the version whose highest format is `format_max`.
    fn node(&self, index: usize, format_max: u32) -> Builder {
        let builder = Node::builder().address(PEERS[index]).peers(PEERS).network(&self.1).storage(self.storage(index));
        builder.options(|it| it.replica.format_max = format_max)
    }

    async fn start(&self, count: usize, format_max: u32) -> Vec<Node> {
        join_all((0..count).map(async |index| self.node(index, format_max).build().await.unwrap())).await
    }

    async fn groups(&self, index: usize) -> Groups {
        let builder = Groups::builder().address(PEERS[index]).network(&self.1).storage(self.storage(index));
        builder.open().await.unwrap()
    }
}

#[tokio::test]
async fn c26_new_cluster_has_no_entry_below_the_floor() {
    let site = Site::new();
    let held = (0..3).map(async |index| site.node(index, FORMAT_MAX).hold_format(FORMAT_MIN).build().await.unwrap());
    for node in &join_all(held).await {
        node.db().put("key", "value").await.unwrap();
        let status = node.group().raft_status();
        assert_eq!((status.format(), status.membership_index.0), (FORMAT_MIN, 1));
    }
}

#[tokio::test]
async fn c26_rolling_upgrade_from_below_the_floor_stops_at_its_first_node() {
    let site = Site::new();
    let mut nodes = site.start(3, 9).await;
    nodes[2].db().put("key", "old").await.unwrap();
    nodes.pop().unwrap().shutdown().await;
    let refused = site.node(2, FORMAT_MAX).build().await.unwrap_err();
    let is_old = matches!(refused, BuildError::Start(StartError::Refused(FoundingRefusal::OldMember { .. })));
    assert!(is_old && refused.to_string().contains("upgrade all nodes to 0.1.4 first"), "{refused}");
    let node = site.node(2, 9).build().await.unwrap();
    assert_eq!(node.db().get("key").await.unwrap().unwrap(), "old");
}

/// The switch counts the old keys, which a relabeled log would not.
#[tokio::test(start_paused = true)]
async fn c26_stopped_cluster_switches_with_an_entry_while_one_member_is_down() {
    let cluster = TestCluster::start_with(3, |_, builder| builder.options(|it| it.replica.format_max = 3)).await;
    // More keys than the switch itself counts.
    let db = cluster.node(0).db();
    for put in join_all((1000..2000).map(|key| db.put(key.to_string(), "v"))).await {
        put.unwrap();
    }
    let last_index = cluster.node(0).group().raft_status().commit_index;
    cluster.reconfigure(|_, builder| builder);
    for index in 0..3 {
        cluster.crash(index).await;
    }
    let (node, _) = tokio::join!(cluster.restart(0), cluster.restart(1));
    node.db().put("new", "v").await.unwrap();
    let status = node.group().raft_status();
    assert!(status.format() == FORMAT_MIN && status.membership_index > last_index, "{status:?}");
    let is_counted = async || node.data_size().is_some_and(|size| size.bytes == 5004);
    cluster.wait_until("the old keys to be counted", is_counted).await;
    cluster.restart(2).await;
    cluster.wait_until("the latest format", async || node.format() == FORMAT_MAX).await;
}

#[tokio::test]
async fn c26_group_that_starts_late_switches_by_itself() {
    let site = Site::new();
    let start = async |groups: &[Groups], group: u64, format_max| {
        let start = async |groups: &Groups| {
            groups.group(group).peers(PEERS).options(|it| it.replica.format_max = format_max).start().await.unwrap()
        };
        join_all(groups.iter().map(start)).await
    };
    let old = join_all((0..3).map(|index| site.groups(index))).await;
    for group in [1, 2] {
        start(&old, group, 9).await[0].db().put("old", "1").await.unwrap();
    }
    join_all(old.iter().map(Groups::shutdown)).await;
    drop(old);

    let new = join_all((0..2).map(|index| site.groups(index))).await;
    for group in [1, 2] {
        let nodes = start(&new, group, FORMAT_MAX).await;
        assert_eq!(nodes[0].format(), 9, "group {group} has its own format");
        assert_eq!(nodes[0].db().increment("old", 1).await.unwrap(), 2);
        assert_eq!(nodes[0].format(), FORMAT_MIN);
    }
}

#[tokio::test]
async fn c26_hold_below_the_floor_is_refused_before_the_store_is_opened() {
    let site = Site::new();
    for hold in [0, 1, 9, FORMAT_MIN - 1] {
        let node = site.node(0, FORMAT_MAX).hold_format(hold).build().await.map(drop);
        let groups = Groups::builder().address(PEERS[0]).network(&site.1).storage(site.storage(0)).hold_format(hold);
        for refused in [node.unwrap_err(), groups.open().await.map(drop).unwrap_err()] {
            assert!(refused.to_string().contains("upgrade the cluster to 0.1.4 first"), "{refused}");
        }
    }
    assert_eq!(site.0.path().read_dir().unwrap().count(), 0);
}
