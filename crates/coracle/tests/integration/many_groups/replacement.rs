//! A process that returns without its data.

use coracle::{GroupBuilder, open_store};
use futures_util::future::join_all;

use super::{Processes, SECOND, THREE, within};

fn replacing(_: usize, builder: GroupBuilder) -> GroupBuilder {
    builder.replace_wiped(true).hibernate_after(Some(SECOND))
}

#[tokio::test(start_paused = true)]
async fn c01_each_hibernating_group_replaces_its_wiped_member() {
    let mut processes = Processes::open(3).await;
    processes.create_with(1..=5, replacing).await;
    for at in 0..3 {
        within(30 * SECOND, "all groups hibernate", || processes.is_hibernating()).await;
        processes.kill(at).await;
        processes.stores[at] = open_store(&"memory:".parse().unwrap()).unwrap();
        processes.restart(at).await;
        let start = |number| {
            let builder = replacing(at, processes.all[at].group(number));
            builder.peers(THREE).keep_running().bootstrap_timeout(120 * SECOND).start()
        };
        for started in join_all((1..=5).map(start)).await {
            let node = started.unwrap();
            assert!(node.status().members.iter().map(|member| &member.role).eq(["voter"; 3]));
            assert_eq!(node.db().get("created").await.unwrap().unwrap(), "yes");
        }
    }
}
