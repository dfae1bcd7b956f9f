//! Parses values that look like options.
//!
//! The argument after KEY is the VALUE of `coracle put`, even if it looks like an option.
//! Options between KEY and VALUE are still options if a VALUE follows them: `put k --timeout 3s v`.
//! After `KEY --`, the next argument is the VALUE: `put k -- --timeout=3s`.

use std::{
    env,
    ffi::{OsStr, OsString},
};

use clap::{Arg, ArgMatches, Command, CommandFactory, Error, error::ErrorKind};

use super::{Cli, groups::group_commands};

/// Commands whose arguments are keys and values.
const KEY_COMMANDS: [&str; 6] = ["put", "get", "del", "incr", "ttl", "watch"];

/// Parses a command line, which includes the program's name.
///
/// # Errors
/// Returns an error if the command line is invalid, or asks for help next to a key or a value.
pub(super) fn parse(args: &[OsString]) -> Result<ArgMatches, Error> {
    let mut command = ignore_empty_variables(Cli::command());
    // Adds the global options to the subcommands.
    command.build();
    let command = group_commands(command);
    let parsed = command.clone().try_get_matches_from(args).map_err(|error| match error.kind() {
        ErrorKind::InvalidUtf8 => not_utf8(command.clone()),
        _ => error,
    });
    let Some(name_at) = positional(&command, args, 1) else { return parsed };
    let Some(name) = KEY_COMMANDS.into_iter().find(|name| args[name_at] == **name) else { return parsed };
    let Some(subcommand) = command.find_subcommand(name) else { return parsed };
    let parsed = parsed.map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp if args.len() > name_at + 2 => help_is_ambiguous(subcommand.clone()),
        _ => error,
    });
    let key_at = positional(subcommand, args, name_at + 1).filter(|_| name == "put");
    let Some(literal) = key_at.and_then(|key_at| with_literal_value(args, key_at)) else { return parsed };
    parsed.or_else(|error| command.clone().try_get_matches_from(literal).map_err(|_| error))
}

/// Treats empty environment variables as unset. Environment files often contain them.
fn ignore_empty_variables(command: Command) -> Command {
    let ignore = |arg: Arg| {
        let is_empty = arg.get_env().and_then(env::var_os).is_some_and(|value| value.is_empty());
        if is_empty { arg.env(None::<&'static str>) } else { arg }
    };
    command.mut_args(ignore).mut_subcommands(ignore_empty_variables)
}

/// Returns the subcommand's index in `args`.
pub(super) fn command_at(args: &[OsString]) -> Option<usize> {
    positional(&Cli::command(), args, 1)
}

/// Returns the first positional argument's index, starting at `at`. Returns `None` if `--` comes before it.
fn positional(command: &Command, args: &[OsString], mut at: usize) -> Option<usize> {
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

/// Returns the command line with `-- KEY VALUE` at its end, if VALUE looks like an option.
fn with_literal_value(args: &[OsString], key_at: usize) -> Option<Vec<OsString>> {
    let (key, after) = args[key_at..].split_first()?;
    let (value, rest) = match after {
        [end, value, rest @ ..] if end == "--" => (value, rest),
        [value, rest @ ..] if value.as_encoded_bytes().starts_with(b"-") => (value, rest),
        _ => return None,
    };
    let options = args[..key_at].iter().chain(rest);
    let end = [OsStr::new("--"), key, value];
    Some(options.cloned().chain(end.map(OsStr::to_owned)).collect())
}

fn not_utf8(mut command: Command) -> Error {
    let text = r"an argument is not valid UTF-8; to use arbitrary bytes in a key or value, write them as \xNN and pass --escaped";
    command.error(ErrorKind::InvalidUtf8, text)
}

fn help_is_ambiguous(mut command: Command) -> Error {
    let text = format!(
        "--help is ambiguous next to other arguments; run `coracle {0} --help` for help, or `coracle {0} -- …` to treat everything after -- as keys and values",
        command.get_name()
    );
    command.error(ErrorKind::ArgumentConflict, text)
}
