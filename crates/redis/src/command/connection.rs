//! Commands that concern the connection or the server. The connection executes most of them.

use std::time::{SystemTime, UNIX_EPOCH};

use super::{Arguments, Group, Keys, Outcome, Spec};
use crate::{data::Db, error, resp::Reply};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::connection("auth", -2, Group::Session),
    Spec::connection("client", -2, Group::Session),
    Spec::connection("command", -1, Group::Server),
    Spec::connection("config", -2, Group::Server),
    Spec::connection("discard", 1, Group::Transaction),
    Spec::constant("echo", 2, |mut args| Ok(Reply::Bulk(args.word()?.clone()))),
    Spec::connection("exec", 1, Group::Transaction),
    Spec::connection("hello", -1, Group::Session),
    Spec::connection("info", -1, Group::Server),
    Spec::connection("multi", 1, Group::Transaction),
    Spec::constant("ping", -1, ping),
    Spec::connection("quit", -1, Group::Session),
    Spec::connection("readonly", 1, Group::Session),
    Spec::connection("readwrite", 1, Group::Session),
    Spec::connection("reset", 1, Group::Session),
    Spec::read("select", 2, Keys::None, select),
    Spec::constant("time", 1, time),
    Spec::connection("unwatch", 1, Group::Transaction),
    Spec { keys: Keys::ALL, ..Spec::connection("watch", -2, Group::Transaction) },
];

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

fn time(_: Arguments<'_>) -> Result<Reply, Reply> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(Reply::Array([now.as_secs(), now.subsec_micros().into()].map(|part| Reply::copy(part.to_string())).into()))
}
