//! `coracle presence`: reports and shows which processes are up.

use std::time::Duration;

use clap::{Args, Subcommand};
use coracle_presence::{Error, Event, Node, Observer, Options, Presence, Store};
use serde_json::{Value as Json, json};

use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    out, parse,
    shutdown::ShutdownRequest,
    text,
};

const STORE_HELP: &str = "\
A group of processes shares one store: the Coracle cluster at --endpoints, or a Redis server.

Examples:
  coracle presence beat web-1:8080
  coracle presence watch --cluster chat --redis redis://10.0.0.7";

#[derive(Debug, Subcommand)]
pub(crate) enum PresenceCommand {
    /// List the live processes, then stream changes
    ///
    /// Each line holds the event ("up", "recovered", "left" or "down"), the process ID and its incarnation, separated
    /// by tabs. "unavailable" and "available" refer to the store, and "missed" means that some events were lost.
    /// Watching is passive: it never claims a death that another process should clean up after.
    #[command(after_help = STORE_HELP)]
    Watch {
        #[command(flatten)]
        cluster: PresenceCluster,
    },
    /// List the live processes
    #[command(after_help = STORE_HELP)]
    List {
        #[command(flatten)]
        cluster: PresenceCluster,
    },
    /// Send heartbeats for a process until stopped, then leave cleanly
    #[command(after_help = STORE_HELP)]
    Beat {
        /// Process ID. Default: the host name and the port in $PORT
        id: Option<String>,
        #[command(flatten)]
        cluster: PresenceCluster,
        /// Leave when standard input closes, so that the command does not outlive its parent process
        #[arg(long)]
        exit_with_stdin: bool,
        /// Accept a Redis server that does not sync every write, and can lose deaths when it crashes
        #[arg(long, requires = "redis")]
        allow_weaker_durability: bool,
    },
}

/// Store and name of a cluster.
#[derive(Debug, Args)]
pub(crate) struct PresenceCluster {
    /// Name of the process group
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub(crate) cluster: String,
    /// Use this Redis server as the store, instead of the cluster at --endpoints
    #[arg(long, value_name = "URL")]
    pub(crate) redis: Option<String>,
    /// Declare a process dead after this long without a heartbeat. Must be the same for all processes in the group
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, default_value = "1s")]
    pub(crate) dead_after: Duration,
}

pub(crate) async fn run(database: &ClusterArgs, command: PresenceCommand) -> Outcome {
    match command {
        PresenceCommand::Watch { cluster } => watch(database, &cluster).await,
        PresenceCommand::List { cluster } => {
            let observer = Observer::start(&store(database, &cluster)?, options(&cluster)).await.map_err(failure)?;
            observer.nodes().into_iter().try_for_each(|node| print(database, &Event::Up(node)))
        }
        PresenceCommand::Beat { id, cluster, exit_with_stdin, allow_weaker_durability } => {
            let defaults = options(&cluster);
            let node_id = id.unwrap_or_else(|| defaults.node_id.clone());
            let options = Options { node_id, allow_weaker_durability, ..defaults };
            beat(database, &store(database, &cluster)?, options, exit_with_stdin).await
        }
    }
}

fn store(database: &ClusterArgs, cluster: &PresenceCluster) -> Outcome<Store> {
    match &cluster.redis {
        Some(url) => Store::redis(url).map_err(failure),
        None => Ok(Store::level(&connect::level(database)?)),
    }
}

fn options(cluster: &PresenceCluster) -> Options {
    let defaults = Options::default();
    let timeout = cluster.dead_after;
    // A shorter timeout needs shorter intervals.
    let interval = defaults.poll_interval.min(timeout / 2);
    let cluster_id = cluster.cluster.clone();
    Options { cluster_id, timeout, heartbeat_interval: interval, poll_interval: interval, ..defaults }
}

async fn watch(database: &ClusterArgs, cluster: &PresenceCluster) -> Outcome {
    let observer = Observer::start(&store(database, cluster)?, options(cluster)).await.map_err(failure)?;
    let mut events = observer.events();
    for node in observer.nodes() {
        print(database, &Event::Up(node))?;
    }
    while let Some(event) = events.next().await {
        print(database, &event)?;
    }
    Err(failure(Error::Closed))
}

async fn beat(database: &ClusterArgs, store: &Store, options: Options, exit_with_stdin: bool) -> Outcome {
    let mut shutdown = ShutdownRequest::watch(exit_with_stdin)?;
    let presence = tokio::select! {
        joined = Presence::join(store, options) => joined.map_err(failure)?,
        _ = shutdown.wait() => return Ok(()),
    };
    let mut events = presence.events();
    print(database, &Event::Up(presence.node()))?;
    loop {
        let event = tokio::select! {
            event = events.next() => event,
            _ = shutdown.wait() => return presence.leave().await.map_err(failure),
        };
        match event {
            Some(event @ (Event::DeclaredDead(_) | Event::Unavailable(_) | Event::Available)) => {
                print(database, &event)?;
            }
            Some(Event::Replaced(node)) => return Err(failure(Error::Duplicate(node.id))),
            Some(_) => {}
            None => return Err(failure(Error::Closed)),
        }
    }
}

fn print(database: &ClusterArgs, event: &Event) -> Outcome {
    out::result(database, as_json(event), line(event))
}

/// Returns an event's name, node and reason.
fn parts(event: &Event) -> (&'static str, Option<&Node>, Option<&str>) {
    match event {
        Event::Up(node) => ("up", Some(node), None),
        Event::Down(node) => ("down", Some(node), None),
        Event::Left(node) => ("left", Some(node), None),
        Event::Recovered(node) => ("recovered", Some(node), None),
        Event::DeclaredDead(node) => ("declared dead", Some(node), None),
        Event::Replaced(node) => ("replaced", Some(node), None),
        Event::Unavailable(reason) => ("unavailable", None, Some(reason)),
        Event::Available => ("available", None, None),
        _ => ("missed", None, None),
    }
}

fn line(event: &Event) -> String {
    let (name, node, reason) = parts(event);
    let node = node.map(|node| format!("\t{}\t{}", text::line(node.id.as_bytes()), node.incarnation));
    let reason = reason.map(|reason| format!("\t{}", text::line(reason.as_bytes())));
    [Some(name.to_owned()), node, reason].into_iter().flatten().collect()
}

fn as_json(event: &Event) -> Json {
    let (name, node, reason) = parts(event);
    match (node, reason) {
        (Some(node), _) => json!({ "event": name, "id": node.id, "incarnation": node.incarnation.to_string() }),
        (None, Some(reason)) => json!({ "event": name, "reason": reason }),
        (None, None) => json!({ "event": name }),
    }
}

fn failure(error: Error) -> Failure {
    let code = match &error {
        Error::InvalidOptions(_) => Code::Usage,
        Error::Duplicate(_) | Error::Refused(_) => Code::Refused,
        Error::Unavailable(_) | Error::Closed => Code::Unavailable,
        _ => Code::Internal,
    };
    Failure::new(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_event_is_one_line() {
        let node = Node { id: "a\tb".to_owned(), incarnation: "2a".parse().unwrap() };
        let reason = "no\nresponse".to_owned();
        for (event, expected) in [
            (Event::Up(node.clone()), "up\ta\\x09b\t000000000000002a"),
            (Event::Down(node), "down\ta\\x09b\t000000000000002a"),
            (Event::Unavailable(reason), "unavailable\tno\\x0aresponse"),
            (Event::Available, "available"),
        ] {
            assert_eq!(line(&event), expected);
            let json = as_json(&event);
            assert!(expected.starts_with(json["event"].as_str().unwrap()), "{json}");
        }
    }
}
