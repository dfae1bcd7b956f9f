//! Commands that describe or configure the server.

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    Connection, catalog, info,
    subcommand::{self, Subcommand},
};
use crate::{
    command::Arguments,
    cpu, error,
    glob::{PATTERN_BYTES_MAX, Pattern},
    monitor::EVENTS_OPTION,
    resp::Reply,
};

/// Version of Redis whose commands the server follows. Some clients check it.
pub(super) const REDIS_VERSION: &str = "7.2.0";

const CONFIG: &[Subcommand] = &[
    ("GET", -3, "<pattern> [<pattern> ...]", "Return the options whose names match a pattern."),
    ("SET", -4, "<option> <value> [<option> <value> ...]", "Change options."),
    ("RESETSTAT", 2, "", "Reset the statistics that INFO reports."),
];

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(super) async fn server_command(&mut self, args: Arguments<'_>) -> Result<Reply, Reply> {
        match args.command {
            "command" => catalog::command(args).await,
            "config" => self.config(args).await,
            _ => Ok(info::info(&self.node, args)),
        }
    }

    /// Returns whether the client may see and affect other users' connections, and the node's settings.
    pub(super) fn is_admin(&self) -> Result<bool, Reply> {
        Ok(self.node.caller.access.user().map_err(|error| error::from_store(&error))?.is_admin())
    }

    fn check_admin(&self, command: &str) -> Result<(), Reply> {
        if self.is_admin()? {
            return Ok(());
        }
        Err(Reply::error(format!("NOPERM permission denied: {command} requires the admin role")))
    }

    async fn config(&mut self, mut args: Arguments<'_>) -> Result<Reply, Reply> {
        subcommand::refuse(args, &["REWRITE"])?;
        match subcommand::parse(&mut args, CONFIG)? {
            "GET" => return self.get_config(args.rest()).await,
            "SET" => {
                let change = self.node.config.parse(args.pairs().map_err(|_| error::syntax())?)?;
                if change.has_tunables() {
                    self.check_admin("CONFIG SET")?;
                }
                if let Some(classes) = change.events {
                    self.node.services.hub.set_event_classes(&self.node.caller.db, classes).await?;
                }
                self.node.config.apply(&change);
            }
            _ => self.check_admin("CONFIG RESETSTAT")?,
        }
        Ok(Reply::OK)
    }

    async fn get_config(&mut self, patterns: &[Bytes]) -> Result<Reply, Reply> {
        error::check_size("patterns", patterns.iter().map(|it| it.len().max(1)).sum(), PATTERN_BYTES_MAX)?;
        let patterns = patterns.iter().map(|name| Pattern::new(&name.to_ascii_lowercase()));
        let patterns = patterns.collect::<Result<Vec<Pattern>, Reply>>()?;
        let mut options = self.node.config.all();
        options.push((EVENTS_OPTION, self.node.services.hub.event_classes()));
        let mut found = Vec::new();
        for (name, value) in options {
            cpu::spend(patterns.iter().map(|pattern| pattern.cost().of(name.as_bytes())).sum()).await;
            if patterns.iter().any(|pattern| pattern.matches(name.as_bytes())) {
                found.push((name, Reply::copy(value)));
            }
        }
        Ok(subcommand::map(found))
    }
}
