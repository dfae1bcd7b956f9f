//! Connections over TLS, and the errors on both sides if there is none.

use std::{fs, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{Body, Index, InstallSnapshot, Membership, NodeId, SnapshotMeta, Term};
use coracle_transport::{
    Address, Fault, Refusal, Transport, TransportError,
    conformance::{self, Factory},
    tls::{Tls, TlsFiles},
};
use coracle_wait::until;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{GROUP, Process, address_of, connect, options};
use crate::{Options, PLAIN, Subject, TLS, TLS_HINT, frame_bytes_max};

/// A certificate authority.
struct Ca {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    fn new(name: &str) -> Ca {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Ca { pem, issuer: Issuer::new(params, key) }
    }

    /// Returns options with a certificate for these hosts.
    fn options(&self, hosts: &[&str]) -> Options {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let files = TlsFiles { ca: path("ca.pem"), certificate: path("node.pem"), key: path("node.key") };
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(hosts.iter().map(|&host| host.to_owned()).collect::<Vec<_>>()).unwrap();
        fs::write(&files.ca, &self.pem).unwrap();
        fs::write(&files.certificate, params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        fs::write(&files.key, key.serialize_pem()).unwrap();
        Options { tls: Some(Tls::load(&files).unwrap()), ..options() }
    }

    async fn process(&self, node: u64, hosts: &[&str]) -> Process {
        Process::start_at(node, node, TLS, self.options(hosts)).await
    }
}

/// Waits until `a` cannot reach `b`, and both have counted the reason.
async fn fails_with(a: &Process, b: &Process, ours: Fault, theirs: Fault) {
    until("a fault on both sides", || {
        a.send(2, 1);
        a.lost() > 0 && a.transport.faults().of(ours) > 0 && b.transport.faults().of(theirs) > 0
    })
    .await;
    assert!(b.rounds().is_empty());
}

async fn unanswered(asking: Options, to: &Address) -> String {
    match Subject::new(asking).ask(to, Bytes::from_static(b"who?")).await {
        Err(TransportError::Unanswered { reason, .. }) => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn members_exchange_frames_and_questions() {
    let ca = Ca::new("a");
    let (a, b) = (ca.process(1, &["127.0.0.1"]).await, ca.process(2, &["localhost", "127.0.0.1"]).await);
    assert!(a.address.is_tls() && a.address.to_string().ends_with(TLS.strip_prefix("/ip4/127.0.0.1/tcp/0").unwrap()));
    a.add_peer(&b);
    b.add_peer(&a);
    a.reaches(&b).await;
    b.reaches(&a).await;
    let asking = Subject::new(ca.options(&["elsewhere.example"]));
    assert_eq!(asking.ask(&b.address, Bytes::from_static(b"who?")).await.unwrap(), "re: who?");
    assert_eq!(a.transport.faults().total() + b.transport.faults().total(), 0);
    a.transport.shutdown().await;
    b.transport.shutdown().await;
}

const FRAME_BYTES_MAX: usize = 2 << 20;

/// Transports with certificates for the conformance suite.
struct Secure {
    options: Options,
    bind: String,
}

impl Factory for Secure {
    fn transport(&self) -> Arc<dyn Transport> {
        Arc::new(Subject::new(self.options.clone()))
    }

    fn bind(&self) -> Address {
        self.bind.parse().unwrap()
    }

    fn frame_bytes_max(&self) -> Option<usize> {
        Some(FRAME_BYTES_MAX)
    }

    fn is_reliable(&self) -> bool {
        true
    }
}

async fn passes(bind: String, host: &str) {
    // The suite cuts hundreds of connections, and waits after each.
    let backoff_max = Duration::from_millis(5);
    let mut options = Options { backoff_max, ..Ca::new("a").options(&[host]) };
    *frame_bytes_max(&mut options) = FRAME_BYTES_MAX;
    let report = conformance::transport(Secure { options, bind }).await;
    assert_eq!(report.skipped, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_conformance_suite_passes_over_tls() {
    tokio::join!(
        passes(TLS.to_owned(), "127.0.0.1"),
        passes(TLS.replace("/ip4/127.0.0.1", "/dns4/localhost"), "localhost")
    );
}

fn chunk(len: usize) -> Body {
    let meta = SnapshotMeta {
        content: 0,
        last_included_index: Index(1),
        last_included_term: Term(1),
        membership_index: Index(1),
        membership: Membership::of_voters([NodeId(1)]),
        size: len as u64,
        checksum: 0,
    };
    Body::InstallSnapshot(Box::new(InstallSnapshot { meta, offset: 0, data: vec![7; len].into() }))
}

#[tokio::test]
async fn frames_larger_than_a_tls_record_arrive_at_once() {
    let ca = Ca::new("a");
    let (a, b) = (ca.process(1, &["127.0.0.1"]).await, ca.process(2, &["127.0.0.1"]).await);
    a.add_peer(&b);
    a.reaches(&b).await;
    // There is no later write, so a frame that stays in a buffer never arrives.
    for (sent, len) in [1, 16 << 10, (64 << 10) + 1, 4 << 20].into_iter().enumerate() {
        a.send_body(GROUP, 2, chunk(len));
        until("the chunk arrives", || {
            let received = b.host.received.lock().unwrap();
            let lens = received.iter().filter_map(|frame| match &frame.message.body {
                Body::InstallSnapshot(chunk) => Some(chunk.data.len()),
                _ => None,
            });
            lens.clone().next_back() == Some(len) && lens.count() == sent + 1
        })
        .await;
    }
}

#[tokio::test]
async fn a_certificate_of_another_ca_is_refused_on_both_sides() {
    let (ours, theirs) = (Ca::new("a"), Ca::new("b"));
    let (a, b) = (theirs.process(1, &["127.0.0.1"]).await, ours.process(2, &["127.0.0.1"]).await);
    a.add_peer(&b);
    fails_with(&a, &b, Fault::Tls, Fault::Tls).await;
    let reason = unanswered(theirs.options(&["127.0.0.1"]), &b.address).await;
    assert!(reason.contains("certificate is not signed by this node's CA"), "{reason}");
}

#[tokio::test]
async fn a_certificate_for_another_host_is_refused_by_the_dialling_side() {
    let ca = Ca::new("a");
    let (a, b) = (ca.process(1, &["127.0.0.1"]).await, ca.process(2, &["b.example"]).await);
    a.add_peer(&b);
    fails_with(&a, &b, Fault::Tls, Fault::Tls).await;
    let reason = unanswered(ca.options(&["127.0.0.1"]), &b.address).await;
    assert!(reason.contains("is valid for b.example, not 127.0.0.1"), "{reason}");
}

#[tokio::test]
async fn a_member_with_the_certificate_of_another_host_gets_the_reason() {
    let ca = Ca::new("a");
    let (a, b) = (ca.process(1, &["a.example"]).await, ca.process(2, &["127.0.0.1"]).await);
    a.add_peer(&b);
    b.host.addresses.lock().unwrap().push((NodeId(1), a.address.clone()));
    fails_with(&a, &b, Fault::RefusedThere, Fault::Refused).await;
    let refusal = a.host.refusals.lock().unwrap()[0].clone();
    let (expected, presented) = (vec!["127.0.0.1".to_owned()], vec!["a.example".to_owned()]);
    assert_eq!(refusal, Refusal::Certificate { node: NodeId(1), expected, presented });
    // It can still ask questions, which bootstrapping and joining need: any certificate of the CA is enough.
    Subject::new(ca.options(&["a.example"])).ask(&b.address, Bytes::new()).await.unwrap();
    // It is admitted after the host of its certificate becomes one of its addresses.
    b.host.addresses.lock().unwrap().push((NodeId(1), "/dns4/a.example/tcp/1/tls".parse().unwrap()));
    a.reaches(&b).await;
}

#[tokio::test]
async fn plaintext_and_tls_fail_with_a_reason_on_both_sides() {
    let ca = Ca::new("a");
    let secure = ca.process(2, &["127.0.0.1"]).await;
    let plain = Process::start_at(1, 1, PLAIN, ca.options(&["127.0.0.1"])).await;
    let swap = |address: &Address, from: &str, to: &str| address.to_string().replace(from, to).parse().unwrap();
    let plain_address: Address = swap(&secure.address, "/tls", "");
    plain.add_peer_at(&secure, vec![plain_address.clone()]);
    fails_with(&plain, &secure, Fault::Garbage, Fault::Tls).await;
    let reason = unanswered(options(), &plain_address).await;
    assert!(reason.contains(TLS_HINT), "{reason}");
    let tls_address = plain.address.over_tls();
    let reason = unanswered(ca.options(&["127.0.0.1"]), &tls_address).await;
    assert!(reason.contains("the peer does not speak TLS"), "{reason}");
    until("the plain side counts the attempt", || plain.transport.faults().of(Fault::Garbage) > 1).await;
}

#[tokio::test]
async fn addresses_over_tls_without_certificates_fail_with_instructions() {
    let ca = Ca::new("a");
    let b = ca.process(2, &["127.0.0.1"]).await;
    let reason = unanswered(options(), &b.address).await;
    assert!(reason.contains("`tls` option") && reason.contains("--tls-cert"), "{reason}");
    let host = b.host.clone();
    let error = Subject::new(options()).listen(&TLS.parse().unwrap(), host).await.unwrap_err();
    assert!(matches!(error, TransportError::Tls { .. }));
    assert!(error.to_string().contains(&format!("{TLS} requires TLS: no certificates")), "{error}");
}

#[tokio::test]
async fn silence_in_the_tls_handshake_times_out() {
    let ca = Ca::new("a");
    let hasty = Options { handshake_timeout: Duration::from_millis(50), ..ca.options(&["127.0.0.1"]) };
    let b = Process::start_at(2, 2, TLS, hasty).await;
    let mut silent = connect(&b.address).await;
    assert_eq!(silent.read(&mut [0]).await.unwrap(), 0, "the connection is closed");
    assert_eq!(b.transport.faults().of(Fault::Timeout), 1);
    // An incomplete record does not extend the time.
    let mut slow = connect(&b.address).await;
    slow.write_all(&[0x16, 3, 1, 2, 0, 1]).await.unwrap();
    until("the second timeout is counted", || b.transport.faults().of(Fault::Timeout) == 2).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent_listener = address_of(&listener).over_tls();
    let hasty = Options { handshake_timeout: Duration::from_millis(50), ..ca.options(&["127.0.0.1"]) };
    assert!(unanswered(hasty, &silent_listener).await.contains("timed out"));
}

#[tokio::test]
async fn tls_handshakes_count_toward_the_limit() {
    let ca = Ca::new("a");
    let narrow = Options { handshakes_max: 1, ..ca.options(&["127.0.0.1"]) };
    let (a, b) = (ca.process(1, &["127.0.0.1"]).await, Process::start_at(2, 2, TLS, narrow).await);
    let silent = connect(&b.address).await;
    a.add_peer(&b);
    until("the connection above the limit is closed", || {
        a.send(2, 1);
        b.transport.faults().of(Fault::Overload) > 0
    })
    .await;
    assert!(b.rounds().is_empty());
    drop(silent);
    a.reaches(&b).await;
}
