//! `coracle serve` options from environment variables and the config file.
//!
//! They are converted to command-line arguments, so that every option is defined only once.

use std::{ffi::OsString, fs, io, os::unix::fs::PermissionsExt, path::Path};

use clap::{
    Arg, Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};
use toml::{Table, Value};

use crate::{
    common::{
        exit::{Code, Failure, Outcome},
        secrets::hide_logins,
    },
    serve::written::{CONFIG, Setting, Written, key},
};

/// Looks up an environment variable.
pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// Returns the `coracle serve` options that a config file may set.
pub(super) fn options_in_files(definition: &Command) -> Vec<Arg> {
    let mut options = options(definition);
    options.retain(|option| option.get_id() != CONFIG);
    options
}

fn options(definition: &Command) -> Vec<Arg> {
    definition.find_subcommand("serve").into_iter().flat_map(Command::get_arguments).cloned().collect()
}

/// Redacts anything that may be a credential from an error about `args`, because errors also reach logs. Keeps the
/// reason.
pub(super) fn hide_login(mut error: Error, args: &[OsString]) -> Error {
    if let Some(ContextValue::String(value)) = error.get(ContextKind::InvalidValue)
        && (value.starts_with("redis") || value.contains('@') || value.contains("password="))
    {
        error.insert(ContextKind::InvalidValue, ContextValue::String("…".to_owned()));
    }
    // Unexpected arguments, tips and the parsers' reasons quote the input, too.
    let text = error.to_string();
    let hidden = hide_logins(&text, args.iter().cloned());
    if hidden == text { error } else { Error::raw(error.kind(), hidden.strip_prefix("error: ").unwrap_or(&hidden)) }
}

/// Options from all sources.
pub(super) struct Sources {
    pub(super) written: Written,
    /// Settings that are not on the command line, each with its source.
    others: Vec<(Setting, String)>,
    /// The config file's name.
    file: Option<OsString>,
}

impl Sources {
    /// Reads the arguments after `serve`, the environment and the file.
    pub(super) fn read(definition: &Command, args: &[OsString], variables: Variables<'_>) -> Result<Sources, Error> {
        let options = options(definition);
        let mut sources = Sources { written: Written::parse(&options, args), others: Vec::new(), file: None };
        if args.iter().any(|arg| arg == "--help" || arg == "-h") {
            return Ok(sources);
        }
        let file = sources.written.config();
        let file = file.or_else(|| variables("CORACLE_CONFIG").filter(|file| !file.is_empty()));
        sources.add(from_environment(&options, variables)?);
        if let Some(file) = &file {
            sources.add(from_file(&options_in_files(definition), Path::new(file))?);
        }
        sources.file = file;
        Ok(sources)
    }

    /// Adds the settings that no earlier source has set.
    fn add(&mut self, mut settings: Vec<(Setting, String)>) {
        let earlier = || self.written.0.iter().chain(self.others.iter().map(|(setting, _)| setting));
        let has_way = earlier().any(|setting| setting.is_way() && !setting.args.is_empty());
        settings
            .retain(|(setting, _)| !(has_way && setting.is_way()) && earlier().all(|earlier| earlier.id != setting.id));
        self.others.extend(settings);
    }

    pub(super) fn args(&self) -> impl Iterator<Item = OsString> {
        let others = self.others.iter().map(|(setting, _)| setting);
        others.chain(&self.written.0).flat_map(|setting| setting.args.iter().cloned())
    }

    /// Names the environment variable or file that an error's option came from, and redacts credentials in `args`.
    pub(super) fn explain(&self, error: Error, args: &[OsString]) -> Error {
        let arguments = |kind| match error.get(kind) {
            Some(ContextValue::String(argument)) => vec![argument.clone()],
            Some(ContextValue::Strings(arguments)) => arguments.clone(),
            _ => Vec::new(),
        };
        let arguments = [arguments(ContextKind::InvalidArg), arguments(ContextKind::PriorArg)].concat();
        // Each one looks like `--heartbeat <DURATION>`.
        let names: Vec<&str> = arguments.iter().filter_map(|argument| argument.split(' ').next()).collect();
        if let (ErrorKind::MissingRequiredArgument, Some(file)) = (error.kind(), &self.file)
            && names.contains(&"<ADDRESS>...")
        {
            let file = file.display();
            return invalid(format!(
                "{file} sets no addresses for this node; add a line such as addresses = [\"/ip4/127.0.0.1/tcp/9490\"]"
            ));
        }
        let is_blamed = |setting: &Setting| {
            let argument = setting.args.first().map(|argument| argument.to_string_lossy()).unwrap_or_default();
            argument.split('=').next().is_some_and(|name| names.contains(&name))
        };
        let error = hide_login(error, args);
        let Some((_, place)) = self.others.iter().find(|(setting, _)| is_blamed(setting)) else { return error };
        let text = error.to_string();
        let text = text.strip_prefix("error: ").unwrap_or(&text).trim_end();
        Error::raw(error.kind(), format!("{text}\nThis value comes from {place}.\n"))
    }
}

fn from_environment(options: &[Arg], variables: Variables<'_>) -> Result<Vec<(Setting, String)>, Error> {
    let mut settings = Vec::new();
    for option in options {
        let name = format!("CORACLE_{}", key(option).to_uppercase().replace('-', "_"));
        let Some(value) = variables(&name).filter(|value| !value.is_empty()) else { continue };
        let setting = Setting::new(option, vec![value]).map_err(|reason| invalid(format!("{name}: {reason}")))?;
        settings.extend(setting.map(|setting| (setting, name)));
    }
    Ok(settings)
}

fn from_file(options: &[Arg], file: &Path) -> Result<Vec<(Setting, String)>, Error> {
    let place = file.display();
    let text =
        fs::read(file).and_then(|bytes| io::read_to_string(&crate::common::input::without_mark(bytes.into())[..]));
    let text = text.map_err(|error| invalid(format!("could not read {place}: {error}")))?;
    let table = text
        .parse::<Table>()
        .map_err(|error| invalid(format!("{place} is not valid{}", syntax_error(&text, &error))))?;
    let mut settings = Vec::new();
    for (name, value) in table {
        let Some(option) = options.iter().find(|option| key(option) == name) else {
            return Err(invalid(format!(
                "unknown option \"{name}\" in {place}; run `coracle config` to list all options"
            )));
        };
        let setting = values(value).and_then(|values| Setting::new(option, values));
        let setting = setting.map_err(|reason| invalid(format!("{name} in {place}: {reason}")))?;
        settings.extend(setting.map(|setting| (setting, place.to_string())));
    }
    Ok(settings)
}

/// Rejects a config file that every account can read if its storage URL contains a password, even an overridden one.
pub(super) fn check_password_is_private(definition: &Command, file: &Path) -> Outcome {
    // A pipe cannot be read twice.
    let is_public = fs::metadata(file).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o004 != 0);
    if !is_public {
        return Ok(());
    }
    let settings = from_file(&options_in_files(definition), file).unwrap_or_default();
    let mut storage = settings.iter().filter(|(setting, _)| setting.id == "storage").flat_map(|(it, _)| &it.args);
    if storage.all(|arg| hide_logins(&arg.to_string_lossy(), [arg.clone()]) == arg.to_string_lossy()) {
        return Ok(());
    }
    let text = format!("{} is world-readable, and its storage URL contains a password", file.display());
    Err(Failure::new(Code::Configuration, text).hint(
        "Move the password to a private file, and add &password-file=FILE to the URL. Under systemd, pass that file with LoadCredential; elsewhere, `chmod o-r` on the config file is enough.",
    ))
}

/// Describes a syntax error by its position. The parser's own message quotes the line, which may contain a password.
fn syntax_error(text: &str, error: &toml::de::Error) -> String {
    let position = error.span().and_then(|span| text.get(..span.start)).map(|before| {
        let column = before.chars().rev().take_while(|character| *character != '\n').count() + 1;
        format!(" at line {}, column {column}", before.matches('\n').count() + 1)
    });
    format!(" TOML{}: {}", position.unwrap_or_default(), error.message())
}

/// Returns the values in a file as they would be on the command line.
fn values(value: Value) -> Result<Vec<OsString>, &'static str> {
    Ok(match value {
        Value::String(text) => vec![text.into()],
        Value::Integer(number) => vec![number.to_string().into()],
        Value::Boolean(is_on) => vec![is_on.to_string().into()],
        Value::Array(items) => items.into_iter().map(values).collect::<Result<Vec<_>, _>>()?.concat(),
        Value::Float(_) | Value::Datetime(_) | Value::Table(_) => {
            return Err("expected a quoted string, an integer, a boolean or an array");
        }
    })
}

/// Creates an error without the usage text, which does not help to fix a file or a variable.
fn invalid(text: String) -> Error {
    Error::raw(ErrorKind::InvalidValue, format!("{}\n", text.trim_end()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        cli::tests::{Cli, Command},
        serve::{args::ServeArgs, log::LogFormat, written::WAYS},
    };

    /// Parses `coracle serve` arguments together with environment variables and a config file's content.
    fn read(line: &str, variables: &[(&str, &str)], file: &str) -> Result<ServeArgs, Error> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("coracle.toml");
        fs::write(&path, file).unwrap();
        let args = format!("coracle serve --config {} {line}", path.display());
        let args: Vec<OsString> = args.split_whitespace().map(Into::into).collect();
        let variable =
            |name: &str| variables.iter().find(|(it, _)| *it == name).map(|(_, value)| OsString::from(value));
        match Cli::read(&args, &variable)?.command {
            Command::Serve(args) => Ok(args.node),
            other => panic!("{other:?}"),
        }
    }

    fn texts<T: ToString>(items: &[T]) -> Vec<String> {
        items.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn command_line_overrides_the_environment_which_overrides_the_file() {
        let file = "heartbeat = \"50ms\"\nlog-level = \"debug\"\nlog-entries-max = 500\nlog-format = \"json\"\nlease = true\ninsecure = true";
        let variables = [("CORACLE_LOG_LEVEL", "warn"), ("CORACLE_HEARTBEAT", "70ms"), ("CORACLE_LEASE", "false")];
        let args = read("/memory/1 --heartbeat 90ms --insecure=false", &variables, file).unwrap();
        assert_eq!((args.heartbeat, &args.log_level[..]), (Duration::from_millis(90), "warn"));
        assert_eq!((args.log_entries_max, args.log_format), (500, LogFormat::Json));
        assert!(!args.lease && !args.insecure && !args.allow_weaker_durability);
    }

    #[test]
    fn file_and_environment_may_have_lists_and_addresses() {
        let file = "addresses = [\"/memory/1\", \"/memory/2\"]\npeers = [\"/memory/1\", \"/memory/3\"]\nbind = []";
        let args = read("", &[], file).unwrap();
        assert_eq!(texts(&args.addresses), ["/memory/1", "/memory/2"]);
        assert_eq!((texts(&args.peers), args.bind.len()), (texts(&["/memory/1", "/memory/3"]), 0));
        let args = read("", &[("CORACLE_ADDRESSES", "/memory/5,/memory/6"), ("CORACLE_PEERS", "")], file).unwrap();
        assert_eq!((texts(&args.addresses), args.peers.len()), (texts(&["/memory/5", "/memory/6"]), 2));
    }

    #[test]
    fn way_into_a_cluster_comes_from_one_source() {
        let file = "peers = [\"/memory/1\", \"/memory/3\"]";
        let args = read("/memory/1 --join /memory/4", &[("CORACLE_STANDBY", "true")], file).unwrap();
        assert_eq!((texts(&args.join), args.peers.len(), args.standby), (texts(&["/memory/4"]), 0, false));
        let args = read("/memory/1", &[("CORACLE_STANDBY", "false")], file).unwrap();
        assert_eq!((args.peers.len(), args.standby), (2, false));
        let args = read("/memory/1 --peers=", &[], file).unwrap();
        assert_eq!(args.peers.len(), 0);
    }

    #[test]
    fn name_of_two_words_is_read_from_every_source() {
        let variables = [("CORACLE_DISCOVER", "true"), ("CORACLE_BOOTSTRAP_EXPECT", "3")];
        assert_eq!(read("/memory/1", &variables, "").unwrap().bootstrap_expect, Some(3));
        assert_eq!(read("/memory/1", &[], "discover = true\nbootstrap-expect = 5").unwrap().bootstrap_expect, Some(5));
    }

    #[test]
    fn error_names_the_source_of_an_option() {
        for (variables, file, parts) in [
            (&[("CORACLE_HEARTBEAT", "x")][..], "", ["--heartbeat", "CORACLE_HEARTBEAT"]),
            (&[], "heartbeat = \"x\"", ["--heartbeat", "coracle.toml"]),
            (&[("CORACLE_LEASE", "maybe")], "", ["CORACLE_LEASE", "true or false"]),
            (&[], "heart-beat = \"1s\"", ["heart-beat", "coracle config"]),
            (&[], "config = \"a\"", ["config", "coracle config"]),
            (&[], "heartbeat = [\"1s\", \"2s\"]", ["heartbeat", "single value"]),
            (&[], "heartbeat = 1.5", ["heartbeat", "quoted string"]),
            (&[], "heartbeat = ", ["coracle.toml", "not valid"]),
        ] {
            let error = read("/memory/1", variables, file).unwrap_err();
            let text = error.to_string();
            assert!(error.exit_code() == 2 && parts.iter().all(|part| text.contains(part)), "{text}");
            assert!(!text.contains("Usage:"), "{text}");
        }
        let args = ["coracle", "serve", "/memory/1", "--config=/nonexistent/coracle.toml"].map(OsString::from);
        assert!(Cli::read(&args, &|_| None).unwrap_err().to_string().contains("/nonexistent/coracle.toml"));
        assert_eq!(read("--help", &[], "heartbeat = ").unwrap_err().exit_code(), 0);
        let text = read("", &[], "lease = true").unwrap_err().to_string();
        assert!(text.contains("coracle.toml sets no addresses") && text.contains("addresses = ["), "{text}");
    }

    #[test]
    fn command_with_other_options_keeps_the_rest() {
        let args =
            read("/memory/1 --peers /memory/1,/memory/2 --metadata=it's --lease=false --bind= -- /memory/7", &[], "")
                .unwrap();
        let Written(mut settings) = args.written;
        settings.retain(|setting| setting.id != CONFIG);
        let command = Written(settings).command(&WAYS, &["--join", "/memory/2"]);
        let expected = r"coracle serve /memory/1 '--metadata=it'\''s' --lease=false --bind= /memory/7 --join /memory/2";
        assert_eq!(command, expected);
    }

    #[test]
    fn error_of_an_invalid_storage_has_no_login() {
        let urls = [
            "redis://zoe:hunter2@127.0.0.1",
            "redis+unix:///run/redis.sock?user=zoe&password=hunter2",
            "reddis://zoe:hunter2@127.0.0.1/0?namespace=n1",
            "redis//zoe:hunter2@127.0.0.1/0?namespace=n1",
            "zoe:hunter2@127.0.0.1",
            "redis://zoe:hunter2",
        ];
        for url in urls {
            for (line, file) in [(format!("/memory/1 --storage {url}"), ""), ("/memory/1".to_owned(), url)] {
                let file = if file.is_empty() { String::new() } else { format!("storage = \"{file}\"") };
                let text = read(&line, &[], &file).unwrap_err().to_string();
                assert!(text.contains("--storage") && !text.contains("zoe") && !text.contains("hunter2"), "{text}");
            }
        }
    }

    #[test]
    fn syntax_error_has_the_position_but_not_the_line() {
        let url = "redis://:hunter2@127.0.0.1/0?namespace=n1";
        for line in [format!("storage = {url}"), format!("storage = \"{url}"), format!("storage \"{url}\"")] {
            let text = read("/memory/1", &[], &format!("lease = true\n{line}\n")).unwrap_err().to_string();
            assert!(text.contains("line 2, column") && !text.contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn storage_url_in_the_wrong_place_is_not_quoted() {
        for url in ["redis://:hunter2@127.0.0.1/0?namespace=n1", "redis+unix:///s?namespace=n1&password=hunter2"] {
            for (line, file) in [(url.to_owned(), String::new()), (String::new(), format!("peers = \"{url}\""))] {
                let text = read(&format!("/memory/1 {line}"), &[], &file).unwrap_err().to_string();
                assert!(!text.contains("hunter2"), "{text}");
            }
            let args = read(&format!("/memory/1 --storage {url}"), &[], "").unwrap();
            assert!(!format!("{args:?}").contains("hunter2"));
        }
    }

    #[test]
    fn command_for_the_next_step_has_no_password() {
        let url = "redis://ada:hunter2@127.0.0.1/0?namespace=n1";
        for storage in [format!("--storage {url}"), format!("--storage={url}")] {
            let command = read(&format!("/memory/1 {storage}"), &[], "").unwrap().written.command(&[], &[]);
            assert!(command.contains("redis://127.0.0.1:6379/0") && !command.contains("hunter2"), "{command}");
        }
    }
}
