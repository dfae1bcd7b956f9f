//! A typed state machine applies each command once and in one order, through a rolling upgrade, a rollback, replaced
//! members and restores. A new command takes effect only once every host has the new release.

use std::{collections::BTreeSet, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::{
    Client, Workload,
    lines::{NEW, Seen},
};
use crate::{
    application::{
        self, Call,
        journal::{Command, GROUP, Line, Request, UPGRADED},
    },
    clients::{Clients, Outcome, eventually},
    os::{self, Host},
    shape::up_to,
    trace::{count, note, violation},
};

pub(super) struct Journal(Mutex<Seen>);

impl Workload for Journal {
    fn clients(&self) -> usize {
        5
    }

    fn run(&self, client: &mut Client) {
        match client.number {
            0 => self.upgrade(client),
            1 => {
                while client.think(12) {
                    let request = if client.rng.u8(..4) == 0 { restore() } else { Request::Verify };
                    let host = client.any_host();
                    self.send(&client.clients, host, &request).ok();
                }
            }
            _ => self.use_journal(client),
        }
    }

    fn check(&self, client: &mut Client) {
        let host = client.any_host();
        let clients = &client.clients;
        for host in 1..=clients.shape.nodes {
            eventually("the journal is written and read", || self.write_and_read(clients, host));
        }
        eventually("the journal's replicas are compared", || Ok(self.send(clients, host, &Request::Verify)?));
        // A restore reads the identity file again, which a fault may have damaged on the fragile node.
        let intact = clients.shape.fragile % clients.shape.nodes + 1;
        eventually("the journal is restored", || Ok(self.send(clients, intact, &restore())?));
        self.0.lock().check_rejections();
    }
}

/// Returns a request with several commands, of which some are cancelled.
fn together(client: &mut Client, text: &str) -> Request {
    let rng = &mut client.rng;
    let commands = (0..rng.u8(3..7)).map(|number| {
        let command = match rng.u8(..6) {
            0 => Command::AppendCounted(format!("{NEW}/{text}/{number}")),
            _ => Command::Append(format!("{text}/{number}")),
        };
        let patience = match rng.u8(..8) {
            0 => Some(Duration::ZERO),
            1 => Some(up_to(rng, Duration::from_millis(20))),
            _ => None,
        };
        (command, patience)
    });
    Request::ProposeTogether(commands.collect())
}

/// Returns a request to restore the journal into a group that has never existed.
fn restore() -> Request {
    Request::Restore(GROUP + os::now().as_micros() as u64)
}

impl Journal {
    /// Waits until every replica has started, because a new group does not survive the loss of a member.
    pub(super) fn open(clients: &Clients) -> Journal {
        let journal = Journal(Mutex::default());
        for host in 1..=clients.shape.nodes {
            eventually("the journal has started", || Ok(journal.send(clients, host, &Request::Read)?));
        }
        journal
    }

    /// Upgrades the hosts one at a time, and may roll the first one back in between.
    fn upgrade(&self, client: &mut Client) {
        let mut steps: Vec<(Host, bool)> = (1..=client.shape().nodes).map(|host| (host, true)).collect();
        client.rng.shuffle(&mut steps);
        // A replaced member could complete the upgrade before the rollback.
        if !client.shape().may_replace_node() && client.rng.bool() {
            steps.splice(..0, [steps[0], (steps[0].0, false)]);
        }
        let pause_max = client.shape().duration * 2 / steps.len() as u32;
        for (host, is_upgrade) in steps {
            sleep(up_to(&mut client.rng, pause_max));
            client.pace.burst();
            if is_upgrade {
                UPGRADED.lock().insert(host);
            } else {
                UPGRADED.lock().remove(&host);
            }
            eventually("a release is deployed", || Ok(self.send(&client.clients, host, &Request::Deploy)?));
            count(if is_upgrade { "journal replicas upgraded" } else { "journal replicas rolled back" });
        }
    }

    fn use_journal(&self, client: &mut Client) {
        let mut serial = 0;
        while client.think(1) {
            serial += 1;
            let text = format!("{}/{serial}", client.number);
            let command = match client.rng.u8(..8) {
                0 => Command::AppendLater(text),
                1 | 2 => Command::AppendCounted(format!("{NEW}/{text}")),
                _ => Command::Append(text),
            };
            let request = match client.rng.u8(..20) {
                0..=2 => Request::Read,
                3 => Request::ReadStale,
                4 => Request::Changes,
                5 => Request::ProposeAtMostOnce(command),
                6..=8 => together(client, &format!("{}/{serial}", client.number)),
                9..=11 => Request::Subscribe(client.rng.usize(1..40)),
                _ => Request::Propose(command),
            };
            let host = client.any_host();
            self.send(&client.clients, host, &request).ok();
        }
    }

    /// Sends a new command, which the change feed must show. The replica must have all acknowledged entries.
    fn write_and_read(&self, clients: &Clients, host: Host) -> Result<()> {
        let command = Command::AppendCounted(format!("{NEW}/last/{:?}", os::now()));
        let reply = self.send(clients, host, &Request::Propose(command))?;
        ensure!(self.send(clients, host, &Request::Changes)?.contains(&reply[0]), "the change feed lacks {reply:?}");
        let texts: BTreeSet<_> = self.send(clients, host, &Request::Read)?.into_iter().map(|(_, text)| text).collect();
        let seen = self.0.lock();
        ensure!(seen.acknowledged.is_subset(&texts), "it lacks {:?}", seen.acknowledged.difference(&texts).next());
        Ok(())
    }

    /// Sends a request, and compares its response with all earlier ones.
    fn send(&self, clients: &Clients, host: Host, request: &Request) -> Outcome<Vec<Line>> {
        let len_before = self.0.lock().len();
        let response: Outcome<Vec<Line>> = application::send(clients, host, &Call::Journal(request.clone()));
        note(format_args!("journal at n{host}: {request:?}: {:?}", response.as_ref().map(|lines| lines.last())));
        let seen = &mut *self.0.lock();
        let is_possible = match (request, &response) {
            (Request::Propose(command) | Request::ProposeAtMostOnce(command), _) => {
                seen.add_outcome(command, &response, len_before)
            }
            (Request::ProposeTogether(_), Ok(lines)) => {
                seen.acknowledged.extend(lines.iter().map(|(_, text)| text.clone()));
                lines.iter().all(|(position, _)| *position >= len_before)
            }
            (Request::Read | Request::Restore(_), Ok(lines)) => lines.len() >= len_before,
            _ => true,
        };
        if !is_possible {
            violation(format_args!("{request:?} after {len_before} entries has returned {response:?}"));
        }
        let is_upgraded = UPGRADED.lock().len() == usize::from(clients.shape.nodes);
        response.iter().flatten().for_each(|line| seen.add(line, is_upgraded));
        response.inspect(|_| count("journal responses checked"))
    }
}
