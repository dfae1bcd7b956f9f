//! A cluster with TLS, and nodes that it rejects.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use coracle_tests::{
    certs::{create as create_certs, set_certificate},
    cluster::Cluster,
    node::Node,
    wait::wait_until,
};
use rcgen::{CertificateParams, Issuer, KeyPair, date_time_ymd};

/// Starts three nodes with TLS. Also returns the directory of their certificates.
fn cluster() -> (Cluster, PathBuf) {
    let mut path = None;
    let cluster = Cluster::configured(3, &[], |nodes| {
        let folder = nodes[0].data.with_file_name("certs");
        create_certs(&folder, &["127.0.0.1", "localhost"]);
        nodes.iter_mut().for_each(Node::use_tls);
        let peers: Vec<String> = nodes.iter().map(Node::address).collect();
        for node in nodes {
            set_certificate(node, &folder, "127.0.0.1");
            node.peers.clone_from(&peers);
        }
        path = Some(folder);
    });
    (cluster, path.unwrap())
}

#[test]
fn cluster_with_tls_serves_and_adds_a_node() {
    let (mut cluster, folder) = cluster();
    cluster.leader();
    cluster.cli(&["put", "boat", "coracle"]).expect(0);
    for node in 0..3 {
        assert_eq!(cluster.cli_at(node, &["get", "boat"]).expect(0).stdout.trim(), "coracle");
        assert!(cluster.status(node)["members"].to_string().contains("/tls"));
    }
    let fourth = cluster.add(&[]);
    let join = cluster.addresses(&[0, 1]);
    cluster.nodes[fourth].use_tls();
    set_certificate(&mut cluster.nodes[fourth], &folder, "127.0.0.1");
    cluster.nodes[fourth].extra.extend(["--join".to_owned(), join]);
    cluster.nodes[fourth].start();
    cluster.nodes[fourth].expect_ready();
    cluster.wait_for_voters(&[0, 1, 2, fourth]);

    // Replacing the CA under running nodes closes their connections, and they reconnect with the new certificates.
    let other = cluster.folder().join("other");
    create_certs(&other, &["127.0.0.1"]);
    for name in ["127.0.0.1.key", "127.0.0.1.pem", "ca.pem"] {
        fs::copy(other.join(name), folder.join(name)).unwrap();
    }
    wait_until("a connection is closed", || cluster.nodes.iter().any(|node| node.log().contains("no longer trusted")));
    cluster.cli(&["put", "ca", "new", "--timeout", "60s"]).expect(0);

    cluster.kill_all();
    cluster.restart_all();
    assert_eq!(cluster.cli(&["get", "boat"]).expect(0).stdout.trim(), "coracle");
}

#[test]
fn certificate_of_another_ca_is_rejected_by_both_nodes() {
    let (mut cluster, _) = cluster();
    let other = cluster.folder().join("other");
    create_certs(&other, &["127.0.0.1"]);
    let fourth = cluster.add(&[]);
    let join = cluster.addresses(&[0]);
    cluster.nodes[fourth].use_tls();
    set_certificate(&mut cluster.nodes[fourth], &other, "127.0.0.1");
    cluster.nodes[fourth].extra.extend(["--join".to_owned(), join]);
    cluster.nodes[fourth].start();
    cluster.nodes[fourth].wait_for_log("the peer's certificate is not signed by this node's CA");
    cluster.nodes[0].wait_for_log("it is not signed by a CA that the peer trusts");
    cluster.wait_for_voters(&[0, 1, 2]);
}

#[test]
fn member_with_a_certificate_for_another_host_is_rejected_with_the_reason() {
    let (mut cluster, folder) = cluster();
    let leader = cluster.leader();
    let member = cluster.others(leader)[0];
    cluster.nodes[member].kill();
    cluster.nodes[member].wait();
    // The certificate matches the address that the node has now, but the other members still have the old address.
    set_certificate(&mut cluster.nodes[member], &folder, "localhost");
    cluster.nodes[member].set_host("localhost");
    cluster.nodes[member].start();
    // The other members reject it when it requests votes, and when the leader connects to it.
    cluster.nodes.iter().for_each(|node| node.wait_for_log("the certificate is valid for localhost, but node"));
    cluster.nodes[leader].wait_for_log("is valid for localhost, not 127.0.0.1");
    set_certificate(&mut cluster.nodes[member], &folder, "127.0.0.1");
    cluster.nodes[member].set_host("127.0.0.1");
    cluster.nodes[member].kill();
    cluster.nodes[member].wait();
    cluster.nodes[member].start();
    cluster.nodes[member].expect_ready();
    cluster.leader();
}

/// Restarts the nodes one after the other with a change, and repeats `coracle join` for each, so that the members learn
/// its new addresses.
fn change_one_by_one(cluster: &mut Cluster, change: impl Fn(&mut Node)) {
    for node in 0..cluster.nodes.len() {
        cluster.leader();
        cluster.nodes[node].kill();
        cluster.nodes[node].wait();
        change(&mut cluster.nodes[node]);
        cluster.nodes[node].start();
        cluster.nodes[node].expect_ready();
        cluster.leader();
        let address = cluster.nodes[node].address();
        cluster.cli(&["join", &address]).expect(0);
    }
}

#[test]
fn cluster_switches_from_plaintext_to_tls_while_it_serves() {
    let mut cluster = Cluster::start(&[]);
    let folder = cluster.folder().join("certs");
    create_certs(&folder, &["127.0.0.1"]);
    cluster.cli(&["put", "boat", "coracle"]).expect(0);
    change_one_by_one(&mut cluster, |node| {
        set_certificate(node, &folder, "127.0.0.1");
        let port = coracle_tests::ports::free();
        node.extra.push(format!("/ip4/127.0.0.1/tcp/{port}/tls"));
    });
    cluster.cli(&["put", "boat", "both"]).expect(0);
    change_one_by_one(&mut cluster, |node| {
        let secure = node.extra.pop().unwrap();
        node.peer_port = secure.split('/').nth(4).unwrap().parse().unwrap();
        node.use_tls();
    });
    cluster.kill_all();
    cluster.restart_all();
    assert_eq!(cluster.cli(&["get", "boat"]).expect(0).stdout.trim(), "both");
    let members = cluster.status(0)["members"].to_string();
    assert_eq!(members.matches("/tls").count(), 3, "a member has an address without TLS: {members}");
}

/// Starts a node that has to fail with this exit code, and returns its log.
fn failed_start(node: &mut Node, code: i32) -> String {
    node.start();
    assert_eq!(node.wait().code(), Some(code), "{}", node.log_tail());
    node.log_since_start()
}

#[test]
fn node_with_invalid_certificates_does_not_start() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("certs");
    create_certs(&path, &["127.0.0.1", "a.example"]);
    let mut node = Node::new("n1", folder.path());
    node.use_tls();
    let log = failed_start(&mut node, 78);
    assert!(log.contains("uses TLS, but no certificates are configured") && log.contains("--tls-cert"), "{log}");
    set_certificate(&mut node, &path, "a.example");
    let log = failed_start(&mut node, 78);
    assert!(
        log.contains("the node's certificate is valid for a.example, not for its address /ip4/127.0.0.1/tcp/"),
        "{log}"
    );
    issue(&path, "expired", 1_609_372_800);
    set_certificate(&mut node, &path, "expired");
    let log = failed_start(&mut node, 78);
    assert!(log.contains("expired.pem expired on 2020-12-31"), "{log}");
    set_certificate(&mut node, &path, "missing");
    let log = failed_start(&mut node, 78);
    assert!(log.contains("cannot read") && log.contains("missing.pem"), "{log}");
}

/// Writes `NAME.pem` and `NAME.key` for 127.0.0.1, issued by the CA in this directory and valid until a Unix time.
pub(crate) fn issue(folder: &Path, name: &str, not_after: u64) {
    let read = |name: &str| fs::read_to_string(folder.join(name)).unwrap();
    let issuer = KeyPair::from_pem(&read("ca.key")).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read("ca.pem"), issuer).unwrap();
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(not_after);
    let key = KeyPair::generate().unwrap();
    fs::write(folder.join(format!("{name}.pem")), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    fs::write(folder.join(format!("{name}.key")), key.serialize_pem()).unwrap();
}
