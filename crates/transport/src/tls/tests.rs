//! Tests for loading files, handshakes, and the errors on both sides.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

use std::{fs, path::Path, sync::Arc, time::SystemTime};

use bytes::Bytes;
use coracle_core::{GroupId, Incarnation, NodeId};
use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::{
    Address, Frame, GroupHello, Hello, Host, PROTOCOL_VERSION, Refusal, RefusalScope, RemoteProcess, check_hello,
};

type Change = fn(&mut CertificateParams);

fn unchanged(_: &mut CertificateParams) {}

fn expired(params: &mut CertificateParams) {
    (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2020, 12, 31));
}

fn ahead(params: &mut CertificateParams) {
    (params.not_before, params.not_after) = (date_time_ymd(2900, 1, 1), date_time_ymd(2900, 12, 31));
}

fn soon(params: &mut CertificateParams) {
    params.not_after = SystemTime::now().checked_add(Duration::from_secs(5 * 86_400)).unwrap().into();
}

/// A certificate authority with its own directory.
struct Ca {
    folder: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    fn new(name: &str) -> Ca {
        Ca::with(name, unchanged)
    }

    fn with(name: &str, change: Change) -> Ca {
        let folder = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        fs::write(folder.path().join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        Ca { folder, issuer: Issuer::new(params, key) }
    }

    fn issue(&self, host: &str, change: Change) -> TlsFiles {
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let path = |name: String| self.folder.path().join(name);
        let files = TlsFiles {
            ca: path("ca.pem".to_owned()),
            certificate: path(format!("{host}.pem")),
            key: path(format!("{host}.key")),
        };
        fs::write(&files.certificate, params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        fs::write(&files.key, key.serialize_pem()).unwrap();
        files
    }

    fn load(&self, host: &str) -> Tls {
        Tls::load(&self.issue(host, unchanged)).unwrap()
    }

    /// Loads a certificate that [`Tls::load`] would reject.
    fn load_unchecked(&self, host: &str, change: Change) -> Tls {
        let files = self.issue(host, change);
        let pem = |file: &Path| fs::read(file).unwrap();
        let ca = CertificateDer::from_pem_slice(&pem(&files.ca)).unwrap();
        let identity = Identity {
            anchors: vec![webpki::anchor_from_trusted_cert(&ca).unwrap().to_owned()],
            chain: vec![CertificateDer::from_pem_slice(&pem(&files.certificate)).unwrap()],
            key: PrivateKeyDer::from_pem_slice(&pem(&files.key)).unwrap(),
            expiries: Vec::new(),
        };
        configure(identity).unwrap()
    }

    /// Returns a client that trusts this CA and has no certificate.
    fn anonymous(&self) -> Tls {
        let mut roots = RootCertStore::empty();
        let pem = fs::read(self.folder.path().join("ca.pem")).unwrap();
        roots.add(CertificateDer::from_pem_slice(&pem).unwrap()).unwrap();
        let client = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        Tls { client: Arc::new(client), ..self.load("anonymous") }
    }
}

fn load_error(files: &TlsFiles) -> String {
    Tls::load(files).unwrap_err().to_string()
}

#[test]
fn valid_files_are_loaded_with_their_expiries() {
    let ca = Ca::new("a");
    let tls = ca.load("a.example");
    assert_eq!(tls.expiring(Duration::from_secs(86_400)), []);
    let files = ca.issue("b.example", soon);
    let expiring = Tls::load(&files).unwrap().expiring(Duration::from_secs(30 * 86_400));
    assert_eq!(expiring.len(), 1);
    assert!(expiring[0].to_string().contains("b.example.pem expires on 2"), "{}", expiring[0]);
    let shown = format!("{tls:?}");
    assert!(shown.contains("a.example.pem") && !shown.contains("PrivateKey"), "{shown}");
}

#[test]
fn missing_and_wrong_files_are_named_in_the_error() {
    let ca = Ca::new("a");
    let good = ca.issue("a.example", unchanged);
    let file = |name: &str, text: &str| {
        let path = ca.folder.path().join(name);
        fs::write(&path, text).unwrap();
        path
    };
    let missing = ca.folder.path().join("missing.pem");
    let text = file("text.pem", "no certificate");
    let torn = file("torn.pem", "-----BEGIN CERTIFICATE-----\nAAAA\n");
    let damaged = file("damaged.pem", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
    let huge = file("huge.pem", &" ".repeat((1 << 20) + 1));
    for (ca, certificate, key, parts) in [
        (&missing, &good.certificate, &good.key, ["cannot read", "missing.pem"]),
        (&good.ca, &missing, &good.key, ["cannot read", "missing.pem"]),
        (&good.ca, &good.certificate, &missing, ["cannot read", "private key: no such file"]),
        (&good.ca, &text, &good.key, ["is not PEM", "text.pem"]),
        (&good.ca, &torn, &good.key, ["is not PEM", "torn.pem"]),
        (&good.ca, &good.key, &good.key, ["no certificate found in", "a.example.key"]),
        (&good.ca, &good.certificate, &good.certificate, ["no private key found in", "a.example.pem"]),
        (&good.ca, &damaged, &good.key, ["cannot be used", "damaged.pem"]),
        (&damaged, &good.certificate, &good.key, ["cannot be used", "damaged.pem"]),
        (&good.ca, &huge, &good.key, ["larger than 1048576 bytes", "huge.pem"]),
    ] {
        let files = TlsFiles { ca: ca.clone(), certificate: certificate.clone(), key: key.clone() };
        let reason = load_error(&files);
        assert!(parts.iter().all(|part| reason.contains(part)), "{parts:?}: {reason}");
    }
}

#[test]
fn files_that_do_not_belong_together_are_rejected() {
    let ca = Ca::new("a");
    let other = Ca::new("a");
    let a = ca.issue("a.example", unchanged);
    let b = ca.issue("b.example", unchanged);
    let key = load_error(&TlsFiles { key: b.key, ..a.clone() });
    assert!(key.contains("b.example.key does not match the certificate in"), "{key}");
    let foreign = load_error(&TlsFiles { ca: other.issue("x", unchanged).ca, ..a });
    assert!(foreign.contains("is not signed by the CA in"), "{foreign}");
}

#[test]
fn certificates_that_are_not_valid_now_are_rejected_with_the_date() {
    let ca = Ca::new("a");
    let old = load_error(&ca.issue("a.example", expired));
    assert!(old.contains("a.example.pem expired on 2020-12-31 00:00 UTC"), "{old}");
    let new = load_error(&ca.issue("a.example", ahead));
    assert!(new.contains("not valid before 2900-01-01 00:00 UTC"), "{new}");
    let ca = Ca::with("a", expired);
    let of_ca = load_error(&ca.issue("a.example", unchanged));
    assert!(of_ca.contains("ca.pem expired on 2020-12-31"), "{of_ca}");
}

#[test]
fn an_expired_ca_next_to_a_valid_one_is_accepted() {
    let old = Ca::with("a", expired);
    let new = Ca::new("a");
    let files = new.issue("a.example", unchanged);
    let pem = |ca: &Ca| fs::read_to_string(ca.folder.path().join("ca.pem")).unwrap();
    fs::write(&files.ca, pem(&old) + &pem(&new)).unwrap();
    Tls::load(&files).unwrap();
}

#[test]
fn only_the_issuing_ca_in_a_bundle_is_reported_as_expiring() {
    let old = Ca::with("old", soon);
    let new = Ca::new("new");
    let issued = [&old, &new].map(|ca| ca.issue("a.example", unchanged));
    let bundle: String = issued.iter().map(|files| fs::read_to_string(&files.ca).unwrap()).collect();
    let expiring = issued.map(|files| {
        fs::write(&files.ca, &bundle).unwrap();
        Tls::load(&files).unwrap().expiring(Duration::from_secs(30 * 86_400)).len()
    });
    assert_eq!(expiring, [1, 0]);
}

/// `rcgen` cannot generate such certificates, so they come from OpenSSL. They are valid until 2120.
#[test]
fn ca_with_an_unsupported_kind_of_signature_is_named_in_the_error() {
    let file = |name: &str| Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tls/tests/certificates").join(name);
    let files = |name: &str| TlsFiles {
        ca: file(&format!("{name}-ca.pem")),
        certificate: file(&format!("{name}.pem")),
        key: file(&format!("{name}.key")),
    };
    Tls::load(&files("rsa-sha512")).unwrap();
    Tls::load(&files("p521")).unwrap();
    let reason = load_error(&files("ed448"));
    assert!(reason.contains("ed448.pem cannot be used") && reason.contains("such as Ed448"), "{reason}");
    let key = load_error(&TlsFiles { key: file("ed448-own.key"), ..files("rsa-sha512") });
    assert!(key.contains("ed448-own.key cannot be used") && key.contains("Ed25519 or RSA key"), "{key}");
}

fn certificate_for(ca: &Ca, host: &str) -> PeerCertificate {
    let pem = fs::read(ca.issue(host, unchanged).certificate).unwrap();
    PeerCertificate::new(&[CertificateDer::from_pem_slice(&pem).unwrap()])
}

#[test]
fn a_certificate_is_valid_only_for_its_names_and_addresses() {
    let ca = Ca::new("a");
    let name = certificate_for(&ca, "a.example");
    assert!(names_fit(&name, &["b.example", "A.example"]));
    assert!(!names_fit(&name, &["b.example", "x.a.example", "10.0.0.1", "not a name", ""]));
    assert_eq!(name.names(), ["a.example"]);
    let ip = certificate_for(&ca, "10.0.0.1");
    assert!(names_fit(&ip, &["10.0.0.1"]) && !names_fit(&ip, &["10.0.0.2"]));
    assert_eq!(ip.names(), ["10.0.0.1"]);
    assert!(names_fit(&certificate_for(&ca, "::1"), &["0:0::1"]));
}

/// Performs a handshake and returns each side's result. The dialling side's result includes its first read.
async fn shake_hands(accepting: &Tls, dialling: &Tls, host: &str) -> (Result<(), TlsError>, Result<(), TlsError>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let accept = async {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = accepting.accept(stream).await?;
        stream.write_all(b"!").await.unwrap();
        Ok(())
    };
    let dial = async {
        let stream = TcpStream::connect(address).await.unwrap();
        let mut stream = dialling.connect(host, stream).await?;
        // The dialling side writes first, as in every protocol here.
        stream.write_all(b"?").await.unwrap();
        match stream.read_u8().await {
            Ok(_) => Ok(()),
            Err(error) => Err(TlsError::within(&error).unwrap_or(TlsError::Io(error))),
        }
    };
    timeout(Duration::from_secs(10), async { tokio::join!(accept, dial) }).await.unwrap()
}

fn texts((accepting, dialling): (Result<(), TlsError>, Result<(), TlsError>)) -> (String, String) {
    (accepting.unwrap_err().to_string(), dialling.unwrap_err().to_string())
}

fn both((accepting, dialling): &(String, String), expected: (&str, &str)) {
    assert!(accepting.contains(expected.0), "where it was accepted: {accepting}");
    assert!(dialling.contains(expected.1), "where it was dialled: {dialling}");
}

#[tokio::test]
async fn certificates_of_one_ca_are_accepted_for_names_and_ip_addresses() {
    let ca = Ca::new("a");
    for host in ["a.example", "10.0.0.1", "::1"] {
        let (accepting, dialling) = shake_hands(&ca.load(host), &ca.load("b.example"), host).await;
        accepting.unwrap();
        dialling.unwrap();
    }
}

#[tokio::test]
async fn another_ca_is_refused_on_both_sides_even_with_the_same_name() {
    for name in ["a", "b"] {
        let ours = Ca::new("a");
        let theirs = Ca::new(name);
        let met = texts(shake_hands(&ours.load("a.example"), &theirs.load("b.example"), "a.example").await);
        both(&met, ("it is not signed by a CA that the peer trusts", "certificate is not signed by this node's CA"));
    }
}

#[tokio::test]
async fn a_client_of_another_ca_gets_the_reason() {
    let ours = Ca::new("a");
    let theirs = Ca::new("b");
    let intruder = Tls { server: theirs.load("x").server, ..theirs.load("x") };
    // It trusts the other side's CA, so that only its own certificate is refused.
    let trusting = Tls { client: trusting(&ours, &theirs), ..intruder };
    let met = texts(shake_hands(&ours.load("a.example"), &trusting, "a.example").await);
    both(&met, ("certificate is not signed by this node's CA", "it is not signed by a CA that the peer trusts"));
}

/// Returns a client configuration that trusts `ours` and presents a certificate signed by `theirs`.
fn trusting(ours: &Ca, theirs: &Ca) -> Arc<ClientConfig> {
    let files = theirs.issue("x", unchanged);
    let trusted = ours.issue("y", unchanged);
    let pem = |file: &Path| fs::read(file).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&pem(&trusted.ca)).unwrap()).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(&pem(&files.certificate)).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(&pem(&files.key)).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .with_root_certificates(roots);
    Arc::new(config.with_client_auth_cert(chain, key).unwrap())
}

#[tokio::test]
async fn a_client_without_a_certificate_gets_the_reason() {
    let ca = Ca::new("a");
    let met = texts(shake_hands(&ca.load("a.example"), &ca.anonymous(), "a.example").await);
    both(&met, ("presented no certificate", "the peer requires a certificate"));
}

/// Connects a client to a node. Returns the client certificate as the node sees it, and the names in the node's
/// certificate.
async fn connect_client(node: &Tls, client: &Tls) -> (Result<Option<PeerCertificate>, TlsError>, Vec<String>) {
    let (near, far) = tokio::io::duplex(1 << 16);
    let (accepted, connected) = tokio::join!(node.accept_client(near), client.connect("a.example", far));
    let names = PeerCertificate::of(&connected.unwrap()).unwrap().names();
    (accepted.unwrap().certificate, names)
}

#[tokio::test]
async fn client_without_a_valid_certificate_is_connected_and_its_fault_is_known() {
    let ca = Ca::new("a");
    let other = Ca::new("b");
    let node = ca.load("a.example");
    let named: Change = |params| params.distinguished_name.push(DnType::CommonName, "alice");
    let valid = Tls::load(&ca.issue("b.example", named)).unwrap();
    let certificate = connect_client(&node, &valid).await.0.unwrap().unwrap();
    assert_eq!(certificate.common_name().as_deref(), Some("alice"));
    assert_eq!(connect_client(&node, &ca.anonymous()).await.0.unwrap(), None);
    let expired = connect_client(&node, &ca.load_unchecked("c.example", expired)).await.0;
    assert!(matches!(expired, Err(TlsError::Expired { on }) if on.starts_with("2020-12-31")));
    let foreign = Tls { client: trusting(&ca, &other), ..other.load("x") };
    assert!(matches!(connect_client(&node, &foreign).await.0, Err(TlsError::Issuer)));
}

#[tokio::test]
async fn certificate_of_a_user_is_only_for_clients() {
    let ca = Ca::new("a");
    let for_clients: Change = |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let node = ca.load("a.example");
    let user = ca.load_unchecked("b.example", for_clients);
    assert!(connect_client(&node, &user).await.0.unwrap().is_some());
    let met = texts(shake_hands(&node, &user, "a.example").await);
    both(&met, ("extended key usage", "extended key usage"));
}

#[tokio::test]
async fn new_connections_use_the_changed_files_once_they_belong_together() {
    let ca = Ca::new("a");
    let files = ca.issue("a.example", unchanged);
    let node = Tls::load(&files).unwrap().speaking(b"x");
    let client = ca.load("b.example").speaking(b"x");
    let renewed: Change = |params| params.subject_alt_names.push(SanType::DnsName("new.example".try_into().unwrap()));
    ca.issue("a.example", renewed);
    let key = fs::read(&files.key).unwrap();
    fs::write(&files.key, "no key").unwrap();
    let start = std::time::Instant::now();
    let is_renewed = async || connect_client(&node, &client).await.1.contains(&"new.example".to_owned());
    while start.elapsed() < Duration::from_secs(1) {
        assert!(!is_renewed().await, "the certificate is used without its key");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    fs::write(&files.key, key).unwrap();
    while !is_renewed().await {
        assert!(start.elapsed() < Duration::from_secs(30), "deadline missed: the new certificate is not used");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn certificates_that_expire_after_loading_are_refused_on_both_sides() {
    let ca = Ca::new("a");
    let met = texts(shake_hands(&ca.load_unchecked("a.example", expired), &ca.load("b.example"), "a.example").await);
    both(&met, ("it has expired", "certificate expired on 2020-12-31"));
    let met = texts(shake_hands(&ca.load("a.example"), &ca.load_unchecked("b.example", expired), "a.example").await);
    both(&met, ("certificate expired on 2020-12-31", "it has expired"));
    let met = texts(shake_hands(&ca.load("a.example"), &ca.load_unchecked("b.example", ahead), "a.example").await);
    both(&met, ("not valid before 2900-01-01", "is not yet valid"));
}

#[tokio::test]
async fn a_certificate_for_another_host_is_refused_on_both_sides() {
    let ca = Ca::new("a");
    for (host, dialled) in [("a.example", "c.example"), ("a.example", "10.0.0.1"), ("10.0.0.1", "10.0.0.2")] {
        let met = texts(shake_hands(&ca.load(host), &ca.load("b.example"), dialled).await);
        both(&met, ("does not match the host name", &format!("is valid for {host}, not {dialled}")));
    }
    let nameless = ca.load("a.example").connect("no name", tokio::io::duplex(1).0).await.unwrap_err();
    assert!(nameless.to_string().contains("\"no name\" is not a valid TLS server name"), "{nameless}");
}

#[tokio::test]
async fn different_protocols_inside_tls_fail() {
    let ca = Ca::new("a");
    let one = ca.load("a.example").speaking(b"one");
    let other = ca.load("b.example").speaking(b"other");
    let met = texts(shake_hands(&one, &other, "a.example").await);
    both(&met, ("another protocol over TLS", "another protocol over TLS"));
    shake_hands(&one, &other.speaking(b"one"), "a.example").await.1.unwrap();
}

#[tokio::test]
async fn another_protocol_instead_of_tls_is_recognized() {
    let tls = Ca::new("a").load("a.example");
    for words in [b"\xC0RACLE\r\n\x00\x00\x00\x01".as_slice(), b"HTTP/1.1 400 Bad Request\r\n\r\n"] {
        let (ours, mut theirs) = tokio::io::duplex(1 << 16);
        theirs.write_all(words).await.unwrap();
        // A side without TLS closes the connection after the alert.
        theirs.shutdown().await.unwrap();
        assert!(matches!(tls.accept(ours).await, Err(TlsError::NotTls)));
        let mut answer = [0; 2];
        theirs.read_exact(&mut answer).await.unwrap();
        assert!(answer == [0x15, 3], "an alert: {answer:02x?}");
        let (ours, mut theirs) = tokio::io::duplex(1 << 16);
        theirs.write_all(words).await.unwrap();
        assert!(matches!(tls.connect("a.example", ours).await, Err(TlsError::NotTls)));
    }
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    drop(theirs);
    assert!(matches!(tls.connect("a.example", ours).await, Err(TlsError::Closed)));
}

/// A host that admits every group up to cluster format 1, and has the same addresses for every node.
struct TestHost(Mutex<Vec<Address>>);

impl Host for TestHost {
    fn hello(&self) -> Hello {
        hello()
    }

    fn replica(&self, _: GroupId) -> Option<(NodeId, u64)> {
        None
    }

    fn addresses(&self, _: GroupId, _: NodeId) -> Vec<Address> {
        self.0.lock().clone()
    }

    fn admit(&self, _: &GroupHello, process: &RemoteProcess) -> Result<(), Refusal> {
        if process.features.format_max == 1 { Ok(()) } else { Err(Refusal::unsupported_format(2, 1)) }
    }

    fn receive(&self, _: Vec<Frame>) {}

    fn unreachable(&self, _: GroupId, _: NodeId) {}

    fn advertised(&self) -> Vec<Address> {
        Vec::new()
    }

    fn refused(&self, _: GroupId, _: NodeId, _: &Refusal, _: RefusalScope) {}

    fn answer(&self, question: Bytes) -> Bytes {
        question
    }
}

fn hello() -> Hello {
    let group = GroupHello {
        group: GroupId(1),
        cluster_name: "test".to_owned(),
        cluster: None,
        node: NodeId(7),
        incarnation: Incarnation(1),
    };
    Hello { version: PROTOCOL_VERSION, features: 0, boot_nonce: 1, groups: vec![group] }
}

#[test]
fn a_member_is_admitted_only_with_a_certificate_for_one_of_its_addresses() {
    let host = Arc::new(TestHost(Mutex::default()));
    let certified = Certified::new(host.clone(), certificate_for(&Ca::new("a"), "a.example"));
    let at = |addresses: &[&str]| {
        *host.0.lock() = addresses.iter().map(|text| text.parse().unwrap()).collect();
        check_hello(&certified, &hello())
    };
    at(&[]).expect("the node is not a member yet");
    at(&["/unix/a"]).expect("the address has no host");
    at(&["/dns4/b.example/tcp/1/tls", "/dns4/a.example/tcp/1/tls/http"]).unwrap();
    let refusal = at(&["/ip4/10.0.0.1/tcp/1/tls", "/dns4/b.example/tcp/1"]).unwrap_err().to_string();
    assert!(
        refusal.contains("is valid for a.example, but node 0000000000000007 is at 10.0.0.1, b.example"),
        "{refusal}"
    );
}

#[test]
fn c26_the_cluster_format_is_checked_over_tls_too() {
    let certificate = certificate_for(&Ca::new("a"), "a.example");
    let certified = Certified::new(Arc::new(TestHost(Mutex::default())), certificate);
    check_hello(&certified, &hello()).unwrap();
    let later = Hello { features: 2, ..hello() };
    assert_eq!(check_hello(&certified, &later), Err(Refusal::unsupported_format(2, 1)));
}

type Pipe = tokio::io::DuplexStream;

/// Connects a client that never revalidates certificates to the node `a.example`.
async fn revalidated(node: &Tls, client: &Tls) -> (Revalidated<Pipe>, TlsStream<Pipe>) {
    let (near, far) = tokio::io::duplex(1 << 16);
    let (accepted, connected) = tokio::join!(node.accept_client(near), client.connect("a.example", far));
    (node.revalidate_client(accepted.unwrap()), connected.unwrap())
}

async fn failure<T: fmt::Debug>(operation: impl Future<Output = io::Result<T>>) -> String {
    timeout(Duration::from_secs(60), operation).await.unwrap().unwrap_err().to_string()
}

#[tokio::test]
async fn waiting_reads_and_writes_fail_once_a_certificate_expires() {
    let brief: Change = |params| params.not_after = (SystemTime::now() + Duration::from_secs(4)).into();
    let ca = Ca::new("a");
    let node = ca.load("a.example");
    let mut ignored = revalidated(&node, &ca.load_unchecked("old", expired)).await;
    let mut remote = revalidated(&node, &ca.load_unchecked("ada", brief)).await;
    let mut own = revalidated(&ca.load_unchecked("a.example", brief), &ca.anonymous()).await;
    assert!(failure(remote.0.read_u8()).await.starts_with("the peer's certificate expired on"));
    assert!(failure(own.0.write_all(&vec![0; 1 << 20])).await.starts_with("this node's certificate expired on"));
    ignored.0.write_u8(7).await.unwrap();
    assert_eq!(ignored.1.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn removing_a_ca_closes_only_the_connections_that_rely_on_it() {
    let old = Ca::new("old");
    let new = Ca::new("new");
    let files = new.issue("a.example", unchanged);
    let outdated = old.issue("ada", unchanged);
    let only_new = fs::read_to_string(&files.ca).unwrap();
    fs::write(&files.ca, fs::read_to_string(&outdated.ca).unwrap() + &only_new).unwrap();
    let node = Tls::load(&files).unwrap();
    let mut kept = revalidated(&node, &new.load("bob")).await;
    let mut closed = revalidated(&node, &Tls::load(&TlsFiles { ca: files.ca.clone(), ..outdated }).unwrap()).await;
    fs::write(&files.ca, only_new).unwrap();
    assert_eq!(failure(closed.0.read_u8()).await, "the peer's certificate is no longer trusted");
    kept.0.write_u8(7).await.unwrap();
    assert_eq!(kept.1.read_u8().await.unwrap(), 7);
}
