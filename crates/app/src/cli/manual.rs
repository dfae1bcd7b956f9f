//! `coracle completions` and `coracle man`: shell completions and man pages.

use std::{fs, io, path::PathBuf};

use clap::{Args, Command};
use clap_complete::aot::{Shell, generate};
use serde_json::json;

use crate::{
    commands::output::create_directory,
    common::{
        connect::ClusterArgs,
        exit::{Failure, Outcome},
        out, program,
    },
};

const COMPLETIONS_HELP: &str = "\
Examples:
  coracle completions bash > /etc/bash_completion.d/coracle
  coracle completions zsh > \"${fpath[1]}/_coracle\"
  coracle completions fish > ~/.config/fish/completions/coracle.fish";

#[derive(Debug, Args)]
#[command(after_help = COMPLETIONS_HELP.replace("coracle", program::name()))]
pub(crate) struct CompletionsArgs {
    /// Shell to generate completions for
    #[arg(value_enum)]
    pub(crate) shell: Shell,
}

#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Output directory, such as /usr/local/share/man/man1
    #[arg(value_name = "DIRECTORY")]
    pub(crate) directory: PathBuf,
}

/// `coracle completions`: prints a script for a shell.
pub(crate) fn completions(cluster: &ClusterArgs, args: &CompletionsArgs, mut definition: Command) -> Outcome {
    let mut script = Vec::new();
    generate(args.shell, &mut definition, program::name(), &mut script);
    if cluster.json {
        let script = String::from_utf8_lossy(&script);
        return out::line(json!({ "shell": args.shell.to_string(), "script": script }));
    }
    out::bytes(&script)
}

/// `coracle man`: writes a page for each command.
pub(crate) fn pages(cluster: &ClusterArgs, args: &ManArgs, definition: Command) -> Outcome {
    let folder = args.directory.display();
    create_directory(&args.directory)?;
    let written = clap_mangen::generate_to(definition, &args.directory).and_then(|()| list_pages(args));
    let pages = written.map_err(|error| Failure::io(format_args!("could not write man pages to {folder}"), &error))?;
    out::result(cluster, json!({ "files": pages }), format_args!("wrote {} pages to {folder}", pages.len()))
}

/// Lists the pages in the output directory.
fn list_pages(args: &ManArgs) -> io::Result<Vec<String>> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(&args.directory)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with(program::name()) && name.ends_with(".1") {
            pages.push(name);
        }
    }
    pages.sort();
    Ok(pages)
}
