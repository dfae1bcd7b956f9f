//! The thread that writes the logs of all groups.

use std::{
    collections::{BTreeMap, VecDeque},
    io, mem,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use coracle_core::{EntryBatch, GroupId, Persist};
use coracle_replica::{Completion, GroupWrites, Input, NoSpace};
use coracle_storage::{LogStore, internal::panics};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::{clock::ClockHold, inbox::Inbox};

/// Maximum entry bytes per write. The rest goes into the next write.
const WRITE_BYTES_MAX: usize = 8 << 20;

/// Retry interval for a write that failed because the disk is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct GroupWrite {
    pub(crate) group: GroupId,
    pub(crate) persist: Persist,
    /// Receives the completion.
    pub(crate) inbox: Arc<Inbox>,
    /// Keeps the group from stopping before the write is done.
    pub(crate) token: TaskTrackerToken,
    /// Keeps a test's paused clock from advancing before the write is done.
    pub(crate) hold: ClockHold,
}

/// Starts the thread, which holds `token`. The thread exits when all senders are dropped.
pub(crate) fn start(log: Arc<dyn LogStore>, token: TaskTrackerToken) -> io::Result<mpsc::Sender<GroupWrite>> {
    let (queue, queued) = mpsc::channel();
    thread::Builder::new().name("coracle-log".to_owned()).spawn(move || {
        run(&*log, &queued);
        // The thread must release the store before the tracker sees it exit.
        drop(log);
        drop(token);
    })?;
    Ok(queue)
}

struct Writer<'a> {
    log: &'a dyn LogStore,
    queued: &'a mpsc::Receiver<GroupWrite>,
    /// Writes that arrived while an earlier write was waiting for space. There is at most one per group, since a group
    /// has only one write in flight.
    arrived: Vec<GroupWrite>,
    /// The next portions to write.
    portions: VecDeque<Vec<GroupWrite>>,
    /// The first failure. Nothing is written after it (C18).
    failure: Option<String>,
}

/// The inboxes that receive the completions.
type Inboxes = BTreeMap<GroupId, (Arc<Inbox>, TaskTrackerToken)>;

/// Batches the writes that all groups queued during the previous write. This is group commit without a timer.
fn run(log: &dyn LogStore, queued: &mpsc::Receiver<GroupWrite>) {
    let mut writer = Writer { log, queued, arrived: Vec::new(), portions: VecDeque::new(), failure: None };
    while let Some(mut writes) = writer.next() {
        // One hold covers all writes, and the others are dropped.
        let hold = writes.iter_mut().fold(ClockHold::default(), |_, write| mem::take(&mut write.hold));
        writer.portions.extend(portions(writes.into_iter()));
        hold.run(|| {
            while let Some(portion) = writer.portions.pop_front() {
                writer.write(portion);
            }
        });
    }
}

impl Writer<'_> {
    /// Waits for at least one write, and returns everything queued. Returns `None` when all senders are dropped.
    fn next(&mut self) -> Option<Vec<GroupWrite>> {
        let mut writes = mem::take(&mut self.arrived);
        if writes.is_empty() {
            writes.push(self.queued.recv().ok()?);
        }
        writes.extend(self.queued.try_iter());
        Some(writes)
    }

    /// Writes a portion with a single store call. After a failure, reports that failure to each group instead (C18).
    fn write(&mut self, portion: Vec<GroupWrite>) {
        let mut inboxes = Inboxes::new();
        let writes = portion.into_iter().map(|GroupWrite { group, persist, inbox, token, .. }| {
            inboxes.insert(group, (inbox, token));
            (group, persist)
        });
        let mut writes = GroupWrites::new(writes);
        while self.failure.is_none() && !writes.is_empty() {
            self.attempt(&mut writes, &mut inboxes);
        }
        let Some(what) = &self.failure else { return };
        for group in writes.groups() {
            complete(&inboxes, group, Completion::Failed { what: what.clone(), is_log: true, is_damage: false });
        }
    }

    /// Attempts the write once. If the disk is full, nothing was written. The groups share the disk, so they all wait
    /// for the next attempt (C18).
    fn attempt(&mut self, writes: &mut GroupWrites, inboxes: &mut Inboxes) {
        let Some(written) = panics::catch(|| writes.write(self.log)) else {
            self.failure = Some("the log writer thread panicked".to_owned());
            return;
        };
        for (group, completion) in written.completions {
            complete(inboxes, group, completion);
        }
        self.failure = written.failure;
        let Some(no_space) = written.no_space else { return };
        for group in writes.groups() {
            complete(inboxes, group, Completion::NoSpace(no_space.clone()));
        }
        let is_open = self.pause(&no_space);
        // Drop the writes and tokens of stopped groups. Those writes were never acknowledged.
        inboxes.retain(|_, (inbox, _)| is_open && !inbox.is_closed());
        for waiting in self.portions.iter_mut().chain([&mut self.arrived]) {
            waiting.retain(|write| !write.inbox.is_closed());
        }
        writes.retain(|group| inboxes.contains_key(&group));
    }

    /// Waits before the next attempt, and reports the full disk to groups that write in the meantime. Returns false
    /// when all senders are dropped.
    fn pause(&mut self, no_space: &NoSpace) -> bool {
        let end = Instant::now() + RETRY_INTERVAL;
        loop {
            match self.queued.recv_timeout(end.saturating_duration_since(Instant::now())) {
                Ok(write) => {
                    write.inbox.push_input(Input::Done(Completion::NoSpace(no_space.clone())));
                    self.arrived.push(write);
                }
                Err(mpsc::RecvTimeoutError::Timeout) => return true,
                Err(mpsc::RecvTimeoutError::Disconnected) => {
                    self.arrived.clear();
                    return false;
                }
            }
        }
    }
}

fn complete(inboxes: &Inboxes, group: GroupId, completion: Completion) {
    if let Some((inbox, _)) = inboxes.get(&group) {
        inbox.push_input(Input::Done(completion));
    }
}

/// Splits writes into portions of bounded size.
fn portions(writes: impl Iterator<Item = GroupWrite>) -> Vec<Vec<GroupWrite>> {
    let mut portions: Vec<Vec<GroupWrite>> = Vec::new();
    let mut bytes = 0;
    for write in writes {
        let runs = write.persist.entries.iter().chain(&write.persist.repaired);
        let size: usize = runs.map(EntryBatch::size).sum();
        bytes += size;
        match portions.last_mut() {
            Some(portion) if bytes <= WRITE_BYTES_MAX => portion.push(write),
            _ => {
                bytes = size;
                portions.push(vec![write]);
            }
        }
    }
    portions
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_core::{Entry, EntryBatches, Index, LogRead, Term, WriteSeq};
    use coracle_storage::{LogBatch, RecoveredLog, Result, StorageError};
    use parking_lot::Mutex;
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::{inbox::Item, tests::open_inbox};

    /// Returns a write of one entry with `len` bytes, and the inbox for its completion.
    fn write_of(group: u64, ticket: u64, len: usize) -> (GroupWrite, Arc<Inbox>) {
        let entry = Entry::command(Bytes::from(vec![0; len]));
        let entries = EntryBatch::new(Index(ticket), Term(1), [entry]).into();
        let persist = Persist {
            ticket: WriteSeq(ticket),
            truncate_from: None,
            repaired: EntryBatches::new(),
            entries,
            hard_state: None,
            base: None,
        };
        let inbox = Arc::new(open_inbox());
        let token = TaskTracker::new().token();
        let hold = ClockHold::default();
        (GroupWrite { group: GroupId(group), persist, inbox: inbox.clone(), token, hold }, inbox)
    }

    /// Records the groups in each write. The function maps the write's number to its result.
    struct Log {
        calls: Mutex<Vec<Vec<GroupId>>>,
        write: fn(usize) -> Result<()>,
    }

    impl Log {
        fn new(write: fn(usize) -> Result<()>) -> Log {
            Log { calls: Mutex::default(), write }
        }
    }

    impl LogStore for Log {
        fn recover(&self, _: GroupId, _: usize) -> Result<RecoveredLog> {
            Ok(RecoveredLog::default())
        }
        fn write(&self, batches: &[LogBatch]) -> Result<()> {
            let number = {
                let mut calls = self.calls.lock();
                calls.push(batches.iter().map(|batch| batch.group).collect());
                calls.len()
            };
            (self.write)(number)
        }
        fn read(&self, _: GroupId, _: Index, _: Index, _: usize) -> Result<LogRead> {
            Ok(LogRead::Compacted)
        }
    }

    /// Returns a letter for each completion in the inbox: `w`ritten, `n`o space or `f`ailed.
    fn completions(inbox: &Inbox) -> String {
        let mut items = Vec::new();
        inbox.take(&mut items);
        let letter = |item: Item| match item {
            Item::Input(Input::Done(Completion::Written { .. })) => 'w',
            Item::Input(Input::Done(Completion::NoSpace(_))) => 'n',
            Item::Input(Input::Done(Completion::Failed { .. })) => 'f',
            _ => '?',
        };
        items.into_iter().map(letter).collect()
    }

    /// Writes to the groups 1 to 3 together, and then to group 1 again. Returns the number of calls to the store, and
    /// each write's completions.
    fn write_twice(write: fn(usize) -> Result<()>) -> (usize, Vec<String>) {
        let log = Log::new(write);
        let (queue, queued) = mpsc::channel();
        let mut writer =
            Writer { log: &log, queued: &queued, arrived: Vec::new(), portions: VecDeque::new(), failure: None };
        let (writes, mut inboxes): (Vec<_>, Vec<_>) = (1..=3).map(|group| write_of(group, 1, 1)).unzip();
        writer.write(writes);
        let (again, inbox) = write_of(1, 2, 1);
        writer.write(vec![again]);
        inboxes.push(inbox);
        drop(queue);
        let calls = log.calls.lock().len();
        (calls, inboxes.iter().map(|inbox| completions(inbox)).collect())
    }

    fn full() -> Result<()> {
        Err(StorageError::Full { place: "d".to_owned(), needed: 1 })
    }

    #[test]
    fn queued_writes_are_combined_up_to_a_limit() {
        let tickets = |lens: &[usize]| -> Vec<Vec<u64>> {
            let writes = lens.iter().zip(1..).map(|(len, ticket)| write_of(ticket % 2, ticket, *len).0);
            let portions = portions(writes);
            portions.iter().map(|portion| portion.iter().map(|write| write.persist.ticket.0).collect()).collect()
        };
        assert_eq!(tickets(&[1, 1, 1]), [[1, 2, 3]]);
        assert_eq!(tickets(&[5 << 20, 5 << 20, 1]), [vec![1], vec![2, 3]]);
        assert_eq!(tickets(&[9 << 20, 9 << 20]), [[1], [2]]);
        assert!(tickets(&[]).is_empty());
    }

    #[test]
    fn all_groups_share_one_call_and_each_gets_its_completion() {
        assert_eq!(write_twice(|_| Ok(())), (2, ["w"; 4].map(str::to_owned).to_vec()));
    }

    #[test]
    fn c18_nothing_is_written_after_a_failure() {
        let failed = ["f"; 4].map(str::to_owned).to_vec();
        assert_eq!(write_twice(|_| Err(StorageError::io("sync", io::Error::other("gone")))), (1, failed.clone()));
        assert_eq!(write_twice(|_| panic!("panic of the test")), (1, failed));
    }

    #[test]
    fn c18_a_write_without_space_is_repeated_while_all_groups_wait() {
        let written = write_twice(|number| if number <= 2 { full() } else { Ok(()) });
        assert_eq!(written, (4, ["nnw", "nnw", "nnw", "w"].map(str::to_owned).to_vec()));
    }

    #[test]
    fn c18_a_write_that_arrives_while_there_is_no_space_follows_the_waiting_one() {
        let log = Log::new(|number| if number == 1 { full() } else { Ok(()) });
        let (queue, queued) = mpsc::channel();
        let ((first, first_inbox), (second, second_inbox)) = (write_of(1, 1, 1), write_of(2, 1, 1));
        let mut writer =
            Writer { log: &log, queued: &queued, arrived: Vec::new(), portions: VecDeque::new(), failure: None };
        queue.send(second).unwrap();
        writer.write(vec![first]);
        let next = writer.next().unwrap();
        writer.write(next);
        assert_eq!((completions(&first_inbox), completions(&second_inbox)), ("nw".to_owned(), "nw".to_owned()));
        let groups = |calls: &[&[u64]]| -> Vec<Vec<GroupId>> {
            calls.iter().map(|call| call.iter().map(|group| GroupId(*group)).collect()).collect()
        };
        assert_eq!(*log.calls.lock(), groups(&[&[1], &[1], &[2]]));
    }

    #[test]
    fn c18_a_write_that_waits_for_space_is_dropped_when_its_group_ends() {
        let log = Log::new(|_| full());
        let (queue, queued) = mpsc::channel();
        let ((first, first_inbox), (second, second_inbox)) = (write_of(1, 1, 1), write_of(2, 1, 1));
        first_inbox.close();
        let mut writer =
            Writer { log: &log, queued: &queued, arrived: Vec::new(), portions: VecDeque::new(), failure: None };
        writer.write(vec![first]);
        assert_eq!(log.calls.lock().len(), 1, "the group has ended");
        // Dropping the last sender also ends the wait.
        drop(queue);
        writer.write(vec![second]);
        assert_eq!((log.calls.lock().len(), completions(&second_inbox)), (2, "n".to_owned()));
        assert!(writer.next().is_none());
    }

    #[test]
    fn c18_a_group_ends_while_another_one_waits_for_space() {
        let log = Log::new(|_| full());
        let (_queue, queued) = mpsc::channel();
        let ended = write_of(1, 1, 1);
        ended.1.close();
        let mut inboxes = Inboxes::new();
        let writes = [ended, write_of(2, 1, 1)];
        let writes = writes.map(|(GroupWrite { group, persist, inbox, token, .. }, _)| {
            inboxes.insert(group, (inbox, token));
            (group, persist)
        });
        let mut writes = GroupWrites::new(writes);
        let mut writer =
            Writer { log: &log, queued: &queued, arrived: Vec::new(), portions: VecDeque::new(), failure: None };
        writer.attempt(&mut writes, &mut inboxes);
        // The first group's token would keep it from stopping.
        let waiting: Vec<GroupId> = inboxes.into_keys().collect();
        assert_eq!((waiting, writes.groups().collect()), (vec![GroupId(2)], vec![GroupId(2)]));
    }
}
