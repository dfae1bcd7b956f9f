//! Dispatches a parsed command line.

use super::{Cli, Command};
use crate::{
    commands::{
        bench, demo, history, keys, lease, lock, migrate, presence, records, recovery, scan, txn, verify, watch,
    },
    common::{connect::ClusterArgs, exit::Outcome},
    serve::ServerArgs,
};

/// Runs the command that the user has typed.
pub(crate) async fn run(cluster: &ClusterArgs, command: Command) -> Outcome {
    match command {
        Command::Serve(args) => {
            let ServerArgs { node, protocols } = *args;
            let extension = protocols.extension(&node)?;
            Cli::serve(cluster, node, extension).await
        }
        Command::Operator(command) => command.run(cluster, Cli::definition).await,
        Command::Put(args) => keys::put(cluster, args).await,
        Command::Get(args) => keys::get(cluster, args).await,
        Command::Del(args) => keys::del(cluster, args).await,
        Command::Incr(args) => keys::incr(cluster, args).await,
        Command::Scan(args) => scan::run(cluster, args).await,
        Command::Dump(args) => records::dump(cluster, args).await,
        Command::Load(args) => records::load(cluster, args).await,
        Command::Clear(args) => keys::clear(cluster, args).await,
        Command::Count(args) => keys::count(cluster, args).await,
        Command::Ttl(args) => keys::ttl(cluster, args).await,
        Command::Watch(args) => watch::run(cluster, args).await,
        Command::Txn(args) => txn::run(cluster, args).await,
        Command::Lease(command) => lease::run(cluster, command).await,
        Command::Lock(args) => lock::lock(cluster, args).await,
        Command::Elect(args) => lock::elect(cluster, args).await,
        Command::Presence(command) => presence::run(cluster, command).await,
        Command::Verify(args) => verify::run(cluster, args).await,
        Command::History(args) => history::run(cluster, args).await,
        Command::Restore(args) => recovery::restore(cluster, args).await,
        Command::Import(args) => recovery::import(cluster, args).await,
        Command::Export(command) => migrate::export(cluster, command).await,
        Command::Recover(args) => recovery::recover(cluster, args).await,
        Command::Bench(args) => bench::run(cluster, args).await,
        Command::Demo(demo::Demo::Words(args)) => demo::words(cluster, args).await,
    }
}
