//! Runs a Redis server for each node. The servers end with this process.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{self, Command},
};

use anyhow::{Context, Result};
use coracle_test_kit::redis::{DURABLE, Redis};

use crate::redis;

/// Redis servers. They end when this is dropped.
pub(super) struct Servers {
    /// Folder of the sockets. Its path has to be short, since paths of sockets are limited to about 100 bytes.
    sockets: PathBuf,
    running: Vec<Redis>,
}

impl Servers {
    /// Returns no servers, for clusters with another storage.
    pub(super) fn none() -> Servers {
        Servers { sockets: env::temp_dir().join(format!("coracle-{}", process::id())), running: Vec::new() }
    }

    /// Starts a server for each node, with its data in `folder`. Writes survive a power loss.
    pub(super) fn start(nodes: usize, folder: &Path) -> Result<Servers> {
        let binary = redis::server()?;
        let mut servers = Servers::none();
        fs::create_dir_all(&servers.sockets)
            .with_context(|| format!("could not create {}", servers.sockets.display()))?;
        for number in 1..=nodes {
            let data = folder.join(format!("redis{number}"));
            fs::create_dir_all(&data).with_context(|| format!("could not create {}", data.display()))?;
            servers.running.push(Redis::start(Command::new(&binary), &data, &servers.socket(number), &DURABLE)?);
        }
        println!("started {nodes} Redis servers, one for each node");
        Ok(servers)
    }

    /// Returns the socket of a node's server.
    pub(super) fn socket(&self, number: usize) -> PathBuf {
        self.sockets.join(format!("r{number}.sock"))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.running.clear();
        // The folder only has sockets. It does not exist if there were no servers.
        let _ = fs::remove_dir_all(&self.sockets);
    }
}
