//! The `coracle` binary: the server and its command-line client.
//!
//! [`cli`] parses the command line and dispatches to [`serve`], which runs a node, or to one of the [`commands`].
//! Imports only point down, in the order `cli`, `serve`, `commands`, [`common`].

#[cfg(unix)]
mod cli;
#[cfg(unix)]
mod commands;
#[cfg(unix)]
mod common;
#[cfg(unix)]
mod serve;

use std::process::ExitCode;

#[cfg(unix)]
use crate::{
    cli::{Cli, Command},
    common::{exit::Failure, runtime, stderr},
};

#[cfg(all(unix, feature = "mimalloc"))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[cfg(unix)]
fn main() -> ExitCode {
    if let Some(code) = commands::keeper::run_if_requested() {
        return code;
    }
    let cli = Cli::from_env().unwrap_or_else(|error| error.exit());
    if let Command::Serve(args) = &cli.command {
        serve::allocator::adapt_if_memory_is_tight(args);
    }
    serve::open_files::raise_limit();
    let threads = if let Command::Serve(args) = &cli.command { Some(serve::threads(args)) } else { None };
    let is_json = cli.cluster.json;
    let outcome = match runtime::block_on(threads, cli::run(cli)) {
        Ok(outcome) => outcome,
        Err(error) => Err(Failure::io("could not start the runtime", &error)),
    };
    let code = match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(is_json),
    };
    stderr::flush();
    code
}

#[cfg(not(unix))]
fn main() -> ExitCode {
    eprintln!("error: the coracle server and CLI need Linux or macOS; on Windows, run them in WSL (`wsl --install`)");
    ExitCode::FAILURE
}
