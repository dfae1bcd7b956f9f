//! Lists the commands in groups in `coracle --help`, since clap has only one heading for them.

use clap::Command;

/// Each heading with its commands.
const GROUPS: [(&str, &[&str]); 8] = [
    ("Run a node", &["serve", "config", "certs"]),
    ("State machine", &["call", "state", "log"]),
    ("Keys", &["put", "get", "del", "incr", "ttl", "scan", "count", "clear", "watch", "txn", "history"]),
    ("Coordination", &["lease", "lock", "elect", "presence"]),
    ("Monitoring", &["status", "health", "top", "members", "log-level"]),
    ("Administration", &["bootstrap", "join", "leave", "transfer", "weaken", "user", "quota", "snapshot", "defrag"]),
    ("Backup and migration", &["backup", "restore", "archive", "dump", "load", "import", "export"]),
    ("Repair", &["verify", "doctor", "recover"]),
];
/// The heading for all other commands.
const REST: &str = "Tools";

/// Replaces the command list in the help of a command that has been built.
pub(super) fn group_commands(command: Command) -> Command {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let visible = || command.get_subcommands().filter(|it| !it.is_hide_set());
    let width = visible().map(|it| it.get_name().len()).max().unwrap_or_default();
    let named =
        |names: &[&str]| Vec::from_iter(names.iter().filter_map(|name| visible().find(|it| it.get_name() == *name)));
    let rest = visible().filter(|it| GROUPS.iter().all(|(_, names)| !names.contains(&it.get_name()))).collect();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, commands) in GROUPS.into_iter().map(|(heading, names)| (heading, named(names))).chain([(REST, rest)])
    {
        if commands.is_empty() {
            continue;
        }
        template += &format!("{header}{heading}:{header:#}\n");
        for command in commands {
            let name = command.get_name();
            let about = command.get_about().cloned().unwrap_or_default();
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
        template.push('\n');
    }
    // Hiding the commands drops clap's own list, but would also drop them from the usage line.
    let usage = format!("{} [OPTIONS] <COMMAND>", command.get_name());
    let command = command.mut_subcommands(|it| it.hide(true)).override_usage(usage);
    command.help_template(template + "{all-args}{after-help}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_without_a_group_is_still_listed() {
        let help = group_commands(Command::new("coracle").subcommand(Command::new("new"))).render_help().to_string();
        assert!(help.contains("Tools:\n  new"), "{help}");
    }
}
