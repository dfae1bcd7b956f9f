//! Subcommands, such as `CONFIG GET`.

use crate::{command::Arguments, error, resp::Reply};

/// A subcommand's name, its arity as in [`Spec`](crate::command::Spec), and its arguments and summary for `HELP`.
pub(super) type Subcommand = (&'static str, i8, &'static str, &'static str);

/// Consumes a subcommand, checks its number of arguments, and returns its name.
///
/// # Errors
/// The reply that ends the command: an error, or the text for `HELP`.
pub(super) fn parse(args: &mut Arguments<'_>, subcommands: &[Subcommand]) -> Result<&'static str, Reply> {
    let (word, command) = (args.word()?, args.command.to_ascii_uppercase());
    let all = || subcommands.iter().chain([&("HELP", 2, "", "Print this help.")]);
    let found = all().find(|(name, ..)| word.eq_ignore_ascii_case(name.as_bytes()));
    let &(name, arity, ..) = found.ok_or_else(|| error::unknown_subcommand(word, &command))?;
    let (words, words_min) = (args.len() + 2, usize::from(arity.unsigned_abs()));
    if words < words_min || arity > 0 && words > words_min {
        return Err(error::wrong_number(&format!("{}|{}", args.command, name.to_ascii_lowercase())));
    }
    if name != "HELP" {
        return Ok(name);
    }
    let title = format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let lines = all().flat_map(|(name, _, arguments, summary)| {
        [format!("{name} {arguments}").trim_end().to_owned(), format!("    {summary}")]
    });
    Err(Reply::Array([title].into_iter().chain(lines).map(|line| Reply::Status(line.into())).collect()))
}

/// Returns the error for a subcommand that Redis has and Coracle lacks, if it comes next.
pub(super) fn refuse(args: Arguments<'_>, unsupported: &[&str]) -> Result<(), Reply> {
    let is_next = |name: &&&str| args.peek().first().is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    unsupported.iter().find(is_next).map_or(Ok(()), |name| {
        let command = args.command.to_ascii_uppercase();
        Err(Reply::refusal(format!("ERR the command '{command} {name}' is not supported by Coracle")))
    })
}

/// Returns a map with fixed keys.
pub(super) fn map(fields: impl IntoIterator<Item = (&'static str, Reply)>) -> Reply {
    Reply::Map(fields.into_iter().map(|(name, value)| (Reply::Bulk(name.into()), value)).collect())
}
