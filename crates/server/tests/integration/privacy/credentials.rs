//! The CLI neither prints credentials nor sends them to the wrong listener.

use std::{fs, sync::Arc};

use coracle::client::{Client, ClientOptions, Credentials};
use coracle_test_kit::proxy::{Action, Proxy};
use parking_lot::Mutex;

use crate::cli::{Served, coracle, run};

/// HTTP/2 encodes the letter `a` as the bits 00011, so the token can be found without a decoder.
fn token() -> String {
    "a".repeat(64)
}

/// A proxy that records requests.
struct Tap {
    proxy: Proxy,
    sent: Arc<Mutex<Vec<u8>>>,
}

impl Tap {
    fn to(node: &Served) -> Tap {
        let proxy = Proxy::to(port(node)).unwrap();
        let sent = Arc::new(Mutex::new(Vec::new()));
        let recorded = sent.clone();
        proxy.set_rule(move |packet| {
            recorded.lock().extend(packet.bytes.iter().filter(|_| packet.is_request));
            Action::Forward
        });
        Tap { proxy, sent }
    }

    /// Returns whether the requests since the last call contain the token.
    fn take_token(&self) -> bool {
        let sent = std::mem::take(&mut *self.sent.lock());
        assert!(!sent.is_empty(), "no client has connected");
        let bits = sent.iter().flat_map(|byte| (0..8).rev().map(move |bit| char::from(b'0' + ((byte >> bit) & 1))));
        bits.collect::<String>().contains(&"00011".repeat(64)) || String::from_utf8_lossy(&sent).contains(&token())
    }
}

fn port(node: &Served) -> u16 {
    node.api.rsplit_once(':').unwrap().1.parse().unwrap()
}

#[test]
fn secrets_in_variables_are_not_printed() {
    for (name, value) in [
        ("CORACLE_CREDENTIALS", "coracle-hunter2"),
        ("CORACLE_CREDENTIALS", "ada:hunter2"),
        ("CORACLE_ENDPOINTS", "ada:hunter2@127.0.0.1:1"),
        ("CORACLE_ENDPOINTS", "http://ada:hunter2@127.0.0.1"),
        ("CORACLE_ENDPOINTS", "ada:hunter2,hunter2@127.0.0.1:1"),
    ] {
        for args in [&["status"][..], &["status", "--json"], &["status", "--help"], &["--help"]] {
            let output = coracle(args).env(name, value).output().unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(text.contains(name) && !text.contains("hunter2"), "{args:?} with {value}: {text}");
        }
    }
}

#[cfg(feature = "tls")]
#[test]
fn garbled_or_misplaced_private_key_is_not_printed() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    assert_eq!(run(&["certs", "--dir", &path(""), "--host", "127.0.0.1"]).0, 0);
    let [ca, cert, key, garbled] = ["ca.pem", "127.0.0.1.pem", "127.0.0.1.key", "garbled.key"].map(path);
    let pem = fs::read_to_string(&key).unwrap();
    let secret = pem.lines().nth(2).unwrap();
    fs::write(&garbled, pem.replace('\n', "")).unwrap();
    fs::write(path("ca.key"), format!("-----BEGIN {secret}-----\nAAAA\n-----END PRIVATE KEY-----\n")).unwrap();
    let node = Served::start(&["--storage", "memory:"]);
    let tls_url = format!("rediss://{}", node.api);
    let check = |args: &[&str], variables: &[(&str, &str)], cause: &str| {
        let output =
            coracle(args).env("CORACLE_ENDPOINTS", &node.api).envs(variables.iter().copied()).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let as_numbers = format!("{:?}", secret.as_bytes());
        let has_leaked = text.contains(secret) || text.contains(as_numbers.trim_matches(['[', ']']));
        assert!(text.contains(cause) && !has_leaked, "{args:?}: {text}");
    };

    let serve = ["serve", "/ip4/127.0.0.1/tcp/0/tls", "--api", "127.0.0.1:0", "--storage", "memory:", "--tls-ca", &ca];
    for (cert, key, cause) in
        [(&*cert, &*garbled, "line breaks"), (&cert, secret, "no such file"), (&pem, &key, "read")]
    {
        let variables = [("CORACLE_TLS_CERT", cert), ("CORACLE_TLS_KEY", key)];
        check(&serve, &variables, cause);
        check(&["serve", "--help"], &variables, "CORACLE_TLS_KEY");
    }
    let get = ["get", "key", "--tls-ca", &ca, "--tls-cert", &cert];
    check(&get, &[("CORACLE_CLIENT_TLS_KEY", secret)], "--tls-key");
    let padded = format!("-----BEGIN PRIVATE KEY-----\n{secret}==\n-----END PRIVATE KEY-----");
    check(&["get", "key", "--tls-key", &padded], &[], "error");
    let storage = format!("{tls_url}/0?namespace=n1&ca={ca}&cert={cert}&key={garbled}");
    check(&["backup", &path("backup"), "--from", &storage], &[], "PEM");
    check(&["export", "redis", &node.api, "--remote-credentials", secret], &[], "--remote-credentials");
    check(&["user", "add", "ada", "--role", "admin", "--password-file", secret], &[], "--password-file");
    let remote = ["--remote-tls-ca", &ca, "--remote-tls-cert", &cert, "--remote-tls-key", &garbled];
    check(&[&["export", "redis", &tls_url][..], &remote].concat(), &[], "private key");
    check(&["certs", "--dir", &path(""), "--user", "ada"], &[], "not PEM");
}

#[test]
fn token_does_not_reach_another_cluster_at_an_advertised_address() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    fs::write(path("token"), token()).unwrap();
    let other = Served::start(&["--storage", "memory:"]);
    other.ok(&["user", "add", "bob", "--role", "admin"]);
    let tap = Tap::to(&other);
    let node = Served::start(&["--storage", "memory:", "--advertise-api", &tap.proxy.endpoint()]);
    for command in [&["members"][..], &["health"], &["status"], &["put", "key", "1"]] {
        node.run(&[&["--credentials", &path("token")], command].concat());
    }
    assert!(!tap.take_token());

    // The address of the node's own cluster does receive it.
    tap.proxy.open(port(&node));
    node.ok(&["--credentials", &path("token"), "members"]);
    assert!(tap.take_token());
}

#[tokio::test(flavor = "multi_thread")]
async fn client_with_a_token_reconnects_quietly_and_sees_another_cluster_at_its_endpoint() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let node = Served::logging_to(log.reopen().unwrap().into(), &["--storage", "memory:"]);
    let other = Served::start(&["--storage", "memory:"]);
    let tap = Tap::to(&node);
    let options = ClientOptions::default().with_credentials(Credentials::Token(token()));
    let client = Client::connect([tap.proxy.endpoint()], options).await.unwrap();
    let mut admin =
        coracle::client::pb::SetUserRequest { name: "ada".into(), token: Some(token()), ..Default::default() };
    admin
        .roles
        .get_or_insert_default()
        .roles
        .push(coracle::client::pb::UserRole { right: "admin".into(), ..Default::default() });
    client.set_user(admin).await.unwrap();
    let is_rejected = async |part: &str| {
        client.status(&tap.proxy.endpoint()).await.err().is_some_and(|error| error.to_string().contains(part))
    };

    // A reconnection's probe is not a failed login.
    tap.proxy.cut();
    coracle_wait::until_async("the client reconnects", async || !is_rejected("").await).await;
    assert!(!fs::read_to_string(log.path()).unwrap().contains("authentication failed"));

    // Watches and typed workers detect a restore like this.
    let cluster = async || client.status(&tap.proxy.endpoint()).await.ok().map(|status| status.cluster_id);
    let own = cluster().await.unwrap();
    tap.proxy.open(port(&other));
    tap.proxy.cut();
    coracle_wait::until_async("the client notices", async || cluster().await.is_some_and(|id| id != own)).await;
}

#[cfg(feature = "tls")]
#[test]
fn token_does_not_reach_a_tls_port_in_plaintext() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    fs::write(path("token"), token()).unwrap();
    assert_eq!(run(&["certs", "--dir", &path("certs"), "--host", "127.0.0.1"]).0, 0);
    let [ca, cert, key] = ["certs/ca.pem", "certs/127.0.0.1.pem", "certs/127.0.0.1.key"].map(path);
    let node =
        Served::start(&["--storage", "memory:", "--api-tls", "--tls-ca", &ca, "--tls-cert", &cert, "--tls-key", &key]);
    let tap = Tap::to(&node);
    let (code, _, error) = run(&["--endpoints", &tap.proxy.endpoint(), "--credentials", &path("token"), "get", "key"]);
    assert!(code != 0 && error.contains("requires TLS") && error.contains("--tls-ca"), "{error}");
    assert!(!tap.take_token());
}

#[test]
fn user_recover_revokes_the_credentials_that_it_does_not_name() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let node = Served::start(&["--storage", &format!("file:{}", path("data"))]);
    let [password, login, old, new] = ["password", "login", "old", "new"].map(path);
    fs::write(&password, "long password").unwrap();
    fs::write(&login, "ada:long password").unwrap();
    node.ok(&[
        "user",
        "add",
        "ada",
        "--role",
        "admin",
        "--password-file",
        &password,
        "--certificate",
        "--output",
        &old,
    ]);
    let recover = |options: &[&str]| node.ok(&[&["user", "recover", "ada", "--dir", &path("data")], options].concat());
    let valid = || [&login, &old, &new].map(|file| node.run(&["--credentials", file, "count"]).0 == 0);
    let has_certificate = |file: &str| node.ok(&["--credentials", file, "user", "list"]).contains("certificate");

    recover(&["--output", &new]);
    assert_eq!((valid(), has_certificate(&new)), ([false, false, true], false));
    recover(&["--password-file", &password, "--certificate"]);
    assert_eq!((valid(), has_certificate(&login)), ([true, false, false], true));
}
