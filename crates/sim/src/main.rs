//! The simulator's command-line entry point.
#![allow(clippy::print_stdout, reason = "the program prints reports to the standard output")]

mod cli;

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    cli::run(&cli::Arguments::parse())
}
