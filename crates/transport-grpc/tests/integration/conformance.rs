//! The conformance suite.

use std::{sync::Arc, time::Duration};

use crate::common::options;
use coracle_test_scope::{has_ipv6, require};
use coracle_transport::{
    Address, Transport,
    conformance::{self, Factory},
};
use coracle_transport_grpc::{GrpcOptions, GrpcTransport};

/// A small limit, so that the suite can exceed it quickly.
const MESSAGE_BYTES_MAX: usize = 2 << 20;

/// gRPC at the address, with a port that the system chooses.
struct Grpc(&'static str);

impl Factory for Grpc {
    fn transport(&self) -> Arc<dyn Transport> {
        // The suite cuts hundreds of connections, and waits after each.
        let backoff_max = Duration::from_millis(5);
        Arc::new(GrpcTransport::new(GrpcOptions { message_bytes_max: MESSAGE_BYTES_MAX, backoff_max, ..options() }))
    }

    fn bind(&self) -> Address {
        self.0.parse().unwrap()
    }

    fn frame_bytes_max(&self) -> Option<usize> {
        Some(MESSAGE_BYTES_MAX)
    }

    fn is_reliable(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn grpc_passes() {
    let report = conformance::transport(Grpc("/ip4/127.0.0.1/tcp/0/http")).await;
    assert_eq!(report.skipped, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_over_ipv6_passes_on_several_threads() {
    require!(has_ipv6());
    let report = conformance::transport(Grpc("/ip6/::1/tcp/0/http")).await;
    assert_eq!(report.skipped, [""; 0]);
}

#[tokio::test]
async fn grpc_carries_many_groups() {
    assert_eq!(conformance::many_groups(Grpc("/ip4/127.0.0.1/tcp/0/http")).await.skipped, [""; 0]);
}
