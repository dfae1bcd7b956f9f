//! Values that are read ahead.

use bytes::Bytes;
use coracle_core::{GroupId, Index};
use coracle_storage::{KvOp, Store};
use coracle_test_scope::{has_redis, require};

use crate::common::Server;

fn commands_processed(server: &Server) -> u64 {
    let statistics = server.ask(&["INFO", "stats"]);
    statistics.lines().find_map(|line| line.strip_prefix("total_commands_processed:")).unwrap().parse().unwrap()
}

#[test]
fn prefetched_values_need_no_server_and_never_hide_a_write() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    let kv = store.kv(GroupId(1)).unwrap();
    let keys: Vec<Bytes> = (0..3000).map(|key| key.to_string().into()).collect();
    let value = |at: usize| {
        (!at.is_multiple_of(3)).then(|| Bytes::from(vec![at as u8; if at % 500 == 1 { 50_000 } else { at % 7 }]))
    };
    let puts = (0..keys.len()).filter_map(|at| Some(KvOp::Put(keys[at].clone(), value(at)?)));
    kv.write(puts.collect(), Index(1)).unwrap();
    kv.roles().prefetch.unwrap().prefetch(&keys).unwrap();

    kv.write(vec![KvOp::Put(keys[0].clone(), "new".into()), KvOp::Delete(keys[1].clone())], Index(2)).unwrap();
    assert_eq!([kv.get(&keys[0]).unwrap(), kv.get(&keys[1]).unwrap()], [Some("new".into()), None]);
    let before = commands_processed(&server);
    for (at, key) in keys.iter().enumerate().skip(2) {
        assert_eq!(kv.get(key).unwrap(), value(at), "key {at}");
    }
    // The store keeps renewing its fence and checking the settings.
    assert!(commands_processed(&server) - before < 1000);
}
