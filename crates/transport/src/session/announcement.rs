//! Hellos that list only some groups, so that starting or stopping a group costs the same however many there are.
//!
//! [`Greeting`] cannot gain variants, because adapters match on it. A hello therefore states its [`Topic`] in feature
//! bits.

use coracle_core::GroupId;

use super::Greeting;
use crate::{GroupHello, Hello, Host, Introduction, hello::HOST_BITS};

/// Maximum number of groups per announcement.
pub(super) const GROUPS_MAX: usize = 512;

/// Feature bit without which versions up to 0.1.4 ignore the topic, which is in the two bits above it.
const SEPARATE: u64 = 1 << 32;
const TOPIC_SHIFT: u32 = 33;

/// The meaning of the groups in a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    /// From the dialling side, a request to admit these groups as well. From the accepting side, the answer: its own
    /// replicas for the groups that it has admitted.
    Admission,
    /// The refused groups in the current request. One refusal follows for each, and then the answer.
    Refusals,
    /// Admitted groups whose receiver has stopped or changed. The dialling side responds with a request.
    Changes,
}

impl Topic {
    pub(super) fn of(hello: &Hello) -> Topic {
        match (hello.features >> TOPIC_SHIFT) & 3 {
            0 => Topic::Admission,
            1 => Topic::Refusals,
            _ => Topic::Changes,
        }
    }

    /// Returns the greeting for a hello about this topic.
    pub(super) fn greeting(self, host: &dyn Host, mut hello: Hello) -> Greeting {
        let bits = match self {
            Topic::Admission => SEPARATE,
            Topic::Refusals => SEPARATE | (1 << TOPIC_SHIFT),
            Topic::Changes => SEPARATE | (2 << TOPIC_SHIFT),
        };
        hello.features = (hello.features & HOST_BITS) | bits;
        Greeting::Hello(Introduction { hello, addresses: host.advertised() })
    }

    /// Returns a greeting that echoes the remote process's groups as it announced them.
    pub(super) fn echo(self, host: &dyn Host, groups: Vec<GroupHello>) -> Greeting {
        self.greeting(host, Hello { groups, ..host.hello_for(&[]) })
    }
}

/// Returns whether a hello takes at most half the default size limit. Cluster names can have any length.
pub(super) fn is_small(hello: &Hello) -> bool {
    const GROUP_BYTES: usize = 100;
    hello.groups.iter().map(|group| GROUP_BYTES + group.cluster_name.len()).sum::<usize>() <= 128 << 10
}

/// Sorts and deduplicates groups, as [`Host::hello_for`] requires.
pub(super) fn sorted(groups: impl IntoIterator<Item = GroupId>) -> Vec<GroupId> {
    let mut groups: Vec<GroupId> = groups.into_iter().collect();
    groups.sort_unstable();
    groups.dedup();
    groups
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_core::NodeId;

    use super::*;
    use crate::{Address, RefusalScope, RemoteProcess};
    use crate::{Features, Frame, PROTOCOL_VERSION, Refusal};

    struct Current;

    impl Host for Current {
        fn hello(&self) -> Hello {
            let hello = Hello { version: PROTOCOL_VERSION, features: 16, boot_nonce: 1, groups: Vec::new() };
            hello.with_format_hold(Some(15)).with_carrier()
        }
        fn replica(&self, _: GroupId) -> Option<(NodeId, u64)> {
            None
        }
        fn admit(&self, _: &GroupHello, _: &RemoteProcess) -> Result<(), Refusal> {
            Ok(())
        }
        fn receive(&self, _: Vec<Frame>) {}
        fn unreachable(&self, _: GroupId, _: NodeId) {}
        fn advertised(&self) -> Vec<Address> {
            Vec::new()
        }
        fn addresses(&self, _: GroupId, _: NodeId) -> Vec<Address> {
            Vec::new()
        }
        fn refused(&self, _: GroupId, _: NodeId, _: &Refusal, _: RefusalScope) {}
        fn answer(&self, question: Bytes) -> Bytes {
            question
        }
    }

    #[test]
    fn every_topic_keeps_the_hosts_features() {
        let expected = Features { format_max: 16, format_hold: Some(15), has_carrier: true };
        for topic in [Topic::Admission, Topic::Refusals, Topic::Changes] {
            let Greeting::Hello(sent) = topic.greeting(&Current, Current.hello()) else { panic!("expected a hello") };
            assert_eq!((Topic::of(&sent.hello), Features::from(&sent.hello)), (topic, expected));
        }
    }
}
