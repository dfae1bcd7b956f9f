//! The arguments of `coracle serve` as the user typed them, from which errors build corrected commands.

use std::{
    ffi::{OsStr, OsString},
    fmt,
    os::unix::ffi::OsStrExt,
};

use clap::{Arg, ArgAction};
use coracle::StorageUrl;

use crate::common::quote::quote;

/// The positional argument's ID.
const ADDRESSES: &str = "addresses";
/// The config file option's ID.
pub(crate) const CONFIG: &str = "config";
/// IDs for the options that select how to bootstrap or join. They conflict with each other, so only one source's values
/// apply.
pub(crate) const WAYS: [&str; 6] = ["peers", "join", "learner", "standby", "discover", "bootstrap_expect"];

/// Returns an option's key in the config file.
pub(crate) fn key(option: &Arg) -> &str {
    option.get_long().unwrap_or(ADDRESSES)
}

/// An option with its value, as command-line arguments.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Setting {
    pub(crate) id: String,
    /// The arguments to pass to clap. A disabled switch and an empty list have none.
    pub(crate) args: Vec<OsString>,
    /// The arguments on the command line; empty for the other sources.
    typed: Vec<OsString>,
}

impl Setting {
    /// Creates the setting of an option with these values. Returns `None` if all of them are empty.
    pub(crate) fn new(option: &Arg, values: Vec<OsString>) -> Result<Option<Setting>, &'static str> {
        let is_list = matches!(option.get_action(), ArgAction::Append);
        let parts = |value: OsString| match value.to_str() {
            Some(text) if is_list => text.split(',').map(|part| OsString::from(part.trim())).collect::<Vec<_>>(),
            _ => vec![value],
        };
        let values: Vec<OsString> = values.into_iter().flat_map(parts).filter(|value| !value.is_empty()).collect();
        let argument = |value: &OsString| {
            let Some(name) = option.get_long() else { return value.clone() };
            let mut argument = OsString::from(format!("--{name}="));
            argument.push(value);
            argument
        };
        let args = match &values[..] {
            [] => return Ok(None),
            [_, _, ..] if !is_list => return Err("expected a single value"),
            [value] if !option.get_action().takes_values() => match value.to_str() {
                Some("true") => vec![format!("--{}", key(option)).into()],
                Some("false") => Vec::new(),
                _ => return Err("expected true or false"),
            },
            values => values.iter().map(argument).collect(),
        };
        Ok(Some(Setting { id: option.get_id().to_string(), args, typed: Vec::new() }))
    }

    pub(crate) fn is_way(&self) -> bool {
        WAYS.contains(&&self.id[..])
    }
}

/// Arguments of `coracle serve` as the user has written them.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Written(pub(crate) Vec<Setting>);

/// Omits the storage password.
impl fmt::Debug for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.command(&[], &[]))
    }
}

impl Written {
    pub(crate) fn parse(options: &[Arg], args: &[OsString]) -> Written {
        let mut settings = Vec::new();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            if arg == "--" {
                let addresses: Vec<OsString> = args.cloned().collect();
                settings.push(Setting { id: ADDRESSES.to_owned(), args: addresses.clone(), typed: addresses });
                break;
            }
            let text = arg.to_string_lossy();
            let (name, value) = match text.strip_prefix("--").map(|option| option.split_once('=').ok_or(option)) {
                None => (None, None),
                Some(Err(name)) => (Some(name), None),
                Some(Ok((name, value))) => (Some(name), Some(value)),
            };
            let option = options.iter().find(|option| !option.is_positional() && Some(key(option)) == name);
            let id = option.map_or(name.unwrap_or(ADDRESSES), |option| option.get_id().as_str());
            let mut typed = vec![arg.clone()];
            if value.is_none() && option.is_some_and(|option| option.get_action().takes_values()) {
                typed.extend(args.next().cloned());
            }
            let overriding = option.zip(value).and_then(|(option, value)| Written::overriding(option, value));
            let args = overriding.unwrap_or_else(|| typed.clone());
            settings.push(Setting { id: id.to_owned(), args, typed });
        }
        Written(settings)
    }

    /// Returns the arguments for a switch with a value, or for an empty list. The clap definition accepts neither; they
    /// only override the other sources.
    fn overriding(option: &Arg, value: &str) -> Option<Vec<OsString>> {
        let is_overriding = match option.get_action() {
            ArgAction::Append => value.is_empty(),
            action => !action.takes_values() && !value.is_empty(),
        };
        let setting = is_overriding.then(|| Setting::new(option, vec![value.into()]).ok())??;
        Some(setting.map(|setting| setting.args).unwrap_or_default())
    }

    /// Returns the config file's name.
    pub(crate) fn config(&self) -> Option<OsString> {
        let config = self.0.iter().rfind(|setting| setting.id == CONFIG)?;
        match &config.args[..] {
            [argument] => Some(OsStr::from_bytes(argument.as_bytes().strip_prefix(b"--config=")?).to_owned()),
            [_, value] => Some(value.clone()),
            _ => None,
        }
    }

    /// Returns a command that starts the node without the options in `without`, and with `added`. It omits any storage
    /// password, because errors also reach logs.
    pub(crate) fn command(&self, without: &[&str], added: &[&str]) -> String {
        let kept = self.0.iter().filter(|setting| !without.contains(&&setting.id[..]));
        let kept = kept.flat_map(|setting| &setting.typed).map(|arg| quote(&without_login(&arg.to_string_lossy())));
        let words = ["coracle", "serve"].map(str::to_owned).into_iter().chain(kept);
        words.chain(added.iter().map(|arg| quote(arg))).collect::<Vec<_>>().join(" ")
    }
}

/// Strips the credentials from a storage URL in an argument.
fn without_login(argument: &str) -> String {
    let value = argument.strip_prefix("--storage=").unwrap_or(argument);
    let option = &argument[..argument.len() - value.len()];
    match value.parse::<StorageUrl>() {
        Ok(url) if url.engine() == "redis" => format!("{option}{url}"),
        _ => argument.to_owned(),
    }
}
