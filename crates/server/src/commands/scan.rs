//! `coracle scan`: prints a range of keys and values.

use bytes::Bytes;
use clap::Args;
use coracle::level::{
    KeyRange, ReadAt, Versioned,
    procedure::is_client_key,
    store::{Kv, KvExt, ScanSpec},
};
use coracle_redis::copy::Row;
use serde_json::json;

use crate::{
    commands::{
        options::{RangeArgs, ReadArgs},
        user_keys::{self, UserKeysArgs},
    },
    common::{
        connect::{self, ClusterArgs},
        exit::Outcome,
        out, text,
    },
};

/// Maximum number of keys in a page.
const PAGE_KEYS: u32 = 1000;

#[derive(Debug, Args)]
pub(crate) struct ScanArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// List keys in descending order
    #[arg(long)]
    pub(crate) reverse: bool,
    /// Print at most this many keys
    #[arg(long, value_name = "N")]
    pub(crate) limit: Option<u64>,
    #[command(flatten)]
    pub(crate) reads: ReadArgs,
    #[command(flatten)]
    pub(crate) rows: UserKeysArgs,
    /// Print keys only, without values
    #[arg(long)]
    pub(crate) keys: bool,
    /// First print the revision that the scan reads, so that `coracle watch --after` can continue without a gap
    #[arg(long)]
    pub(crate) print_revision: bool,
}

pub(crate) async fn run(cluster: &ClusterArgs, args: ScanArgs) -> Outcome {
    let range = args.range.range()?;
    let at = args.reads.at();
    let level = connect::level(cluster)?;
    if at != ReadAt::Linearizable {
        // Weaker reads use no snapshot: each page has the requested consistency, and may be newer than the page before.
        return print_pages(cluster, &args, &**level.kv(), at, &range).await;
    }
    // The snapshot is renewed while the output is blocked, for example by a pager.
    let snapshot = level.snapshot().await?;
    let printed = print_pages(cluster, &args, &**level.kv(), ReadAt::Revision(snapshot.revision()), &range).await;
    // After an error, the snapshot expires.
    let _ = snapshot.release().await;
    printed
}

async fn print_pages(cluster: &ClusterArgs, args: &ScanArgs, kv: &dyn Kv, at: ReadAt, range: &KeyRange) -> Outcome {
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut prints_revision = args.print_revision;
    let mut unread = args.rows.select(range);
    let mut has_internal_rows = false;
    if !args.reverse {
        unread.reverse();
    }
    while (left > 0 || prints_revision)
        && let Some(part) = unread.pop()
    {
        let (KeyRange { from, to }, limit) = (part.clone(), u32::try_from(left).unwrap_or(PAGE_KEYS).min(PAGE_KEYS));
        let spec = ScanSpec { from, to, reverse: args.reverse, limit, values: !args.keys };
        let Versioned { value: page, revision } = kv.page(at, spec).await?;
        if std::mem::take(&mut prints_revision) {
            out::result(cluster, json!({ "revision": revision.0 }), revision)?;
        }
        for (key, value) in &page.entries {
            print(cluster.json, args, key, value)?;
            has_internal_rows |= !is_client_key(key);
        }
        left = left.saturating_sub(page.entries.len() as u64);
        unread.extend(page.entries.last().filter(|_| page.more).map(|(last, _)| part.split(last, args.reverse).1));
    }
    if has_internal_rows && args.rows.is_worth_mentioning(cluster, range) {
        user_keys::mention_option();
    }
    Ok(())
}

fn print(is_json: bool, args: &ScanArgs, key: &Bytes, value: &Bytes) -> Outcome {
    if args.rows.is_set()
        && let Row::Head(collection) = Row::of(key, value)
    {
        return match is_json {
            true => out::line(json!({ "key": text::json(key), "type": collection.type_name() })),
            false => out::line(format_args!("{}\t(Redis {})", text::line(key), collection.type_name())),
        };
    }
    match (is_json, args.keys) {
        (true, true) => out::line(json!({ "key": text::json(key) })),
        (true, false) => out::line(json!({ "key": text::json(key), "value": text::json(value) })),
        (false, true) => out::line(text::line(key)),
        (false, false) => out::line(format_args!("{}\t{}", text::line(key), text::line(value))),
    }
}
