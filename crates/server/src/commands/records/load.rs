//! `coracle load`: imports keys and values from a file.

use std::{
    collections::HashSet,
    hash::{BuildHasher, DefaultHasher, Hash, Hasher, RandomState},
    io::Read,
    mem,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use coracle::level::{Error, Level, WriteBatch, procedure::is_client_key};
use encoding_rs::Encoding;
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::{
    CollectionWriter, Format, Record, Spool, Written,
    reader::{CsvArgs, Line, Records},
    resume::StateFile,
};
use crate::{
    commands::{
        encoding::{TextReader, unreadable},
        progress,
    },
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        input::Input,
        out, parse, text,
    },
};

const LOAD_HELP: &str = "\
NDJSON input has one object per line, with the fields \"key\" and \"value\". CSV input has a header row with those column names, which may be preceded by other rows.
In both, an optional \"ttl_ms\" expires the key after that many milliseconds.
A line that has only another TTL field, such as ttl or expires_at, is rejected, because the unit is unknown. Pass --columns to ignore such fields.

\\xNN escapes are decoded in NDJSON, and in CSV that starts with a dump's header, key,value,ttl_ms. In other CSV files, a line with an escape is rejected unless you pass --literal or --escaped.
So is a text such as bin\\x64 in any file, since no dump escapes letters or digits.

Keys that are not in the file are left alone. Redis collections are stored last, and replace the existing key entirely.
Invalid lines are reported with their line number and skipped. The rest are still stored, and the exit code is 65.
The input must be UTF-8, or UTF-16 with a byte-order mark; otherwise pass --encoding. Invalid bytes stop the command.

A CSV row is rejected if it has no key (write \"\" for an empty one), or more cells than the header (quote values that contain the separator).
ttl_ms may be written as 5000.0, 3.6E+06 or 3,600,000, but 5.000 and 5,000 are rejected as ambiguous. JSON numbers are stored as written.
Only the first 100 rejected lines are reported.

These cause a warning:
  - Data above the header is skipped, and empty input stores nothing.
  - A repeated header, or a row such as \"Total\", is stored as a key.
  - A repeated key keeps its last value. Only the first ten million keys are checked.
  - Redis elements without their collection are skipped.

Examples:
  coracle load backup.ndjson
  coracle load customers.csv --columns id,email
  coracle load words.txt --columns 1,2 --separator tab      A file without a header row
  coracle load backup.ndjson --resume load.state            Run it again to resume after an interruption";

#[derive(Debug, Args)]
#[command(after_help = LOAD_HELP)]
pub(crate) struct LoadArgs {
    /// Input file. Default: standard input (-)
    #[arg(value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    /// Input format. Default: ndjson if a line starts with {, otherwise csv
    #[arg(long, value_enum)]
    pub(crate) format: Option<Format>,
    /// Input encoding, such as windows-1251
    #[arg(long, value_name = "NAME", value_parser = parse::encoding)]
    pub(crate) encoding: Option<&'static Encoding>,
    /// Save progress to this file, and resume from it if it exists
    #[arg(long, value_name = "STATE")]
    pub(crate) resume: Option<PathBuf>,
    /// Store \xNN as text, as in a Windows path
    #[arg(long)]
    pub(crate) literal: bool,
    /// Decode \xNN as a byte, as in a dump that another program has saved again
    #[arg(long, conflicts_with = "literal")]
    pub(crate) escaped: bool,
    #[command(flatten)]
    pub(crate) csv: CsvArgs,
}

/// Maximum number of records, and about the maximum size, of one write.
const BATCH_RECORDS: usize = 1000;
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of rejected lines to report individually. The rest are only counted.
const REJECTIONS_SHOWN: usize = 100;
/// Maximum number of keys to remember for duplicate detection.
const REMEMBERED_KEYS_MAX: usize = 10_000_000;

/// Counts lines that duplicate an earlier line's key.
#[derive(Default)]
struct Repeats {
    hasher: RandomState,
    seen: HashSet<u64>,
    count: u64,
    first_line: Option<u64>,
}

impl Repeats {
    /// Returns whether the key is new.
    fn add(&mut self, line: u64, key: &[u8]) -> bool {
        let hash = self.hasher.hash_one(key);
        let is_repeated = self.seen.contains(&hash);
        if is_repeated {
            (self.count, self.first_line) = (self.count + 1, self.first_line.or(Some(line)));
        } else if self.seen.len() < REMEMBERED_KEYS_MAX {
            self.seen.insert(hash);
        }
        !is_repeated
    }
}

/// Saved progress for resuming a load.
#[derive(Debug, Default, Deserialize, Serialize)]
struct Progress {
    cluster: Option<u64>,
    /// The hash of the plain records up to `line`. Another build may compute another hash, and then has to start over.
    hash: Option<u64>,
    /// The last stored line's number and key.
    line: u64,
    key: String,
    /// The last stored Redis collection's key.
    collection: Option<String>,
    stored: u64,
    /// Number of different internal rows, such as Redis scripts, among the stored lines.
    #[serde(default)]
    internal: u64,
    rejected: u64,
}

pub(crate) async fn load(cluster: &ClusterArgs, args: LoadArgs) -> Outcome {
    let Input { name, reader, bytes } = Input::open(args.file.as_deref().unwrap_or(Path::new("-")))?;
    let mut records = Records::open(TextReader::new(reader, args.encoding), &name, &args)?;
    let state = StateFile(args.resume);
    let mut progress: Progress = state.read()?.unwrap_or_default();
    let client = connect::client(cluster)?;
    progress.cluster = state.check_cluster(&client, progress.cluster, cluster.timeout()).await?;
    let level = connect::level_on(client, cluster.timeout());
    let mut load = Load {
        level,
        state,
        progress,
        spool: Spool::default(),
        repeats: Repeats::default(),
        hasher: DefaultHasher::new(),
        rejections: Vec::new(),
        bar: progress::of_file(bytes),
    };
    let loaded = load.store_all(&mut records, &name).await;
    let Load { level, state, progress, spool, repeats, rejections, bar, .. } = load;
    let Progress { stored, internal, rejected, .. } = progress;
    bar.finish_and_clear();
    connect::close(level).await;
    for (warning, line) in &records.warnings {
        out::message(format_args!("warning: line {line}, and maybe others: {warning}"));
    }
    if let Some(line) = repeats.first_line {
        let lines = text::count(repeats.count, "line repeats", "lines repeat");
        out::message(format_args!("warning: {lines} an earlier key, first at line {line}; the last value wins"));
    }
    let stored = stored.saturating_sub(repeats.count);
    let stored_keys = text::count(stored.saturating_sub(internal), "key", "keys");
    if let Err(failure) = loaded {
        let next = match &state.0 {
            Some(_) => "Run the command again to resume.",
            None => "It is safe to load the file again. Use --resume to pick up where an interrupted load left off.",
        };
        return Err(failure.hint(format!("{stored_keys} stored so far. {next}")));
    }
    state.remove()?;
    if stored == 0 && rejected == 0 && spool.is_empty() {
        out::message(format_args!("warning: {name} contains no keys"));
    }
    let summary = json!({ "stored": stored, "rejected": rejected, "rejections": rejections });
    out::result(cluster, summary, format_args!("{stored_keys} stored"))?;
    if rejected == 0 {
        return Ok(());
    }
    let named = rejections.len() as u64;
    let rest = if rejected > named { format!(" ({named} shown)") } else { String::new() };
    let lines = text::count(rejected, "line", "lines");
    let were = if rejected == 1 { "was" } else { "were" };
    let hint = if spool.is_empty() {
        "Fix these lines and load them again."
    } else {
        "Fix these lines and load the whole file again: a Redis collection must be loaded in one piece."
    };
    Err(Failure::new(Code::Damaged, format!("{lines} of {name} {were} rejected{rest}")).hint(hint))
}

struct Load {
    level: Level,
    state: StateFile,
    progress: Progress,
    spool: Spool,
    repeats: Repeats,
    hasher: DefaultHasher,
    rejections: Vec<Json>,
    bar: ProgressBar,
}

impl Load {
    async fn store_all(&mut self, records: &mut Records<impl Read>, name: &str) -> Outcome {
        let failed = |error| unreadable(name, &error);
        self.skip_stored(records, name)?;
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while let Some(Line { number, record }) = records.next().map_err(failed)? {
            match record {
                Ok(record) => {
                    if let Some(record) = self.spool.add(number, record)? {
                        batch_bytes += record.key.len() + record.value.len();
                        batch.push((number, record));
                    }
                }
                Err(reason) => self.reject(number, &reason),
            }
            if batch.len() == BATCH_RECORDS || batch_bytes >= BATCH_BYTES {
                self.store(mem::take(&mut batch)).await?;
                batch_bytes = 0;
                self.bar.set_position(records.bytes_read());
            }
        }
        self.store(batch).await?;
        self.bar.finish_and_clear();
        self.store_collections().await
    }

    async fn store_collections(&mut self) -> Outcome {
        let level = self.level.clone();
        let spool = mem::take(&mut self.spool);
        let mut writer = CollectionWriter::new(
            &level,
            &spool,
            b"",
            Duration::ZERO,
            self.progress.collection.as_deref().map(text::bytes),
        );
        while let Some(Written { last, stored, rejected, .. }) = writer.write_batch().await? {
            for (line, failure) in rejected {
                self.reject(line, &failure.to_string());
            }
            self.progress.stored += stored;
            self.progress.collection = Some(text::json(&last));
            self.state.write(&self.progress)?;
        }
        let orphans = spool.orphans()?;
        if orphans > 0 {
            let orphans = text::count(orphans, "Redis collection", "Redis collections");
            out::message(format_args!(
                "warning: skipped the elements of {orphans} whose key is not in the file; older dumps include leftovers of deleted collections"
            ));
        }
        self.spool = spool;
        Ok(())
    }

    /// Skips the lines that an earlier command has stored. Their collections are spooled again.
    fn skip_stored(&mut self, records: &mut Records<impl Read>, name: &str) -> Outcome {
        let Progress { line: last, key, .. } = &self.progress;
        let is_last = |line: &Line| {
            line.number == *last && line.record.as_ref().is_ok_and(|record| text::json(&record.key) == *key)
        };
        if *last == 0 {
            return Ok(());
        }
        loop {
            let line = records.next().map_err(|error| unreadable(name, &error))?;
            match line {
                Some(line) if line.number < *last || is_last(&line) => {
                    if let Ok(record) = line.record
                        && let Some(record) = self.spool.add(line.number, record)?
                    {
                        self.repeats.add(line.number, &record.key);
                        record.hash(&mut self.hasher);
                    }
                    if line.number == *last {
                        if self.progress.hash.is_none_or(|hash| hash == self.hasher.finish()) {
                            return Ok(());
                        }
                        let text = format!("cannot resume: {name} has changed in the lines up to {last}");
                        return Err(Failure::new(Code::Usage, text).hint("Delete the --resume file to start over."));
                    }
                }
                _ => {
                    let text =
                        format!("cannot resume: {name} is not the file recorded by --resume (line {last} differs)");
                    return Err(Failure::new(Code::Usage, text));
                }
            }
        }
    }

    /// Stores records. A record that exceeds a limit is rejected without affecting the others.
    async fn store(&mut self, records: Vec<(u64, Record)>) -> Outcome {
        let Some((line, last)) = records.last() else { return Ok(()) };
        let line = *line;
        let key = text::json(&last.key);
        records.iter().for_each(|(_, record)| record.hash(&mut self.hasher));
        let mut waiting = vec![records];
        while let Some(mut records) = waiting.pop() {
            match self.level.write(batch(&records)).await {
                Ok(_) => {
                    self.progress.stored += records.len() as u64;
                    for (line, Record { key, .. }) in &records {
                        self.progress.internal += u64::from(self.repeats.add(*line, key) && !is_client_key(key));
                    }
                }
                Err(error @ Error::LimitExceeded { .. }) if records.len() == 1 => {
                    self.reject(records[0].0, &Failure::from(error).to_string());
                }
                Err(Error::LimitExceeded { .. }) => {
                    let later = records.split_off(records.len() / 2);
                    waiting.extend([later, records]);
                }
                Err(error) => return Err(error.into()),
            }
        }
        (self.progress.line, self.progress.key) = (line, key);
        self.progress.hash = Some(self.hasher.finish());
        self.state.write(&self.progress)
    }

    fn reject(&mut self, line: u64, reason: &str) {
        self.progress.rejected += 1;
        if self.rejections.len() < REJECTIONS_SHOWN {
            self.rejections.push(json!({ "line": line, "reason": reason }));
            self.bar.suspend(|| out::message(format_args!("rejected line {line}: {reason}")));
        }
    }
}

fn batch(records: &[(u64, Record)]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for (_, Record { key, value, ttl }) in records {
        match ttl {
            None => batch.put(key, value),
            Some(ttl) => batch.put_with(key, value, *ttl),
        };
    }
    batch
}
