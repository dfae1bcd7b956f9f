//! Dispatches a parsed command line.

use super::{Cli, Command, config, manual};
#[cfg(feature = "tls")]
use crate::commands::certs;
use crate::{
    commands::{
        bench, demo, health, history, keys, lease, lock, members, migrate, presence, records, recovery, scan, space,
        status, top, txn, user, verify, watch,
    },
    common::exit::Outcome,
    serve,
};

/// Runs the command that the user has typed.
pub(crate) async fn run(cli: Cli) -> Outcome {
    let cluster = cli.cluster.without_https()?;
    match cli.command {
        Command::Serve(args) => {
            args.config.as_deref().map(super::sources::check_password_is_private).transpose()?;
            serve::run(&cluster, *args, reload_log_level).await.map_err(serve::explain_service)
        }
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
        Command::Lock(args) => lock::lock(&cluster, args).await,
        Command::Elect(args) => lock::elect(&cluster, args).await,
        Command::Health => health::run(&cluster).await,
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
        Command::History(args) => history::run(&cluster, args).await,
        Command::Quota(args) => space::quota(&cluster, args).await,
        Command::Defrag(args) => space::defrag(&cluster, args).await,
        Command::LogLevel(args) => members::log_level(&cluster, args).await,
        Command::Backup(args) => recovery::backup(&cluster, args).await,
        Command::Restore(args) => recovery::restore(&cluster, args).await,
        Command::Archive(command) => recovery::archive(&cluster, command).await,
        Command::Import(args) => recovery::import(&cluster, args).await,
        Command::Export(command) => migrate::export(&cluster, command).await,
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

/// Parses the options of `coracle serve` again, and applies the log level.
fn reload_log_level() -> Result<(), String> {
    match Cli::from_env().map_err(|error| error.to_string())?.command {
        Command::Serve(args) => serve::log::set_level(&args.log_level),
        _ => Ok(()),
    }
}
