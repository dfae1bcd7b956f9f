//! Tracks the groups that a remote process has announced on its connection, and validates their frames.

use std::{collections::BTreeMap, mem, sync::Arc};

use coracle_core::{ClusterId, GroupId, Incarnation, NodeId, Term};

use super::{
    Greeting,
    announcement::{GROUPS_MAX, Topic, sorted},
};
use crate::{
    Features, Frame, FrameError, GroupHello, Hello, Host, Introduction, PROTOCOL_VERSION, Refusal,
    admission::{RemoteProcess, check_term_and_message},
};

/// Maximum number of groups per change notice. The remote process does not read while it writes, so everything sent to
/// it between two requests has to fit in the connection's buffers.
const CHANGES_MAX: usize = GROUPS_MAX / 2;

/// A remote process's admitted groups.
pub(super) struct Senders {
    host: Arc<dyn Host>,
    /// The process, as of its latest request.
    process: RemoteProcess,
    senders: BTreeMap<GroupId, Sender>,
    /// Sender count that triggers the next sweep for stopped groups.
    sweep_at: usize,
    /// Whether any sender was removed. From then on, a frame without a sender may just have been in flight.
    has_forgotten: bool,
    /// Groups that the other process has to announce again, and has not been told about.
    changed: Vec<GroupHello>,
    /// Whether a request has arrived since the last change notice.
    may_notify: bool,
}

struct Sender {
    theirs: GroupHello,
    features: Features,
    /// The local replica that admitted the sender, and what the other process knows about it.
    replica: (NodeId, u64),
    incarnation: Incarnation,
    cluster: Option<ClusterId>,
    /// Term of the last frame.
    term: Term,
}

pub(super) struct Answer {
    /// The local replicas for the admitted groups.
    pub(super) admitted: Hello,
    /// The refused groups, except for those that are not hosted or not ready.
    pub(super) refused: Vec<(GroupHello, Refusal)>,
}

impl Senders {
    /// Admits a process if `host` admits at least one of the groups in its first hello.
    pub(super) fn admit(host: Arc<dyn Host>, theirs: &Introduction) -> Result<(Senders, Hello), Refusal> {
        if theirs.hello.version != PROTOCOL_VERSION {
            return Err(Refusal::Version { ours: PROTOCOL_VERSION, theirs: theirs.hello.version });
        }
        let mut senders = Senders {
            host,
            process: RemoteProcess::new(&theirs.hello, &[]),
            senders: BTreeMap::new(),
            sweep_at: GROUPS_MAX,
            has_forgotten: false,
            changed: Vec::new(),
            may_notify: false,
        };
        let Answer { admitted, refused } = senders.add(theirs);
        if admitted.groups.is_empty() {
            return Err(refused.into_iter().next().map_or(Refusal::NoGroup, |(_, refusal)| refusal));
        }
        Ok((senders, admitted))
    }

    /// Checks the groups in a request. Each replaces everything known about that group, including the term.
    pub(super) fn add(&mut self, request: &Introduction) -> Answer {
        self.process = RemoteProcess::new(&request.hello, &request.addresses);
        self.may_notify = true;
        let groups = sorted(request.hello.groups.iter().map(|theirs| theirs.group));
        // Read before the hello, so that a restart in between is noticed with the next frame.
        let replicas: BTreeMap<GroupId, (NodeId, u64)> =
            groups.iter().filter_map(|group| Some((*group, self.host.replica(*group)?))).collect();
        let mut admitted = self.host.hello_for(&groups);
        let mut hosted: BTreeMap<GroupId, GroupHello> =
            mem::take(&mut admitted.groups).into_iter().map(|ours| (ours.group, ours)).collect();
        let mut refused = Vec::new();
        for theirs in &request.hello.groups {
            let local = replicas.get(&theirs.group).copied().zip(hosted.remove(&theirs.group));
            let checked =
                local.ok_or(Refusal::NoGroup).and_then(|local| self.host.admit(theirs, &self.process).map(|()| local));
            match checked {
                Ok((replica, ours)) => {
                    let GroupHello { incarnation, cluster, .. } = ours;
                    let sender = Sender {
                        theirs: theirs.clone(),
                        features: self.process.features,
                        replica,
                        incarnation,
                        cluster,
                        term: Term::default(),
                    };
                    self.senders.insert(theirs.group, sender);
                    admitted.groups.push(ours);
                }
                Err(refusal) => {
                    self.has_forgotten |= self.senders.remove(&theirs.group).is_some();
                    if refusal != Refusal::NoGroup {
                        refused.push((theirs.clone(), refusal));
                    }
                }
            }
        }
        self.sweep();
        Answer { admitted, refused }
    }

    /// Removes stopped groups' senders whenever the sender count has doubled.
    fn sweep(&mut self) {
        if self.senders.len() < self.sweep_at {
            return;
        }
        self.senders.retain(|group, sender| {
            let is_hosted = self.host.replica(*group).is_some();
            if !is_hosted {
                self.changed.push(sender.theirs.clone());
                self.has_forgotten = true;
            }
            is_hosted
        });
        self.sweep_at = GROUPS_MAX.max(2 * self.senders.len());
    }

    /// Checks a frame before it is passed to the host.
    pub(super) fn check(&mut self, frame: &Frame) -> Result<(), FrameError> {
        let group = frame.group;
        let message = &frame.message;
        let no_receiver = FrameError::Receiver { group, node: message.to };
        let sender = match self.senders.get_mut(&group) {
            Some(sender) if sender.theirs.node == message.from => sender,
            None if self.has_forgotten => return Err(no_receiver),
            _ => return Err(FrameError::Sender { group, node: message.from }),
        };
        let replica = self.host.replica(group);
        if replica != Some(sender.replica) {
            self.changed.push(sender.theirs.clone());
            if !replica.is_some_and(|replica| sender.admit_again(self.host.as_ref(), replica, &self.process)) {
                self.senders.remove(&group);
                self.has_forgotten = true;
                return Err(no_receiver);
            }
        }
        if message.to != sender.replica.0 {
            return Err(no_receiver);
        }
        Ok(check_term_and_message(&mut sender.term, message)?)
    }

    /// Returns the next change notice, if one is due.
    pub(super) fn notice(&mut self) -> Option<Greeting> {
        if self.changed.is_empty() || !mem::take(&mut self.may_notify) {
            return None;
        }
        let groups = self.changed.split_off(self.changed.len().saturating_sub(CHANGES_MAX));
        Some(Topic::Changes.echo(self.host.as_ref(), groups))
    }
}

impl Sender {
    /// Returns whether frames may reach the local replica's new generation before the other process has checked it.
    /// They may if it is still the node that they were sent to, and admits the sender. Dropping them instead would cost
    /// every new cluster an election timeout, because receiving the cluster ID starts a generation.
    fn admit_again(&mut self, host: &dyn Host, replica: (NodeId, u64), process: &RemoteProcess) -> bool {
        let Some(ours) = host.hello_for(&[self.theirs.group]).groups.pop() else { return false };
        let is_same = (replica.0, ours.incarnation) == (self.replica.0, self.incarnation)
            && (self.cluster.is_none() || self.cluster == ours.cluster);
        (self.replica, self.cluster) = (replica, ours.cluster);
        let announced = RemoteProcess { features: self.features, ..process.clone() };
        is_same && host.admit(&self.theirs, &announced).is_ok()
    }
}
