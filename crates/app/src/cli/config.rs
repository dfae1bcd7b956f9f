//! `coracle config`: prints a config file with all `coracle serve` options.

use clap::{Arg, ArgAction, Command};
use serde_json::{Value as Json, json};

use super::sources::options_in_files;
use crate::{
    common::{connect::ClusterArgs, exit::Outcome, out, program},
    serve::written::key,
};

const HEAD: &str = "\
# Node configuration for `coracle serve --config FILE`.
# Every option is listed with its default. Uncomment a line to change it.
# An empty string or array leaves the option unset.
# Environment variables (such as CORACLE_LOG_LEVEL for log-level) override this file, and flags override both.
";

pub(crate) fn run(cluster: &ClusterArgs, definition: &Command) -> Outcome {
    let options = options_in_files(definition);
    if cluster.json {
        let defaults = options.iter().map(|option| (key(option).to_owned(), default(option)));
        return out::line(Json::Object(defaults.collect()));
    }
    out::bytes(file(&options).as_bytes())
}

/// Renders a config file with these options.
fn file(options: &[Arg]) -> String {
    let mut text = program::rename_help(HEAD);
    for option in options {
        let help = option.get_help().map(ToString::to_string).unwrap_or_default();
        text.push_str(&format!("\n# {}\n", help.replace(". ", ".\n# ")));
        let values = option.get_possible_values();
        if !values.is_empty() {
            let names: Vec<_> = values.iter().map(|value| value.get_name()).collect();
            text.push_str(&format!("# Values: {}\n", names.join(", ")));
        }
        text.push_str(&format!("#{} = {}\n", key(option), default(option)));
    }
    text
}

/// Returns an option's default value, which is written the same way in TOML and JSON.
fn default(option: &Arg) -> Json {
    let mut values = option.get_default_values().iter().map(|value| value.to_string_lossy());
    match option.get_action() {
        ArgAction::Append => values.collect(),
        ArgAction::SetTrue => json!(false),
        _ => {
            let value = values.next().unwrap_or_default();
            value.parse::<u64>().map_or_else(|_| json!(value), |number| json!(number))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{
        cli::tests::Cli,
        serve::{args::ServeArgs, written::Written},
    };

    #[test]
    fn printed_file_has_every_option_of_serve() {
        let text = file(&options_in_files(&Cli::definition()));
        let definition = Cli::definition();
        let serve = definition.find_subcommand("serve").unwrap();
        let mut names: Vec<_> = serve.get_arguments().filter_map(Arg::get_long).chain(["addresses"]).collect();
        names.retain(|name| *name != "config");
        for name in &names {
            assert!(text.contains(&format!("\n#{name} = ")), "{name}: {text}");
        }
        assert_eq!(text.lines().filter(|line| line.starts_with('#') && !line.starts_with("# ")).count(), names.len());
    }

    #[test]
    fn printed_file_has_the_defaults() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("coracle.toml");
        let lines = file(&options_in_files(&Cli::definition()));
        let lines = lines.lines().map(|line| if line.starts_with("# ") { line } else { line.trim_start_matches('#') });
        fs::write(&path, lines.collect::<Vec<_>>().join("\n")).unwrap();
        let mut with_file = ServeArgs::from_line(&format!("coracle serve /memory/1 --config {}", path.display()));
        assert_eq!(with_file.config.take(), Some(path));
        with_file.written = Written::default();
        let mut without = ServeArgs::from_line("coracle serve /memory/1");
        without.written = Written::default();
        assert_eq!(format!("{with_file:?}"), format!("{without:?}"));
    }
}
