//! Checks that a process's certificate is valid for the nodes that it hosts.

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::{GroupId, NodeId};

use super::{PeerCertificate, names_fit};
use crate::{Address, Features, Frame, GroupHello, Hello, Host, Refusal};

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

    fn hosts(&self, group: GroupId) -> Option<NodeId> {
        self.host.hosts(group)
    }

    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        self.host.replica(group)
    }

    fn addresses(&self, group: GroupId, node: NodeId) -> Vec<Address> {
        self.host.addresses(group, node)
    }

    fn admit(&self, theirs: &GroupHello) -> Result<(), Refusal> {
        self.host.admit(theirs)?;
        let addresses = self.host.addresses(theirs.group, theirs.node);
        let expected: Vec<&str> = addresses.iter().filter_map(Address::host).collect();
        if expected.is_empty() || names_fit(&self.certificate, &expected) {
            return Ok(());
        }
        let expected = expected.into_iter().map(str::to_owned).collect();
        Err(Refusal::Certificate { node: theirs.node, expected, presented: self.certificate.names() })
    }

    fn admit_process(&self, theirs: &GroupHello, boot_nonce: u64, addresses: &[Address]) -> Result<(), Refusal> {
        self.host.admit_process(theirs, boot_nonce, addresses)
    }

    fn admit_format(&self, theirs: &GroupHello, format_max: u32) -> Result<(), Refusal> {
        self.host.admit_format(theirs, format_max)
    }

    fn admit_features(&self, theirs: &GroupHello, features: Features) -> Result<(), Refusal> {
        self.host.admit_features(theirs, features)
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

    fn refused(&self, group: GroupId, peer: NodeId, refusal: &Refusal) {
        self.host.refused(group, peer, refusal);
    }

    fn refused_group(&self, group: GroupId, peer: NodeId, refusal: &Refusal) {
        self.host.refused_group(group, peer, refusal);
    }

    fn answer(&self, question: Bytes) -> Bytes {
        self.host.answer(question)
    }
}
