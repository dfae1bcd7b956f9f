//! The Redis store, in which a single script executes all requests.

use std::{collections::HashMap, time::Duration};

use async_trait::async_trait;
use redis::{Client, Cmd, ConnectionAddr, ErrorKind, FromRedisValue, InfoDict, RedisError, RedisResult};
use tokio::task::spawn_blocking;

use crate::{
    Error, Event, Incarnation, Node, Options, Result,
    session::{Backend, News, Outcome, Reply, Request, Session, Update},
};

const SCRIPT: &str = include_str!("redis_store.lua");
/// The script's keys, in the order that it expects.
const KEYS: [&str; 8] = ["nodes", "deadlines", "deaths", "unclaimed", "claims", "confirmed", "changes", "state"];
/// Error codes that only an operator can fix.
const REFUSALS: [&str; 4] = ["NOAUTH", "WRONGPASS", "NOPERM", "DENIED"];

/// The script's reply: outcome, version, number of unclaimed deaths, timeout in ms, news kind, news.
type RawReply = (Vec<String>, i64, u64, u64, String, Vec<String>);

pub(crate) struct RedisStore {
    client: Client,
}

impl RedisStore {
    pub(crate) fn new(client: Client) -> RedisStore {
        if matches!(client.get_connection_info().addr(), ConnectionAddr::TcpTls { .. }) {
            // A process with more than one cryptography provider has to choose one. An earlier choice stays.
            let _earlier_choice = rustls::crypto::aws_lc_rs::default_provider().install_default();
        }
        RedisStore { client }
    }
}

impl Backend for RedisStore {
    fn open(&self, options: &Options) -> Box<dyn Session> {
        // The braces keep all keys on one node of a Redis Cluster.
        let keys = KEYS.map(|key| format!("presence:{{{}}}:{key}", options.cluster_id));
        let Options { timeout, allow_weaker_durability, .. } = *options;
        let server = Server { client: self.client.clone(), keys, timeout, allow_weaker_durability };
        Box::new(RedisSession { server, connection: None, version: None })
    }
}

struct RedisSession {
    server: Server,
    connection: Option<Connection>,
    /// Last data version that this process has seen.
    version: Option<i64>,
}

#[async_trait]
impl Session for RedisSession {
    async fn call(&mut self, request: &Request) -> Result<Reply> {
        let server = self.server.clone();
        let connection = self.connection.take();
        let seen = self.version.map(|version| version.to_string()).unwrap_or_default();
        let arguments: Vec<String> = [seen].into_iter().chain(arguments(request)).collect();
        // Every process joins again after a loss of data, so this also covers settings that a restart has reset.
        let is_checked = matches!(request, Request::Join { .. });
        // The connection blocks its thread, for at most a few request timeouts.
        let called = spawn_blocking(move || server.call(connection, &arguments, is_checked)).await;
        let (connection, reply) = called.map_err(|error| Error::Unavailable(error.to_string()))?;
        let address = self.server.client.get_connection_info().addr();
        let (version, reply) = reply.map_err(|error| classify(address, &error)).and_then(parse)?;
        (self.connection, self.version) = (connection, Some(version));
        Ok(reply)
    }
}

/// A connection, and the script hash that its server has loaded.
struct Connection {
    inner: redis::Connection,
    script: String,
}

#[derive(Clone)]
struct Server {
    client: Client,
    keys: [String; KEYS.len()],
    timeout: Duration,
    allow_weaker_durability: bool,
}

impl Server {
    /// Sends a request. If an existing connection fails immediately, retries on a new connection, since the server may
    /// have restarted. With `is_checked`, first checks that the server keeps its data.
    fn call(
        &self,
        kept: Option<Connection>,
        arguments: &[String],
        is_checked: bool,
    ) -> (Option<Connection>, RedisResult<RawReply>) {
        let send = |connection: &mut Connection| {
            if is_checked {
                self.check_durability(connection)?;
            }
            self.send(connection, arguments)
        };
        if let Some(mut connection) = kept {
            match send(&mut connection) {
                Err(error) if !error.is_timeout() => {}
                reply => return (reply.is_ok().then_some(connection), reply),
            }
        }
        let connected = self.connect();
        match connected.and_then(|mut connection| Ok((send(&mut connection)?, connection))) {
            Ok((reply, connection)) => (Some(connection), Ok(reply)),
            Err(error) => (None, Err(error)),
        }
    }

    fn connect(&self) -> RedisResult<Connection> {
        // A slower response would come too late for the next heartbeat.
        let limit = self.timeout / 2;
        let mut inner = self.client.get_connection_with_timeout(limit)?;
        inner.set_read_timeout(Some(limit))?;
        inner.set_write_timeout(Some(limit))?;
        let script = redis::cmd("SCRIPT").arg("LOAD").arg(SCRIPT).query(&mut inner)?;
        Ok(Connection { inner, script })
    }

    /// Refuses a server that can forget incarnations and deaths, which would then never be cleaned up.
    fn check_durability(&self, connection: &mut Connection) -> RedisResult<()> {
        let info = query_if_allowed(connection, &redis::cmd("INFO"))?.unwrap_or_else(|| InfoDict::new(""));
        let refuse = |problem: String| Err((ErrorKind::InvalidClientConfig, "unsafe settings", problem).into());
        let policy: String = info.get("maxmemory_policy").unwrap_or_default();
        if policy.starts_with("allkeys-") && info.get::<u64>("maxmemory") != Some(0) {
            return refuse(format!("its maxmemory-policy is {policy}, expected noeviction or a volatile policy"));
        }
        if self.allow_weaker_durability {
            return Ok(());
        }
        let syncs: Option<HashMap<String, String>> =
            query_if_allowed(connection, redis::cmd("CONFIG").arg("GET").arg("*appendfsync*"))?;
        let is = |name: &str, value: &str| syncs.as_ref().and_then(|all| all.get(name)).is_some_and(|it| it == value);
        let problem = match info.get::<u8>("aof_enabled") {
            None => "it does not show whether it has an append-only file; allow INFO",
            Some(0) => "it has no append-only file, so a restart would lose deaths; enable and save `appendonly yes`",
            _ if syncs.is_none() => "it does not show whether it syncs its writes; allow CONFIG GET",
            _ if is("appendfsync", "always") && is("no-appendfsync-on-rewrite", "no") => return Ok(()),
            _ => {
                "a crash would lose its last writes; set and save `appendfsync always` and `no-appendfsync-on-rewrite no`"
            }
        };
        refuse(format!("{problem}, or allow weaker durability (--allow-weaker-durability, or the option of that name)"))
    }

    fn send(&self, connection: &mut Connection, arguments: &[String]) -> RedisResult<RawReply> {
        let mut command = redis::cmd("EVALSHA");
        command.arg(&connection.script).arg(self.keys.len()).arg(&self.keys[..]);
        let timeout = u64::try_from(self.timeout.as_millis()).unwrap_or(u64::MAX);
        command.arg(timeout).arg(arguments).query(&mut connection.inner)
    }
}

/// Returns a command's reply, or `None` if the command is denied or has been renamed.
fn query_if_allowed<T: FromRedisValue>(connection: &mut Connection, command: &Cmd) -> RedisResult<Option<T>> {
    match command.query(&mut connection.inner) {
        Err(error) if matches!(error.code(), Some("NOPERM" | "ERR")) => Ok(None),
        reply => reply.map(Some),
    }
}

/// Returns the script arguments: request name, node ID, incarnation and a request-specific detail.
fn arguments(request: &Request) -> [String; 4] {
    let (name, node, detail) = match request {
        Request::Join { node, is_back } => {
            ("join", Some(node), if *is_back { "recovered".to_owned() } else { "up".to_owned() })
        }
        Request::Beat(node) => ("beat", Some(node), String::new()),
        Request::Poll => ("poll", None, String::new()),
        Request::Claim { node, sequence } => ("claim", Some(node), sequence.to_string()),
        Request::Release { node, death } => ("release", Some(node), death.to_string()),
        Request::Confirm(death) => ("confirm", None, death.to_string()),
        Request::Leave(node) => ("leave", Some(node), String::new()),
    };
    let (id, incarnation) = node.map(|node| (node.id.clone(), node.incarnation.to_string())).unwrap_or_default();
    [name.to_owned(), id, incarnation, detail]
}

/// Returns the version and the reply.
fn parse((outcome, version, deaths, timeout, kind, news): RawReply) -> Result<(i64, Reply)> {
    let parsed = parse_outcome(&outcome).zip(match kind.as_str() {
        "changes" => news.iter().map(|line| parse_change(line)).collect::<Option<_>>().map(News::Changes),
        _ => news.chunks(2).map(|pair| node(pair.first()?, pair.get(1)?)).collect::<Option<_>>().map(News::Nodes),
    });
    let Some((outcome, news)) = parsed else {
        return Err(Error::Refused("this cluster's Redis keys hold data that is not presence data".to_owned()));
    };
    let update = Update { news, has_deaths: deaths > 0 };
    Ok((version, Reply { outcome, update, timeout: Duration::from_millis(timeout) }))
}

fn node(id: &str, incarnation: &str) -> Option<Node> {
    Some(Node { id: id.to_owned(), incarnation: incarnation.parse().ok()? })
}

fn parse_outcome(outcome: &[String]) -> Option<Outcome> {
    let words: Vec<&str> = outcome.iter().map(String::as_str).collect();
    match words[..] {
        ["done"] => Some(Outcome::Done),
        ["unknown"] => Some(Outcome::Unknown),
        ["occupied", owner, deadline] => {
            let deadline: f64 = deadline.parse().ok()?;
            Some(Outcome::Occupied { owner: owner.parse::<Incarnation>().ok()?, deadline: deadline as i64 })
        }
        ["claimed", incarnation, id] => node(id, incarnation).map(Outcome::Claimed),
        _ => None,
    }
}

/// Parses a change: its name, the incarnation, the time without a heartbeat in ms, and the ID.
fn parse_change(line: &str) -> Option<Event> {
    let mut words = line.splitn(4, ' ');
    let change = words.next()?;
    let incarnation = words.next()?;
    let silence = words.next()?;
    let id = words.next()?;
    let node = node(id, incarnation)?;
    match change {
        "up" => Some(Event::Up(node)),
        "recovered" => Some(Event::Recovered(node)),
        "left" => Some(Event::Left(node)),
        "down" => {
            tracing::debug!(node = id, silence_ms = silence, "a node was declared dead");
            Some(Event::Down(node))
        }
        _ => None,
    }
}

fn classify(address: &ConnectionAddr, error: &RedisError) -> Error {
    // The library's text for our own refusals includes Rust debug output.
    let detail = error.detail().filter(|_| error.kind() == ErrorKind::InvalidClientConfig);
    let text = format!("Redis at {address}: {}", detail.map_or_else(|| error.to_string(), str::to_owned));
    let is_refusal = matches!(error.kind(), ErrorKind::AuthenticationFailed | ErrorKind::InvalidClientConfig)
        || error.code().is_some_and(|code| REFUSALS.contains(&code));
    if is_refusal { Error::Refused(text) } else { Error::Unavailable(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split('|').map(str::to_owned).collect()
    }

    #[test]
    fn changes_keep_ids_with_spaces() {
        let raw = (
            words("done"),
            7,
            1,
            1000,
            "changes".to_owned(),
            words("up 00000000000000aa 0 a b|down 00000000000000bb 1009 c"),
        );
        let node = |id: &str, incarnation| Node { id: id.to_owned(), incarnation: Incarnation(incarnation) };
        let news = News::Changes(vec![Event::Up(node("a b", 0xaa)), Event::Down(node("c", 0xbb))]);
        let update = Update { news, has_deaths: true };
        let reply = Reply { outcome: Outcome::Done, update, timeout: Duration::from_secs(1) };
        assert_eq!(parse(raw), Ok((7, reply)));
    }

    #[test]
    fn foreign_data_is_reported() {
        for (outcome, kind, news) in [
            ("odd", "changes", "up 1 0 a"),
            ("done", "changes", "up"),
            ("done", "nodes", "a|x"),
            ("done", "nodes", "a"),
        ] {
            let parsed = parse((words(outcome), 1, 0, 1000, kind.to_owned(), words(news)));
            assert!(matches!(parsed, Err(Error::Refused(_))), "{outcome} {news}: {parsed:?}");
        }
    }

    #[test]
    fn errors_that_need_an_operator_are_refusals() {
        let classified = |line: &str| {
            let reply = redis::parse_redis_value(format!("-{line}\r\n").as_bytes()).unwrap();
            classify(&ConnectionAddr::Tcp("a".to_owned(), 1), &reply.extract_error().unwrap_err())
        };
        assert!(matches!(classified("NOAUTH Authentication required."), Error::Refused(_)));
        assert!(matches!(classified("LOADING Redis is loading the dataset in memory"), Error::Unavailable(_)));
    }
}
