//! `coracle archive`, and the archive as a source for `coracle restore`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use coracle::{RecoveryError, core::ClusterId};
use coracle_archive::{
    Archive, ArchiveError, Directory, Findings, Keys, Point, Replay, Replayed, Timeline, TimelineId, Until,
};
use serde_json::{Value as Json, json};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use super::{Summary, blocking, stopped::machine_in};
use crate::{
    commands::progress,
    common::{
        archive::ArchiveAccess,
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        out, parse, program,
        shutdown::ShutdownRequest,
        text::count,
    },
};

/// Time after its last upload for which a timeline may belong to a running cluster.
const IN_USE_FOR: Duration = Duration::from_secs(300);

#[derive(Debug, Subcommand)]
pub(crate) enum ArchiveCommand {
    /// List the archived times and revisions
    List(ArchiveArgs),
    /// Check every object, and replay the log
    ///
    /// The replay needs room for the data in TMPDIR. Lists all damage and gaps, and exits with 65 if an object is
    /// damaged, or a timeline's end cannot be restored.
    Verify {
        #[command(flatten)]
        args: ArchiveArgs,
        /// Check only this timeline
        #[arg(long, value_name = "ID")]
        timeline: Option<TimelineId>,
    },
    /// Adopt the nodes' current archive options
    ///
    /// The first start with --archive does this by itself. Run it after you have changed the place, the retention or
    /// the encryption on all nodes, or after `coracle archive disable`.
    Enable,
    /// Turn archiving off, which leaving out --archive does not
    ///
    /// The archived objects stay.
    Disable,
    /// Delete a timeline that is no longer needed
    Delete {
        #[command(flatten)]
        args: ArchiveArgs,
        /// The timeline, as `coracle archive list` shows it
        #[arg(long, value_name = "ID")]
        timeline: TimelineId,
        /// Delete it even if it is the newest one, or was written in the last five minutes
        #[arg(long)]
        force: bool,
    },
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
pub struct PointArgs {
    /// Restore an archive as of an RFC 3339 time, such as 2027-01-02T09:30:00Z, a revision, or "latest"
    #[arg(long, value_name = "TIME", value_parser = parse::until)]
    pub until: Option<Until>,
    /// With --until: the timeline to restore, if several may be meant
    #[arg(long, value_name = "ID", requires = "until")]
    timeline: Option<TimelineId>,
    #[command(flatten)]
    access: ArchiveAccess,
    /// The directory for a replay's temporary data.
    #[arg(skip)]
    pub scratch: PathBuf,
    /// The running cluster, whose timelines are preferred.
    #[arg(skip)]
    pub cluster: Option<ClusterId>,
}

/// Runs `work` with a temporary directory that is deleted even after a signal, because it holds decrypted data.
async fn with_scratch<T>(work: impl AsyncFnOnce(PathBuf) -> Outcome<T>) -> Outcome<T> {
    let mut signals = ShutdownRequest::watch(false)?;
    // The work outlasts its terminal, as under `nohup`.
    let _hangups =
        signal(SignalKind::hangup()).map_err(|error| Failure::io("could not install signal handlers", &error))?;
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
    /// Runs `work` with these options and, for an archive, a scratch directory.
    pub async fn with_scratch(self, work: impl AsyncFnOnce(PointArgs) -> Outcome) -> Outcome {
        if self.until.is_none() {
            return work(self).await;
        }
        with_scratch(async |scratch| work(PointArgs { scratch, ..self }).await).await
    }

    /// Rebuilds a cluster's state, and describes it as JSON. Returns `None` without `--until`.
    pub(super) fn replay_cluster(&self, place: &str) -> Outcome<Option<(Replayed, Json)>> {
        self.replay(place, |_| Ok(Vec::new()))
    }

    /// Like `replay_cluster`, but also finds the keys beside a typed state machine.
    pub fn replay_keys(&self, place: &str) -> Outcome<Option<(Replayed, Json)>> {
        self.replay(place, |archive| {
            let (stores, others): (Vec<_>, Vec<_>) = archive.timelines()?.into_iter().partition(|it| it.is_store);
            let are_typed = others.iter().all(|other| stores.iter().any(|store| store.cluster == other.cluster));
            Ok(stores.iter().filter(|_| are_typed).map(|store| store.id).collect())
        })
    }

    fn replay(
        &self,
        place: &str,
        default_timelines: fn(&Archive) -> Outcome<Vec<TimelineId>>,
    ) -> Outcome<Option<(Replayed, Json)>> {
        let Some(until) = self.until else { return Ok(None) };
        if Path::new(place).is_file() {
            return Err(Failure::new(Code::Usage, format!("--until needs an archive, but {place} is a file")));
        }
        let archive = self.access.open(place)?;
        let timelines = self.timeline.map_or_else(|| default_timelines(&archive), |id| Ok(vec![id]))?;
        let replay = timelines.into_iter().fold(archive.replay(until).scratch(&self.scratch), Replay::timeline);
        let replay = self.cluster.into_iter().fold(replay, Replay::prefer_cluster);
        let bar = progress::bar("{spinner} replaying the archive {bar:30} {bytes}/{total_bytes}");
        bar.enable_steady_tick(Duration::from_millis(200));
        let replay = replay.on_progress({
            let bar = bar.clone();
            move |done, total| {
                bar.set_length(total);
                bar.set_position(done);
            }
        });
        let replayed = match program::machine() {
            Some(machine) => machine_in(machine, &self.scratch.join("state"))
                .map_err(|error| RecoveryError::from(error).into())
                .and_then(|machine| machine.replay(replay)),
            None => replay.key_values(),
        };
        bar.finish_and_clear();
        let replayed = replayed?;
        let timeline = replayed.timeline();
        let [reached, end] = [replayed.point(), replayed.end()];
        out::message(format_args!(
            "replayed timeline {timeline}\n  target:  {until}\n  reached: {reached}\n  end:     {end}"
        ));
        let target = match until {
            Until::Latest => json!("latest"),
            Until::Index(index) => json!(index.0),
            time => json!(time.to_string()),
        };
        let [reached, end] = [reached, end].each_ref().map(point_as_json);
        Ok(Some((
            replayed,
            json!({ "timeline": timeline.to_string(), "target": target, "reached": reached, "end": end }),
        )))
    }
}

pub(crate) async fn archive(cluster: &ClusterArgs, command: ArchiveCommand) -> Outcome {
    let (json, text) = match command {
        ArchiveCommand::List(args) => blocking(move || list(&args.access.open(&args.archive)?)).await,
        ArchiveCommand::Verify { args, timeline } => return verify(cluster, args, timeline).await,
        ArchiveCommand::Enable => set_archive(cluster, true).await,
        ArchiveCommand::Disable => set_archive(cluster, false).await,
        ArchiveCommand::Delete { args, timeline, force } => {
            blocking(move || delete(&args.access.open(&args.archive)?, timeline, force)).await
        }
        ArchiveCommand::Keygen { file } => keygen(&file),
    }?;
    out::result(cluster, json, text)
}

async fn set_archive(cluster: &ClusterArgs, is_enabled: bool) -> Outcome<Summary> {
    connect::client(cluster)?.set_archive(is_enabled).await?;
    let text = match is_enabled {
        true => "the cluster now archives with its nodes' options\nRun `coracle health` to check that it can.",
        false => "turned archiving off\nRestart the nodes without --archive.",
    };
    Ok((json!({ "enabled": is_enabled }), text.to_owned()))
}

fn delete(archive: &Archive, id: TimelineId, force: bool) -> Outcome<Summary> {
    let all = archive.timelines()?;
    let timeline = all.iter().find(|it| it.id == id).ok_or(ArchiveError::NotFound { requested: Some(id) })?;
    let is_later = |it: &Timeline| it.is_store == timeline.is_store && it.modified > timeline.modified;
    let doubt = if timeline.modified.elapsed().unwrap_or_default() < IN_USE_FOR {
        Some("was written in the last five minutes")
    } else {
        (!all.iter().any(is_later)).then_some("is the newest in the archive")
    };
    if let Some(doubt) = doubt.filter(|_| !force) {
        return Err(Failure::new(Code::Usage, format!("timeline {id} {doubt}"))
            .hint("If no cluster archives to it, and you no longer need it, add --force."));
    }
    archive.delete_timeline(id)?;
    Ok((json!({ "deleted": as_json(timeline) }), format!("deleted {}", describe(timeline))))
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

async fn verify(cluster: &ClusterArgs, args: ArchiveArgs, timeline: Option<TimelineId>) -> Outcome {
    let check = |scratch: PathBuf| {
        blocking(move || {
            let archive = args.access.open(&args.archive)?;
            Ok(match program::machine() {
                Some(machine) => {
                    archive.check_with(timeline, &scratch, |directory| Ok(machine_in(machine, directory)?))
                }
                None => archive.check(timeline, &scratch),
            }?)
        })
    };
    let findings = with_scratch(check).await?;
    let (json, texts): (Vec<Json>, Vec<String>) = findings.iter().map(summarize).unzip();
    out::result(cluster, json!({ "timelines": json }), texts.join("\n"))?;
    let has_several = findings.len() > 1;
    let mut errors = findings.into_iter().flat_map(|findings| findings.errors);
    let Some(first) = errors.next() else { return Ok(()) };
    let text = format!("found {}; the first: {first}", count(1 + errors.count() as u64, "error", "errors"));
    let failure = match first {
        ArchiveError::Unreachable { .. } => Failure::new(Code::Damaged, text),
        error => Failure::new(Failure::from(error).code, text),
    };
    let hint = if has_several { " Pass --timeline to check only one timeline." } else { "" };
    Err(failure.hint(format!("Points that need no unreadable object can still be restored with --until.{hint}")))
}

fn summarize(Findings { timeline, is_replayed, gaps, errors, .. }: &Findings) -> Summary {
    let mut json = as_json(timeline);
    json["replayed"] = json!(is_replayed);
    json["gaps"] = gaps.iter().map(|gap| json!({ "from": gap.start().0, "to": gap.end().0 })).collect();
    json["errors"] = errors.iter().map(ToString::to_string).collect();
    let mut lines = vec![describe(timeline)];
    lines.extend(gaps.iter().map(|gap| format!("gap: indexes {} to {} cannot be restored", gap.start(), gap.end())));
    lines.extend(errors.iter().map(|error| format!("error: {error}")));
    if errors.is_empty() {
        lines.push(if *is_replayed { "intact, and replayed" } else { "intact, but not replayed" }.to_owned());
    }
    (json, lines.join("\n  "))
}

fn describe(timeline: &Timeline) -> String {
    let Timeline { id, cluster, group, is_store, ranges, bytes, parent, .. } = timeline;
    let role = if *is_store { " (the store beside a typed state machine)" } else { "" };
    let mut text = format!("timeline {id}: cluster {cluster}, group {group}{role}, {}", ByteSize(*bytes));
    if let Some(parent) = parent {
        text += &format!("\n  restored from timeline {} at index {}", parent.timeline, parent.index);
    }
    for range in ranges {
        text += &format!("\n  {} to {}", range.start(), range.end());
    }
    if ranges.is_empty() { text + "\n  no snapshot yet" } else { text }
}

fn point_as_json(point: &Point) -> Json {
    json!({ "index": point.index.0, "time": point.time.map(|time| Until::Time(time).to_string()) })
}

fn as_json(timeline: &Timeline) -> Json {
    let ranges = timeline.ranges.iter();
    let ranges = ranges.map(|range| json!({ "from": point_as_json(range.start()), "to": point_as_json(range.end()) }));
    json!({
        "id": timeline.id.to_string(),
        "cluster": timeline.cluster.to_string(),
        "group": timeline.group,
        "store": timeline.is_store,
        "bytes": timeline.bytes,
        "parent": timeline.parent.map(|it| json!({ "timeline": it.timeline.to_string(), "index": it.index.0 })),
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
            ArchiveError::Cold { .. } => {
                Failure::new(Code::Io, text).hint("Restore the archive's objects to a storage class that can be read.")
            }
            ArchiveError::KeyRequired => {
                Failure::new(Code::Configuration, text).hint("Pass its key file to --archive-key.")
            }
            ArchiveError::WrongKey { .. } => Failure::new(Code::Configuration, text)
                .hint("The key file must also list the earlier keys. If it does, this object is damaged."),
            ArchiveError::NotFound { .. } => Failure::new(Code::NotFound, text),
            ArchiveError::Ambiguous { .. } => Failure::new(Code::Usage, text)
                .hint("A timeline that has ended without a successor counts too, because it may be the cluster that you have lost. Run `coracle archive list` to compare them, and pass one to --timeline."),
            ArchiveError::Unreachable { target: Until::Latest, .. } => Failure::new(Code::NotFound, text)
                .hint("The last writes have no snapshot yet, or objects are missing. Run `coracle archive verify`."),
            ArchiveError::Unreachable { .. } => Failure::new(Code::NotFound, text)
                .hint("Pass a time or a revision in that range to --until. A target after its end needs the next upload, which an idle cluster makes within three minutes, or `--until latest` if the cluster has stopped."),
            ArchiveError::UnknownTime { .. } => {
                Failure::new(Code::NotFound, text).hint("Pass one of those indexes, or another time, to --until.")
            }
            ArchiveError::Replay(error) => Failure::new(Failure::from(error).code, text),
            _ => Failure::new(Code::Configuration, text),
        }
    }
}
