//! A node of the replicated database, with an SQL shell on standard input.

mod demo;

use std::{
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

use clap::Parser;
use coracle::{ExternalError, JoinRole, Node, StateEngine, StorageUrl, typed::TypedExternal};
use coracle_sqlite::{Database, Sqlite};

/// A replicated SQLite database.
#[derive(Parser)]
enum Command {
    /// Run a node, and execute one SQL statement per line of input. `.status` prints the node's state.
    Node(NodeOptions),
    /// Add a learner to a cluster of local processes under write load, and report memory use and elections.
    JoinUnderLoad {
        /// Database size in MiB.
        #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..))]
        mib: u32,
    },
}

#[derive(clap::Args)]
struct NodeOptions {
    /// Data directory.
    directory: PathBuf,
    /// Address for peers.
    #[arg(long, default_value = "/ip4/127.0.0.1/tcp/0")]
    address: String,
    /// Address of a cluster member. Without it, a new node bootstraps a cluster.
    #[arg(long)]
    join: Option<String>,
    /// Join without a vote.
    #[arg(long, requires = "join")]
    learner: bool,
    /// Log size in MiB at which the log is compacted.
    #[arg(long, default_value_t = 256)]
    log_mib: u32,
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Node(options) => shell(options),
        Command::JoinUnderLoad { mib } => demo::run(mib),
    };
    result.inspect_err(|error| eprintln!("error: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn start(options: NodeOptions) -> Result<Node, ExternalError> {
    let machine = TypedExternal::new(Sqlite::open(&options.directory)?).await?;
    let mut builder = Node::builder()
        .address(options.address)
        .storage_url(StorageUrl::File { path: options.directory.join("log"), state: StateEngine::Disk })
        .state_machine(machine)
        .state_machine_name("sqlite")
        .options(|node| node.replica.log_bytes_max = u64::from(options.log_mib) << 20);
    if let Some(member) = options.join {
        builder = builder.join([member]).join_role(if options.learner { JoinRole::Learner } else { JoinRole::Voter });
    }
    Ok(builder.build().await?)
}

/// Prints the node's address, and then the response to each line. A response's last line starts with `ok` or `error`.
fn shell(options: NodeOptions) -> Result<(), ExternalError> {
    let runtime = tokio::runtime::Runtime::new()?;
    let node = runtime.block_on(start(options))?;
    let (database, mut out): (Database, _) = (node.typed()?, io::stdout());
    writeln!(out, "ok: listening on {}", node.addresses()[0])?;
    for line in io::stdin().lines() {
        let response = match line?.trim() {
            "" => continue,
            ".status" => {
                let (status, installed) = (node.status(), node.measurements().snapshots_installed);
                Ok(format!(
                    "ok: {} term {} applied {} snapshots {installed}",
                    status.role, status.term, status.applied_index
                ))
            }
            sql => runtime.block_on(execute(&database, sql)),
        };
        writeln!(out, "{}", response.unwrap_or_else(|error| format!("error: {error}")))?;
    }
    runtime.block_on(node.shutdown());
    Ok(())
}

async fn execute(database: &Database, sql: &str) -> Result<String, ExternalError> {
    let is_query = sql.get(..6).is_some_and(|verb| verb.eq_ignore_ascii_case("select"));
    let outcome = if is_query {
        database.query(sql.into()).await??
    } else {
        database.propose(vec![sql.into()]).await??.remove(0)
    };
    let rows = outcome.rows.iter().map(|row| row.iter().map(ToString::to_string).collect::<Vec<_>>().join("|") + "\n");
    Ok(format!("{}ok: {} changed", rows.collect::<String>(), outcome.changes))
}
