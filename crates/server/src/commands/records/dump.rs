//! `coracle dump`: writes a range of keys and values to a file, as of one revision.

use std::{
    io::{self, IsTerminal},
    mem,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use coracle::{
    internal::Destination,
    level::{
        Error, KeyRange, Level, ReadAt, Revision, Scan, Snapshot,
        procedure::{client_ranges, is_client_key},
    },
};
use coracle_redis::copy::{Collection, Row};
use futures_util::{StreamExt, stream};
use indicatif::{ProgressBar, ProgressStyle};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    Format, Record, View,
    collections::{log_time, require_none_skipped, warn_of_forged_head},
    resume::StateFile,
};
use crate::{
    commands::{
        options::RangeArgs,
        output::{Output, check_destination},
        progress, user_keys,
    },
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        out, text,
    },
};

const DUMP_HELP: &str = "\
The dump is a consistent view of a single revision. Each line holds a key, its value and, if it expires, its remaining TTL in milliseconds.
A Redis collection is followed by its elements, one per line.
Non-text bytes are escaped as \\xNN. In CSV, so is the first character of anything a spreadsheet would treat as a formula.
`coracle load` restores the exact bytes.
The output is written to FILE.part and renamed once complete. It never replaces a backup, and an empty dump never replaces data.

Examples:
  coracle dump backup.ndjson
  coracle dump users.csv --prefix user/
  coracle dump | gzip > backup.ndjson.gz
  coracle dump backup.ndjson --resume dump.state      Run it again to resume after an interruption";

#[derive(Debug, Args)]
#[command(after_help = DUMP_HELP)]
pub(crate) struct DumpArgs {
    /// Output file. Default: standard output (-)
    #[arg(value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    /// Output format. Default: csv if FILE ends in .csv, otherwise ndjson
    #[arg(long, value_enum)]
    pub(crate) format: Option<Format>,
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Save progress to this file, and resume from it if it exists. An interrupted dump can be resumed for ten minutes
    #[arg(long, value_name = "STATE", requires = "file")]
    pub(crate) resume: Option<PathBuf>,
}

/// Maximum number of records, and about the maximum size, that are written at once.
const CHUNK_RECORDS: usize = 1000;
const CHUNK_BYTES: usize = 1 << 20;
/// Number of Redis collections whose first page is requested concurrently.
const COLLECTIONS_AHEAD: usize = 16;
/// Mode for a new file: only its owner may read the data.
const MODE: u32 = 0o600;
/// CSV header: a byte-order mark, by which spreadsheets recognize UTF-8, and the column names.
pub(super) const CSV_HEAD: &str = "\u{feff}key,value,ttl_ms\n";

/// Saved progress for resuming a dump.
#[derive(Debug, Default, Deserialize, Serialize)]
struct Progress {
    /// Format and range, which must be the same for all attempts.
    options: String,
    cluster: Option<u64>,
    revision: u64,
    /// Last key in the file.
    last_key: Option<String>,
    keys: u64,
    /// The part of `keys` that is internal rows, such as Redis scripts.
    #[serde(default)]
    internal: u64,
    /// Number of forged heads that were left out.
    #[serde(default)]
    skipped: u64,
    /// File size up to and including the last key.
    bytes: u64,
}

pub(crate) async fn dump(cluster: &ClusterArgs, args: DumpArgs) -> Outcome {
    let range = args.range.range()?;
    let file = args.file.filter(|file| file != Path::new("-"));
    if file.is_none() && args.resume.is_some() {
        return Err(Failure::new(Code::Usage, "--resume requires a FILE: a dump to standard output cannot be resumed"));
    }
    file.as_deref().map(check_replaceable).transpose()?;
    let is_csv_file =
        file.as_ref().is_some_and(|file| file.extension().is_some_and(|it| it.eq_ignore_ascii_case("csv")));
    let format = args.format.unwrap_or(if is_csv_file { Format::Csv } else { Format::Ndjson });
    let options = format!("{format:?} {range:?}");
    let state = StateFile(args.resume);
    let recorded: Option<Progress> = state.read()?;
    if recorded.as_ref().is_some_and(|progress| progress.options != options) {
        let text = "cannot resume: the interrupted dump used a different format or range";
        return Err(Failure::new(Code::Usage, text).hint("Delete the --resume file to start over."));
    }
    let client = connect::client(cluster)?;
    let id = state.check_cluster(&client, recorded.as_ref().and_then(|it| it.cluster), cluster.timeout()).await?;
    let level = connect::level_on(client, cluster.timeout());
    let output = Output::open(file.as_deref(), recorded.as_ref().map_or(0, |progress| progress.bytes), MODE)?;
    let view = match open_view(&level, recorded.as_ref(), &state).await {
        Ok(view) => view,
        Err(failure) => {
            if recorded.is_none() {
                output.discard();
            }
            return Err(failure);
        }
    };
    let revision = view.snapshot.revision().0;
    let progress = recorded.unwrap_or_else(|| Progress { options, cluster: id, revision, ..Progress::default() });
    let mut dump = Dump { format, progress, output, state };
    let written = dump.write_range(&level, &view.snapshot, range).await;
    let can_continue = written.is_err() && dump.state.0.is_some();
    if !can_continue {
        view.release(&level).await;
    }
    connect::close(level).await;
    let check = |()| file.iter().try_for_each(|file| check_not_emptied(file, &dump.progress));
    if let Err(failure) = written.and_then(check) {
        if can_continue {
            return Err(failure.hint("Run the command again within ten minutes to resume."));
        }
        dump.output.discard();
        return Err(failure);
    }
    dump.output.publish()?;
    dump.state.remove()?;
    let Progress { revision, keys, internal, skipped, .. } = dump.progress;
    let Some(file) = file else { return require_none_skipped(skipped) };
    let file = file.display();
    let summary = json!({ "file": file.to_string(), "keys": keys, "revision": revision });
    let keys = text::count(keys.saturating_sub(internal), "key", "keys");
    out::result(cluster, summary, format_args!("wrote {keys} to {file} at revision {revision}"))?;
    require_none_skipped(skipped)
}

/// Refuses to replace a backup, which also holds users and leases, or a node's data.
fn check_replaceable(file: &Path) -> Outcome {
    check_destination(file)?;
    let name = file.display();
    let has_dump_name = file.extension().is_some_and(|it| it == "csv" || it == "ndjson");
    let reason = match Destination::of(file) {
        Ok(Destination::Backup(_)) => "it holds a backup",
        Ok(Destination::NodeData) if !has_dump_name => "it is part of a node's data",
        Ok(_) => return Ok(()),
        Err(error) => return Err(Failure::io(format_args!("could not read {name}"), &error)),
    };
    Err(Failure::new(Code::Usage, format!("refusing to replace {name}: {reason}; choose another path")))
}

/// Refuses to replace data with a dump that has no keys, as a wiped node's would.
fn check_not_emptied(file: &Path, progress: &Progress) -> Outcome {
    if progress.keys > progress.internal || !file.metadata().is_ok_and(|existing| existing.len() > progress.bytes) {
        return Ok(());
    }
    let text = format!("refusing to replace {}: the new dump has no keys; delete the file first", file.display());
    Err(Failure::new(Code::Usage, text))
}

/// Pins the newest revision, or reopens an interrupted dump's revision.
async fn open_view(level: &Level, recorded: Option<&Progress>, state: &StateFile) -> Outcome<View> {
    let view = match state.0 {
        Some(_) => View::replicated(level, recorded.map(|progress| Revision(progress.revision))).await,
        None => View::latest(level).await,
    };
    match view {
        Ok(view) => Ok(view),
        Err(error @ Error::SnapshotGone(_)) => {
            let text = format!("cannot resume the interrupted dump: {error}");
            Err(Failure::new(Code::NotFound, text).hint("Delete the --resume file to start over."))
        }
        // A pin changes no data, so a retry is harmless.
        Err(Error::Unknown(reason) | Error::Unavailable(reason)) => Err(Failure::from(Error::Unavailable(reason))
            .note("Without a quorum, you can still export one node's data with `coracle scan --json --consistency stale`.")),
        Err(error) => Err(error.into()),
    }
}

struct Dump {
    format: Format,
    progress: Progress,
    output: Output,
    state: StateFile,
}

impl Dump {
    async fn write_range(&mut self, level: &Level, snapshot: &Snapshot, range: KeyRange) -> Outcome {
        // The bar would be in the middle of data on the same terminal.
        let is_on_terminal = matches!(self.output, Output::Standard) && io::stdout().is_terminal();
        let bar = if is_on_terminal { ProgressBar::hidden() } else { progress::bar("{spinner} {pos} keys, {per_sec}") };
        if !bar.is_hidden() {
            show_total(&bar, level, snapshot, &range).await;
        }
        if self.progress.bytes == 0 && self.format == Format::Csv {
            self.write(CSV_HEAD.as_bytes())?;
        }
        bar.set_position(self.progress.keys.saturating_sub(self.progress.internal));
        let mut scan = snapshot.scan(range);
        if let Some(last) = &self.progress.last_key {
            scan = scan.after(text::bytes(last));
        }
        loop {
            let mut entries = Vec::new();
            let mut bytes = 0;
            while entries.len() < CHUNK_RECORDS && bytes < CHUNK_BYTES {
                let Some(entry) = Scan::next(&mut scan).await else { break };
                let (key, value) = entry?;
                bytes += key.len() + value.len();
                entries.push((key, value));
            }
            let Some((last, _)) = entries.last() else { break };
            let last = text::json(last);
            bar.inc(entries.iter().filter(|(key, _)| is_client_key(key)).count() as u64);
            // Elements follow their own collection, whether or not the range covers the reserved prefix.
            entries.retain(|(key, value)| matches!(Row::of(key, value), Row::Plain | Row::Head(_) | Row::Setting));
            let records = with_ttls(snapshot, entries).await?;
            self.progress.keys += records.len() as u64;
            self.progress.internal += records.iter().filter(|record| !is_client_key(&record.key)).count() as u64;
            self.write_records(level, snapshot, records).await?;
            self.progress.last_key = Some(last);
            self.state.write(&self.progress)?;
        }
        bar.finish_and_clear();
        Ok(())
    }

    /// Writes records, each Redis collection followed by its elements.
    async fn write_records(&mut self, level: &Level, snapshot: &Snapshot, records: Vec<Record>) -> Outcome {
        let opened = stream::iter(records).map(|record| open_rows(snapshot, record));
        let mut opened = opened.buffered(COLLECTIONS_AHEAD);
        let mut lines = String::new();
        let mut now = None;
        while let Some((record, rows)) = opened.next().await {
            if let Some((collection, _)) = &rows
                && !has_claims(snapshot, collection).await?
            {
                warn_of_forged_head(&record.key);
                self.progress.keys -= 1;
                self.progress.skipped += 1;
                continue;
            }
            lines.push_str(&line(self.format, &record));
            let Some((collection, scans)) = rows else { continue };
            if now.is_none() && collection.has_deadlines() {
                now = Some(log_time(level).await?);
            }
            for (mut next, mut scan) in scans {
                while let Some((key, value)) = next.transpose()? {
                    let value = collection.with_relative_deadline(&key, value, now.unwrap_or_default());
                    lines.push_str(&line(self.format, &Record { key, value, ttl: None }));
                    if lines.len() >= CHUNK_BYTES {
                        self.write(text::printable(mem::take(&mut lines)).as_bytes())?;
                    }
                    next = Scan::next(&mut scan).await;
                }
            }
        }
        self.write(text::printable(lines).as_bytes())
    }

    fn write(&mut self, bytes: &[u8]) -> Outcome {
        self.output.write(bytes)?;
        self.progress.bytes += bytes.len() as u64;
        Ok(())
    }
}

/// A range's first row, and the scan that yields the rest.
type Rows = (Option<Result<(Bytes, Bytes), Error>>, Scan);

/// Fetches the first page of each range of rows if the record is a Redis collection.
async fn open_rows(snapshot: &Snapshot, record: Record) -> (Record, Option<(Collection, Vec<Rows>)>) {
    let Row::Head(collection) = Row::of(&record.key, &record.value) else { return (record, None) };
    let mut scans = Vec::new();
    for range in collection.rows() {
        let mut scan = snapshot.scan(range);
        scans.push((Scan::next(&mut scan).await, scan));
    }
    (record, Some((collection, scans)))
}

/// Returns whether a collection is entitled to its rows.
async fn has_claims(snapshot: &Snapshot, collection: &Collection) -> Outcome<bool> {
    for (row, claim) in collection.claims() {
        match snapshot.get(row).await {
            Ok(found) if found.as_ref() != Some(&claim) => return Ok(false),
            // The user's roles then also decide about each row.
            Ok(_) | Err(Error::PermissionDenied(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(true)
}

/// Switches to a progress bar if the cluster can count the keys, which it refuses for very large ranges.
async fn show_total(bar: &ProgressBar, level: &Level, snapshot: &Snapshot, range: &KeyRange) {
    let at = ReadAt::Revision(snapshot.revision());
    if let Ok(keys) = user_keys::count(&**level.kv(), at, user_keys::within(range, client_ranges())).await
        && let Ok(style) = ProgressStyle::with_template("{bar:30} {pos}/{len} keys, {eta} left")
    {
        bar.set_length(keys);
        bar.set_style(style);
    }
}

/// Adds the remaining TTLs, and omits keys that have expired since the revision.
async fn with_ttls(snapshot: &Snapshot, entries: Vec<(Bytes, Bytes)>) -> Outcome<Vec<Record>> {
    let times = match snapshot.times_to_live(entries.iter().map(|(key, _)| key)).await {
        // In format 1, no key expires.
        Err(Error::Unsupported(_)) => vec![Some(None); entries.len()],
        times => times?,
    };
    let record = |((key, value), ttl): ((Bytes, Bytes), Option<Option<Duration>>)| {
        let ttl = ttl.flatten();
        (ttl != Some(Duration::ZERO)).then_some(Record { key, value, ttl })
    };
    Ok(entries.into_iter().zip(times).filter_map(record).collect())
}

/// Formats a record as a line, including the line ending.
pub(super) fn line(format: Format, record: &Record) -> String {
    let Record { key, value, ttl } = record;
    // A TTL is at least one millisecond.
    let ttl = ttl.map(|ttl| ttl.as_millis().max(1));
    match (format, ttl) {
        (Format::Ndjson, None) => format!("{}\n", json!({ "key": text::json(key), "value": text::json(value) })),
        (Format::Ndjson, Some(ttl)) => {
            format!("{}\n", json!({ "key": text::json(key), "value": text::json(value), "ttl_ms": ttl }))
        }
        (Format::Csv, ttl) => {
            let ttl = ttl.map_or_else(String::new, |ttl| ttl.to_string());
            format!("{},{},{ttl}\n", text::cell(key), text::cell(value))
        }
    }
}
