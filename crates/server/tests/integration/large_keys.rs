//! Keys and values from a source with higher limits.

use coracle::{
    Node,
    level::store::{Limits, SessionLimits},
};
use coracle_service::{Port, Server};
use tokio::runtime::Runtime;

use crate::cli::{Served, run};

const VALUE_BYTES: usize = 2 << 20;

fn long_key() -> String {
    format!("long/{}", "k".repeat(5000))
}

async fn start_source() -> Node {
    let limits = Limits { key_bytes_max: 8 << 10, value_bytes_max: VALUE_BYTES, ..Limits::default() };
    let node = Node::builder().address("/ip4/127.0.0.1/tcp/0").storage("memory:");
    let node = node.limits(limits, SessionLimits::default()).build().await.unwrap();
    for (key, value_bytes) in [("large".to_owned(), VALUE_BYTES), (long_key(), 1), ("small".to_owned(), 1)] {
        node.db().put(key, vec![b'v'; value_bytes]).await.unwrap();
    }
    node
}

#[test]
fn import_from_etcd_names_and_skips_what_no_client_could_write() {
    let runtime = Runtime::new().unwrap();
    let ports = Server::builder().grpc("127.0.0.1:0").etcd(true);
    let server = runtime.block_on(async { ports.serve(&start_source().await).await.unwrap() });
    let source = server.address(Port::Grpc).unwrap().to_string();
    for (options, expected) in [(&[][..], "small\n"), (&["--max-value-size", "2MiB"], "large\nsmall\n")] {
        let folder = tempfile::tempdir().unwrap();
        let storage = format!("file:{}", folder.path().display());
        let (code, _, message) = run(&[&["import", "etcd", &source, "--storage", &storage], options].concat());
        assert!(code == 65 && message.contains("skipped key \"long/k"), "{code} {message}");
        assert_eq!(message.contains("skipped key \"large\": value too large"), options.is_empty(), "{message}");
        assert_eq!(Served::start(&["--storage", &storage]).ok(&["scan", "--keys"]), expected);
    }
}

#[test]
fn restored_keys_above_the_limits_can_be_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup").display().to_string();
    let runtime = Runtime::new().unwrap();
    runtime.block_on(async { start_source().await.backup().await.unwrap().save(&backup).await.unwrap() });
    let storage = format!("file:{}", folder.path().join("data").display());
    assert_eq!(run(&["restore", &backup, "--storage", &storage]).0, 0);
    let node = Served::start(&["--storage", &storage]);
    assert_eq!(node.run(&["put", &long_key(), "new"]).0, 77);
    node.ok(&["del", &long_key()]);
    node.ok(&["del", "large"]);
    assert_eq!(node.ok(&["scan", "--keys"]), "small\n");
}
