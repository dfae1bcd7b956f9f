//! Commits of key-value data in this process, as the nodes log them.

use std::{
    fmt::{self, Write},
    io,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    span,
};

/// Crate that logs the commits.
const TARGET: &str = "coracle_storage_redb";

/// A commit of one node.
#[derive(Clone, Debug)]
pub(super) struct Commit {
    /// Path of the database.
    place: String,
    pub(super) begun: Instant,
    pub(super) ended: Instant,
}

#[cfg(test)]
impl Commit {
    pub(super) fn new(begun: Instant, ended: Instant) -> Commit {
        Commit { place: String::new(), begun, ended }
    }
}

/// Records the commits of all nodes, and prints their warnings.
#[derive(Clone, Debug, Default)]
pub(super) struct Commits(Arc<Mutex<Vec<Commit>>>);

impl Commits {
    /// Starts to record. A process can do this only once.
    pub(super) fn record() -> io::Result<Commits> {
        let commits = Commits::default();
        tracing::subscriber::set_global_default(commits.clone()).map_err(io::Error::other)?;
        Ok(commits)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Commit>> {
        self.0.lock()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Returns the commits of the node with this directory.
    pub(super) fn of(&self, dir: &Path) -> Vec<Commit> {
        self.lock().iter().filter(|commit| Path::new(&commit.place).starts_with(dir)).cloned().collect()
    }
}

impl Subscriber for Commits {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && (metadata.target().starts_with(TARGET) || *metadata.level() <= Level::WARN)
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        // No span is enabled.
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        let ended = Instant::now();
        let mut line = Line::default();
        event.record(&mut line);
        if let Some(took) = line.took {
            self.lock().push(Commit { place: line.place, begun: ended - took, ended });
        } else if *event.metadata().level() <= Level::WARN {
            eprintln!("{}:{}", event.metadata().target(), line.text);
        }
    }

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// Fields of a log line.
#[derive(Default)]
struct Line {
    /// All fields as text.
    text: String,
    place: String,
    took: Option<Duration>,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "place" => self.place = format!("{value:?}"),
            "took_us" => self.took = format!("{value:?}").parse().ok().map(Duration::from_micros),
            _ => {}
        }
        // Writing to a string does not fail.
        let _ = write!(self.text, " {field}={value:?}");
    }
}
