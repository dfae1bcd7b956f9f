//! A store that is only a log, a transport that is only a byte stream, and the checks for both.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use coracle::{
    Node, TransportOptions,
    core::{GroupId, Index, LogRead},
    open_store, open_transport,
    storage::{
        LogBatch, LogStore, OwnLog, RecoveredLog, Result, StorageError, Store,
        conformance::{Subject, temp_dir},
    },
    testing::{check_cluster, check_store, check_transport},
    transport::{Address, Transport, conformance::Factory},
};
use coracle_test_scope::{require, runs_long_tests};
use tempfile::TempDir;

use super::transports::Pipes;

/// Stands for an application's database.
struct Log {
    inner: Arc<dyn LogStore>,
    group_max: u64,
}

impl LogStore for Log {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog> {
        self.inner.recover(group, tail_bytes_max)
    }

    fn write(&self, batches: &[LogBatch]) -> Result<()> {
        if batches.iter().any(|batch| batch.group.0 > self.group_max) {
            return Err(StorageError::Invalid("integer out of range".to_owned()));
        }
        self.inner.write(batches)
    }

    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        self.inner.read(group, from, to, bytes_max)
    }
}

struct OnlyLog {
    store: Arc<dyn Store>,
    log: Arc<Log>,
    folder: TempDir,
}

impl OnlyLog {
    fn new(group_max: u64) -> OnlyLog {
        let inner = open_store(&"memory:".parse().unwrap()).unwrap().log();
        OnlyLog::open(Arc::new(Log { inner, group_max }), tempfile::tempdir_in(temp_dir()).unwrap())
    }

    fn open(log: Arc<Log>, folder: TempDir) -> OnlyLog {
        let rest = open_store(&format!("file:{}", folder.path().display()).parse().unwrap()).unwrap();
        OnlyLog { store: Arc::new(OwnLog::new(log.clone(), rest)), log, folder }
    }
}

impl Subject for OnlyLog {
    fn store(&self) -> Arc<dyn Store> {
        self.store.clone()
    }

    fn reopen(self) -> OnlyLog {
        drop(self.store);
        OnlyLog::open(self.log, self.folder)
    }
}

#[test]
fn store_that_is_only_a_log_passes_the_suite_and_runs_a_cluster() {
    require!(runs_long_tests());
    assert_eq!(check_store(|| OnlyLog::new(u64::MAX)).len(), 5, "it implements none of the hooks");
}

#[test]
fn store_with_signed_group_ids_fails_the_check() {
    let failure = catch_unwind(AssertUnwindSafe(|| check_store(|| OnlyLog::new(i64::MAX as u64)))).unwrap_err();
    let text = failure.downcast::<String>().unwrap();
    assert!(text.contains("use all 64 bits"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn transport_on_byte_streams_runs_a_cluster() {
    let pipes = Pipes::default();
    let builder = |name| Node::builder().address(format!("custom:{name}")).custom_transport(pipes.transport(name));
    check_cluster(["a", "b", "c"].map(|name| builder(name).storage("memory:"))).await;
}

#[derive(Clone)]
struct Sockets;

impl Factory for Sockets {
    fn transport(&self) -> Arc<dyn Transport> {
        open_transport(&[self.bind()], &TransportOptions::default()).unwrap()
    }

    fn bind(&self) -> Address {
        "/ip4/127.0.0.1/tcp/0".parse().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn built_in_transport_passes_the_check() {
    require!(runs_long_tests());
    check_transport(Sockets).await;
}
