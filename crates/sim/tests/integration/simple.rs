//! Workloads that are built with [`SimpleWorkload`].

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use coracle_sim::{FaultMix, Invariant, Options, SimpleWorkload, run_with};
use coracle_storage::{InMemory, Machine};
use coracle_test_scope::{require, runs_long_tests};

#[path = "../../examples/own_state_machine.rs"]
mod own_state_machine;

#[test]
fn example_runs_without_a_failure() {
    require!(runs_long_tests());
    own_state_machine::main();
}

/// Counts its commands and answers with their number, but ignores empty ones.
struct Forgetful(u64);

impl Machine for Forgetful {
    fn apply(&mut self, command: &[u8]) -> Bytes {
        self.0 += u64::from(!command.is_empty());
        self.save()
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        self.save()
    }

    fn save(&self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_le_bytes())
    }

    fn load(&mut self, state: &[u8]) -> Result<(), String> {
        self.0 = state.try_into().map(u64::from_le_bytes).map_err(|_| "expected eight bytes".to_owned())?;
        Ok(())
    }
}

#[test]
fn error_of_the_check_fails_the_run() {
    let judged = Arc::new(AtomicU64::new(0));
    let options = Options { faults: FaultMix::Crashes, ..Options::default() };
    let workload = || {
        let judged = judged.clone();
        SimpleWorkload::new(|_| InMemory::new(Forgetful(0)))
            .commands(|rng| if rng.chance(0.3) { Bytes::new() } else { "x".into() })
            .check(move |answers| {
                judged.fetch_add(1, Ordering::Relaxed);
                let mut commands: Vec<_> = answers.iter().filter(|answer| answer.is_command).collect();
                commands.sort_by_key(|answer| answer.index);
                let is_rising = commands.windows(2).all(|pair| pair[0].reply < pair[1].reply);
                if is_rising { Ok(()) } else { Err("a command was not executed".into()) }
            })
    };
    let failure = run_with(1, &options, &|_| Box::new(workload())).unwrap_err();
    assert_eq!(failure.violation.invariant, Invariant::Linearizability);
    // The second call comes from the run that collects the lines.
    assert_eq!(judged.load(Ordering::Relaxed), 2);
}
