//! Releases of an application are deployed in any order, and rolled back. Right ones never suspend a replica, and
//! wrong ones never change an acknowledged result. Every replica continues after the deploy of a release that can read
//! all data.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread::sleep,
};

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::{Client, Workload, lines::Seen};
use crate::{
    application::{
        self, Call,
        journal::{Command, Line},
        notebook::{INSTALLED, Release, Request, STARTED},
    },
    clients::{Clients, Outcome, eventually},
    os::{self, Host},
    shape::{Shape, pick, up_to},
    trace::{count, note, violation},
};

/// Average number of deploys on each host.
const DEPLOYS_PER_HOST: u32 = 5;

pub(super) struct Deploys(Mutex<Seen>);

impl Workload for Deploys {
    fn clients(&self) -> usize {
        4
    }

    fn run(&self, client: &mut Client) {
        if client.number == 0 {
            return deploy(client);
        }
        let mut serial = 0;
        while client.think(1) {
            serial += 1;
            let text = format!("{}/{serial}", client.number);
            let request = match client.rng.u8(..24) {
                0..=3 => Request::Read,
                4..=6 => Request::ReadStale,
                7 if !client.shape().has_wrong_releases => Request::Verify,
                8..=11 => Request::Write(text, Some(" with a note".to_owned())),
                _ => Request::Write(text, None),
            };
            let host = client.any_host();
            self.send(&client.clients, host, &request).ok();
        }
    }

    fn check(&self, client: &mut Client) {
        let clients = &client.clients;
        for host in 1..=clients.shape.nodes {
            eventually("the notebook is written and read", || self.write_and_read(clients, host));
        }
        self.0.lock().check_rejections();
    }
}

/// Installs one release after the other, on random hosts, and finally the last release on all.
fn deploy(client: &mut Client) {
    let shape = client.shape().clone();
    let pause_max = shape.duration * 2 / (DEPLOYS_PER_HOST * u32::from(shape.nodes));
    let wrong = Release::WRONG.into_iter().filter(|_| shape.has_wrong_releases);
    let releases: Vec<Release> = Release::RIGHT.into_iter().chain(wrong).collect();
    let mut history = History::new(&shape);
    while os::now() < client.pace.end {
        let host = client.rng.u8(1..=shape.nodes);
        let release = pick(&mut client.rng, &releases);
        let next = history.with(host, release);
        if !shape.has_wrong_releases && !next.is_allowed(&shape) {
            continue;
        }
        history = next;
        sleep(up_to(&mut client.rng, pause_max));
        client.pace.burst();
        note(format_args!("deploy {release:?} on n{host}"));
        let previous = INSTALLED.lock().insert(host, release).unwrap_or_default();
        count(if release.version() < previous.version() { "notebook rollbacks" } else { "notebook deploys" });
        // With a wrong release, a joining host may wait for a quorum that only a later deploy brings back.
        if !shape.has_wrong_releases {
            eventually("a release is deployed", || {
                ensure!(STARTED.lock().get(&host) == Some(&release), "n{host} still runs {previous:?}");
                Ok(())
            });
        }
    }
    INSTALLED.lock().extend((1..=shape.nodes).map(|host| (host, Release::Last)));
}

/// The versions that the hosts have run.
#[derive(Clone)]
struct History {
    current: BTreeMap<Host, u32>,
    highest: BTreeMap<Host, u32>,
}

impl History {
    fn new(shape: &Shape) -> History {
        let versions: BTreeMap<Host, u32> = (1..=shape.nodes).map(|host| (host, 1)).collect();
        History { current: versions.clone(), highest: versions }
    }

    fn with(&self, host: Host, release: Release) -> History {
        let mut next = self.clone();
        next.current.insert(host, release.version());
        next.highest.insert(host, release.version().max(self.highest[&host]));
        next
    }

    /// Returns whether every host supports the highest version to which the state may have migrated.
    fn is_allowed(&self, shape: &Shape) -> bool {
        // The others may complete an upgrade while a replaced host is not a member.
        let stays_member = |host: Host| host != shape.fragile || !shape.may_replace_node();
        let migrated = self.highest.iter().filter(|(host, _)| stays_member(**host)).map(|(_, version)| version).min();
        self.current.values().min() >= migrated
    }
}

impl Deploys {
    /// Waits until every replica has started, because a new group does not survive the loss of a member.
    pub(super) fn open(clients: &Clients) -> Deploys {
        let deploys = Deploys(Mutex::default());
        for host in 1..=clients.shape.nodes {
            eventually("the notebook has started", || deploys.write(clients, host, None));
        }
        deploys
    }

    fn write(&self, clients: &Clients, host: Host, note: Option<String>) -> Result<()> {
        self.send(clients, host, &Request::Write(format!("n{host}/{:?}", os::now()), note))?;
        Ok(())
    }

    /// Writes a line through `host`, which must then have all acknowledged ones.
    fn write_and_read(&self, clients: &Clients, host: Host) -> Result<()> {
        self.write(clients, host, Some(" at last".to_owned()))?;
        let texts: BTreeSet<_> = self.send(clients, host, &Request::Read)?.into_iter().map(|(_, text)| text).collect();
        let seen = self.0.lock();
        ensure!(seen.acknowledged.is_subset(&texts), "it lacks {:?}", seen.acknowledged.difference(&texts).next());
        Ok(())
    }

    /// Sends a request, and compares its response with all earlier ones.
    fn send(&self, clients: &Clients, host: Host, request: &Request) -> Outcome<Vec<Line>> {
        let len_before = self.0.lock().len();
        let response: Outcome<Vec<Line>> = application::send(clients, host, &Call::Notebook(request.clone()));
        note(format_args!("notebook at n{host}: {request:?}: {:?}", response.as_ref().map(|lines| lines.last())));
        let seen = &mut *self.0.lock();
        let is_possible = match (request, &response) {
            (Request::Write(text, note), _) => {
                let line = format!("{}{text}{}", Release::First.heading(), note.as_deref().unwrap_or_default());
                seen.add_outcome(&Command::Append(line), &response, len_before)
            }
            (Request::Read, Ok(lines)) => lines.len() >= len_before,
            _ => true,
        };
        if !is_possible {
            violation(format_args!("{request:?} after {len_before} lines has returned {response:?}"));
        }
        response.iter().flatten().for_each(|line| seen.add(line, true));
        response.inspect(|_| count("notebook responses checked"))
    }
}
