//! The `coracle` binary: runs a node of a cluster, and reads, changes and manages a cluster.
//!
//! [`cli`] parses the command line, and [`commands::run`] runs the command. [`serve::run`] starts a node and its ports.

// Command line.
mod cli;
mod commands;
mod connect;
mod input;

// Node.
mod log;
mod serve;

// Both.
mod exit;
mod out;
mod quote;
mod runtime;
mod secrets;
mod shutdown;
mod text;

use std::process::ExitCode;

use coracle_service::internal::{node_state, rates};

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
