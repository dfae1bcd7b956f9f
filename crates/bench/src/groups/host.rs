//! One of the three processes of the scale benchmark. It answers each line on its standard input with one line.

use std::{error::Error, fs, io, path::PathBuf, time::Duration};

use coracle::{GroupBuilder, Groups, Node};
use cpu_time::ProcessTime;
use tokio::{runtime::Runtime, task::JoinSet};

/// Number of groups that are written to at a time.
const CONCURRENCY: usize = 512;
/// Longest wait for one group.
const TIMEOUT: Duration = Duration::from_secs(120);

type Failure = Box<dyn Error + Send + Sync>;

/// Options of a process.
#[derive(Debug, clap::Args)]
pub struct Options {
    address: String,
    dir: PathBuf,
    groups: u64,
}

/// Prints the process's address, and then serves commands until its input ends.
///
/// # Errors
/// If a command fails.
pub fn run(options: Options) -> io::Result<()> {
    serve(options).map_err(io::Error::other)
}

fn serve(Options { address, dir, groups: count }: Options) -> Result<(), Failure> {
    let runtime = Runtime::new()?;
    let builder = Groups::builder().address(address).storage(format!("file:{}", dir.display()));
    let groups = &runtime.block_on(builder.balance_leaders(true).open())?;
    println!("{}", groups.addresses()[0]);
    for line in io::stdin().lines() {
        let line = line?;
        let mut words = line.split(' ');
        match words.next() {
            Some("start") => {
                let peers: Vec<&str> = words.collect();
                let start = |number| start(groups.group(number).peers(&peers).keep_running());
                runtime.block_on(for_each(count, usize::MAX, start))?;
                println!();
            }
            Some("write") => {
                runtime.block_on(for_each(count, CONCURRENCY, |number| write(groups.get(number))))?;
                println!();
            }
            Some("census") => {
                let nodes: Vec<Node> = (1..=count).filter_map(|number| groups.get(number)).collect();
                let led = nodes.iter().filter(|node| node.group().raft_status().leader == Some(node.id())).count();
                let awake = nodes.iter().filter(|node| !node.group().is_hibernating()).count();
                let terms: u64 = nodes.iter().map(|node| node.group().raft_status().term.0).sum();
                println!("{led} {awake} {terms}");
            }
            Some("usage") => println!("{} {}", ProcessTime::now().as_duration().as_micros(), resident_kib()?),
            _ => return Err(format!("unknown command {line:?}").into()),
        }
    }
    Ok(())
}

/// Runs `work` for the groups 1 to `count`.
async fn for_each<T, E, F>(count: u64, concurrency: usize, work: impl Fn(u64) -> F) -> Result<(), Failure>
where
    F: Future<Output = Result<T, E>> + Send + 'static,
    T: Send + 'static,
    E: Into<Failure> + Send + 'static,
{
    let (mut numbers, mut running) = (1..=count, JoinSet::new());
    loop {
        for number in numbers.by_ref().take(concurrency - running.len()) {
            running.spawn(work(number));
        }
        let Some(done) = running.join_next().await else { return Ok(()) };
        done?.map_err(Into::into)?;
    }
}

/// Starts a group and waits for its leader.
async fn start(group: GroupBuilder) -> Result<(), Failure> {
    let leader = group.start().await?.wait_for_leader(TIMEOUT).await;
    leader.map(drop).ok_or_else(|| "a group has no leader".into())
}

/// Writes to a group. It keeps trying, so that a slow failover shows as a figure rather than as an error.
async fn write(node: Option<Node>) -> Result<(), Failure> {
    let db = node.ok_or("a group has stopped")?.db();
    let writing = async { while db.put("key", [b'x'; 100]).await.is_err() {} };
    Ok(tokio::time::timeout(TIMEOUT, writing).await?)
}

fn resident_kib() -> Result<u64, Failure> {
    let status = fs::read_to_string("/proc/self/status")?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
    Ok(resident.ok_or("/proc/self/status has no VmRSS")?.parse()?)
}
