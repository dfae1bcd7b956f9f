//! The `coracle` binary: runs a node of a cluster, and reads, changes and manages a cluster.
//!
//! [`cli`] parses the command line, and [`commands::run`] runs the command. [`serve::run`] starts a node and its ports.
//!
//! Places for new features:
//! - a command: a file in [`commands`], with its options, and a line in [`cli::Command`] and in [`commands::run`]
//! - an option of a node: [`serve::args`]
//! - a call for clients and operators: [`api`], and [`node`] if it is about the node
//! - a metric, or a part of the dashboard: [`http`]

// Command line.
mod cli;
mod commands;
mod connect;
mod input;

// Node.
mod access;
mod api;
mod http;
mod log;
mod node;
mod port;
mod redis;
mod serve;

// Both.
mod exit;
mod node_state;
mod out;
mod quote;
mod rates;
mod runtime;
mod secrets;
mod shutdown;
mod text;

use std::process::ExitCode;

use crate::{
    cli::{Cli, Command},
    exit::Failure,
};

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let cli = Cli::from_env().unwrap_or_else(|error| error.exit());
    serve::open_files::raise_limit();
    let threads = if let Command::Serve(args) = &cli.command { Some(serve::threads(args)) } else { None };
    let outcome = match runtime::block_on(threads, commands::run(cli)) {
        Ok(outcome) => outcome,
        Err(error) => Err(Failure::io("could not start the runtime", &error)),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}
