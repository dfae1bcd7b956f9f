//! Workloads, one per table row.

use super::{leases, load::Work, system::Kind, watchers::Ranges};

/// Task of the clients in a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    /// Repeat an operation.
    Repeat(Work),
    /// Watch keys.
    Watch(Ranges),
    /// Keep 100,000 leases alive.
    KeepAlive,
}

impl Task {
    /// Returns whether a system can be measured with this task.
    pub(crate) fn fits(self, kind: &Kind) -> bool {
        *kind != Kind::Redis || matches!(self, Task::Repeat(Work::Put | Work::StreamPut | Work::Get))
    }
}

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    /// Name for `--only`.
    pub(crate) name: &'static str,
    /// Title in the table.
    pub(crate) title: &'static str,
    pub(crate) task: Task,
    pub(crate) clients: usize,
}

impl Row {
    const fn new(name: &'static str, title: &'static str, task: Task, clients: usize) -> Row {
        Row { name, title, task, clients }
    }

    /// Returns whether the floor is measured, too. This is only useful with a single client.
    pub(crate) fn has_floor(&self) -> bool {
        self.clients == 1
    }
}

/// All rows, in the order of the table. The leases come last, because they remain.
pub(crate) const ROWS: [Row; 13] = [
    Row::new("put-1", "put, 1 client", Task::Repeat(Work::Put), 1),
    Row::new("stream-1", "put, 1 client, on a stream", Task::Repeat(Work::StreamPut), 1),
    Row::new("put-64", "put, 64 clients", Task::Repeat(Work::Put), 64),
    Row::new("put-512", "put, 512 clients", Task::Repeat(Work::Put), 512),
    Row::new("put-stream", "put, 4 streams, 256 in flight each", Task::Repeat(Work::StreamPut), 1024),
    Row::new("get-64", "linearizable get, 64 clients", Task::Repeat(Work::Get), 64),
    Row::new("stale-64", "stale get, 64 clients", Task::Repeat(Work::StaleGet), 64),
    Row::new("conditional-64", "conditional put, 64 clients", Task::Repeat(Work::ConditionalPut), 64),
    Row::new("watch-100", "event to 100 watchers", Task::Watch(Ranges::Same), 100),
    Row::new("watch-10000", "event to 10,000 watchers", Task::Watch(Ranges::Same), 10_000),
    Row::new("watch-ranges-100", "event to 100 watchers on different ranges", Task::Watch(Ranges::Different), 100),
    Row::new(
        "watch-ranges-10000",
        "event to 10,000 watchers on different ranges",
        Task::Watch(Ranges::Different),
        10_000,
    ),
    Row::new("leases", "lease renewal, 100,000 leases", Task::KeepAlive, leases::CLIENTS),
];

/// Returns the row with a name.
pub(crate) fn named(name: &str) -> Result<Row, String> {
    let known = ROWS.into_iter().find(|row| row.name == name);
    known.ok_or_else(|| format!("expected one of {}", ROWS.map(|row| row.name).join(", ")))
}
