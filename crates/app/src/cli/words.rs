//! Finds a command and its positional arguments before the command line is parsed.

use std::ffi::{OsStr, OsString};

use clap::Command;

/// Returns the first positional argument's index, starting at `at`. Returns `None` if `--` comes before it.
pub fn positional(command: &Command, args: &[OsString], mut at: usize) -> Option<usize> {
    loop {
        let arg = args.get(at)?.as_encoded_bytes();
        match arg {
            b"--" => return None,
            b"-" => return Some(at),
            [b'-', ..] => at += if takes_value(command, &args[at]) { 2 } else { 1 },
            _ => return Some(at),
        }
    }
}

fn takes_value(command: &Command, option: &OsStr) -> bool {
    let name = option.to_str().and_then(|option| option.strip_prefix("--"));
    let mut known = command.get_arguments();
    known.any(|arg| arg.get_long().is_some() && arg.get_long() == name && arg.get_action().takes_values())
}
