//! `coracle archive`, and the archive as a source for `coracle restore`.

use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use coracle_archive::{
    Archive, ArchiveError, Directory, Keys, Point, Replay, Replayed, Timeline, TimelineId, Until, Verified,
};
use serde_json::{Value as Json, json};
use tempfile::TempDir;

use super::{Summary, blocking};
use crate::common::{
    archive::ArchiveAccess,
    connect::ClusterArgs,
    exit::{Code, Failure, Outcome},
    out, parse,
    shutdown::ShutdownRequest,
};

#[derive(Debug, Subcommand)]
pub(crate) enum ArchiveCommand {
    /// List the archived times and revisions
    List(ArchiveArgs),
    /// Check every object, and replay the log
    ///
    /// The replay needs room for the data in TMPDIR. Exits with 65 if the archive is damaged, or a group has no
    /// snapshot.
    Verify(ArchiveArgs),
    /// Create a key file for --archive-key
    ///
    /// Keep a copy outside the cluster, because nothing can be restored without it.
    Keygen {
        /// The file, which must not exist
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ArchiveArgs {
    /// The archive's directory, or s3://BUCKET/FOLDER
    #[arg(value_name = "ARCHIVE")]
    archive: String,
    #[command(flatten)]
    access: ArchiveAccess,
}

/// The point that `coracle restore` takes from an archive.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct PointArgs {
    /// Restore an archive as of this UTC time, such as 2027-01-02T09:30:00Z, as of a revision, or as of "latest"
    #[arg(long, value_name = "TIME", value_parser = parse::until)]
    pub(super) until: Option<Until>,
    /// With --until: the timeline to restore, if `coracle archive list` shows several
    #[arg(long, value_name = "ID", requires = "until")]
    timeline: Option<TimelineId>,
    #[command(flatten)]
    access: ArchiveAccess,
    /// The directory for a replay's temporary data.
    #[arg(skip)]
    pub(super) scratch: PathBuf,
}

/// Runs `work` with a temporary directory that is deleted even after a signal, because it holds decrypted data.
pub(super) async fn with_scratch<T>(work: impl AsyncFnOnce(PathBuf) -> Outcome<T>) -> Outcome<T> {
    let mut signals = ShutdownRequest::watch(false)?;
    let scratch = TempDir::with_prefix("coracle-replay-")
        .map_err(|error| Failure::io("could not create a directory in TMPDIR", &error))?;
    tokio::select! {
        outcome = work(scratch.path().to_owned()) => outcome,
        signal = signals.wait() => Err(Failure::new(Code::Unknown, format!("interrupted by {signal}"))),
    }
}

/// Returns whether a source is an archive rather than a backup or a node's data.
pub(super) fn is_archive(place: &str) -> bool {
    let has_timelines = || match Archive::plaintext(Directory::new(place)).timelines() {
        Ok(timelines) => !timelines.is_empty(),
        Err(error) => matches!(error, ArchiveError::KeyRequired),
    };
    place.starts_with("s3://") || has_timelines()
}

impl PointArgs {
    /// Rebuilds a key-value cluster's state. Returns `None` without `--until`.
    pub(super) fn replay_cluster(&self, place: &str) -> Outcome<Option<Replayed>> {
        self.replay(place, |_| None)
    }

    /// Like [`PointArgs::replay_cluster`], but also finds the keys beside a typed state machine.
    pub(super) fn replay_keys(&self, place: &str) -> Outcome<Option<Replayed>> {
        self.replay(place, |archive| match &archive.timelines().ok()?[..] {
            [typed, store] if store.is_store && !typed.is_store && typed.cluster == store.cluster => Some(store.id),
            _ => None,
        })
    }

    fn replay(&self, place: &str, default_timeline: fn(&Archive) -> Option<TimelineId>) -> Outcome<Option<Replayed>> {
        let Some(until) = self.until else { return Ok(None) };
        if Path::new(place).is_file() {
            return Err(Failure::new(Code::Usage, format!("--until needs an archive, but {place} is a file")));
        }
        let archive = self.access.open(place)?;
        let timeline = self.timeline.or_else(|| default_timeline(&archive));
        let replayed =
            timeline.into_iter().fold(archive.replay(until).scratch(&self.scratch), Replay::timeline).key_values()?;
        out::message(format_args!("replayed the archive up to {}", replayed.point()));
        Ok(Some(replayed))
    }
}

pub(crate) async fn archive(cluster: &ClusterArgs, command: ArchiveCommand) -> Outcome {
    let (json, text) = match command {
        ArchiveCommand::List(args) => blocking(move || list(&args.access.open(&args.archive)?)).await,
        ArchiveCommand::Verify(args) => {
            with_scratch(|scratch: PathBuf| blocking(move || verify(&args.access.open(&args.archive)?, &scratch))).await
        }
        ArchiveCommand::Keygen { file } => keygen(&file),
    }?;
    out::result(cluster, json, text)
}

fn keygen(file: &Path) -> Outcome<Summary> {
    Keys::create(file).map_err(|error| Failure::new(Code::Io, error.to_string()))?;
    let file = file.display().to_string();
    let text = format!("created {file}\nKeep a copy outside the cluster: nothing can be restored without it.");
    Ok((json!({ "file": file }), text))
}

fn list(archive: &Archive) -> Outcome<Summary> {
    let timelines = archive.timelines()?;
    if timelines.is_empty() {
        return Err(ArchiveError::NotFound { requested: None }.into());
    }
    let json = json!({ "timelines": Vec::from_iter(timelines.iter().map(as_json)) });
    Ok((json, Vec::from_iter(timelines.iter().map(describe)).join("\n")))
}

fn verify(archive: &Archive, scratch: &Path) -> Outcome<Summary> {
    let verified = archive.verify(scratch)?;
    let timelines = || verified.iter().map(|it| &it.timeline);
    let is_restorable = |one: &Timeline| {
        timelines().any(|other| (other.cluster, other.group) == (one.cluster, one.group) && !other.ranges.is_empty())
    };
    if let Some(Timeline { cluster, group, .. }) = timelines().find(|timeline| !is_restorable(timeline)) {
        let text = format!("group {group} of cluster {cluster} cannot be restored: it has no complete snapshot");
        return Err(Failure::new(Code::Damaged, text));
    }
    let summarize = |Verified { timeline, is_replayed, .. }: &Verified| {
        let mut json = as_json(timeline);
        json["replayed"] = json!(is_replayed);
        let verdict = if *is_replayed { "intact, and replayed" } else { "intact, but not replayed" };
        (json, format!("{}\n  {verdict}", describe(timeline)))
    };
    let (json, texts): (Vec<Json>, Vec<String>) = verified.iter().map(summarize).unzip();
    Ok((json!({ "timelines": json }), texts.join("\n")))
}

fn describe(timeline: &Timeline) -> String {
    let Timeline { id, cluster, group, is_store, ranges, bytes, .. } = timeline;
    let role = if *is_store { " (the store beside a typed state machine)" } else { "" };
    let mut text = format!("timeline {id}: cluster {cluster}, group {group}{role}, {}", ByteSize(*bytes));
    for range in ranges {
        text += &format!("\n  {} to {}", range.start(), range.end());
    }
    if ranges.is_empty() { text + "\n  no snapshot yet" } else { text }
}

fn as_json(timeline: &Timeline) -> Json {
    let point =
        |point: &Point| json!({ "index": point.index.0, "time": point.time.map(|time| Until::Time(time).to_string()) });
    let ranges = timeline.ranges.iter().map(|range| json!({ "from": point(range.start()), "to": point(range.end()) }));
    json!({
        "id": timeline.id.to_string(),
        "cluster": timeline.cluster.to_string(),
        "group": timeline.group,
        "store": timeline.is_store,
        "bytes": timeline.bytes,
        "ranges": Vec::from_iter(ranges),
    })
}

impl From<ArchiveError> for Failure {
    fn from(error: ArchiveError) -> Failure {
        let text = error.to_string();
        match error {
            ArchiveError::Store { .. } => Failure::new(Code::Io, text),
            ArchiveError::Damaged { .. } => Failure::new(Code::Damaged, text)
                .hint("Points before the damage, or after a later snapshot, can still be restored with --until."),
            ArchiveError::KeyRequired => {
                Failure::new(Code::Configuration, text).hint("Pass its key file to --archive-key.")
            }
            ArchiveError::WrongKey { .. } => Failure::new(Code::Configuration, text)
                .hint("The key file must also list the earlier keys. If it does, this object is damaged."),
            ArchiveError::NotFound { .. } => Failure::new(Code::NotFound, text),
            ArchiveError::Ambiguous { .. } => Failure::new(Code::Usage, text)
                .hint("Run `coracle archive list` to compare them, and pass one to --timeline."),
            ArchiveError::Unreachable { target: Until::Latest, .. } => Failure::new(Code::NotFound, text)
                .hint("The last writes have no snapshot yet, or objects are missing. Run `coracle archive verify`."),
            ArchiveError::Unreachable { .. } => Failure::new(Code::NotFound, text)
                .hint("Pass a time or a revision in that range to --until, or wait for the next upload. If nothing was written since, use `--until latest`."),
            ArchiveError::UnknownTime { .. } => {
                Failure::new(Code::NotFound, text).hint("Pass one of those indexes, or another time, to --until.")
            }
            ArchiveError::Replay(error) => Failure::new(Failure::from(error).code, text),
            _ => Failure::new(Code::Configuration, text),
        }
    }
}
