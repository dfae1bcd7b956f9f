//! Makes the help and the usage errors name the running program.

use clap::{Arg, Command, Error, builder::StyledStr};

use crate::common::program;

/// Renames the program in the help of a command and all its subcommands.
pub(super) fn rename(command: Command) -> Command {
    if program::machine().is_none() {
        return command;
    }
    let about = renamed(command.get_about());
    let long_about = renamed(command.get_long_about());
    let after_help = renamed(command.get_after_help());
    command.about(about).long_about(long_about).after_help(after_help).mut_args(rename_option).mut_subcommands(rename)
}

fn rename_option(option: Arg) -> Arg {
    let help = renamed(option.get_help());
    let long_help = renamed(option.get_long_help());
    option.help(help).long_help(long_help)
}

fn renamed(text: Option<&StyledStr>) -> clap::builder::Resettable<StyledStr> {
    text.map(|text| program::rename_help(&text.to_string()).into()).into()
}

/// Renames the program in a parser's reason.
pub(super) fn rename_error(error: Error) -> Error {
    let text = error.to_string();
    let renamed = program::rename(&text);
    if renamed == text { error } else { Error::raw(error.kind(), renamed.strip_prefix("error: ").unwrap_or(&renamed)) }
}
