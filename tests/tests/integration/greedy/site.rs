//! The users and the data, and the requests of everybody but the greedy user.

use std::{
    collections::BTreeMap,
    fs,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use coracle::client::{Client, ClientOptions, Credentials};
use coracle_tests::{
    cluster::Cluster,
    http,
    node::Node,
    wait::{TIMEOUT, eventually},
};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{
    Scale,
    connection::Connection,
    request::Request,
    table::{self, Api, Entry},
    template::{MEMBER_BYTES, Variables},
};

/// Each user's role. Pub/sub needs a role that `greedy` lacks, so its entries authenticate as `chatty`.
const USERS: [(&str, &str); 4] =
    [("admin", "admin"), ("greedy", "write:g/"), ("chatty", "write:!redis!m"), ("modest", "write:m/")];

/// Only the owner may use a lease, so the greedy user seeds these.
const OWNED: &str = "ok Lease/LeaseGrant ID 7 TTL 86400 ; \
    $many*( KV/Txn $many*( success { request_put { key g/leased/$member lease 7 } } ) ; ) \
    KV/Txn 8*( success { request_put { key g/leased/$long lease 7 } } ) ; \
    Election/Campaign name g/elected lease 7 value $value";
const LIBRARY: &str = "#!lua name=greedy
    local function read(keys) return redis.call('HGETALL', keys[1]) end
    redis.register_function{function_name = 'read', callback = read, flags = {'no-writes'}}";
const FEED: &str = "ok SET g/live $value ; PUBLISH live $value";
/// A round of the modest user. Unlike `SET`, `HSET` is a procedure, which runs on the leader.
const SMALL: [(Api, &str); 3] = [
    (Api::Grpc, "ok KeyValueStore/Put key m/grpc value $id ; KeyValueStore/Get key m/grpc"),
    (Api::Etcd, "ok KV/Put key m/etcd value $id ; KV/Range key m/etcd ; KV/Range@kv/range key m/etcd"),
    (Api::Redis, "ok SET m/redis $id ; HSET m/hash field $id ; GET m/redis"),
];

pub(super) struct Site {
    pub(super) scale: &'static Scale,
    /// The gRPC and the Redis address of the leader and of a follower.
    addresses: [[String; 2]; 2],
    /// Each user's own token, and the token from etcd's `Authenticate`.
    tokens: BTreeMap<&'static str, [String; 2]>,
    variables: Variables,
    next_id: AtomicU64,
    admin: Client,
}

impl Site {
    /// Adds the users, and seeds the data.
    pub(super) async fn prepare(cluster: &Cluster, scale: &'static Scale) -> Site {
        let leader = cluster.leader();
        let nodes = [leader, cluster.others(leader)[0]].map(|node| &cluster.nodes[node]);
        let tokens = add_users(cluster);
        let mut options = ClientOptions::default().with_credentials(Credentials::Token(tokens["admin"][0].clone()));
        // On a busy machine, a slow status must not pass for a lost node.
        options.status = TIMEOUT;
        let admin = Client::connect_lazy(cluster.nodes.iter().map(Node::endpoint), options.with_deadline(TIMEOUT));
        let admin = admin.unwrap();
        let revision = admin.statuses().await.swap_remove(leader).status.unwrap().applied_index;
        let mut named = BTreeMap::from([
            ("items", scale.items.to_string()),
            ("revision", revision.to_string()),
            ("library", LIBRARY.to_owned()),
            ("peer", nodes[1].address()),
        ]);
        named.extend(scale.variables.iter().map(|&(name, value)| (name, value.to_owned())));
        named.extend(tokens.iter().map(|(name, [token, _])| (*name, token.clone())));
        let variables = Variables { value_bytes: scale.value_bytes, named };
        let addresses = nodes.map(|node| [node.endpoint(), http::address(node, "redis")]);
        let site = Site { scale, addresses, tokens, variables, next_id: AtomicU64::new(1 << 40), admin };

        let seeds = table::read(Api::Redis, "seed.txt").into_iter().map(|entry| ("admin", entry));
        for (user, entry) in seeds.chain([("greedy", Entry::new(Api::Etcd, OWNED))]) {
            let mut connection = site.connect(entry.api, 0, user).await.unwrap();
            site.succeed(&mut connection, &entry).await.unwrap();
        }
        site
    }

    /// Checks that all replicas are running, and have the same state.
    pub(super) fn verify(&self, cluster: &Cluster) {
        let credentials = cluster.folder().join("verifier");
        std::fs::write(&credentials, &self.tokens["admin"][0]).unwrap();
        cluster.cli(&["verify", "--timeout=50s", "--credentials", credentials.to_str().unwrap()]).expect(0);
    }

    /// Returns the size from which a request or a reply counts as large.
    pub(super) fn large_bytes(&self) -> usize {
        self.scale.items * MEMBER_BYTES
    }

    /// Connects to the leader if the connection's number is even, and otherwise to a follower.
    pub(super) async fn connect(&self, api: Api, number: usize, user: &str) -> Result<Connection, String> {
        let address = &self.addresses[number % 2][usize::from(api == Api::Redis)];
        let opened =
            timeout(TIMEOUT, Connection::open(api, address, &self.tokens[user][usize::from(api == Api::Etcd)]));
        opened.await.unwrap_or_else(|late| Err(late.into())).map_err(|error| format!("{user} cannot connect: {error}"))
    }

    pub(super) fn request(&self, entry: &Entry, connection: usize) -> Request {
        let mut variables = self.variables.clone();
        let id = self.next_id.fetch_add(1, Relaxed);
        variables.named.extend([("own", format!("g/own/{connection}")), ("id", id.to_string())]);
        Request::new(entry.api, &variables.expand(&entry.text))
    }

    async fn succeed(&self, connection: &mut Connection, entry: &Entry) -> Result<(), String> {
        let outcome = timeout(TIMEOUT, connection.send(&self.request(entry, 0), 1, usize::MAX)).await;
        let error = outcome.map_or_else(|late| Some(late.to_string()), |outcome| outcome.error);
        error.map_or(Ok(()), |error| Err(format!("{error}, in {}", entry.text)))
    }

    /// Writes and publishes large values. These are not small requests, so they may fail.
    pub(super) async fn feed(&self, rounds: usize) {
        for _ in 0..rounds {
            let Ok(mut connection) = self.connect(Api::Redis, 0, "admin").await else { return };
            let _ = self.succeed(&mut connection, &Entry::new(Api::Redis, FEED)).await;
        }
    }

    /// Returns each node's term, or `None` if it does not respond.
    pub(super) async fn terms(&self) -> Vec<Option<u64>> {
        self.admin.statuses().await.into_iter().map(|view| view.status.ok().map(|status| status.term)).collect()
    }

    pub(super) fn reserved_bytes(&self, node: &Node) -> f64 {
        let agent = ureq::Agent::from(ureq::Agent::config_builder().proxy(None).timeout_global(Some(TIMEOUT)).build());
        let request = agent.get(format!("http://{}/metrics", http::address_of(node)));
        let mut response =
            request.header("authorization", format!("Bearer {}", self.tokens["admin"][0])).call().unwrap();
        let metrics = response.body_mut().read_to_string().unwrap();
        let is_gauge = |line: &&str| line.split([' ', '{']).next() == Some("coracle_client_memory_bytes");
        let values = metrics.lines().filter(is_gauge).map(|line| line.rsplit(' ').next().unwrap().parse().unwrap());
        values.reduce(|sum: f64, value| sum + value).expect("/metrics lacks coracle_client_memory_bytes")
    }
}

fn add_users(cluster: &Cluster) -> BTreeMap<&'static str, [String; 2]> {
    let path = cluster.folder().join("admin.token").display().to_string();
    let add = |(name, role): (&'static str, &str)| {
        let credentials: &[&str] = if name == "admin" { &[] } else { &["--credentials", &path] };
        let command = [credentials, &["--timeout", "60s", "user", "add", name, "--role", role]].concat();
        let token = eventually("the cluster supports users", || match cluster.cli(&command) {
            output if output.code == Some(0) => Ok(output.stdout.trim().to_owned()),
            output => Err(output.stderr),
        });
        if name == "admin" {
            fs::write(&path, &token).unwrap();
        }
        let login = json!({ "name": name, "password": token }).to_string();
        // A node rejects the login until it has applied the new user.
        let [etcd_token, ..] = [0, 1, 2].map(|node| {
            eventually("the node issues an etcd token", || {
                let body =
                    http::request(&cluster.nodes[node].endpoint(), "POST", "/v3/auth/authenticate", &login)?.body;
                serde_json::from_str::<Value>(&body).unwrap()["token"].as_str().map(str::to_owned).ok_or(body)
            })
        });
        (name, [token, etcd_token])
    };
    USERS.into_iter().map(add).collect()
}

/// The modest user's connections to each API, on the leader and on a follower.
#[derive(Default)]
pub(super) struct Modest {
    connections: [[Option<Connection>; SMALL.len()]; 2],
    node: usize,
    /// Duration of the slowest round, which shows how close a passing entry came to a timeout.
    pub(super) slowest: Duration,
}

impl Modest {
    /// Reads and writes through each API, on another node than in the previous round. Returns the failures.
    pub(super) async fn round(&mut self, site: &Site) -> Vec<String> {
        self.node = 1 - self.node;
        let node = self.node;
        let requests = self.connections[node].iter_mut().zip(SMALL).map(async |(kept, (api, line))| {
            let mut connection = match kept.take() {
                Some(connection) => connection,
                None => site.connect(api, node, "modest").await?,
            };
            site.succeed(&mut connection, &Entry::new(api, line)).await?;
            // A failed connection is not kept, so that later entries are not blamed for it.
            *kept = Some(connection);
            Ok::<(), String>(())
        });
        let started = Instant::now();
        let errors = join_all(requests).await.into_iter().filter_map(Result::err);
        self.slowest = self.slowest.max(started.elapsed());
        let role = ["leader", "follower"][node];
        errors.map(|error| format!("a small request to the {role} failed: {error}")).collect()
    }
}
