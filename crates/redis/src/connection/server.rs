//! Commands that describe or configure the server.

use std::time::Duration;

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::Instant,
};

use super::{Connection, catalog, clients::user_name, cluster, info, replication, sentinel};
use crate::{
    command::{
        Arguments,
        subcommand::{self, Subcommand},
    },
    cpu, error,
    glob::{PATTERN_BYTES_MAX, Pattern},
    monitor::EVENTS_OPTION,
    resp::Reply,
};

/// Maximum timeout for `WAIT` and `WAITAOF`, which do not notice a client disconnect.
const WAIT_MAX: Duration = Duration::from_secs(10);

pub(super) const ACL: &[Subcommand] =
    &[("WHOAMI", 2, "", "Return this connection's user. Manage users with `coracle user`.")];

pub(super) const LATENCY: &[Subcommand] = &[
    ("DOCTOR", 2, "", "Say where to find latency figures."),
    ("GRAPH", 3, "<event>", "Fail, because no events are recorded."),
    ("HISTOGRAM", -2, "[<command> ...]", "Return an empty map."),
    ("HISTORY", 3, "<event>", "Return an empty list."),
    ("LATEST", 2, "", "Return an empty list."),
    ("RESET", -2, "[<event> ...]", "Return 0."),
];

pub(super) const MODULE: &[Subcommand] = &[("LIST", 2, "", "Return an empty list, because modules are not supported.")];

pub(super) const SLOWLOG: &[Subcommand] = &[
    ("GET", -2, "[<count>]", "Return the newest entries: 10 by default, or all for -1."),
    ("LEN", 2, "", "Return the number of entries."),
    ("RESET", 2, "", "Delete all entries."),
];

pub(super) const CONFIG: &[Subcommand] = &[
    ("GET", -3, "<pattern> [<pattern> ...]", "Return the options whose names match a pattern."),
    ("SET", -4, "<option> <value> [<option> <value> ...]", "Change options."),
    ("RESETSTAT", 2, "", "Reset the statistics that INFO reports."),
];

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(super) async fn server_command(&mut self, mut args: Arguments<'_>) -> Result<Reply, Reply> {
        let details = self.details();
        match args.command {
            "acl" => {
                let unsupported = [
                    "CAT", "DELUSER", "DRYRUN", "GENPASS", "GETUSER", "LIST", "LOAD", "LOG", "SAVE", "SETUSER", "USERS",
                ];
                subcommand::refuse(args, &unsupported)?;
                subcommand::parse(&mut args, ACL)?;
                Ok(Reply::copy(user_name(&self.node.users(), details.user)))
            }
            "cluster" => cluster::cluster(&self.node, details.local_address, args).await,
            "sentinel" => sentinel::sentinel(&self.node, details.local_address, args).await,
            "role" => Ok(replication::role(&self.node, details.local_address).await),
            "module" => {
                subcommand::refuse(args, &["LOAD", "LOADEX", "UNLOAD"])?;
                subcommand::parse(&mut args, MODULE).map(|_| Reply::Array(Vec::new()))
            }
            "latency" => latency(args),
            "slowlog" => self.slow_log(args).await,
            "wait" | "waitaof" => self.wait(args).await,
            "command" => catalog::command(self.node.kind, args).await,
            "config" => self.config(args).await,
            _ => Ok(info::info(&self.node, details.local_address, args).await),
        }
    }

    /// Returns whether the client may see and affect other users' connections, and the node's settings.
    pub(super) fn is_admin(&self) -> Result<bool, Reply> {
        Ok(self.node.caller.access.user().map_err(|error| error::from_store(&error))?.is_admin())
    }

    pub(super) fn check_admin(&self, command: &str) -> Result<(), Reply> {
        if self.is_admin()? {
            return Ok(());
        }
        Err(Reply::error(format!("NOPERM permission denied: {command} requires the admin role")))
    }

    async fn slow_log(&mut self, mut args: Arguments<'_>) -> Result<Reply, Reply> {
        const INVALID_COUNT: &str = "ERR count should be greater than or equal to -1";
        let subcommand = subcommand::parse(&mut args, SLOWLOG)?;
        self.check_admin("SLOWLOG")?;
        let log = &self.node.slow_log;
        match subcommand {
            "LEN" => Ok(Reply::count(log.len())),
            "RESET" => {
                log.clear();
                Ok(Reply::OK)
            }
            _ if args.len() > 1 => Err(error::wrong_number("slowlog|get")),
            _ => {
                let count = match if args.is_empty() { 10 } else { args.integer_or(INVALID_COUNT)? } {
                    -1 => usize::MAX,
                    count => usize::try_from(count).map_err(|_| Reply::error(INVALID_COUNT))?,
                };
                cpu::spend(40 * cpu::ITEM * count.min(log.len())).await;
                Ok(Reply::Array(log.newest(count)))
            }
        }
    }

    /// Executes `WAIT` or `WAITAOF`. An acknowledged write is already durable on a majority, so only a request for more
    /// replicas has to wait.
    async fn wait(&mut self, mut args: Arguments<'_>) -> Result<Reply, Reply> {
        if args.command == "waitaof" {
            args.at_least(0, error::NOT_AN_INTEGER)?;
        }
        let wanted = usize::try_from(args.integer()?).unwrap_or(0);
        let millis = args.integer_or("ERR timeout is not an integer or out of range")?;
        let millis = u64::try_from(millis).map_err(|_| Reply::error("ERR timeout is negative"))?;
        let deadline =
            Instant::now() + if millis == 0 { WAIT_MAX } else { Duration::from_millis(millis).min(WAIT_MAX) };
        let replicas = Reply::count(self.node.discovery.wait_for_replicas(wanted, deadline).await);
        Ok(if args.command == "wait" { replicas } else { Reply::Array(vec![Reply::Integer(1), replicas]) })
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
                    let hub = &self.node.services.hub;
                    let caller = &self.node.caller;
                    hub.set_event_classes(&caller.db, classes, |row| caller.may_use_margin(row)).await?;
                }
                self.node.config.apply(&change);
            }
            _ => {
                self.check_admin("CONFIG RESETSTAT")?;
                self.node.stats.reset();
            }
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
        Ok(Reply::map(found))
    }
}

/// Answers as Redis does while its latency monitor is disabled.
fn latency(mut args: Arguments<'_>) -> Result<Reply, Reply> {
    Ok(match subcommand::parse(&mut args, LATENCY)? {
        "DOCTOR" => Reply::Text("Latency monitoring is disabled. Use SLOWLOG or the node's metrics.\n".to_owned()),
        "GRAPH" => {
            let event = error::shown(args.word()?);
            return Err(Reply::error(format!("ERR No samples available for event '{event}'")));
        }
        "HISTOGRAM" => Reply::Map(Vec::new()),
        "RESET" => Reply::Integer(0),
        _ => Reply::Array(Vec::new()),
    })
}
