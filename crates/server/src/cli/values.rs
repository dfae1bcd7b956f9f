//! Parses values that look like options.
//!
//! The argument after KEY is the VALUE of `coracle put`, even if it looks like an option.
//! Options between KEY and VALUE are still options if a VALUE follows them: `put k --timeout 3s v`.
//! After `KEY --`, the next argument is the VALUE: `put k -- --timeout=3s`.

use std::ffi::{OsStr, OsString};

use clap::{ArgMatches, Command, Error, error::ErrorKind};
use coracle_app::internal::positional;

/// Commands whose arguments are keys and values.
const KEY_COMMANDS: [&str; 6] = ["put", "get", "del", "incr", "ttl", "watch"];

/// Parses a command line, which includes the program's name.
///
/// # Errors
/// Returns an error if the command line is invalid, or asks for help next to a key or a value.
pub(super) fn parse(command: &Command, args: &[OsString]) -> Result<ArgMatches, Error> {
    let parsed = command.clone().try_get_matches_from(args).map_err(|error| match error.kind() {
        ErrorKind::InvalidUtf8 => not_utf8(command.clone()),
        _ => error,
    });
    let Some(name_at) = positional(command, args, 1) else { return parsed };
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
