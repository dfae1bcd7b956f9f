//! No request succeeds without the rights for it, at any moment in a node's life.

use std::{thread, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use coracle::level::{KeyRange, ReadAt};
use coracle_etcd::pb;
use serde_json::json;

use super::{Client, Workload};
use crate::{
    clients::{ANONYMOUS, Etcd, Failure, IMPOSTOR, Outcome, READER, Redis, Reply, STRANGER, User, eventually},
    shape::pick,
    trace::{count, violation},
};

const KEY: &str = "secret";
const KNOCK_PAUSE: Duration = Duration::from_millis(5);
const KNOCKS_MAX: usize = 400;

pub(super) struct Access;

impl Workload for Access {
    fn clients(&self) -> usize {
        3
    }

    fn run(&self, client: &mut Client) {
        if client.number == 0 {
            return knock(client);
        }
        while client.think(4) {
            let user = pick(&mut client.rng, &[ANONYMOUS, ANONYMOUS, IMPOSTOR, STRANGER, READER]);
            // Stale reads need no other node, so they also work while a node is catching up.
            let is_write = user == READER || client.rng.u8(..4) == 0;
            let (api, outcome) = match client.rng.u8(..3) {
                0 => ("native", native(client, user, is_write)),
                1 if client.shape().has_etcd => ("etcd", etcd(client, user, is_write)),
                _ => ("Redis", redis(client, user, is_write)),
            };
            match outcome {
                Ok(()) => violation(format_args!("{user:?} was allowed a request to the {api} API; write: {is_write}")),
                Err(Failure::Denied(_)) => count("requests denied"),
                Err(_) => {}
            }
        }
    }

    fn check(&self, client: &mut Client) {
        if eventually("a read", || Ok(client.native(async |db| db.get(KEY).await)?)).is_some() {
            violation("a write without the right has taken effect");
        }
    }
}

/// Keeps asking each node that does not answer, because the first moments in which it serves are the riskiest.
fn knock(client: &mut Client) {
    while client.think(4) {
        for host in (1..=client.shape().nodes).filter(|host| client.shape().without_redis != Some(*host)) {
            for _ in 0..KNOCKS_MAX {
                let reply = Redis::open(&client.clients, host).and_then(|mut redis| {
                    redis.send(&[vec!["CLIENT", "CONSISTENCY", "STALE"], vec!["GET", KEY]]);
                    redis.receive().ok();
                    redis.receive()
                });
                match reply {
                    Err(Failure::Denied(_)) => break,
                    Ok(Reply::Error(_)) | Err(_) => thread::sleep(KNOCK_PAUSE),
                    Ok(_) => violation(format_args!("n{host} allowed a read without credentials")),
                }
            }
        }
    }
}

fn native(client: &mut Client, user: User, is_write: bool) -> Outcome<()> {
    let host = client.any_host();
    let is_usual = client.rng.u8(..4) > 0;
    let admin = client.clients.native(user, Some(host));
    let db = client.clients.level(user, Some(host));
    client.clients.block_on(async {
        match (is_write, is_usual) {
            (true, true) => Ok(db.put(KEY, "1").await.map(drop)?),
            (true, false) => admin.remove_user(STRANGER.0).await.map_err(|error| Failure::Rejected(error.to_string())),
            (false, true) => Ok(db.get_with(ReadAt::Stale, KEY).await.map(drop)?),
            (false, false) => Ok(db.watch(KeyRange::prefix(KEY)).await.map(drop)?),
        }
    })
}

fn etcd(client: &mut Client, user: User, is_write: bool) -> Outcome<()> {
    let host = client.any_host();
    let etcd = Etcd::connect(&client.clients, user, host)?;
    if client.rng.u8(..4) == 0 {
        let request = json!({ "key": BASE64_STANDARD.encode(KEY), "serializable": true });
        return etcd.post(if is_write { "kv/put" } else { "kv/range" }, &request).map(drop);
    }
    if is_write {
        return etcd.put(KEY, "1", 0).map(drop);
    }
    etcd.range(pb::RangeRequest { key: KEY.into(), serializable: true, ..Default::default() }).map(drop)
}

/// Sends a request whatever the reply to the login is.
fn redis(client: &mut Client, user: User, is_write: bool) -> Outcome<()> {
    let writes =
        ["SET secret 1", "APPEND secret 1", "EVAL redis.call('SET','secret',1) 0", "PUBLISH secret 1", "FLUSHALL"];
    let reads = ["GET secret", "GET secret", "KEYS *", "DBSIZE", "SUBSCRIBE secret"];
    let request = pick(&mut client.rng, if is_write { &writes } else { &reads });
    let host = client.redis_host();
    let mut redis = Redis::open(&client.clients, host)?;
    let login = client.clients.greeting(user);
    let commands = [&login, "CLIENT CONSISTENCY STALE", request].map(|line| line.split(' ').collect::<Vec<_>>());
    redis.send(&commands);
    match [(); 3].map(|()| redis.receive()) {
        [.., Ok(Reply::Error(why))] => Err(Failure::Denied(why)),
        [.., last] => last.map(drop),
    }
}
