//! Typed state machines: sessions, deadlines and rolling upgrades, and deliberate bugs in them.

use std::{
    cell::Cell,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{Entry, EntryBatch, EntryKind, Index, Rng};
use coracle_sim::{
    Failure, FaultMix, Invariant, Options, Report, Workload, run_with,
    typed::{Completed, TypedWorkload},
};
use coracle_storage::{Applied, MachineRoles, Result, SnapshotReader, SnapshotSource, StateMachine};
use coracle_test_scope::{require, runs_long_tests};
use coracle_typed::{ApplyContext, Typed, TypedMachine, wire::Command};
use serde::{Deserialize, Serialize};

use self::example::Counter;

#[path = "../../examples/typed_machine.rs"]
mod example;

fn options() -> Options {
    Options { faults: FaultMix::Mixed, duration: Duration::from_secs(30), ..Options::default() }
}

/// Runs seeds until one fails, and otherwise returns their combined report.
fn run<W: Workload + 'static>(seeds: u64, workload: impl Fn() -> W) -> std::result::Result<Report, Box<Failure>> {
    let mut total = Report::default();
    for seed in 1..=seeds {
        total.add(&run_with(seed, &options(), &|_| Box::new(workload()))?);
    }
    Ok(total)
}

#[test]
fn example_runs_without_a_failure() {
    example::main();
}

fn counting<S: StateMachine + 'static>(open: impl Fn() -> S + 'static) -> TypedWorkload<Counter> {
    TypedWorkload::new(open, |rng| rng.below(100)).queries(|_| ()).check(example::each_is_counted_once)
}

/// The entries that store the initial state race with commands, snapshots and each other.
#[test]
fn c22_typed_commands_take_effect_once() {
    let report = run(20, || counting(|| Typed::new(Counter::default()))).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(report.milestones.of("typed: run answered") > 0);
    assert!(report.answered_from_session > 0 && report.snapshots_installed > 0, "{report:?}");
}

#[test]
fn c22_simulator_finds_a_session_that_drops_replies_early() {
    // The floor passes all earlier commands, even those whose clients are still retrying.
    let raise_floor = |command: Command<'_>| match command {
        Command::Apply { once: Some(mut once), version, encoding, payload } => {
            once.floor = once.sequence - 1;
            Command::Apply { once: Some(once), version, encoding, payload }.encode()
        }
        other => other.encode(),
    };
    let failure = run(20, || counting(move || Tampered::commands(Typed::new(Counter::default()), raise_floor)));
    assert_eq!(failure.unwrap_err().violation.invariant, Invariant::ExactlyOnce);
}

#[test]
fn c22_simulator_finds_replies_that_are_missing_from_snapshots() {
    let forgetful = || Tampered {
        loses_replies: true,
        hides_hash: true,
        ..Tampered::commands(Typed::new(Counter::default()), |it| it.encode())
    };
    assert_eq!(run(200, || counting(forgetful)).unwrap_err().violation.invariant, Invariant::ExactlyOnce);
}

/// The first version of a counter that decays: each command's amount is subtracted again after a second.
#[derive(Default, Serialize, Deserialize)]
struct Old {
    total: u64,
    expiring: Vec<(u64, u64)>,
}

#[derive(Serialize, Deserialize)]
enum OldCommand {
    Add(u64),
}

impl TypedMachine for Old {
    type Command = OldCommand;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, OldCommand::Add(amount): OldCommand, context: &mut ApplyContext) -> u64 {
        self.expiring.push((context.wake_after(Duration::from_secs(1)).as_millis(), amount));
        self.total += amount;
        self.total
    }

    fn query(&self, (): ()) -> u64 {
        self.total
    }

    fn wake(&mut self, context: &mut ApplyContext) {
        let due = self.expiring.extract_if(.., |(deadline, _)| *deadline <= context.time().as_millis());
        let amounts: Vec<u64> = due.map(|(_, amount)| amount).collect();
        assert!(!amounts.is_empty(), "woken without a deadline");
        self.total -= amounts.iter().sum::<u64>();
    }
}

/// The second version, which adds a command and a field.
#[derive(Default, Serialize, Deserialize)]
struct New {
    #[serde(flatten)]
    old: Old,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    marks: Option<u64>,
}

#[derive(Serialize, Deserialize)]
enum NewCommand {
    Mark,
    Add(u64),
}

impl TypedMachine for New {
    type Command = NewCommand;
    type Reply = u64;
    type Query = ();
    type Answer = u64;
    const VERSION: u32 = 2;

    fn apply(&mut self, command: NewCommand, context: &mut ApplyContext) -> u64 {
        match command {
            NewCommand::Add(amount) => self.old.apply(OldCommand::Add(amount), context),
            NewCommand::Mark => *self.marks.insert(self.marks.expect("the state is migrated") + 1),
        }
    }

    fn query(&self, (): ()) -> u64 {
        self.marks.unwrap_or(0)
    }

    fn wake(&mut self, context: &mut ApplyContext) {
        self.old.wake(context);
    }

    fn command_version(command: &NewCommand) -> u32 {
        if matches!(command, NewCommand::Mark) { 2 } else { 1 }
    }

    fn migrate(&mut self, _: u32) {
        assert!(self.marks.replace(0).is_none(), "migrated twice");
    }
}

fn upgrade<S: StateMachine + 'static>(tamper: fn(Box<dyn StateMachine>) -> S) -> TypedWorkload<New> {
    let commands = |rng: &mut Rng| if rng.chance(0.3) { NewCommand::Mark } else { NewCommand::Add(rng.below(100)) };
    TypedWorkload::new(move || tamper(Box::new(Typed::new(New::default()))), commands)
        .upgrading_from(move || tamper(Box::new(Typed::new(Old::default()))))
        .check(|history| {
            let marks = history.iter().filter_map(|done| match done {
                Completed::Command(NewCommand::Mark, number) => Some(*number),
                _ => None,
            });
            let mut marks: Vec<u64> = marks.collect();
            marks.sort_unstable();
            marks.iter().copied().eq(1..=marks.len() as u64).then_some(()).ok_or(format!("wrong marks: {marks:?}"))
        })
}

#[test]
fn c20_rolling_upgrade_stops_no_node() {
    require!(runs_long_tests());
    let untouched =
        |machine| Tampered { machine, rewrite: |command| command.encode(), loses_replies: false, hides_hash: false };
    let report = run(20, || upgrade(untouched)).unwrap_or_else(|failure| panic!("{failure}"));
    for milestone in ["typed: version rejected", "typed: state migrated"] {
        assert!(report.milestones.of(milestone) > 0, "{milestone}");
    }
}

#[test]
fn c20_simulator_finds_a_new_command_that_claims_the_old_version() {
    let mislabelled = |machine| Tampered {
        machine,
        rewrite: |command| match command {
            Command::Apply { once, encoding, payload, .. } => {
                Command::Apply { once, version: 1, encoding, payload }.encode()
            }
            other => other.encode(),
        },
        loses_replies: false,
        hides_hash: false,
    };
    let failure = run(20, || upgrade(mislabelled)).unwrap_err();
    let stops = ["cannot decode the command", "the state is migrated"];
    assert!(stops.iter().any(|stop| failure.violation.what.contains(stop)), "{failure}");
}

#[test]
fn c20_early_migration_happens_once_and_stops_no_node() {
    require!(runs_long_tests());
    let early = || {
        TypedWorkload::<New>::new(|| Typed::new(New::default()).migrate_early(), |rng| NewCommand::Add(rng.below(100)))
            .upgrading_from(|| Typed::new(Old::default()))
    };
    let report = run(20, early).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(report.milestones.of("typed: state migrated") > 0);
}

/// Every command has version 1, so only the new cluster's own migration can raise the state's version.
#[test]
fn c20_new_cluster_migrates_at_most_once_and_stops_no_node() {
    require!(runs_long_tests());
    let new = || TypedWorkload::<New>::new(|| Typed::new(New::default()), |rng| NewCommand::Add(rng.below(100)));
    let report = run(20, new).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(report.milestones.of("typed: state migrated") > 0);
}

/// Only some processes have the option. The simulator compares the states whenever a replica serves them.
#[test]
fn c20_replicas_converge_after_some_of_them_skip_an_entry() {
    require!(runs_long_tests());
    let skipping = || {
        let opened = Cell::new(0);
        let open = move || match opened.replace(opened.get() + 1) % 3 {
            0 => Typed::new(Counter::default()).skip_entry(Index(20)),
            _ => Typed::new(Counter::default()),
        };
        TypedWorkload::<Counter>::new(open, |rng| rng.below(100)).queries(|_| ())
    };
    let (mut total, mut stopped) = (Report::default(), 0);
    for seed in 1..=60 {
        match run_with(seed, &options(), &|_| Box::new(skipping())) {
            Ok(report) => total.add(&report),
            // The simulator also removes or overwrites the only replica without the entry. The others must then stop.
            Err(failure) if failure.violation.what.contains("cannot rebuild the damaged state") => stopped += 1,
            Err(failure) => panic!("{failure}"),
        }
    }
    assert!(total.milestones.of("a damaged state was rebuilt") > 20 && stopped < 15, "{stopped} stopped: {total}");
}

/// A list of numbers that depends on a counter outside the state.
#[derive(Default, Serialize, Deserialize)]
struct Unruly<const ONLY_REORDERS: bool>(Vec<u64>);

impl<const ONLY_REORDERS: bool> TypedMachine for Unruly<ONLY_REORDERS> {
    type Command = u64;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, number: u64, _: &mut ApplyContext) {
        static CALLS: [AtomicU64; 2] = [AtomicU64::new(0), AtomicU64::new(0)];
        let noise = CALLS[usize::from(ONLY_REORDERS)].fetch_add(1, Ordering::Relaxed);
        match ONLY_REORDERS {
            true => self.0.insert(noise as usize % (self.0.len() + 1), number),
            false => self.0.push(number + noise),
        }
    }

    fn query(&self, (): ()) {}
}

/// Runs a machine with nothing to give it away: its replies are empty, and it hides its hash from the simulator.
fn compared<const ONLY_REORDERS: bool>(is_exact: bool) -> std::result::Result<Report, Box<Failure>> {
    let open = move || {
        let machine = Typed::new(Unruly::<ONLY_REORDERS>::default());
        let machine = if is_exact { machine.compare_exactly() } else { machine };
        Tampered { hides_hash: true, ..Tampered::commands(machine, |command| command.encode()) }
    };
    run(20, || TypedWorkload::<Unruly<ONLY_REORDERS>>::new(open, |rng| rng.below(100)))
}

#[test]
fn c29_comparison_alone_finds_a_nondeterministic_machine() {
    require!(runs_long_tests());
    for failure in [compared::<false>(false).unwrap_err(), compared::<true>(true).unwrap_err()] {
        assert!(failure.violation.what.contains("verdict: Diverged"), "{failure}");
    }
    let lenient = compared::<true>(false).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(lenient.milestones.of("a comparison was inconclusive") > 0, "{lenient}");
}

/// A typed state machine with a deliberate bug.
struct Tampered {
    machine: Box<dyn StateMachine>,
    /// Changes each command before it is applied.
    rewrite: fn(Command<'_>) -> Bytes,
    /// Whether snapshots lack the sessions' replies.
    loses_replies: bool,
    /// Whether the simulator has to find a difference without comparing hashes after each step.
    hides_hash: bool,
}

impl Tampered {
    fn commands(machine: impl StateMachine + 'static, rewrite: fn(Command<'_>) -> Bytes) -> Tampered {
        Tampered { machine: Box::new(machine), rewrite, loses_replies: false, hides_hash: false }
    }
}

impl StateMachine for Tampered {
    fn applied(&self) -> Applied {
        self.machine.applied()
    }

    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        let rewrite = |entry: &Entry| match Command::decode(&entry.data) {
            Some(command) if entry.kind == EntryKind::Command => Entry::command((self.rewrite)(command)),
            _ => entry.clone(),
        };
        let rewrite = |run: &EntryBatch| EntryBatch::new(run.first(), run.term(), run.entries().iter().map(rewrite));
        self.machine.apply(&entries.iter().map(rewrite).collect::<Vec<_>>(), replies)
    }

    fn query(&mut self, query: &[u8]) -> Result<Bytes> {
        self.machine.query(query)
    }

    fn flush(&mut self) -> Result<Index> {
        self.machine.flush()
    }

    fn is_durable(&self) -> bool {
        false
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>> {
        self.machine.snapshot()
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes).unwrap();
        // A reply's key is "r" and two numbers. Under an unused letter, the session table ignores it.
        for at in (0..bytes.len()).filter(|_| self.loses_replies) {
            if bytes[at..].starts_with(b"\0\0\0\x11r") {
                bytes[at + 4] = b'y';
            }
        }
        self.machine.install(index, &mut &bytes[..])
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        Some(self)
    }
}

impl MachineRoles for Tampered {
    fn inner(&mut self) -> Option<&mut dyn MachineRoles> {
        self.machine.roles()
    }

    fn state_hash(&mut self) -> Option<u64> {
        self.machine.state_hash().filter(|_| !self.hides_hash)
    }
}
