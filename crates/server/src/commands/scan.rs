//! `coracle scan`: prints a range of keys and values.

use std::ops::Bound;

use clap::Args;
use coracle::level::{
    KeyRange, ReadAt, Versioned,
    store::{Kv, ScanSpec},
};
use serde_json::json;

use crate::{
    commands::options::{RangeArgs, ReadArgs},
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
    /// Print keys only, without values
    #[arg(long)]
    pub(crate) keys: bool,
    /// First print the revision that the scan reads, so that `coracle watch --after` can continue without a gap
    #[arg(long)]
    pub(crate) print_revision: bool,
}

pub(crate) async fn run(cluster: &ClusterArgs, args: ScanArgs) -> Outcome {
    let KeyRange { from, to } = args.range.range()?;
    let spec = ScanSpec { from, to, reverse: args.reverse, limit: PAGE_KEYS, values: !args.keys };
    let level = connect::level(cluster)?;
    let at = args.reads.at();
    if at != ReadAt::Linearizable {
        // Weaker reads use no snapshot: each page has the requested consistency, and may be newer than the page before.
        return print_pages(cluster, &args, &**level.kv(), at, spec).await;
    }
    // The snapshot is renewed while the output is blocked, for example by a pager.
    let snapshot = level.snapshot().await?;
    let printed = print_pages(cluster, &args, &**level.kv(), ReadAt::Revision(snapshot.revision()), spec).await;
    // After an error, the snapshot expires.
    let _ = snapshot.release().await;
    printed
}

async fn print_pages(cluster: &ClusterArgs, args: &ScanArgs, kv: &dyn Kv, at: ReadAt, mut spec: ScanSpec) -> Outcome {
    let (mut left, mut prints_revision) = (args.limit.unwrap_or(u64::MAX), args.print_revision);
    while left > 0 || prints_revision {
        spec.limit = u32::try_from(left).unwrap_or(PAGE_KEYS).min(PAGE_KEYS);
        let Versioned { value: page, revision } = kv.page(at, spec.clone()).await?;
        if std::mem::take(&mut prints_revision) {
            out::result(cluster, json!({ "revision": revision.0 }), revision)?;
        }
        for (key, value) in &page.entries {
            print(cluster.json, args.keys, key, value)?;
        }
        left = left.saturating_sub(page.entries.len() as u64);
        match page.entries.into_iter().next_back() {
            Some((last, _)) if page.more => {
                let start = if spec.reverse { &mut spec.to } else { &mut spec.from };
                *start = Bound::Excluded(last);
            }
            _ => break,
        }
    }
    Ok(())
}

fn print(is_json: bool, is_keys: bool, key: &[u8], value: &[u8]) -> Outcome {
    match (is_json, is_keys) {
        (true, true) => out::line(json!({ "key": text::json(key) })),
        (true, false) => out::line(json!({ "key": text::json(key), "value": text::json(value) })),
        (false, true) => out::line(text::line(key)),
        (false, false) => out::line(format_args!("{}\t{}", text::line(key), text::line(value))),
    }
}
