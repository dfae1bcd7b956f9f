//! The `coracle` binary: the server and its command-line client.
//!
//! [`cli`] parses the command line and dispatches to [`serve`], which configures a node, or to one of the [`commands`].
//! The node itself and the operator commands come from `coracle-app`.

#[cfg(unix)]
mod cli;
#[cfg(unix)]
mod commands;
#[cfg(unix)]
mod serve;

use std::process::ExitCode;

#[cfg(unix)]
use coracle_app::internal::common;

#[cfg(unix)]
use crate::cli::{Cli, Command};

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
        serve::allocator::adapt_if_memory_is_tight(&args.node);
    }
    cli.run(cli::run)
}

#[cfg(not(unix))]
fn main() -> ExitCode {
    eprintln!("error: the coracle server and CLI need Linux or macOS; on Windows, run them in WSL (`wsl --install`)");
    ExitCode::FAILURE
}
