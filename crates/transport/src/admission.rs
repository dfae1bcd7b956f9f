//! Admission checks for the remote end of a connection.

use std::{
    collections::{BTreeMap, HashMap},
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use coracle_core::{Body, GroupId, Incarnation, Message, NodeId, Term};

use crate::{
    Address, Fault, Features, Frame, GroupHello, Hello, Host, Impossible, Introduction, PROTOCOL_VERSION, Peer,
    Refusal, RefusalScope, check_message,
};

/// The nodes that a process hosts, as listed in its [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Hosted {
    nodes: HashMap<(GroupId, NodeId), Incarnation>,
}

impl Hosted {
    /// Returns the nodes in `hello`.
    pub fn of(hello: &Hello) -> Hosted {
        Hosted { nodes: hello.groups.iter().map(|group| ((group.group, group.node), group.incarnation)).collect() }
    }

    /// Returns whether the process hosts any incarnation of the node.
    pub fn contains(&self, group: GroupId, node: NodeId) -> bool {
        self.nodes.contains_key(&(group, node))
    }

    /// Checks that the process hosts this incarnation of the node.
    ///
    /// # Errors
    /// Returns a refusal if the node is absent or its incarnation differs.
    pub fn expect(&self, group: GroupId, node: NodeId, incarnation: Incarnation) -> Result<(), Refusal> {
        match self.nodes.get(&(group, node)) {
            None => Err(Refusal::NotHosted { group, node }),
            Some(found) if *found != incarnation => Err(Refusal::Incarnation { node }),
            Some(_) => Ok(()),
        }
    }
}

/// Checks a remote process's hello: the protocol version must match, and `host` must admit at least one of its groups.
/// The remaining groups are checked again when they send a frame.
///
/// # Errors
/// Returns a version mismatch, or the first group's refusal.
pub fn check_hello(host: &dyn Host, hello: &Hello) -> Result<(), Refusal> {
    check_process(host, hello, &RemoteProcess::new(hello, &[]))
}

/// Like [`check_hello`], but also passes the announced addresses to `host`.
///
/// # Errors
/// See [`check_hello`].
pub fn check_introduction(host: &dyn Host, introduction: &Introduction) -> Result<(), Refusal> {
    let Introduction { hello, addresses } = introduction;
    check_process(host, hello, &RemoteProcess::new(hello, addresses))
}

/// Properties that all groups in a remote process share.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RemoteProcess {
    /// The features in its latest hello.
    pub features: Features,
    /// A random number that changes at each start of the process.
    pub boot_nonce: u64,
    /// The addresses that it announces.
    pub addresses: Vec<Address>,
}

impl RemoteProcess {
    /// Describes the process that sent `hello` and announced `addresses`.
    pub fn new(hello: &Hello, addresses: &[Address]) -> RemoteProcess {
        RemoteProcess { features: hello.into(), boot_nonce: hello.boot_nonce, addresses: addresses.to_vec() }
    }
}

fn check_process(host: &dyn Host, hello: &Hello, process: &RemoteProcess) -> Result<(), Refusal> {
    if hello.version != PROTOCOL_VERSION {
        return Err(Refusal::Version { ours: PROTOCOL_VERSION, theirs: hello.version });
    }
    let mut admitted = Err(Refusal::NoGroup);
    for theirs in &hello.groups {
        match host.admit(theirs, process) {
            // Keep going, because the host records the connection for each group.
            Ok(()) => admitted = Ok(()),
            Err(refusal) if admitted == Err(Refusal::NoGroup) => admitted = Err(refusal),
            Err(_) => {}
        }
    }
    admitted
}

/// Validates a message whose sender's previous message was in `term`, and updates `term`.
pub(crate) fn check_term_and_message(term: &mut Term, message: &Message) -> Result<(), Impossible> {
    check_message(message)?;
    // The outcome of a forwarded command bears that command's term, however late it is.
    if message.term < *term && !matches!(message.body, Body::ProposeResponse { .. }) {
        return Err(Impossible::Falls { from: *term, to: message.term });
    }
    *term = message.term.max(*term);
    Ok(())
}

/// Allocates a number for a new inbound connection.
pub(crate) fn next_connection() -> u64 {
    static CONNECTIONS: AtomicU64 = AtomicU64::new(1);
    CONNECTIONS.fetch_add(1, Ordering::Relaxed)
}

/// The reason a frame from an admitted process was not delivered. [`FrameError::is_fatal`] tells whether to close the
/// connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The process does not host the sender.
    #[error("the remote process does not host its sender, node {node} in group {group}")]
    Sender {
        /// The frame's group.
        group: GroupId,
        /// The frame's sender.
        node: NodeId,
    },
    /// This process does not host the receiver.
    #[error("this process does not host its receiver, node {node} in group {group}")]
    Receiver {
        /// The frame's group.
        group: GroupId,
        /// The frame's receiver.
        node: NodeId,
    },
    /// The sender's group is refused, although the process is admitted for another group.
    #[error("its sender, node {node} in group {group}, is not admitted: {refusal}")]
    Refused {
        /// The frame's group.
        group: GroupId,
        /// The frame's sender.
        node: NodeId,
        /// The reason.
        refusal: Refusal,
    },
    /// No correct replica sends this message.
    #[error(transparent)]
    Impossible(#[from] Impossible),
}

impl FrameError {
    /// Returns whether the connection should be closed, because a correct process never sends such a frame. Otherwise
    /// only the frame is dropped and the process's other groups are unaffected: the group may have been closed locally,
    /// or the sender may have been removed.
    pub fn is_fatal(&self) -> bool {
        match self {
            FrameError::Sender { .. } | FrameError::Impossible(_) => true,
            FrameError::Receiver { .. } | FrameError::Refused { .. } => false,
        }
    }

    /// Returns the kind of fault.
    pub fn fault(&self) -> Fault {
        match self {
            FrameError::Sender { .. } => Fault::Sender,
            FrameError::Receiver { .. } => Fault::Receiver,
            FrameError::Refused { .. } => Fault::Refused,
            FrameError::Impossible(_) => Fault::Impossible,
        }
    }
}

/// An admitted remote process whose every hello lists all its groups. Validates each frame that it sends.
pub struct Inbound {
    host: Arc<dyn Host>,
    /// Connection number, unique among all connections that this process has admitted.
    connection: u64,
    /// The nodes in the remote process's latest hello.
    senders: BTreeMap<(GroupId, NodeId), Sender>,
    /// The process, as of the latest hello.
    process: RemoteProcess,
}

/// A node in an admitted process.
struct Sender {
    hello: GroupHello,
    /// Generation of the local replica that admitted the node. A refused node is rechecked on every frame, since it may
    /// have become a member.
    admitted_by: Option<u64>,
    /// Term of the last frame. It never decreases, because a connection keeps frames in order.
    term: Term,
}

impl Inbound {
    /// Admits a process if `host` admits at least one of its groups.
    ///
    /// # Errors
    /// Returns the reason for refusing it.
    pub fn admit(host: Arc<dyn Host>, hello: &Hello) -> Result<Inbound, Refusal> {
        Inbound::from_introduction(host, &hello.clone().into())
    }

    /// Like [`Inbound::admit`], but also passes the announced addresses to `host`.
    ///
    /// # Errors
    /// See [`Inbound::admit`].
    pub fn from_introduction(host: Arc<dyn Host>, introduction: &Introduction) -> Result<Inbound, Refusal> {
        let connection = next_connection();
        let process = RemoteProcess::new(&introduction.hello, &introduction.addresses);
        let mut inbound = Inbound { host, connection, senders: BTreeMap::new(), process };
        inbound.announce(&introduction.hello)?;
        Ok(inbound)
    }

    /// Returns the connection number, which increases with each new connection from the same process.
    pub fn connection(&self) -> u64 {
        self.connection
    }

    /// Performs the whole handshake between two in-process hosts: `far` admits `near`, and must host the `peer` that
    /// `near` wants to reach. A refusal by `far` is reported to `near`.
    ///
    /// # Errors
    /// Returns either side's refusal.
    pub fn introduce(near: &dyn Host, far: &Arc<dyn Host>, peer: &Peer) -> Result<Inbound, Refusal> {
        let admitted = Inbound::from_introduction(far.clone(), &Introduction::from_host(near));
        let inbound =
            admitted.inspect_err(|refusal| near.refused(peer.group, peer.id, refusal, RefusalScope::Process))?;
        let theirs = Introduction::from_host(far.as_ref());
        check_introduction(near, &theirs)?;
        Hosted::of(&theirs.hello).expect(peer.group, peer.id, peer.incarnation)?;
        Ok(inbound)
    }

    /// Replaces the process's hello after it has opened or closed groups. Its addresses never change while it runs.
    ///
    /// # Errors
    /// Returns the reason why the process is no longer admitted.
    pub fn announce(&mut self, hello: &Hello) -> Result<(), Refusal> {
        let process = RemoteProcess::new(hello, &self.process.addresses);
        check_process(self.host.as_ref(), hello, &process)?;
        let before = mem::take(&mut self.senders);
        let sender = |hello: &GroupHello| {
            let key = (hello.group, hello.node);
            let same = before.get(&key).filter(|sender| sender.hello == *hello);
            let term = same.map_or(Term::default(), |sender| sender.term);
            (key, Sender { hello: hello.clone(), admitted_by: None, term })
        };
        self.senders = hello.groups.iter().map(sender).collect();
        self.process = process;
        Ok(())
    }

    /// Checks a frame before it is passed to the host.
    ///
    /// # Errors
    /// Returns why the frame must not be delivered. Count the fault, then drop the frame or close the connection,
    /// depending on [`FrameError::is_fatal`].
    pub fn check(&mut self, frame: &Frame) -> Result<(), FrameError> {
        let group = frame.group;
        let message = &frame.message;
        let Some(sender) = self.senders.get_mut(&(group, message.from)) else {
            return Err(FrameError::Sender { group, node: message.from });
        };
        let Some((_, generation)) = self.host.replica(group).filter(|(node, _)| *node == message.to) else {
            return Err(FrameError::Receiver { group, node: message.to });
        };
        if sender.admitted_by != Some(generation) {
            let admitted = self.host.admit(&sender.hello, &self.process);
            admitted.map_err(|refusal| FrameError::Refused { group, node: message.from, refusal })?;
            sender.admitted_by = Some(generation);
        }
        Ok(check_term_and_message(&mut sender.term, message)?)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_core::Forwarded;
    use parking_lot::Mutex;

    use super::*;

    struct TestHost(Mutex<Hello>);

    impl Host for TestHost {
        fn hello(&self) -> Hello {
            self.0.lock().clone()
        }
        fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
            self.hello().groups.iter().find(|hosted| hosted.group == group).map(|hosted| (hosted.node, 0))
        }
        fn admit(&self, theirs: &GroupHello, _: &RemoteProcess) -> Result<(), Refusal> {
            // Node 9 is not a member of any group.
            if theirs.node == NodeId(9) { Err(Refusal::Stranger { node: theirs.node }) } else { Ok(()) }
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

    fn hello(nodes: &[(u64, u64)]) -> Hello {
        let group = |&(group, node): &(u64, u64)| GroupHello {
            group: GroupId(group),
            cluster_name: "c".into(),
            cluster: None,
            node: NodeId(node),
            incarnation: Incarnation(node + 100),
        };
        Hello { version: PROTOCOL_VERSION, features: 0, boot_nonce: 1, groups: nodes.iter().map(group).collect() }
    }

    fn host(nodes: &[(u64, u64)]) -> Arc<TestHost> {
        Arc::new(TestHost(Mutex::new(hello(nodes))))
    }

    fn frame_from(node: u64, group: u64, term: u64) -> Frame {
        let body = Body::HeartbeatResponse { round: 1, promise: 0 };
        Frame { group: GroupId(group), message: Message { from: NodeId(node), to: NodeId(1), term: Term(term), body } }
    }

    fn frame(group: u64, term: u64) -> Frame {
        frame_from(2, group, term)
    }

    #[test]
    fn only_the_expected_incarnation_is_accepted() {
        let hosted = Hosted::of(&hello(&[(1, 2)]));
        assert_eq!(hosted.expect(GroupId(1), NodeId(2), Incarnation(102)), Ok(()));
        let other = hosted.expect(GroupId(1), NodeId(2), Incarnation(1));
        assert_eq!(other, Err(Refusal::Incarnation { node: NodeId(2) }));
        let absent = hosted.expect(GroupId(2), NodeId(2), Incarnation(102));
        assert_eq!(absent, Err(Refusal::NotHosted { group: GroupId(2), node: NodeId(2) }));
    }

    #[test]
    fn another_protocol_version_is_refused_before_groups_are_checked() {
        let theirs = Hello { version: 9, ..hello(&[]) };
        let refusal = check_hello(host(&[]).as_ref(), &theirs);
        assert_eq!(refusal, Err(Refusal::Version { ours: PROTOCOL_VERSION, theirs: 9 }));
        assert_eq!(check_hello(host(&[]).as_ref(), &hello(&[])), Err(Refusal::NoGroup));
    }

    #[test]
    fn frames_need_a_sender_from_the_handshake_and_a_receiver_in_this_process() {
        let ours = host(&[(1, 1)]);
        let mut inbound = Inbound::admit(ours.clone(), &hello(&[(1, 2), (5, 2)])).unwrap();
        assert_eq!(inbound.check(&frame(1, 3)), Ok(()));
        let unknown_sender = inbound.check(&frame(7, 3));
        assert_eq!(unknown_sender, Err(FrameError::Sender { group: GroupId(7), node: NodeId(2) }));
        let misdirected = inbound.check(&frame(5, 3));
        assert_eq!(misdirected, Err(FrameError::Receiver { group: GroupId(5), node: NodeId(1) }));
        *ours.0.lock() = hello(&[(1, 1), (5, 1)]);
        assert_eq!(inbound.check(&frame(5, 3)), Ok(()), "the group was opened after the handshake");
        inbound.announce(&hello(&[(5, 2)])).unwrap();
        assert!(matches!(inbound.check(&frame(1, 3)), Err(FrameError::Sender { .. })));
    }

    #[test]
    fn each_group_of_a_process_is_admitted_separately() {
        let refusal = Refusal::Stranger { node: NodeId(9) };
        assert_eq!(check_hello(host(&[(1, 1)]).as_ref(), &hello(&[(1, 9)])), Err(refusal.clone()));
        let mut inbound = Inbound::admit(host(&[(1, 1), (5, 1)]), &hello(&[(1, 9), (5, 2)])).unwrap();
        assert_eq!(inbound.check(&frame(5, 3)), Ok(()));
        let refused = inbound.check(&frame_from(9, 1, 3)).unwrap_err();
        assert_eq!(refused, FrameError::Refused { group: GroupId(1), node: NodeId(9), refusal });
        assert_eq!((refused.is_fatal(), refused.fault()), (false, Fault::Refused));
        assert!(inbound.check(&frame_from(9, 5, 3)).unwrap_err().is_fatal(), "the process does not host the sender");
        assert_eq!(inbound.check(&frame(5, 3)), Ok(()), "the other group is not affected");
    }

    /// A host whose group uses cluster format 2.
    struct SecondFormatHost(Arc<TestHost>);

    impl Host for SecondFormatHost {
        fn hello(&self) -> Hello {
            self.0.hello()
        }
        fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
            self.0.replica(group)
        }
        fn admit(&self, theirs: &GroupHello, process: &RemoteProcess) -> Result<(), Refusal> {
            self.0.admit(theirs, process)?;
            let format_max = process.features.format_max;
            if format_max >= 2 { Ok(()) } else { Err(Refusal::unsupported_format(2, format_max)) }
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
    fn c26_a_process_without_support_for_the_groups_format_is_refused() {
        let ours: Arc<dyn Host> = Arc::new(SecondFormatHost(host(&[(1, 1)])));
        let mut theirs = hello(&[(1, 2)]);
        for features in [0, 1] {
            theirs.features = features;
            let refusal = Inbound::admit(ours.clone(), &theirs).map(drop).unwrap_err();
            assert_eq!(refusal, Refusal::Version { ours: PROTOCOL_VERSION + 1, theirs: PROTOCOL_VERSION });
        }
        theirs.features = 2;
        let mut inbound = Inbound::admit(ours, &theirs).unwrap();
        assert_eq!(inbound.check(&frame(1, 3)), Ok(()));
    }

    /// A host that accepts one process per node, and records every process's addresses.
    struct OneProcessHost(Arc<TestHost>, Mutex<Vec<Vec<Address>>>);

    impl Host for OneProcessHost {
        fn hello(&self) -> Hello {
            self.0.hello()
        }
        fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
            self.0.replica(group)
        }
        fn admit(&self, theirs: &GroupHello, process: &RemoteProcess) -> Result<(), Refusal> {
            self.0.admit(theirs, process)?;
            self.1.lock().push(process.addresses.clone());
            if process.boot_nonce == 1 { Ok(()) } else { Err(Refusal::Copied { node: theirs.node }) }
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
    fn c01_the_host_checks_each_process_with_its_addresses() {
        let ours = Arc::new(OneProcessHost(host(&[(1, 1)]), Mutex::default()));
        let seen = || std::mem::take(&mut *ours.1.lock());
        let addresses = vec![Address::memory(7)];
        let introduction = Introduction { hello: hello(&[(1, 2)]), addresses: addresses.clone() };
        let mut inbound = Inbound::from_introduction(ours.clone(), &introduction).unwrap();
        assert_eq!(inbound.check(&frame(1, 3)), Ok(()));
        inbound.announce(&hello(&[(1, 2)])).unwrap();
        assert_eq!(seen(), vec![addresses; 3], "a later hello of the same process has the same addresses");
        let copy = Hello { boot_nonce: 2, ..hello(&[(1, 2)]) };
        let refusal = Inbound::admit(ours.clone(), &copy).map(drop).unwrap_err();
        assert_eq!(refusal, Refusal::Copied { node: NodeId(2) });
        let counts: Vec<usize> = seen().iter().map(Vec::len).collect();
        assert_eq!(counts, [0], "a hello alone has no addresses");
    }

    #[test]
    fn a_frame_for_a_closed_group_does_not_affect_other_groups() {
        let ours = host(&[(1, 1), (5, 1)]);
        let mut inbound = Inbound::admit(ours.clone(), &hello(&[(1, 2), (5, 2)])).unwrap();
        assert_eq!(inbound.check(&frame(5, 3)), Ok(()));
        *ours.0.lock() = hello(&[(1, 1)]);
        let closed = inbound.check(&frame(5, 3)).unwrap_err();
        assert_eq!((closed.is_fatal(), closed.fault()), (false, Fault::Receiver));
        assert_eq!(inbound.check(&frame(1, 3)), Ok(()));
    }

    #[test]
    fn c20_a_frame_with_a_lower_term_than_the_last_one_is_refused() {
        let mut inbound = Inbound::admit(host(&[(1, 1)]), &hello(&[(1, 2)])).unwrap();
        assert_eq!(inbound.check(&frame(1, 3)), Ok(()));
        assert_eq!(inbound.check(&frame(1, 3)), Ok(()));
        let lower = inbound.check(&frame(1, 2));
        assert_eq!(lower, Err(Impossible::Falls { from: Term(3), to: Term(2) }.into()));
    }

    #[test]
    fn c20_outcome_of_a_command_from_an_earlier_term_is_accepted() {
        let mut inbound = Inbound::admit(host(&[(1, 1)]), &hello(&[(1, 2)])).unwrap();
        let mut outcome = frame(1, 2);
        outcome.message.body = Body::ProposeResponse { nonce: 1, sequence: 1, outcomes: vec![Forwarded::NotLeader] };
        assert_eq!([inbound.check(&frame(1, 3)), inbound.check(&outcome)], [Ok(()), Ok(())]);
        assert!(inbound.check(&frame(1, 2)).is_err());
    }
}
