//! Starts the program that the user has named after `--`.

use std::{
    ffi::OsString,
    process::{Child, Command},
};

use crate::common::exit::{Failure, Outcome};

/// Builds a command from a program and its arguments, or returns `None` if `words` is empty. No shell is involved.
pub(super) fn command(words: &[OsString]) -> Option<Command> {
    let (program, arguments) = words.split_first()?;
    let mut command = Command::new(program);
    command.args(arguments);
    Some(command)
}

pub(super) fn start(command: &mut Command) -> Outcome<Child> {
    command
        .spawn()
        .map_err(|error| Failure::io(format_args!("could not run {}", command.get_program().display()), &error))
}
