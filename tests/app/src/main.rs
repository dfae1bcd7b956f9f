//! Two applications in one binary, which is `tally` if it is started under that name, and `notes` otherwise.

mod notes;
mod tally;

use std::{env, process::ExitCode};

fn main() -> ExitCode {
    if env::args().next().is_some_and(|name| name == "tally") { tally::run() } else { notes::run() }
}
