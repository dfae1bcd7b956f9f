//! An order service. Workers place orders from other processes, and the leader confirms each one by mail.

#![allow(clippy::print_stderr, reason = "the service logs to standard error")]

use std::{process::ExitCode, time::Duration};

use anyhow::{Result, ensure};
use coracle::{FencingToken, prelude::*};
use coracle_app::{App, BoxError, TypedAccess};
use orders::{Command, Orders, Query};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::{sleep, timeout},
};

#[derive(clap::Args)]
struct Options {
    /// The mail relay's host and port
    #[arg(long, default_value = "127.0.0.1:2525")]
    relay: String,
}

fn main() -> ExitCode {
    // Once the cluster has users, those who are not admins may only place orders.
    let access = TypedAccess::default().commands(|_user, command| matches!(command, Command::Place { .. }));
    App::new(Orders::default).access(access).task(run_mailer).run()
}

async fn run_mailer(node: Node, Options { relay }: Options) -> Result<(), BoxError> {
    let lead = async |token| {
        while let Err(error) = deliver(&node, &relay, token).await {
            eprintln!("cannot send mails: {error:#}");
            sleep(Duration::from_secs(1)).await;
        }
    };
    Ok(node.while_leader(lead).await?)
}

/// Delivers every mail at least once. A crash before `Delivered`, or an old leader, causes a repeat.
async fn deliver(node: &Node, relay: &str, token: FencingToken) -> Result<()> {
    let orders = node.typed::<Orders>()?;
    let mut outbox = orders.watch(Query::Outbox);
    while let Some(mails) = outbox.next().await.transpose()? {
        if !mails.is_empty() {
            // Operators change this with `coracle put`.
            let signature = node.db().get("mail/signature").await?.unwrap_or_default();
            timeout(Duration::from_secs(30), send(relay, token, &mails, &String::from_utf8_lossy(&signature)))
                .await??;
            orders.propose(Command::Delivered(mails.into_iter().map(|(id, _)| id).collect())).await?;
        }
    }
    Ok(())
}

/// Sends mails as lines of `CLUSTER TERM "KEY" "TEXT"`. The relay answers each line with `ok`, and drops it if it has
/// seen the key before.
async fn send(relay: &str, token: FencingToken, mails: &[(String, String)], signature: &str) -> Result<()> {
    let mut relay = BufReader::new(TcpStream::connect(relay).await?);
    for (id, text) in mails {
        let text = format!("{text} {signature}");
        relay.write_all(format!("{} {} {id:?} {text:?}\n", token.cluster, token.term).as_bytes()).await?;
        let mut answer = String::new();
        relay.read_line(&mut answer).await?;
        ensure!(answer.trim_end() == "ok", "the relay answered {answer:?}");
    }
    Ok(())
}
