//! Checks that a process's certificate is valid for the nodes that it hosts.

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::{GroupId, NodeId};

use super::{PeerCertificate, names_fit};
use crate::{Address, Frame, GroupHello, Hello, Host, Refusal, RefusalScope, RemoteProcess};

/// A [`Host`] wrapper for one remote process. It admits a member only if the process's certificate is valid for a host
/// in that member's addresses.
///
/// Any certificate signed by the CA is accepted for non-members, as during bootstrap or a join, and for members whose
/// addresses have no host.
pub struct Certified {
    host: Arc<dyn Host>,
    certificate: PeerCertificate,
}

impl Certified {
    /// Wraps `host` for the process that presented this certificate.
    pub fn new(host: Arc<dyn Host>, certificate: PeerCertificate) -> Certified {
        Certified { host, certificate }
    }
}

impl Host for Certified {
    fn hello(&self) -> Hello {
        self.host.hello()
    }

    fn hello_for(&self, groups: &[GroupId]) -> Hello {
        self.host.hello_for(groups)
    }

    fn advertised(&self) -> Vec<Address> {
        self.host.advertised()
    }

    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        self.host.replica(group)
    }

    fn addresses(&self, group: GroupId, node: NodeId) -> Vec<Address> {
        self.host.addresses(group, node)
    }

    fn admit(&self, theirs: &GroupHello, process: &RemoteProcess) -> Result<(), Refusal> {
        // First, because the host records the processes that it admits.
        let addresses = self.host.addresses(theirs.group, theirs.node);
        let expected: Vec<&str> = addresses.iter().filter_map(Address::host).collect();
        if !expected.is_empty() && !names_fit(&self.certificate, &expected) {
            let expected = expected.into_iter().map(str::to_owned).collect();
            return Err(Refusal::Certificate { node: theirs.node, expected, presented: self.certificate.names() });
        }
        self.host.admit(theirs, process)
    }

    fn receive(&self, frames: Vec<Frame>) {
        self.host.receive(frames);
    }

    fn receive_one(&self, frame: Frame) {
        self.host.receive_one(frame);
    }

    fn unreachable(&self, group: GroupId, peer: NodeId) {
        self.host.unreachable(group, peer);
    }

    fn refused(&self, group: GroupId, peer: NodeId, refusal: &Refusal, scope: RefusalScope) {
        self.host.refused(group, peer, refusal, scope);
    }

    fn answer(&self, question: Bytes) -> Bytes {
        self.host.answer(question)
    }
}
