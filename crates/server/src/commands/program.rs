//! Starts the program that the user has named after `--`.

use std::{
    ffi::OsString,
    process::{Child, Command},
};

use crate::common::exit::{Failure, Outcome};

/// Returns the command for a program and its arguments, unless there are no words. No shell interprets them.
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
