//! Connection and server commands, most of which the connection executes itself.

use super::{Arguments, Group, Keys, Outcome, Spec};
use crate::{
    data::{Db, unix_time},
    error,
    resp::{self, Reply},
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::constant("asking", 1, |_| Ok(Reply::OK)),
    Spec::connection("auth", -2, Group::Session),
    Spec::connection("client", -2, Group::Session),
    Spec::connection("discard", 1, Group::Transaction),
    Spec::constant("echo", 2, |mut args| Ok(Reply::Bulk(args.word()?.clone()))),
    Spec::connection("exec", 1, Group::Transaction),
    Spec::connection("hello", -1, Group::Session),
    Spec::connection("multi", 1, Group::Transaction),
    Spec::constant("ping", -1, ping),
    Spec::connection("quit", -1, Group::Session),
    Spec::connection("readonly", 1, Group::Session),
    Spec::connection("readwrite", 1, Group::Session),
    Spec::connection("reset", 1, Group::Session),
    Spec::read("select", 2, Keys::None, select),
    Spec::connection("unwatch", 1, Group::Transaction),
    Spec { keys: Keys::ALL, ..Spec::connection("watch", -2, Group::Transaction) },
];

pub(super) const SERVER_COMMANDS: &[Spec] = &[
    Spec::connection("acl", -2, Group::Server),
    Spec::connection("cluster", -2, Group::Server),
    Spec::connection("command", -1, Group::Server),
    Spec::connection("config", -2, Group::Server),
    Spec::constant("info", -1, info_in_script),
    // Every acknowledged write has been saved.
    Spec::constant("lastsave", 1, |_| Ok(Reply::count(unix_time().as_secs()))),
    Spec::connection("latency", -2, Group::Server),
    Spec::constant("lolwut", -1, lolwut),
    Spec::connection("module", -2, Group::Server),
    Spec::connection("monitor", 1, Group::Session),
    Spec::connection("role", 1, Group::Server),
    Spec::connection("sentinel", -2, Group::Server),
    Spec::connection("slowlog", -2, Group::Server),
    Spec::read("time", 1, Keys::None, time),
    Spec::connection("wait", 3, Group::Server),
    Spec::connection("waitaof", 4, Group::Server),
];

impl Spec {
    /// Returns the variant of this command for clients, as opposed to scripts. It has no [index](Spec::index).
    pub(crate) fn for_client(&'static self) -> &'static Spec {
        const INFO: &Spec = &Spec::connection("info", -1, Group::Server);
        const ASKING: &Spec = &Spec::connection("asking", 1, Group::Session);
        match self.name {
            "info" => INFO,
            "asking" => ASKING,
            _ => self,
        }
    }
}

/// Returns the fields that are the same on every node, because a script may run on any. Scripts use them to detect
/// features.
fn info_in_script(args: Arguments<'_>) -> Result<Reply, Reply> {
    let is_named = |name: &str| args.peek().iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    let is_all = args.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    let server = format!("redis_version:{}\r\nredis_mode:standalone", resp::REDIS_VERSION);
    let sections = [
        ("Server", &*server),
        ("Memory", "maxmemory:0\r\nmaxmemory_policy:noeviction"),
        ("Replication", "role:master\r\nconnected_slaves:0"),
    ];
    let wanted = sections.into_iter().filter(|(name, _)| is_all || is_named(name));
    Ok(Reply::Text(wanted.map(|(name, fields)| format!("# {name}\r\n{fields}\r\n")).collect::<Vec<_>>().join("\r\n")))
}

fn lolwut(mut args: Arguments<'_>) -> Result<Reply, Reply> {
    if args.len() > 1 && args.accept("VERSION") {
        args.integer()?;
    }
    Ok(Reply::Text(format!("\\___/ Coracle {}, Redis ver. {}\n", env!("CARGO_PKG_VERSION"), resp::REDIS_VERSION)))
}

fn ping(mut args: Arguments<'_>) -> Result<Reply, Reply> {
    match args.rest() {
        [] => Ok(Reply::status("PONG")),
        [text] => Ok(Reply::Bulk(text.clone())),
        _ => Err(error::wrong_number(args.command)),
    }
}

/// Executes `SELECT` within a transaction or script.
fn select(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    db.select(args.database()?);
    Ok(Reply::OK)
}

fn time(db: &mut Db<'_>, _: Arguments<'_>) -> Outcome {
    let now = db.unix_time()?;
    Ok(Reply::Array([now.as_secs(), now.subsec_micros().into()].map(|part| Reply::copy(part.to_string())).into()))
}
