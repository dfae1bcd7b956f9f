//! `coracle export redis`: copies a cluster's keys and functions to a Redis server.

use std::collections::HashMap;

use bytes::Bytes;
use clap::Args;
use coracle_rdb::{self as rdb, Consumer, Entry, Field, Group, Id, Item, Key, Kind, Pending, StreamState};
use redis::{FromRedisValue, Value};

use super::{
    connection::{Connection, error_text, number, words},
    deadlines::{Deadlines, field_deadlines, for_each, unix_millis},
    fingerprints::{Copied, Fingerprint},
    loader::{LIMITS, Loader, Sink, rdb_failure, read_into},
    remote::{self, RemoteArgs},
    report::{self, Report},
    target::Target,
};
use crate::common::{
    connect::ClusterArgs,
    exit::{Code, Failure, Outcome},
    text,
};

/// Estimated size above which a collection is read in pages instead of with `DUMP`.
const DUMPED_BYTES_MAX: u64 = 1 << 20;
/// Elements per page. That many of the largest values stay below the port's read limit.
const PAGE_LEN: usize = 128;

const HELP: &str = "\
Stop the cluster's writers first: the command reads all keys again at the end, and exits with 65 if one has changed.
Copies all databases, with TTLs, consumer groups and functions, to Redis 6 or later, or to Valkey.
Whatever cannot be copied is named on standard error, and the command then exits with 65.

Example:
  coracle export redis redis://10.0.0.9:6379 --from 10.0.0.1:9690";

#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct ExportRedisArgs {
    /// The server: redis://HOST:PORT, or rediss://HOST:PORT for TLS
    #[arg(value_name = "URL")]
    url: String,
    /// Redis port of a node. Further nodes, separated by commas, take over if it fails
    /// [default: port 9690 on the first endpoint's host]
    #[arg(long, value_name = "HOST:PORT", value_parser = remote::port_address, value_delimiter = ',')]
    from: Vec<String>,
    /// Export to a server that has data, and replace the keys with the same names
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub(super) fn run(cluster: &ClusterArgs, args: &ExportRedisArgs) -> Outcome {
    let server = args.remote.redis(cluster, &args.url)?;
    let mut source = remote::redis_port(cluster, &args.from)?.connect()?;
    let mut connection = server.connect()?;
    source.require_coracle()?;
    source.pin()?;
    // With --overwrite, a copy onto the same cluster would delete large keys before it has read them.
    let info = connection.info()?;
    if info.is_redis_cluster() || info.is_coracle() {
        return Err(Failure::new(
            Code::Usage,
            format!("{} is not a standalone Redis or Valkey server", server.address),
        ));
    }
    let mut target = Target::new(connection, Report::new(cluster))?;
    if !args.overwrite {
        target.require_empty(true)?;
    }
    let mut loader = Loader::new(target, Deadlines::new(false), args.overwrite)?;
    let copied = copy(&mut source, &mut loader).map_err(report::incomplete)?;
    let (json, summary) = loader.finish("exported").map_err(report::incomplete)?;
    let evicted = loader.target.evicted;
    if evicted > 0 {
        let problem = format!("it has evicted {}; raise its maxmemory", text::count(evicted, "key", "keys"));
        return Err(report::incomplete(Failure::new(Code::Refused, format!("{}: {problem}", server.name))));
    }
    let change = find_change(&mut source, &mut loader.target.report, copied);
    loader.target.report.finish_checked(cluster, json, summary, change)
}

/// Copies the functions and the keys. Returns what is needed to check them later.
fn copy(source: &mut Connection, loader: &mut Loader) -> Outcome<(Vec<Bytes>, Copied)> {
    let libraries = libraries(source)?.or_else(|error| {
        loader.target.report.problem("functions", format_args!("not copied: {error}")).map(|()| Vec::new())
    })?;
    libraries.iter().try_for_each(|code| loader.library(code.clone()))?;
    let databases = source.databases()?;
    let total = databases.iter().map(|(_, keys)| keys).sum();
    let mut copied = Copied::new();
    for (database, _) in databases {
        source.scan_keys(database, |source, names| {
            let page = read_keys(source, database, names, &mut |key, kind, read| {
                loader.target.report.keys("copying", loader.keys, Some((loader.keys, total)))?;
                let mut is_read = false;
                loader.key(key, kind, |sink| {
                    is_read = true;
                    read(sink).map(|()| None)
                })?;
                // A key that the loader skips needs a fingerprint too.
                if is_read { Ok(()) } else { read(&mut |_| Ok(())) }
            })?;
            copied.add(page)
        })?;
    }
    Ok((libraries, copied))
}

/// Reads the source again. Describes the first change that expiry and lease renewals do not explain.
fn find_change(
    source: &mut Connection,
    report: &mut Report,
    (copied_libraries, copied): (Vec<Bytes>, Copied),
) -> Outcome<Option<String>> {
    if libraries(source)?.unwrap_or_default() != copied_libraries {
        return Ok(Some("a function was loaded or deleted".to_owned()));
    }
    let now = |source: &mut Connection| -> Outcome<i64> {
        let (seconds, micros): (i64, i64) = source.call(&request!["TIME"])?;
        Ok(seconds.saturating_mul(1000).saturating_add(micros / 1000))
    };
    let databases = source.databases()?;
    let total = databases.iter().map(|(_, keys)| keys).sum();
    let mut check = copied.into_check()?;
    let mut keys = 0;
    let mut changed = None;
    for (database, _) in databases {
        source.scan_keys(database, |source, names| {
            report.keys("checking", keys, Some((keys, total)))?;
            keys += names.len() as u64;
            if changed.is_none() {
                let page = read_keys(source, database, names, &mut |_, _, read| read(&mut |_| Ok(())))?;
                changed = check.page(page, now(source)?)?;
            }
            Ok(())
        })?;
    }
    if changed.is_none() {
        changed = check.finish(now(source)?)?;
    }
    Ok(changed.map(|key| format!("{key} was written or deleted")))
}

/// Returns the functions' source code, or the error with which the port has refused it.
fn libraries(source: &mut Connection) -> Outcome<Result<Vec<Bytes>, String>> {
    let mut libraries = Vec::new();
    match source.ask(&request!["FUNCTION", "DUMP"])? {
        Value::BulkString(payload) => rdb::read_functions(&payload, LIMITS, |code| {
            libraries.push(code);
            Ok(())
        })
        .map_err(rdb_failure)?,
        reply => match error_text(&reply).unwrap_or_default() {
            error if error.contains("scripting is disabled") => {}
            error => return Ok(Err(error)),
        },
    }
    Ok(Ok(libraries))
}

/// Passes a key's items to a sink.
type Read<'a> = &'a mut dyn FnMut(Sink<'_>) -> Outcome;

/// Calls `each` for the keys that still exist, which must read each of them once. Returns their fingerprints.
fn read_keys(
    source: &mut Connection,
    database: u64,
    names: Vec<Bytes>,
    each: &mut dyn FnMut(&Key, Kind, Read<'_>) -> Outcome,
) -> Outcome<Vec<Fingerprint>> {
    let mut prints = Vec::new();
    let mut visit = |key: &Key, kind: Kind, read: Read<'_>| -> Outcome {
        let mut print = Fingerprint::new(key, kind);
        each(key, kind, &mut |sink| {
            read(&mut |item| {
                print.add(&item);
                sink(item)
            })
        })?;
        prints.push(print);
        Ok(())
    };
    let usage: Vec<_> = names.iter().map(|name| request!["MEMORY", "USAGE", name.clone()]).collect();
    let sizes: Vec<Option<u64>> = source.call_all(&usage)?;
    let deadlines: Vec<i64> = source.call_all(&for_each("PEXPIRETIME", &names))?;
    let mut small = Vec::new();
    let mut large = Vec::new();
    for ((name, size), at) in names.into_iter().zip(sizes).zip(deadlines).filter(|(_, at)| *at != -2) {
        let key = Key { database, name, expires_at: (at > 0).then_some(at) };
        if size.is_some_and(|size| size > DUMPED_BYTES_MAX) { large.push(key) } else { small.push(key) }
    }
    let dumps: Vec<_> = small.iter().map(|key| request!["DUMP", key.name.clone()]).collect();
    source.pipeline(&dumps, |at, reply| {
        match reply {
            Value::BulkString(payload) => {
                let open = || rdb::Payload::open(&payload, LIMITS).map_err(rdb_failure);
                visit(&small[at], open()?.kind(), &mut |sink| {
                    let payload = open()?;
                    read_into(sink, |sink| payload.read(sink))
                })?;
            }
            Value::Nil => {}
            // The estimate was too low.
            _ => large.push(small[at].clone()),
        }
        Ok(())
    })?;
    for key in &large {
        let kind = match &*source.call::<String>(&request!["TYPE", key.name.clone()])? {
            "none" => continue,
            "string" => Kind::String,
            "list" => Kind::List,
            "set" => Kind::Set,
            "zset" => Kind::SortedSet,
            "hash" => Kind::Hash,
            "stream" => Kind::Stream,
            _ => return Err(source.unexpected(b"TYPE")),
        };
        visit(key, kind, &mut |sink| read_pages(source, &key.name, kind, sink))?;
    }
    Ok(prints)
}

fn read_pages(source: &mut Connection, key: &Bytes, kind: Kind, sink: Sink<'_>) -> Outcome {
    match kind {
        Kind::String => {
            let value: Option<Vec<u8>> = source.call(&request!["GET", key.clone()])?;
            value.map_or(Ok(()), |value| sink(Item::Element(value.into())))
        }
        Kind::List => {
            (0..source.call(&request!["LLEN", key.clone()])?).step_by(PAGE_LEN).try_for_each(|start: usize| {
                let range = request!["LRANGE", key.clone(), start.to_string(), (start + PAGE_LEN - 1).to_string()];
                words(source.call(&range)?).into_iter().map(Item::Element).try_for_each(&mut *sink)
            })
        }
        Kind::Set => source.scan(&request!["SSCAN", key.clone()], |_, page| {
            page.into_iter().map(Item::Element).try_for_each(&mut *sink)
        }),
        Kind::SortedSet => source.scan(&request!["ZSCAN", key.clone()], |source, page| {
            page.as_chunks().0.iter().try_for_each(|[name, score]| {
                sink(Item::Member(name.clone(), number(score).ok_or_else(|| source.unexpected(b"ZSCAN"))?))
            })
        }),
        Kind::Hash => source.scan(&request!["HSCAN", key.clone()], |source, page| {
            let deadlines = field_deadlines(source, key, &page.iter().step_by(2).cloned().collect::<Vec<Bytes>>())?;
            page.as_chunks().0.iter().zip(deadlines).filter(|(_, at)| *at != -2).try_for_each(|([name, value], at)| {
                sink(Item::Field(Field {
                    name: name.clone(),
                    value: value.clone(),
                    expires_at: (at > 0).then_some(at),
                }))
            })
        }),
        Kind::Stream => read_stream(source, key, sink),
    }
}

fn parse_id(source: &Connection, text: &str) -> Outcome<Id> {
    let id = text.split_once('-').and_then(|(millis, sequence)| Some(Id(millis.parse().ok()?, sequence.parse().ok()?)));
    id.ok_or_else(|| source.unexpected(b"a stream command"))
}

type Fields = HashMap<String, Value>;

/// Removes a field from a part of the reply to `XINFO`.
fn take<T: FromRedisValue>(source: &Connection, fields: &mut Fields, name: &str) -> Outcome<T> {
    fields.remove(name).and_then(|value| T::from_redis_value(value).ok()).ok_or_else(|| source.unexpected(b"XINFO"))
}

fn read_stream(source: &mut Connection, key: &Bytes, sink: Sink<'_>) -> Outcome {
    let mut start = "-".to_owned();
    loop {
        let range = request!["XRANGE", key.clone(), start, "+", "COUNT", PAGE_LEN.to_string()];
        let page: Vec<(String, Vec<Vec<u8>>)> = source.call(&range)?;
        let next = page.last().filter(|_| page.len() == PAGE_LEN).map(|(id, _)| format!("({id}"));
        for (id, fields) in page {
            sink(Item::Entry(Entry { id: parse_id(source, &id)?, words: words(fields) }))?;
        }
        let Some(next) = next else { break };
        start = next;
    }
    let mut info: Fields = source.call(&request!["XINFO", "STREAM", key.clone(), "FULL", "COUNT", "1"])?;
    let groups: Vec<Fields> = take(source, &mut info, "groups")?;
    sink(Item::State(StreamState {
        last_id: parse_id(source, &take::<String>(source, &mut info, "last-generated-id")?)?,
        max_deleted_id: parse_id(source, &take::<String>(source, &mut info, "max-deleted-entry-id")?)?,
        entries_added: take(source, &mut info, "entries-added")?,
        groups: groups.into_iter().map(|group| read_group(source, key, group)).collect::<Outcome<_>>()?,
    }))
}

fn read_group(source: &mut Connection, key: &Bytes, mut info: Fields) -> Outcome<Group> {
    let mut group = Group {
        name: take::<Vec<u8>>(source, &mut info, "name")?.into(),
        last_id: parse_id(source, &take::<String>(source, &mut info, "last-delivered-id")?)?,
        entries_read: take(source, &mut info, "entries-read")?,
        ..Group::default()
    };
    for (consumer, mut info) in take::<Vec<Fields>>(source, &mut info, "consumers")?.into_iter().enumerate() {
        let name = Bytes::from(take::<Vec<u8>>(source, &mut info, "name")?);
        let mut start = Some("-".to_owned());
        while let Some(first) = start {
            let range = request!["XPENDING", key.clone(), group.name.clone(), first, "+", "1000", name.clone()];
            let page: Vec<(String, Value, i64, u64)> = source.call(&range)?;
            let now = unix_millis();
            start = page.last().filter(|_| page.len() == 1000).map(|(id, ..)| format!("({id}"));
            for (id, _, idle, deliveries) in page {
                group.pending.push(Pending {
                    id: parse_id(source, &id)?,
                    consumer,
                    delivered_at: now - idle,
                    deliveries,
                });
            }
        }
        group.consumers.push(Consumer { name, seen_at: take(source, &mut info, "seen-time")? });
    }
    group.pending.sort_by_key(|pending| pending.id);
    Ok(group)
}
