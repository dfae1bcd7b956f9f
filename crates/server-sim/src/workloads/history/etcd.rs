//! Sends the history's commands through the etcd API, and converts the responses to the model's replies.

use std::slice;

use bytes::Bytes;
use coracle::level::history::LEASE_EXISTS;
use coracle_etcd::pb::{
    self,
    compare::{CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};

use super::{
    model::{Command, is_read, lease_ttl},
    native::{rows, value},
    runs::expand,
    value::{int, list, ok},
};
use crate::clients::{Etcd, Failure, Outcome, Reply, prefix_end};

/// Returns whether etcd has a command, and allows it in one transaction with others. It refuses two changes to a key.
pub(super) fn may_follow(earlier: &[Command], command: &Command) -> bool {
    let is_write = |command: &Command| !is_read(slice::from_ref(command));
    let overlaps = |other: &Command| other[1].starts_with(&command[1]) || command[1].starts_with(&other[1]);
    let is_second_change = is_write(command) && earlier.iter().any(|other| is_write(other) && overlaps(other));
    !is_second_change && !["INCR", "PSETEX"].contains(&&*command[0])
}

/// Runs commands atomically.
pub(super) fn run(etcd: &Etcd, commands: &[Command]) -> Outcome<Vec<Reply>> {
    if let [command] = commands {
        return run_alone(etcd, command).map(|reply| vec![reply]);
    }
    let (conditions, commands) = commands.split_at(usize::from(commands[0][0] == "IF"));
    let compare = |condition: &Command| pb::Compare {
        key: condition[1].clone().into(),
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value(expand(&condition[2]).into())),
        ..Default::default()
    };
    let compare = conditions.iter().map(compare).collect();
    let success = commands.iter().map(|command| pb::RequestOp { request: Some(request(command)) }).collect();
    let response = etcd.txn(pb::TxnRequest { compare, success, ..Default::default() })?;
    let responses = response.responses.into_iter().filter_map(|it| it.response);
    let replies = commands.iter().zip(responses).map(|(command, response)| reply(command, response));
    Ok(conditions.iter().map(|_| int(response.succeeded.into())).chain(replies).collect())
}

fn run_alone(etcd: &Etcd, command: &Command) -> Outcome<Reply> {
    if ["GRANT", "REVOKE", "LEASED"].contains(&&*command[0]) {
        return match use_lease(etcd, &command[0], command[1].parse().expect("a lease ID")) {
            Err(Failure::Rejected(why)) if why.ends_with(LEASE_EXISTS) => Ok(int(0)),
            outcome => outcome,
        };
    }
    let response = match request(command) {
        Request::RequestRange(range) => Response::ResponseRange(etcd.range(range)?),
        Request::RequestPut(put) => Response::ResponsePut(etcd.call("kv/put", put)?),
        Request::RequestDeleteRange(delete) => Response::ResponseDeleteRange(etcd.call("kv/deleterange", delete)?),
        Request::RequestTxn(txn) => Response::ResponseTxn(etcd.txn(txn)?),
    };
    Ok(reply(command, response))
}

fn use_lease(etcd: &Etcd, name: &str, id: i64) -> Outcome<Reply> {
    let ttl = lease_ttl(id as u64) as i64 / 1000;
    match name {
        "GRANT" => etcd.call("lease/grant", pb::LeaseGrantRequest { ttl, id }).map(|_: pb::LeaseGrantResponse| int(1)),
        "REVOKE" => etcd.call("lease/revoke", pb::LeaseRevokeRequest { id }).map(|_: pb::LeaseRevokeResponse| ok()),
        _ => {
            let pb::LeaseTimeToLiveResponse { ttl, keys, .. } =
                etcd.call("lease/timetolive", pb::LeaseTimeToLiveRequest { id, keys: true })?;
            Ok(if ttl < 0 { Reply::Nil } else { list(keys) })
        }
    }
}

fn request(command: &Command) -> Request {
    let name = &*command[0];
    let key = Bytes::from(command[1].clone());
    let range_end = if key.ends_with(b"/") { prefix_end(&command[1]).into() } else { Bytes::new() };
    let prev_kv = ["GETSET", "GETDEL"].contains(&name);
    match name {
        "GET" | "RANGE" | "COUNT" => Request::RequestRange(pb::RangeRequest {
            key,
            range_end,
            count_only: name == "COUNT",
            ..Default::default()
        }),
        "SET" | "GETSET" | "ATTACH" => {
            let value = expand(&command[2]).into();
            let lease = command.get(3).map_or(0, |id| id.parse().expect("a lease ID"));
            Request::RequestPut(pb::PutRequest { key, value, lease, prev_kv, ..Default::default() })
        }
        "DEL" | "GETDEL" | "CLEAR" => Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv }),
        _ => panic!("etcd lacks {command:?}"),
    }
}

fn reply(command: &Command, response: Response) -> Reply {
    let first = |kvs: Vec<pb::KeyValue>| value(kvs.into_iter().next().map(|kv| kv.value));
    match (&*command[0], response) {
        ("GET", Response::ResponseRange(range)) => first(range.kvs),
        ("COUNT", Response::ResponseRange(range)) => Reply::Int(range.count),
        (_, Response::ResponseRange(range)) => rows(range.kvs.into_iter().map(|kv| (kv.key, kv.value))),
        ("GETSET", Response::ResponsePut(put)) => value(put.prev_kv.map(|kv| kv.value)),
        ("GETDEL", Response::ResponseDeleteRange(deletion)) => first(deletion.prev_kvs),
        (_, Response::ResponseDeleteRange(deletion)) => Reply::Int(deletion.deleted),
        _ => ok(),
    }
}
