//! Thousands of key-value groups on three processes, with file storage, TCP and the default timeouts: their idle cost,
//! the failover after a process is killed, and the spread of leaders after it returns.

use std::{
    io::{self, BufRead, BufReader, Lines, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use crate::machine;

/// Time for which the idle cost is measured, and for which the leaders have to stay.
const IDLE_TIME: Duration = Duration::from_secs(20);
/// Longest wait for the groups to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the benchmark and prints a table, one row at a time.
pub(super) fn run(groups: usize, dir: &Path) -> io::Result<()> {
    let dir = tempfile::tempdir_in(dir)?;
    let spawn = |at: usize| Host::spawn("/ip4/127.0.0.1/tcp/0", dir.path().join(at.to_string()), groups);
    let mut hosts = (0..3).map(spawn).collect::<io::Result<Vec<_>>>()?;
    let start = hosts.iter().fold("start".to_owned(), |start, host| format!("{start} {}", host.address));
    println!("{groups} key-value groups on three processes, file storage, TCP. {}.\n", machine::describe());
    println!("| Measurement | Result |\n|---|---|");

    let began = Instant::now();
    ask_all(&mut hosts, &start)?;
    println!("| Create all groups at once, until each has a leader | {:.1} s |", began.elapsed().as_secs_f64());
    ask_all(&mut hosts[..1], "write")?;
    println!("| Create all groups, and write to each | {:.1} s |", began.elapsed().as_secs_f64());
    let settled = settle(&mut hosts, |census| census.is_even(groups) && census.awake == 0)?;
    measure_idle(&mut hosts, groups)?;

    let (killed, began) = (hosts.remove(2), Instant::now());
    let (address, path) = (killed.address.clone(), killed.dir.clone());
    drop(killed);
    ask_all(&mut hosts[..1], "write")?;
    let (led, seconds) = (settled.led[2], began.elapsed().as_secs_f64());
    println!("| Kill the leader of {led} groups, and write to every group | {seconds:.1} s |");
    settle(&mut hosts, |census| census.awake == 0)?;

    let began = Instant::now();
    hosts.push(Host::spawn(&address, path, groups)?);
    ask_all(&mut hosts[2..], &start)?;
    println!("| Restart that process with all its groups | {:.1} s |", began.elapsed().as_secs_f64());
    settle(&mut hosts, |census| census.is_even(groups))?;
    println!("| Leaders within 10 % of even, from the restart | {:.1} s |", began.elapsed().as_secs_f64());
    settle(&mut hosts, |census| census.awake == 0)?;
    sleep(IDLE_TIME / 4);
    let settled = Census::take(&mut hosts)?;
    measure_idle(&mut hosts, groups)?;
    let last = Census::take(&mut hosts)?;
    println!("| Leaders per process | {} |", join(last.led.iter().map(u64::to_string)));
    println!("| Elections in the last {} s | {} |", IDLE_TIME.as_secs(), last.terms - settled.terms);
    Ok(())
}

fn measure_idle(hosts: &mut [Host], groups: usize) -> io::Result<()> {
    let (before, began) = (ask_all(hosts, "usage")?, Instant::now());
    sleep(IDLE_TIME);
    let (after, micros) = (ask_all(hosts, "usage")?, began.elapsed().as_micros() as f64);
    let cpu = before.iter().zip(&after).map(|(before, after)| (after[0] - before[0]) as f64 * 100.0 / micros);
    println!("| Idle CPU per process, share of one core | {} % |", join(cpu.map(|cpu| format!("{cpu:.1}"))));
    let memory = after.iter().map(|usage| format!("{:.0}", usage[1] as f64 / groups as f64));
    println!("| Resident memory per process, divided by the groups | {} KiB |", join(memory));
    Ok(())
}

fn join(texts: impl Iterator<Item = String>) -> String {
    texts.collect::<Vec<_>>().join(", ")
}

struct Census {
    /// Number of groups that each process leads.
    led: Vec<u64>,
    /// Number of replicas that do not hibernate.
    awake: u64,
    /// Sum of the first process's terms.
    terms: u64,
}

impl Census {
    fn take(hosts: &mut [Host]) -> io::Result<Census> {
        let answers = ask_all(hosts, "census")?;
        let led = answers.iter().map(|answer| answer[0]).collect();
        Ok(Census { led, awake: answers.iter().map(|answer| answer[1]).sum(), terms: answers[0][2] })
    }

    /// Returns whether each process leads within 10 % of its share. With few groups, it may be off by one.
    fn is_even(&self, groups: usize) -> bool {
        let share = groups as f64 / self.led.len() as f64;
        self.led.iter().all(|led| (*led as f64 - share).abs() <= (share / 10.0).max(1.0))
    }
}

fn settle(hosts: &mut [Host], is_settled: impl Fn(&Census) -> bool) -> io::Result<Census> {
    let began = Instant::now();
    loop {
        let census = Census::take(hosts)?;
        if is_settled(&census) {
            return Ok(census);
        }
        if began.elapsed() > SETTLE_TIMEOUT {
            let (led, awake) = (join(census.led.iter().map(u64::to_string)), census.awake);
            return Err(io::Error::other(format!("the groups do not settle: leaders {led}; {awake} replicas awake")));
        }
        sleep(Duration::from_millis(250));
    }
}

/// Sends a command to all processes at once, and returns the numbers in their answers.
fn ask_all(hosts: &mut [Host], command: &str) -> io::Result<Vec<Vec<u64>>> {
    hosts.iter_mut().try_for_each(|host| writeln!(host.input, "{command}"))?;
    let numbers = |line: String| line.split_whitespace().map(|word| word.parse().map_err(io::Error::other)).collect();
    hosts.iter_mut().map(|host| numbers(host.read_line()?)).collect()
}

/// A child process, which is killed on drop.
struct Host {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    address: String,
    dir: PathBuf,
}

impl Host {
    fn spawn(address: &str, dir: PathBuf, groups: usize) -> io::Result<Host> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["groups-host", address]).arg(&dir).arg(groups.to_string());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (input, output) = child.stdin.take().zip(child.stdout.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        let mut host = Host { child, input, output: BufReader::new(output).lines(), address: String::new(), dir };
        host.address = host.read_line()?;
        Ok(host)
    }

    fn read_line(&mut self) -> io::Result<String> {
        self.output.next().unwrap_or_else(|| Err(io::Error::other("a process has ended")))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_even_spread_is_within_a_tenth_of_each_share() {
        let is_even = |led: [u64; 3], groups| Census { led: led.into(), awake: 0, terms: 0 }.is_even(groups);
        assert!(is_even([900, 1000, 1100], 3000) && is_even([1, 1, 2], 4));
        assert!(!is_even([899, 1050, 1051], 3000) && !is_even([0, 0, 0], 30));
    }
}
