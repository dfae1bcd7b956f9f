//! Parses a program's command line, and runs it as a process.
//!
//! Each command defines its options next to its code.

pub(crate) mod application;
mod config;
mod groups;
mod help;
mod manual;
mod operator;
mod sources;
#[cfg(test)]
pub(crate) mod tests;
mod words;

use std::{env, ffi::OsString, process::ExitCode};

use clap::{
    Arg, ArgMatches, Command, CommandFactory, Error, FromArgMatches, Parser, Subcommand,
    error::{ContextKind, ErrorKind},
    parser::ValueSource,
};

use self::sources::{Sources, Variables};
pub use self::{operator::Operator, words::positional};
use crate::{
    common::{
        connect::{ClusterArgs, ENDPOINTS_VARIABLE},
        exit::{Failure, Outcome},
        program, runtime, stderr,
    },
    serve::{self, Extension, args::ServeArgs},
};

/// A program's commands, one of which is `serve`.
pub trait Commands: Subcommand {
    /// Adds the program's description to its command line.
    fn describe(command: Command) -> Command;

    /// Returns the node's options, if this is `serve`.
    fn serve_args(&mut self) -> Option<&mut ServeArgs>;

    /// Parses `args`, which include the program's name, with a command line that has been built.
    fn matches(command: &Command, args: &[OsString]) -> Result<ArgMatches, Error>;
}

/// A parsed command line.
#[derive(Debug, Parser)]
#[command(name = program::name())]
pub struct Cli<C: Commands> {
    /// The client options.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// The command.
    #[command(subcommand)]
    pub command: C,
}

impl<C: Commands> Cli<C> {
    /// Returns all commands and options, with their help.
    pub fn definition() -> Command {
        help::rename(C::describe(Self::command()))
    }

    /// Parses this process's command line. `serve` also takes options from the environment and a config file.
    pub fn from_env() -> Result<Self, Error> {
        let args: Vec<_> = env::args_os().collect();
        Self::read(&args, &|name| env::var_os(name)).map_err(help::rename_error)
    }

    /// Parses `args`, which include the program's name.
    pub fn read(args: &[OsString], variables: Variables<'_>) -> Result<Self, Error> {
        let definition = Self::definition();
        let parse = |args: &[OsString]| {
            let matches = C::matches(&build(definition.clone()), args);
            let matches = matches.map_err(|error| hide_endpoints_variable(error, args))?;
            check_client_options(&definition, &matches)?;
            Self::from_arg_matches(&matches)
        };
        let Some(serve_at) = positional(&definition, args, 1).filter(|at| args[*at] == "serve") else {
            return parse(args).map_err(|error| sources::hide_login(error, args));
        };
        let (before, after) = args.split_at(serve_at + 1);
        let sources = Sources::read(&definition, after, variables)?;
        let args: Vec<_> = before.iter().cloned().chain(sources.args()).collect();
        let mut cli = parse(&args).map_err(|error| sources.explain(error, &args))?;
        if let Some(args) = cli.command.serve_args() {
            args.written = sources.written;
        }
        Ok(cli)
    }

    /// Starts the runtime, passes the command to `dispatch`, and reports its failure.
    pub fn run(self, dispatch: impl AsyncFnOnce(&ClusterArgs, C) -> Outcome) -> ExitCode {
        let Cli { cluster, mut command } = self;
        serve::open_files::raise_limit();
        let threads = command.serve_args().map(|args| serve::threads(args));
        let is_json = cluster.json;
        let outcome = runtime::block_on(threads, async { dispatch(&cluster.without_https()?, command).await });
        let code = match outcome.unwrap_or_else(|error| Err(Failure::io("could not start the runtime", &error))) {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => failure.report(is_json),
        };
        stderr::flush();
        code
    }

    /// Runs a node until it is shut down.
    pub async fn serve(cluster: &ClusterArgs, args: ServeArgs, extension: Extension) -> Outcome {
        if let Some(file) = &args.config {
            sources::check_password_is_private(&Self::definition(), file)?;
        }
        serve::run(cluster, args, extension, Self::reload_log_level).await.map_err(serve::explain_service)
    }

    /// Parses the options of `serve` again, and applies the log level.
    fn reload_log_level() -> Result<(), String> {
        let mut cli = Self::from_env().map_err(|error| error.to_string())?;
        cli.command.serve_args().map_or(Ok(()), |args| serve::log::set_level(&args.log_level))
    }
}

/// Prepares a command line for parsing.
fn build(definition: Command) -> Command {
    let mut command = ignore_empty_variables(definition);
    // Adds the global options to the subcommands.
    command.build();
    groups::group_commands(command)
}

/// Treats empty environment variables as unset. Environment files often contain them.
fn ignore_empty_variables(command: Command) -> Command {
    let ignore = |arg: Arg| {
        let is_empty = arg.get_env().and_then(env::var_os).is_some_and(|value| value.is_empty());
        if is_empty { arg.env(None::<&'static str>) } else { arg }
    };
    command.mut_args(ignore).mut_subcommands(ignore_empty_variables)
}

fn check_client_options(definition: &Command, matches: &ArgMatches) -> Result<(), Error> {
    let Some(("serve", matches)) = matches.subcommand() else { return Ok(()) };
    let is_given = |name: &&&str| matches.value_source(name) == Some(ValueSource::CommandLine);
    let Some(name) = ["endpoints", "timeout", "credentials"].iter().find(is_given) else { return Ok(()) };
    let text = format!("--{name} is a client option and cannot be used with `coracle serve`");
    Err(definition.clone().error(ErrorKind::ArgumentConflict, text))
}

/// Replaces an error about `CORACLE_ENDPOINTS` with one that does not quote it. The variable may hold a URL with a
/// password, and splitting it at commas can leave a part that no longer looks like one.
fn hide_endpoints_variable(error: Error, args: &[OsString]) -> Error {
    let is_option = |text: &str| text.starts_with("--endpoints");
    let is_blamed = error.get(ContextKind::InvalidArg).is_some_and(|arg| is_option(&arg.to_string()));
    if !is_blamed || args.iter().any(|arg| is_option(&arg.to_string_lossy())) {
        return error;
    }
    let expected = "HOST:PORT,… without credentials, such as 127.0.0.1:9590";
    Error::raw(error.kind(), format!("invalid value in {ENDPOINTS_VARIABLE}: expected {expected}\n"))
}
