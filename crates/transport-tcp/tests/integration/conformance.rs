//! The conformance suite over each kind of address.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::common::options;
use coracle_test_scope::{has_ipv6, require, runs_long_tests};
use coracle_transport::{
    Address, Transport,
    conformance::{self, Factory},
};
use coracle_transport_tcp::{TcpOptions, TcpTransport};
use tempfile::TempDir;

/// A small limit, so that the suite can exceed it quickly.
const FRAME_BYTES_MAX: usize = 2 << 20;

fn transport() -> Arc<dyn Transport> {
    // The suite cuts hundreds of connections, and waits after each.
    let backoff_max = Duration::from_millis(5);
    Arc::new(TcpTransport::new(TcpOptions { frame_bytes_max: FRAME_BYTES_MAX, backoff_max, ..options() }))
}

/// TCP at the address, with a port that the system chooses.
struct Tcp(&'static str);

impl Factory for Tcp {
    fn transport(&self) -> Arc<dyn Transport> {
        transport()
    }

    fn bind(&self) -> Address {
        self.0.parse().unwrap()
    }

    fn frame_bytes_max(&self) -> Option<usize> {
        Some(FRAME_BYTES_MAX)
    }

    fn is_reliable(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn tcp_passes() {
    let report = conformance::transport(Tcp("/ip4/127.0.0.1/tcp/0")).await;
    assert_eq!(report.skipped, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_over_ipv6_passes_on_several_threads() {
    require!(has_ipv6());
    let report = conformance::transport(Tcp("/ip6/::1/tcp/0")).await;
    assert_eq!(report.skipped, [""; 0]);
}

#[tokio::test]
async fn tcp_at_a_name_passes() {
    let report = conformance::transport(Tcp("/dns4/localhost/tcp/0")).await;
    assert_eq!(report.skipped, [""; 0]);
}

#[tokio::test]
async fn tcp_carries_many_groups() {
    assert_eq!(conformance::many_groups(Tcp("/ip4/127.0.0.1/tcp/0")).await.skipped, [""; 0]);
}

/// Run with `--nocapture` for the figures.
#[tokio::test]
async fn ten_thousand_groups_take_a_few_hundred_bytes_each() {
    require!(runs_long_tests());
    const GROUPS: usize = 10_000;
    for cost in conformance::group_costs(Tcp("/ip4/127.0.0.1/tcp/0"), GROUPS as u64).await {
        let bytes = cost.bytes.unwrap();
        println!("{}: {:?}, {bytes} bytes", cost.step, cost.time);
        assert!(bytes < 400 * GROUPS, "{cost:?}");
    }
}

/// Unix sockets in a directory.
struct Unix {
    directory: TempDir,
    next: AtomicU64,
}

impl Factory for Unix {
    fn transport(&self) -> Arc<dyn Transport> {
        transport()
    }

    fn bind(&self) -> Address {
        let name = format!("{}.sock", self.next.fetch_add(1, Ordering::Relaxed));
        Address::unix(self.directory.path().join(name).to_str().unwrap()).unwrap()
    }

    fn frame_bytes_max(&self) -> Option<usize> {
        Some(FRAME_BYTES_MAX)
    }

    fn is_reliable(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn unix_sockets_pass() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "the test uses Unix sockets");
    }
    let unix = Unix { directory: tempfile::tempdir().unwrap(), next: AtomicU64::new(1) };
    let report = conformance::transport(unix).await;
    assert!(report.passed.len() >= 25, "{report:?}");
}

#[tokio::test]
async fn unix_sockets_carry_many_groups() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "the test uses Unix sockets");
    }
    let unix = Unix { directory: tempfile::tempdir().unwrap(), next: AtomicU64::new(1) };
    assert_eq!(conformance::many_groups(unix).await.skipped, ["scale::a_backlog_does_not_hold_up_other_groups"]);
}
