//! The order service's command line.

#![allow(clippy::print_stdout, reason = "a command line tool answers on standard output")]

use std::{fs::File, path::PathBuf};

use anyhow::Result;
use clap::Parser;
use coracle::{
    Recovery, StoreOptions,
    client::{Client, ClientOptions, Credentials},
    typed::RemoteHandle,
};
use orders::{Command, Member, NAME, Orders};

#[derive(Parser)]
enum Action {
    /// Run a member
    Serve(Member),
    /// Place an order, as a worker. Set ORDERS_TOKEN if the cluster has users
    Place { endpoint: String, id: String, item: String },
    /// Restore a file from `coracle backup` as the first member of a new cluster
    Restore { backup: PathBuf, directory: PathBuf },
}

#[tokio::main]
async fn main() -> Result<()> {
    match Action::parse() {
        Action::Serve(member) => orders::serve::<Orders>(member).await?,
        Action::Place { endpoint, id, item } => place(endpoint, id, item).await?,
        Action::Restore { backup, directory } => {
            let storage = format!("file:{}", directory.display()).parse()?;
            Recovery::open(&storage, &StoreOptions::default())?.restore(1, File::open(backup)?)?;
        }
    }
    Ok(())
}

async fn place(endpoint: String, id: String, item: String) -> Result<()> {
    let mut options = ClientOptions::default();
    options.credentials = std::env::var("ORDERS_TOKEN").ok().map(Credentials::Token);
    let orders = RemoteHandle::<Orders>::new(Client::connect([endpoint], options).await?, NAME);
    let is_new = orders.propose(Command::Place { id, item }).await?;
    println!("{}", if is_new { "placed" } else { "already placed" });
    Ok(orders.close().await?)
}
