//! Commands for keys: `coracle put`, `get`, `del`, `incr`, `ttl`, `count` and `clear`.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use coracle::level::{
    Condition, Error, Expiry, KeyRange, LeaseId, Level, ReadAt, Revision, Step, StepResult, Transaction, Value,
    store::{KvExt, ReadRequest, ReadResponse},
};
use coracle_redis::copy::{Row, reserved, without_reserved};
use serde_json::{Value as Json, json};

use crate::{
    commands::{
        options::{KEY_HELP, Notation, RangeArgs, ReadArgs},
        user_keys::{self, UserKeysArgs},
    },
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        input, out, parse, text,
    },
};

const PUT_HELP: &str = "\
The argument after KEY (or after KEY --) is always the value, even if it looks like an option: coracle put key --help
Put options before KEY or after VALUE, and -- before a key that starts with a hyphen: coracle put -- -key value
The one special value is -, which reads standard input. Scripts should use it to store arbitrary values:
  printf %s \"$value\" | coracle put -- \"$key\" -
With --files, keys and values can be read from files:
  coracle put --files photo @photo.jpg";

#[derive(Debug, Args)]
#[command(after_help = PUT_HELP)]
pub(crate) struct PutArgs {
    /// Key to set
    pub(crate) key: String,
    /// Value to store, or - to read it from standard input
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: String,
    #[command(flatten)]
    pub(crate) notation: Notation,
    #[command(flatten)]
    pub(crate) options: PutOptions,
}

/// Options of `coracle put` for the end of a key's life, and for conditions.
#[derive(Debug, Args)]
pub(crate) struct PutOptions {
    /// Expire the key after this long, such as 30s, 12h or 7d
    #[arg(long, value_name = "DURATION", value_parser = parse::key_ttl, conflicts_with = "lease")]
    ttl: Option<Duration>,
    /// Attach the key to a lease from `coracle lease grant`
    #[arg(long, value_name = "ID")]
    lease: Option<u64>,
    /// Only set the key if it does not exist; otherwise exit with code 3
    #[arg(long, conflicts_with = "if_value")]
    if_absent: bool,
    /// Only set the key if it currently has this value; otherwise exit with code 3
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    if_value: Option<String>,
}

impl PutOptions {
    pub(crate) fn expiry(&self) -> Expiry {
        let lease = self.lease.map_or(Expiry::Never, |lease| Expiry::Lease(LeaseId(lease)));
        self.ttl.map_or(lease, Expiry::After)
    }

    /// Returns the condition for a put of `key`.
    pub(crate) fn condition(&self, key: &[u8], notation: &Notation) -> Outcome<Option<Condition>> {
        Ok(match &self.if_value {
            Some(value) => Some(Condition::value_is(key, notation.bytes(value)?)),
            None => self.if_absent.then(|| Condition::absent(key)),
        })
    }
}

/// `coracle put`: sets a key.
pub(crate) async fn put(cluster: &ClusterArgs, args: PutArgs) -> Outcome {
    let key = args.notation.bytes(&args.key)?;
    let value = match &args.value[..] {
        "-" => input::standard_input(input::VALUE_BYTES_MAX)?,
        value => args.notation.bytes(value)?,
    };
    let condition = args.options.condition(&key, &args.notation)?;
    let expiry = args.options.expiry();
    let problem =
        if let Some(Condition::Absent(_)) = condition { "already exists" } else { "does not have the expected value" };
    let (held, revision) = connect::with_level(cluster, async |level| match condition {
        None => level.put_with(&key, value, expiry).await.map(|revision| (true, revision)),
        Some(condition) => {
            let then = vec![Step::put_with(&key, value, expiry)];
            let transaction = Transaction { conditions: vec![condition], then, ..Transaction::default() };
            level.transact(transaction).await.map(|outcome| (outcome.succeeded(), outcome.revision))
        }
    })
    .await?;
    if cluster.json {
        out::line(json!({ "held": held, "revision": revision.0 }))?;
    }
    if held {
        return Ok(());
    }
    Err(Failure::new(Code::NotHeld, format!("key \"{}\" {problem}", text::line(&key))))
}

#[derive(Debug, Args)]
#[command(after_help = KEY_HELP)]
pub(crate) struct GetArgs {
    /// Key to read
    pub(crate) key: String,
    #[command(flatten)]
    pub(crate) notation: Notation,
    #[command(flatten)]
    pub(crate) reads: ReadArgs,
}

/// `coracle get`: prints a key's value.
pub(crate) async fn get(cluster: &ClusterArgs, args: GetArgs) -> Outcome {
    let key = args.notation.bytes(&args.key)?;
    let read = connect::client(cluster)?.get_many(args.reads.at(), vec![key.clone()]).await?;
    let found = read.value.into_iter().next().flatten();
    if cluster.json {
        out::line(as_json(&key, found.as_ref(), read.revision))?;
    } else if let Some(found) = &found {
        if let Row::Head(collection) = Row::of(&key, &found.value) {
            out::message(not_a_string(&key, collection.type_name()));
            return Ok(());
        }
        print(&found.value)?;
    }
    match found {
        Some(_) => Ok(()),
        None if cluster.json => Err(Failure::silent(Code::NotFound)),
        None => Err(missing(&key)),
    }
}

/// Prints a value byte for byte to a file or a pipe, and as a readable line to a terminal.
fn print(value: &[u8]) -> Outcome {
    if io::stdout().is_terminal() { out::line(text::line(value)) } else { out::bytes(value) }
}

fn as_json(key: &Bytes, found: Option<&Value>, revision: Revision) -> Json {
    let key = text::json(key);
    match found {
        None => json!({ "key": key, "value": null, "revision": revision.0 }),
        Some(found) => json!({
            "key": key,
            "value": text::json(&found.value),
            "created": found.created.0,
            "modified": found.modified.0,
            "version": found.version,
            "revision": revision.0,
        }),
    }
}

fn not_a_string(key: &[u8], type_name: &str) -> String {
    let command = match type_name {
        "hash" => "HGETALL",
        "list" => "LRANGE",
        "set" => "SMEMBERS",
        "zset" => "ZRANGE",
        _ => "XRANGE",
    };
    format!(
        "key \"{}\" holds a Redis {type_name}, not a string\n\
         Read it with {command} on the Redis port. --json prints its internal value.",
        text::line(key)
    )
}

fn missing(key: &[u8]) -> Failure {
    let failure = Failure::new(Code::NotFound, format!("key \"{}\" not found", text::line(key)));
    // The user may have copied the key from the output of another command.
    let is_escaped = std::str::from_utf8(key).is_ok_and(|text| text::bytes(text) != key);
    if is_escaped { failure.hint(r"Pass --escaped to decode \xNN escapes in KEY.") } else { failure }
}

#[derive(Debug, Args)]
#[command(after_help = KEY_HELP)]
pub(crate) struct DelArgs {
    /// Key to delete
    pub(crate) key: String,
    #[command(flatten)]
    pub(crate) notation: Notation,
}

/// `coracle del`: removes a key. An absent key is not an error.
pub(crate) async fn del(cluster: &ClusterArgs, args: DelArgs) -> Outcome {
    let key = args.notation.bytes(&args.key)?;
    let revision = connect::with_level(cluster, async |level| level.del(key).await).await?;
    if cluster.json { out::line(json!({ "revision": revision.0 })) } else { Ok(()) }
}

#[derive(Debug, Args)]
#[command(after_help = KEY_HELP)]
pub(crate) struct IncrArgs {
    /// Key to increment
    pub(crate) key: String,
    #[command(flatten)]
    pub(crate) notation: Notation,
    /// Amount to add; may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub(crate) by: i64,
}

/// `coracle incr`: adds to an integer and prints the sum.
pub(crate) async fn incr(cluster: &ClusterArgs, args: IncrArgs) -> Outcome {
    let key = args.notation.bytes(&args.key)?;
    let incremented = connect::with_level(cluster, async |level| {
        level.increment(&key, args.by).await.map_err(|error| match error {
            // The cluster's error contains only a key prefix, in ASCII.
            Error::NotAnInteger { .. } => Error::NotAnInteger { key: text::line(&key) },
            error => error,
        })
    });
    let sum = incremented.await?;
    out::result(cluster, json!({ "value": sum }), sum)
}

#[derive(Debug, Args)]
#[command(after_help = KEY_HELP)]
pub(crate) struct TtlArgs {
    /// Key to inspect
    pub(crate) key: String,
    #[command(flatten)]
    pub(crate) notation: Notation,
}

/// `coracle ttl`: prints the time until a key expires.
pub(crate) async fn ttl(cluster: &ClusterArgs, args: TtlArgs) -> Outcome {
    let key = args.notation.bytes(&args.key)?;
    let lookup = ReadRequest::TimesToLive(vec![key.clone()]);
    let found = connect::client(cluster)?.lookup(ReadAt::Linearizable, lookup).await?.value;
    let ReadResponse::TimesToLive(times) = found else { return Err(connect::mismatched().into()) };
    let remaining = times.first().copied().flatten().ok_or_else(|| missing(&key))?;
    let millis = remaining.map(|remaining| remaining.as_millis());
    let text = millis.map_or_else(|| "never".to_owned(), |millis| format!("{millis}ms"));
    out::result(cluster, json!({ "ttl_ms": millis }), text)
}

#[derive(Debug, Args)]
pub(crate) struct CountArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    #[command(flatten)]
    pub(crate) reads: ReadArgs,
    #[command(flatten)]
    pub(crate) rows: UserKeysArgs,
}

/// `coracle count`: counts the keys in a range.
pub(crate) async fn count(cluster: &ClusterArgs, args: CountArgs) -> Outcome {
    let range = args.range.range()?;
    let at = args.reads.at();
    let level = connect::level(cluster)?;
    let kv = &**level.kv();
    let parts = args.rows.select(&range);
    let keys = if parts.len() > 1 && at == ReadAt::Linearizable {
        let snapshot = level.snapshot().await?;
        let keys = user_keys::count(kv, ReadAt::Revision(snapshot.revision()), parts).await;
        // After an error, the snapshot expires.
        let _ = snapshot.release().await;
        keys?
    } else {
        user_keys::count(kv, at, parts).await?
    };
    out::result(cluster, json!({ "count": keys }), keys)?;
    if args.rows.is_worth_mentioning(cluster, &range) && user_keys::has_internal_rows(kv, at, &range).await {
        user_keys::mention_option();
    }
    Ok(())
}

#[derive(Debug, Args)]
pub(crate) struct ClearArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Delete every key
    #[arg(long, conflicts_with_all = ["prefix", "from", "to"])]
    pub(crate) all: bool,
    /// Delete at most this many keys
    #[arg(long, value_name = "N")]
    pub(crate) limit: Option<u32>,
    /// With --limit: delete from the end of the range
    #[arg(long, requires = "limit")]
    pub(crate) reverse: bool,
}

/// `coracle clear`: removes a range of keys.
pub(crate) async fn clear(cluster: &ClusterArgs, args: ClearArgs) -> Outcome {
    let mut ranges = without_reserved(if args.all { KeyRange::all() } else { args.range.range_to_remove()? });
    if args.reverse {
        ranges.reverse();
    }
    // With a limit, a Redis collection must not lose its elements while its key remains.
    if args.all {
        ranges.extend(reserved());
    }
    let cleared = connect::with_level(cluster, async |level| {
        let removed = clear_ranges(level, ranges, args.limit, args.reverse).await;
        removed.map_err(|error| match error {
            Error::LimitExceeded { .. } => Failure::from(error)
                .hint("Nothing was deleted. Run the command with --limit, repeatedly, until it prints 0."),
            error => error.into(),
        })
    });
    let removed = cleared.await?;
    out::result(cluster, json!({ "removed": removed }), removed)
}

/// Deletes the keys in `ranges`, atomically unless there is a limit. Returns how many it deleted.
async fn clear_ranges(level: &Level, ranges: Vec<KeyRange>, limit: Option<u32>, reverse: bool) -> Result<u64, Error> {
    let Some(limit) = limit else {
        let then = ranges.into_iter().map(Step::clear).collect();
        let results = level.transact(Transaction { then, ..Transaction::default() }).await?.results;
        return Ok(results.iter().map(|result| if let StepResult::Removed(keys) = result { *keys } else { 0 }).sum());
    };
    let mut removed = 0;
    for range in ranges {
        let clear = level.clear(range).limit(limit.saturating_sub(removed as u32));
        removed += if reverse { clear.reverse().await? } else { clear.await? };
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_key_in_escaped_notation_has_a_hint() {
        assert!(missing(br"a\xff").to_string().contains("--escaped"));
        for key in [&b"a"[..], b"a\xff"] {
            assert!(!missing(key).to_string().contains("--escaped"), "{key:?}");
        }
    }
}
