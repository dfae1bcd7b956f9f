//! Rejected client certificates in the node's log.

use std::{
    fs::{self, File},
    io::{Read, Write},
    net::TcpStream,
    sync::Arc,
};

use coracle_wait::TIMEOUT;
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use serde_json::Value as Json;

use crate::cli::{Served, run};

/// The DER encoding of the version field in an X.509 version 3 certificate.
const VERSION_3: [u8; 5] = [0xa0, 3, 2, 1, 2];

/// Presents a certificate, and returns once the node has finished or aborted the handshake.
fn present(address: &str, ca: &str, certificate: &CertificateDer<'static>, key: &str) {
    let (provider, mut roots) = (Arc::new(default_provider()), RootCertStore::empty());
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let key = provider.key_provider.load_private_key(PrivateKeyDer::from_pem_file(key).unwrap()).unwrap();
    let identity = Arc::new(SingleCertAndKey::from(CertifiedKey::new(vec![certificate.clone()], key)));
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots).with_client_cert_resolver(identity);
    let connection = ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(connection, TcpStream::connect(address).unwrap());
    stream.sock.set_read_timeout(Some(TIMEOUT)).unwrap();
    // Every port closes the connection after this, with or without an error.
    let _ = stream.write_all(b"QUIT\r\n\r\nnot a request in any protocol\r\n");
    let _ = stream.read_to_end(&mut Vec::new());
    let _ = stream.sock.read_to_end(&mut Vec::new());
}

#[test]
fn every_port_logs_the_reason_within_one_limit() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    for directory in ["own", "other"] {
        assert_eq!(run(&["certs", "--dir", &path(directory), "--host", "127.0.0.1"]).0, 0);
    }
    let [ca, certificate, key, other_key] =
        ["own/ca.pem", "own/127.0.0.1.pem", "own/127.0.0.1.key", "other/127.0.0.1.key"].map(path);
    let tls = ["--api-tls", "--tls-ca", &ca, "--tls-cert", &certificate, "--tls-key", &key];
    let ports = ["--storage", "memory:", "--redis", "127.0.0.1:0", "--http", "127.0.0.1:0", "--json"];
    let node = Served::logging_to(File::create(path("log")).unwrap().into(), &[&tls[..], &ports].concat());
    let ready: Json = serde_json::from_str(&node.ready).unwrap();
    let log = || fs::read_to_string(path("log")).unwrap();
    let logged =
        |part: &str| log().lines().filter(|it| it.contains("certificate rejected") && it.contains(part)).count();

    let [valid, foreign] =
        [certificate, path("other/127.0.0.1.pem")].map(|it| CertificateDer::from_pem_file(it).unwrap());
    let mut old = valid.to_vec();
    let at = old.windows(VERSION_3.len()).position(|bytes| bytes == VERSION_3).unwrap();
    old[at + VERSION_3.len() - 1] = 0;
    let old = CertificateDer::from(old);
    let cases = [(&old, &key, "version 3"), (&foreign, &other_key, "not signed"), (&valid, &other_key, "private key")];
    for (earlier, port) in ["api", "redis", "http"].into_iter().enumerate() {
        let address = ready[port].as_str().unwrap().rsplit('/').find(|part| !part.is_empty()).unwrap();
        present(address, &ca, &valid, &key);
        for (certificate, key, reason) in cases {
            present(address, &ca, certificate, key);
            coracle_wait::wait_until(reason, || logged(reason) > earlier);
        }
    }
    assert_eq!(logged(""), 9, "{}", log());
    (0..60).for_each(|_| present(&node.api, &ca, &old, &key));
    coracle_wait::wait_until("the limit is reached", || logged("") >= 60);
    assert_eq!(logged(""), 60);
}
