//! Tests your own state machine under partitions, crashes and every other simulated fault.

use bytes::{Buf, Bytes};
use coracle_sim::{Answer, FaultMix, Options, SimpleWorkload, run_with};
use coracle_storage::{InMemory, Machine};

/// Counts commands and replies with the count.
struct Counter(u64);

impl Machine for Counter {
    fn apply(&mut self, _command: &[u8]) -> Bytes {
        self.0 += 1;
        self.save()
    }
    fn query(&self, _query: &[u8]) -> Bytes {
        self.save()
    }
    fn save(&self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_le_bytes())
    }
    fn load(&mut self, mut state: &[u8]) -> Result<(), String> {
        self.0 = state.try_get_u64_le().map_err(|error| error.to_string())?;
        Ok(())
    }
}

/// Checks that each command incremented the counter, in commit order.
fn each_is_counted(answers: &[Answer]) -> Result<(), String> {
    let commands = answers.iter().filter(|answer| answer.is_command);
    let mut counted: Vec<_> = commands.map(|answer| (answer.index, answer.reply.clone().get_u64_le())).collect();
    counted.sort();
    let is_rising = counted.windows(2).all(|pair| pair[0].1 < pair[1].1);
    if is_rising { Ok(()) } else { Err(format!("commands were lost: {counted:?}")) }
}

/// Runs ten seeds. A failure prints the last events and the command to reproduce it.
pub(crate) fn main() {
    let options = Options { faults: FaultMix::Swarm, ..Options::default() };
    for seed in 1..=10 {
        let counter = || SimpleWorkload::new(|_| InMemory::new(Counter(0))).clients(3).check(each_is_counted);
        if let Err(failure) = run_with(seed, &options, &|_| Box::new(counter())) {
            panic!("{failure}");
        }
    }
}
