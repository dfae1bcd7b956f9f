//! Access to a cluster's data through its peer port, in the server and embedded.

use std::{
    fs::{self, File},
    path::Path,
    process::Stdio,
    thread,
    time::Duration,
};

use coracle::{
    BuildError, Builder, Groups, JoinRefusal, JoinRole, MemoryNetwork, Node, StartError,
    level::auth::{UserChange, UserCommand, UserRole},
    transport::tls::{Tls, TlsFiles},
    typed::{ApplyContext, Typed, TypedMachine},
};
use coracle_test_kit::ports;
use coracle_wait::{TIMEOUT, wait_until};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::{runtime::Runtime, sync::watch};

use self::Stranger::{Joins, NeedsAdmin, NeedsCertificate, NoListener};
use crate::cli::{Served, coracle, run};

/// The outcome of a join request from a node without a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stranger {
    /// The member refuses to start.
    NoListener,
    Joins,
    NeedsAdmin,
    NeedsCertificate,
}

const LOOPBACK: &str = "127.0.0.1";
const ANY: &str = "0.0.0.0";

/// The listen address, the protocol, `--insecure`, and the outcome without users and with them.
const TABLE: [(&str, &str, bool, [Stranger; 2]); 8] = [
    (LOOPBACK, "", false, [Joins, NeedsAdmin]),
    (LOOPBACK, "", true, [Joins, NeedsAdmin]),
    (ANY, "", false, [NoListener, NoListener]),
    (ANY, "", true, [Joins, NeedsAdmin]),
    (LOOPBACK, "/tls", false, [NeedsCertificate, NeedsCertificate]),
    (LOOPBACK, "/tls", true, [NeedsCertificate, NeedsCertificate]),
    (ANY, "/tls", false, [NeedsCertificate, NeedsCertificate]),
    (ANY, "/tls", true, [NeedsCertificate, NeedsCertificate]),
];

/// A directory with a CA, and a certificate for loopback.
struct Folder(TempDir);

impl Folder {
    fn new() -> Folder {
        let folder = Folder(tempfile::tempdir().unwrap());
        assert_eq!(run(&["certs", "--dir", &folder.path("certs"), "--host", LOOPBACK]).0, 0);
        folder
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn files(&self) -> [String; 3] {
        ["certs/ca.pem", "certs/127.0.0.1.pem", "certs/127.0.0.1.key"].map(|name| self.path(name))
    }

    fn tls(&self) -> Tls {
        let [ca, certificate, key] = self.files().map(Into::into);
        Tls::load(&TlsFiles { ca, certificate, key }).unwrap()
    }
}

fn address(port: u16, protocol: &str) -> String {
    format!("/ip4/{LOOPBACK}/tcp/{port}{protocol}")
}

fn node(address: &str) -> Builder {
    Node::builder().address(address).storage("memory:").bootstrap_timeout(TIMEOUT)
}

async fn add_admin(node: &Node) {
    let change = UserChange { roles: Some(vec![UserRole::Admin]), has_certificate: Some(true), ..Default::default() };
    let kv = node.kv();
    let command = UserCommand::Set { name: "ada".to_owned(), change };
    let is_added = async || kv.users().unwrap().administer(command.clone()).await.is_ok();
    coracle_wait::until_async("the admin is added", is_added).await;
}

fn needs_admin(built: &Result<Node, BuildError>) -> bool {
    matches!(built, Err(BuildError::Start(StartError::NotTakenIn(JoinRefusal::NoCertificate))))
}

/// Asks to join without a certificate. On a TLS port, then checks that a certificate is enough.
async fn try_to_join(port: u16, protocol: &str, folder: &Folder) -> Stranger {
    let patience = if protocol.is_empty() { TIMEOUT } else { Duration::from_millis(500) };
    let learner = |protocol| node(&address(0, protocol)).join([address(port, protocol)]).join_role(JoinRole::Learner);
    let (outcome, joined) = match learner("").bootstrap_timeout(patience).build().await {
        Ok(joined) => (Joins, joined),
        built if needs_admin(&built) => return NeedsAdmin,
        Err(BuildError::Start(StartError::BootstrapTimeout { .. })) => {
            (NeedsCertificate, learner("/tls").tls(folder.tls()).build().await.unwrap())
        }
        Err(error) => panic!("{error}"),
    };
    assert_eq!(joined.db().get("key").await.unwrap().unwrap(), "value");
    joined.shutdown().await;
    outcome
}

#[test]
fn c01_peer_port_of_the_server_admits_nodes_as_documented() {
    let runtime = Runtime::new().unwrap();
    let folder = Folder::new();
    let [ca, certificate, key] = folder.files();
    for (host, protocol, is_insecure, expected) in TABLE {
        let port = ports::free();
        let mut serve = coracle(&["serve", &address(port, protocol), "--bind", &format!("{host}:{port}")]);
        serve.args(["--api", "127.0.0.1:0", "--storage", "memory:", "--exit-with-stdin", "--log-level", "error"]);
        if !protocol.is_empty() {
            serve.args(["--tls-ca", &ca, "--tls-cert", &certificate, "--tls-key", &key]);
        }
        serve.args(is_insecure.then_some("--insecure"));
        if expected == [NoListener; 2] {
            let refused = serve.output().unwrap();
            let message = String::from_utf8(refused.stderr).unwrap();
            assert!(refused.status.code() == Some(78) && message.contains("--insecure"), "{message}");
            continue;
        }
        let member = Served::spawn(&mut serve);
        member.ok(&["put", "key", "value"]);
        let without_users = runtime.block_on(try_to_join(port, protocol, &folder));
        member.ok(&["user", "add", "ada", "--role", "admin"]);
        let with_users = runtime.block_on(try_to_join(port, protocol, &folder));
        assert_eq!([without_users, with_users], expected, "{host}{protocol}, insecure: {is_insecure}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_peer_port_of_an_embedded_node_admits_nodes_as_documented() {
    let folder = Folder::new();
    for (host, protocol, is_insecure, expected) in TABLE {
        for is_group in [false, true] {
            let port = ports::free();
            let own = address(port, protocol);
            let bind = own.replace(LOOPBACK, host);
            let started = if is_group {
                let builder = Groups::builder().address(own).bind(bind).storage("memory:").tls(folder.tls());
                async { builder.insecure_plaintext_peers(is_insecure).open().await?.group(1).start().await }.await
            } else {
                node(&own).bind(bind).tls(folder.tls()).insecure_plaintext_peers(is_insecure).build().await
            };
            let found = match started {
                Err(BuildError::PlaintextPeers { .. }) => [NoListener; 2],
                started => {
                    let member = started.unwrap();
                    member.db().put("key", "value").await.unwrap();
                    let without_users = try_to_join(port, protocol, &folder).await;
                    add_admin(&member).await;
                    [without_users, try_to_join(port, protocol, &folder).await]
                }
            };
            assert_eq!(found, expected, "{host}{protocol}, insecure: {is_insecure}, group: {is_group}");
        }
    }
}

#[tokio::test]
async fn library_refuses_to_advertise_or_dial_plaintext_beyond_loopback() {
    let own = address(0, "");
    // Nothing connects to this address, because `prepare` does not start the node.
    let remote = "/dns/node.invalid/tcp/9490";
    let builders: [&dyn Fn() -> Builder; 3] =
        [&|| node(remote).bind(&own), &|| node(&own).peers([remote]), &|| node(&own).join([remote])];
    for builder in builders {
        let error = builder().prepare().await.unwrap_err().to_string();
        assert!(error.contains(remote) && error.contains("insecure_plaintext_peers"), "{error}");
        drop(builder().insecure_plaintext_peers(true).prepare().await.unwrap());
    }
    // The in-memory network cannot reach it either.
    let groups = Groups::builder().address("/memory/1").network(&MemoryNetwork::new()).storage("memory:");
    let started = groups.open().await.unwrap().group(1).join([remote]).start().await;
    assert!(matches!(started, Err(BuildError::PlaintextPeers { .. })), "{started:?}");
}

#[test]
fn c01_refused_node_is_added_by_the_commands_that_it_prints() {
    let folder = Folder::new();
    let token = folder.path("ada.token");
    let [first, second] = [(); 2].map(|()| address(ports::free(), ""));
    let options =
        ["--api", "127.0.0.1:0", "--exit-with-stdin", "--log-level", "error,coracle::audit=warn", "--storage"];
    let log = File::create(folder.path("log")).unwrap();
    let member = Served::spawn(coracle(&["serve", &first]).args(options).arg("memory:").stderr(log));
    member.ok(&["user", "add", "ada", "--role", "admin", "--output", &token]);

    let mut joining = coracle(&["serve", &second, "--join", &first, "--learner", "--replace-wiped"]);
    joining.args(options).arg(format!("file:{}", folder.path("data")));
    let mut child = joining.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let _stdin = child.stdin.take();
    let refused = child.wait_with_output().unwrap();
    let message = String::from_utf8(refused.stderr).unwrap();
    assert!(refused.status.code() == Some(77) && message.contains("the cluster has users"), "{message}");
    wait_until("the audit event", || fs::read_to_string(folder.path("log")).unwrap().contains("join refused"));

    let steps = message.lines().filter_map(|line| line.strip_prefix("  coracle "));
    let steps: Vec<Vec<&str>> = steps.map(|step| step.split(' ').map(|it| it.trim_matches('\'')).collect()).collect();
    let [standby, join] = &steps[..] else { panic!("{message}") };
    let added = thread::scope(|scope| {
        let added = scope.spawn(|| Served::spawn(&mut coracle(standby)));
        assert_eq!(member.run(join).0, 77, "only an admin adds nodes");
        wait_until("the node is added", || member.run(&[&join[..], &["--credentials", &token]].concat()).0 == 0);
        added.join().unwrap()
    });
    drop(added);

    let restarted = Served::spawn(joining.stderr(Stdio::inherit()));
    wait_until("a member keeps its place", || restarted.run(&["count", "--credentials", &token]).0 == 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_leader_that_is_replaying_its_log_admits_no_stranger() {
    let folder = Folder::new();
    let own = address(ports::free(), "");
    let member = || node(&own).storage(format!("file:{}?state=memory", folder.path("data"))).build();
    let first_run = member().await.unwrap();
    for _ in 0..40 {
        first_run.db().put("filler", vec![b'x'; 500_000]).await.unwrap();
    }
    add_admin(&first_run).await;
    first_run.shutdown().await;
    let (restarted, stranger) = tokio::join!(member(), node(&address(0, "")).join([&own]).build());
    assert!(restarted.is_ok() && needs_admin(&stranger), "{restarted:?} {stranger:?}");
}

#[tokio::test]
async fn in_memory_node_joins_a_cluster_with_users() {
    let network = MemoryNetwork::new();
    let member = node("/memory/1").network(&network).build().await.unwrap();
    add_admin(&member).await;
    node("/memory/2").network(&network).join(["/memory/1"]).build().await.unwrap();
}

#[derive(Default, Serialize, Deserialize)]
struct Nothing;

impl TypedMachine for Nothing {
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): (), _: &mut ApplyContext) {}

    fn query(&self, (): ()) {}
}

fn service(address: &str) -> Builder {
    node(address).state_machine(Typed::new(Nothing)).key_value_store(true)
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_users_in_the_store_protect_the_typed_state_machine_beside_it() {
    let [first, second, third] = [(); 3].map(|()| address(ports::free(), ""));
    let member = service(&first).build().await.unwrap();
    member.db().put("key", "value").await.unwrap();
    let _early = service(&second).join([&first]).build().await.unwrap();
    add_admin(&member).await;
    for has_store in [true, false] {
        let built = service(&third).key_value_store(has_store).join([&second]).build().await;
        assert!(needs_admin(&built), "{built:?}");
    }
    let groups = Groups::builder().address(address(0, "")).storage("memory:").open().await.unwrap();
    let store_only = groups.group(2).join([&first]).bootstrap_timeout(TIMEOUT).start().await;
    assert!(needs_admin(&store_only), "{store_only:?}");

    let adding = async {
        while member.join_at(&third, JoinRole::Learner).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    let (added, ()) = tokio::join!(service(&third).standby().build(), adding);
    assert_eq!(added.unwrap().db().get("key").await.unwrap().unwrap(), "value");
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_wiped_node_replaces_itself_in_a_cluster_with_users_only_over_tls() {
    let folder = Folder::new();
    for protocol in ["", "/tls"] {
        let peers = [(); 3].map(|()| address(ports::free(), protocol));
        let start = |own: &String| {
            let builder = service(own).peers(&peers).replace_wiped(true).tls(folder.tls());
            let builder = builder.heartbeat_interval(Duration::from_millis(30));
            builder.election_timeout(Duration::from_millis(150)..=Duration::from_millis(300)).build()
        };
        let nodes = try_join_all(peers.iter().map(start)).await.unwrap();
        nodes[0].db().put("key", "value").await.unwrap();
        add_admin(&nodes[0]).await;
        nodes[2].shutdown().await;
        let successor = start(&peers[2]).await;
        if protocol.is_empty() {
            assert!(needs_admin(&successor), "{successor:?}");
        } else {
            assert_eq!(successor.unwrap().db().get("key").await.unwrap().unwrap(), "value");
        }
    }
}

#[tokio::test]
async fn only_an_empty_node_needs_a_cluster_name_for_discovery() {
    let folder = Folder::new();
    let storage = format!("file:{}", folder.path("data"));
    let stored = || node("/memory/1").network(&MemoryNetwork::new()).storage(&storage);
    let discovering = || stored().discover(watch::channel(Vec::new()).1, 1);
    let refused = discovering().build().await;
    assert!(matches!(refused, Err(BuildError::NoClusterName)), "{refused:?}");
    assert!(!Path::new(&folder.path("data/identity")).exists(), "any name must remain possible");
    discovering().cluster("coracle").build().await.unwrap().shutdown().await;
    discovering().build().await.unwrap();
}
