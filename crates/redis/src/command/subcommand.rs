//! Subcommands, such as `CONFIG GET`.

use bytes::Bytes;

use super::Arguments;
use crate::{
    error::{self, SHOWN_BYTES},
    resp::Reply,
};

/// A subcommand's name, its arity as in [`Spec`](super::Spec), and its arguments and summary for `HELP`.
pub(crate) type Subcommand = (&'static str, i8, &'static str, &'static str);

const HELP: Subcommand = ("HELP", 2, "", "Print this help.");

/// Checks the arity of the subcommand that `words` start with, and returns its name.
pub(super) fn find(command: &str, words: &[Bytes], subcommands: &[Subcommand]) -> Result<&'static str, Reply> {
    let word = words.first().ok_or_else(|| error::wrong_number(command))?;
    let found = subcommands.iter().chain([&HELP]).find(|(name, ..)| word.eq_ignore_ascii_case(name.as_bytes()));
    let &(name, arity, ..) = found.ok_or_else(|| error::unknown_subcommand(word, &command.to_ascii_uppercase()))?;
    let words = words.len() + 1;
    let words_min = usize::from(arity.unsigned_abs());
    if words < words_min || arity > 0 && words > words_min {
        return Err(error::wrong_number(&format!("{command}|{}", name.to_ascii_lowercase())));
    }
    Ok(name)
}

/// Consumes a subcommand, checks its arity, and returns its name.
///
/// # Errors
/// The reply that ends the command: an error, or the text for `HELP`.
pub(crate) fn parse(args: &mut Arguments<'_>, subcommands: &[Subcommand]) -> Result<&'static str, Reply> {
    let name = find(args.command, args.peek(), subcommands)?;
    args.word()?;
    if name != HELP.0 {
        return Ok(name);
    }
    let title =
        format!("{} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:", args.command.to_ascii_uppercase());
    let lines = subcommands.iter().chain([&HELP]).flat_map(|(name, _, arguments, summary)| {
        [format!("{name} {arguments}").trim_end().to_owned(), format!("    {summary}")]
    });
    Err(Reply::Array([title].into_iter().chain(lines).map(|line| Reply::Status(line.into())).collect()))
}

/// Returns the error for invalid options. `args` are the arguments before [`parse`], because Redis echoes the
/// subcommand as the client spelled it.
pub(super) fn syntax_error(args: Arguments<'_>) -> Reply {
    let word = args.peek().first().map_or(&[][..], |word| &word[..word.len().min(SHOWN_BYTES)]);
    let name = word.escape_ascii();
    let command = args.command.to_ascii_uppercase();
    Reply::error(format!("ERR unknown subcommand or wrong number of arguments for '{name}'. Try {command} HELP."))
}

/// Fails if the next word is a Redis subcommand that Coracle does not support.
pub(crate) fn refuse(args: Arguments<'_>, unsupported: &[&str]) -> Result<(), Reply> {
    let is_next = |name: &&&str| args.peek().first().is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    unsupported.iter().find(is_next).map_or(Ok(()), |name| {
        let command = args.command.to_ascii_uppercase();
        Err(Reply::refusal(format!("ERR the command '{command} {name}' is not supported by Coracle")))
    })
}
