//! Checks every client listener against the table in the security guide, in the server and embedded.
//!
//! All clients connect over loopback, as they would through a local proxy.

use std::{
    any::Any,
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    os::unix::fs::PermissionsExt,
    sync::Arc,
};

use coracle::{
    Node,
    transport::tls::{Tls, TlsFiles},
};
use coracle_service::{Port, Server};
use coracle_wait::{TIMEOUT, wait_until};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::cli::{Served, coracle, run};

const GUIDE: &str = include_str!("../../../../docs/operations/security.md");
const SERVICES: [&str; 7] = ["gRPC", "etcd", "Redis", "Sentinel", "Dashboard keys", "Metrics", "Health checks"];
const LOOPBACK: &str = "127.0.0.1:0";
const NETWORK: &str = "0.0.0.0:0";
/// The names in the table's first column, with the addresses for the HTTP port and for the others.
const LAYOUTS: [(&str, &str, &str); 3] = [
    ("Loopback", LOOPBACK, LOOPBACK),
    ("Network", NETWORK, NETWORK),
    ("Loopback, but `--http` on the network", NETWORK, LOOPBACK),
];
const DENIALS: [&str; 4] = ["HTTP/1.1 401", "HTTP/1.1 403", "-NOAUTH", "etcdserver: user name is empty"];
const PEER: &str = "/ip4/127.0.0.1/tcp/0";
/// The value of the key `k`, and the same in Base64.
const VALUE: (&str, &str) = ("treasure", "dHJlYXN1cmU=");

#[derive(Clone, Copy, Debug)]
struct Setup {
    layout: (&'static str, &'static str, &'static str),
    has_tls: bool,
    is_insecure: bool,
}

impl Setup {
    /// Returns whether each service is open according to the guide, or `None` if the node must not start.
    fn expected(self, has_users: bool) -> Option<Vec<bool>> {
        let cells = |line: &'static str| line.trim_matches('|').split('|').map(str::trim).collect::<Vec<_>>();
        let mut rows = GUIDE.lines().skip_while(|line| !line.starts_with("| Client ports |")).map(cells);
        assert_eq!(rows.next().unwrap()[4..], SERVICES);
        let word = |is_set| if is_set { "Yes" } else { "No" };
        let own = [self.layout.0, word(self.has_tls), word(self.is_insecure), word(has_users)];
        let applies = |row: &Vec<&str>| own.iter().zip(row).all(|(own, cell)| cell == own || *cell == "Any");
        let mut rows = rows.take_while(|row| row.len() > 1).filter(applies);
        let row = rows.next()?;
        assert_eq!(rows.next(), None, "two rows apply to {self:?}");
        Some(row[4..].iter().map(|cell| *cell == "Yes").collect())
    }
}

/// A directory with certificates for the node and for `ada`.
struct Files(TempDir);

impl Files {
    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn tls_options(&self, owner: Option<&str>) -> Vec<String> {
        let own = |(option, kind)| Some(format!("--tls-{option}={}.{kind}", self.path(owner?)));
        let own = [("cert", "pem"), ("key", "key")].into_iter().filter_map(own);
        own.chain([format!("--tls-ca={}", self.path("ca.pem"))]).collect()
    }
}

/// A node's gRPC, Redis, Sentinel and HTTP ports, and the value that keeps it running.
type Running = ([u16; 4], Box<dyn Any>);

fn start_server(setup: Setup, files: &Files) -> Option<Running> {
    let (_, http, others) = setup.layout;
    let mut command = coracle(&["serve", PEER, "--storage=memory:", "--log-level=error", "--exit-with-stdin"]);
    command.args(["--etcd", "--api", others, "--redis", others, "--redis-sentinel", others, "--http", http]);
    command.args(setup.is_insecure.then_some("--insecure"));
    if setup.has_tls {
        command.arg("--api-tls").args(files.tls_options(Some("127.0.0.1")));
    }
    if setup.expected(false).is_none() {
        assert_eq!(command.output().unwrap().status.code(), Some(78), "{setup:?}");
        return None;
    }
    let node = Served::spawn(&mut command);
    let port = |name: &str| {
        let mut fields = node.ready.split_whitespace().filter_map(|field| field.split_once('='));
        let (_, address) = fields.find(|(field, _)| field.ends_with(name)).expect(&node.ready);
        address.parse::<SocketAddr>().unwrap().port()
    };
    Some((["api", "redis", "sentinel", "http"].map(port), Box::new(node)))
}

fn start_embedded(setup: Setup, files: &Files) -> Option<Running> {
    let (_, http, others) = setup.layout;
    let builder = Server::builder().grpc(others).etcd(true).redis(others).redis_sentinel(others).http(http);
    let mut builder = builder.insecure(setup.is_insecure);
    if setup.has_tls {
        let [ca, certificate, key] = ["ca.pem", "127.0.0.1.pem", "127.0.0.1.key"].map(|name| files.path(name).into());
        builder = builder.tls(Tls::load(&TlsFiles { ca, certificate, key }).unwrap());
    }
    let runtime = Runtime::new().unwrap();
    let listeners = match runtime.block_on(builder.bind()) {
        Err(coracle_service::Error::Plaintext { .. }) => return None,
        listeners => listeners.unwrap(),
    };
    let server = runtime.block_on(async {
        let node = Node::builder().address(PEER).storage("memory:").build().await.unwrap();
        listeners.serve(&node).await.unwrap()
    });
    let ports = [Port::Grpc, Port::Redis, Port::Sentinel, Port::Http].map(|it| server.address(it).unwrap().port());
    Some((ports, Box::new((server, runtime))))
}

#[derive(Clone, Copy)]
struct Client<'a> {
    files: &'a Files,
    ports: [u16; 4],
    uses_tls: bool,
    /// The owner of the client's certificate.
    certificate: Option<&'a str>,
    token: Option<&'a str>,
}

impl Client<'_> {
    fn cli(&self, args: &[&str]) -> (i32, String, String) {
        let mut options = if self.uses_tls { self.files.tls_options(self.certificate) } else { Vec::new() };
        options.push(format!("--endpoints=127.0.0.1:{}", self.ports[0]));
        if let Some(token) = self.token {
            fs::write(self.files.path("token"), token).unwrap();
            options.push(format!("--credentials={}", self.files.path("token")));
        }
        let options: Vec<&str> = options.iter().map(String::as_str).collect();
        run(&[&options, &["--no-member-refresh", "--timeout=60s"][..], args].concat())
    }

    fn tls_config(&self) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.files.path("ca.pem")).unwrap()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
        let config = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let Some(owner) = self.certificate.map(|owner| self.files.path(owner)) else {
            return config.with_no_client_auth();
        };
        let chain = vec![CertificateDer::from_pem_file(format!("{owner}.pem")).unwrap()];
        config.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(format!("{owner}.key")).unwrap()).unwrap()
    }

    /// Returns whether the reply contains `wanted` or a denial, and panics if it contains neither.
    fn receives(&self, port: u16, request: &str, wanted: &str) -> bool {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let stream: Box<dyn Read> = if self.uses_tls {
            let session = ClientConnection::new(Arc::new(self.tls_config()), "127.0.0.1".try_into().unwrap());
            let mut stream = StreamOwned::new(session.unwrap(), socket);
            stream.write_all(request.as_bytes()).unwrap();
            Box::new(stream)
        } else {
            socket.write_all(request.as_bytes()).unwrap();
            Box::new(socket)
        };
        let mut reply = String::new();
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            if line.contains(wanted) {
                return true;
            }
            if DENIALS.iter().any(|denial| line.contains(denial)) {
                return false;
            }
            reply += &line;
        }
        panic!("{request}: {reply}");
    }

    fn http(&self, port: u16, request: &str, body: &str, wanted: &str) -> bool {
        // etcd's header has no scheme.
        let scheme = if request.contains("/v3/") { "" } else { "Bearer " };
        let login = self.token.map(|token| format!("Authorization: {scheme}{token}\r\n")).unwrap_or_default();
        let headers = format!("Host: localhost\r\nConnection: close\r\nContent-Length: {}\r\n{login}", body.len());
        self.receives(port, &format!("{request} HTTP/1.1\r\n{headers}\r\n{body}"), wanted)
    }

    fn redis(&self, port: u16, command: &str, wanted: &str) -> bool {
        let login = self.token.map(|token| format!("AUTH {token}\r\n")).unwrap_or_default();
        self.receives(port, &format!("{login}{command}\r\n"), wanted)
    }

    /// Returns whether the client can use each of the [`SERVICES`].
    fn reaches(&self) -> Vec<bool> {
        let [grpc, redis, sentinel, http] = self.ports;
        let (code, value, error) = self.cli(&["get", "k"]);
        assert!(code == 0 || code == 77, "{error}");
        let keys = ["GET /key?key=k", "GET /folder", "GET /events?prefix="].map(|it| self.http(http, it, "", VALUE.0));
        assert_eq!(keys, [keys[0]; 3]);
        vec![
            value == VALUE.0,
            self.http(grpc, "POST /v3/kv/range", r#"{"key":"aw=="}"#, VALUE.1),
            self.redis(redis, "GET k", VALUE.0),
            self.redis(sentinel, "SENTINEL MASTERS", "mymaster"),
            keys[0],
            self.http(http, "GET /metrics", "", "coracle_term"),
            self.http(http, "GET /health/live", "", "200 OK") && self.http(grpc, "GET /livez", "", "200 OK"),
        ]
    }
}

fn check(setup: Setup, files: &Files, ports: [u16; 4]) {
    let stranger = Client { files, ports, uses_tls: setup.has_tls, certificate: None, token: None };
    let check_strangers = |has_users| {
        let expected = setup.expected(has_users);
        assert_eq!(Some(stranger.reaches()), expected, "{setup:?}, users: {has_users}");
        if setup.has_tls {
            let plaintext = Client { uses_tls: false, ..stranger };
            assert_eq!(Some(plaintext.reaches()), expected, "{setup:?}, users: {has_users}, plaintext client");
        }
    };
    let owner = Client { certificate: Some("ada"), ..stranger };
    wait_until("the key is written", || owner.cli(&["put", "k", VALUE.0]).0 == 0);
    check_strangers(false);
    if setup.has_tls {
        assert_eq!(owner.reaches(), [true; 7], "{setup:?}, with a certificate");
    }

    let (code, token, error) = owner.cli(&["user", "add", "ada", "--role", "admin"]);
    assert_eq!(code, 0, "{error}");
    check_strangers(true);
    assert_eq!(Client { token: Some(token.trim()), ..stranger }.reaches(), [true; 7], "{setup:?}, with a token");
}

fn check_table(start: fn(Setup, &Files) -> Option<Running>) {
    let files = Files(tempfile::tempdir().unwrap());
    assert_eq!(run(&["certs", "--dir", &files.path(""), "--host", "127.0.0.1", "--user", "ada"]).0, 0);
    for layout in LAYOUTS {
        for (has_tls, is_insecure) in [(false, false), (false, true), (true, false), (true, true)] {
            let setup = Setup { layout, has_tls, is_insecure };
            match start(setup, &files) {
                Some((ports, _running)) => check(setup, &files, ports),
                None => assert_eq!([setup.expected(false), setup.expected(true)], [None, None], "{setup:?}"),
            }
        }
    }
}

#[test]
fn server_opens_only_what_the_security_guide_lists() {
    check_table(start_server);
}

#[test]
fn embedded_server_opens_only_what_the_security_guide_lists() {
    check_table(start_embedded);
}

#[test]
fn world_readable_config_file_must_not_hold_a_password() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("coracle.toml");
    for (storage, mode, is_refused) in [
        ("redis://:hunter2@127.0.0.1/0?namespace=n1", 0o644, true),
        ("redis+unix:///none?namespace=n1&password=hunter2", 0o604, true),
        ("redis://:hunter2@127.0.0.1/0?namespace=n1", 0o640, false),
        ("redis://ada@127.0.0.1/0?namespace=n1&password-file=/run/coracle@1/password", 0o644, false),
    ] {
        fs::write(&file, format!("storage = \"{storage}\"")).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
        // The file's URL is overridden, so the node connects to no Redis server.
        let mut command = coracle(&["serve", PEER, "--api", LOOPBACK, "--storage=memory:", "--exit-with-stdin"]);
        let output = command.env("CORACLE_CONFIG", &file).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(if is_refused { 78 } else { 0 }), "{storage}: {error}");
        assert!(error.contains("password-file") == is_refused && !error.contains("hunter2"), "{error}");
    }
}
