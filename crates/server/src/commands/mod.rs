//! The commands, except `coracle serve`: each module has the options and the code of one command, or of a few.

pub(crate) mod bench;
#[cfg(feature = "tls")]
pub(crate) mod certs;
mod compat;
pub(crate) mod config;
pub(crate) mod demo;
mod encoding;
pub(crate) mod keys;
mod latency;
pub(crate) mod lease;
pub(crate) mod manual;
pub(crate) mod members;
mod output;
pub(crate) mod presence;
mod progress;
pub(crate) mod records;
pub(crate) mod recovery;
pub(crate) mod scan;
pub(crate) mod space;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod txn;
pub(crate) mod user;
pub(crate) mod verify;
pub(crate) mod watch;

use crate::{
    cli::{Cli, Command},
    exit::Outcome,
    serve,
};

/// Runs the command that the user has typed.
pub(crate) async fn run(cli: Cli) -> Outcome {
    let cluster = cli.cluster;
    match cli.command {
        Command::Serve(args) => serve::run(&cluster, *args).await.map_err(serve::explain_service),
        Command::Put(args) => keys::put(&cluster, args).await,
        Command::Get(args) => keys::get(&cluster, args).await,
        Command::Del(args) => keys::del(&cluster, args).await,
        Command::Incr(args) => keys::incr(&cluster, args).await,
        Command::Scan(args) => scan::run(&cluster, args).await,
        Command::Dump(args) => records::dump(&cluster, args).await,
        Command::Load(args) => records::load(&cluster, args).await,
        Command::Clear(args) => keys::clear(&cluster, args).await,
        Command::Count(args) => keys::count(&cluster, args).await,
        Command::Ttl(args) => keys::ttl(&cluster, args).await,
        Command::Watch(args) => watch::run(&cluster, args).await,
        Command::Txn(args) => txn::run(&cluster, args).await,
        Command::Lease(command) => lease::run(&cluster, command).await,
        Command::Presence(command) => presence::run(&cluster, command).await,
        Command::User(command) => user::run(&cluster, command).await,
        Command::Status => status::run(&cluster).await,
        Command::Top => top::run(&cluster).await,
        Command::Verify(args) => verify::run(&cluster, args).await,
        Command::Bootstrap(args) => members::bootstrap(&cluster, args).await,
        Command::Members => members::members(&cluster).await,
        Command::Join(args) => members::join(&cluster, args).await,
        Command::Leave(args) => members::leave(&cluster, args).await,
        Command::Transfer(args) => members::transfer(&cluster, args).await,
        Command::Weaken(args) => members::weaken(&cluster, args).await,
        Command::Snapshot(args) => members::snapshot(&cluster, args).await,
        Command::Quota(args) => space::quota(&cluster, args).await,
        Command::Defrag(args) => space::defrag(&cluster, args).await,
        Command::LogLevel(args) => members::log_level(&cluster, args).await,
        Command::Backup(args) => recovery::backup(&cluster, args).await,
        Command::Restore(args) => recovery::restore(&cluster, args).await,
        Command::Recover(args) => recovery::recover(&cluster, args).await,
        Command::Doctor(args) => recovery::doctor(&cluster, &args),
        Command::Config => config::run(&cluster),
        #[cfg(feature = "tls")]
        Command::Certs(args) => certs::run(&cluster, &args),
        Command::Bench(args) => bench::run(&cluster, args).await,
        Command::Demo(demo::Demo::Words(args)) => demo::words(&cluster, args).await,
        Command::Completions(args) => manual::completions(&cluster, &args),
        Command::Man(args) => manual::pages(&cluster, &args),
    }
}
