//! Answers the questions that other processes ask outside the Raft log.

use std::time::SystemTime;

use bytes::Bytes;
use coracle_core::{ClusterId, GroupId, Membership, NodeId, NodeRecord};
use coracle_replica::{AnswerState, Envelope, Inquiry, InviteAnswer, JoinAnswer, JoinRefusal, Question, Wire};
use coracle_storage::MachineId;

use crate::{
    bootstrap::{join_requests::not_yet, replace::ReplaceRequest},
    cluster::{
        applied::{CLOCK_QUESTION, MemberQuestion, encode_answer, encode_clock},
        member_requests::MemberRequest,
        metadata::{ACCEPTED, Announcement},
        removal::{RemovalMessage, Standing},
        request_header::Tag,
        state_questions::StateQuestion,
    },
    host::{HostedGroup, Listener},
    inbox::Control,
};

impl Listener {
    /// Returns an empty answer if the question is unknown, or its group is not ready.
    pub(super) fn answer_question(&self, question: Bytes) -> Bytes {
        if question == CLOCK_QUESTION {
            return encode_clock(SystemTime::now());
        }
        match RemovalMessage::from_question(&question) {
            Some(RemovalMessage::Ask { group, cluster, node }) => {
                return self.standing(group, cluster, node).map(|standing| standing.encode()).unwrap_or_default();
            }
            Some(RemovalMessage::GroupDeleted { group }) => {
                self.suspect_deletion(group);
                return Bytes::new();
            }
            None => {}
        }
        if let Some(StateQuestion { group, leader, position }) = StateQuestion::decode(&question) {
            let hosted = self.hosted(group).filter(|hosted| hosted.state.own().id == leader);
            return hosted.map(|it| it.state.state_questions.ask(position, &it.inbox)).unwrap_or_default();
        }
        if let Some(question) = MemberQuestion::decode(Tag::Applied, &question) {
            let status = self.hosted(question.group).and_then(|hosted| hosted.state.status_for(question));
            return status.map(|status| encode_answer(status.applied_index)).unwrap_or_default();
        }
        if let Some(question) = MemberQuestion::decode(Tag::Report, &question) {
            let report = |hosted: HostedGroup| Some(hosted.state.report(&*hosted.state.status_for(question)?));
            return self.hosted(question.group).and_then(report).map(|report| report.encode()).unwrap_or_default();
        }
        if let Some(question) = MemberQuestion::decode(Tag::Addresses, &question) {
            let hosted = self.hosted(question.group).filter(|hosted| hosted.state.status_for(question).is_some());
            return hosted.map(|hosted| hosted.state.configured().encode()).unwrap_or_default();
        }
        if let Some(question) = MemberQuestion::decode(Tag::HashDetails, &question) {
            let hosted = self.hosted(question.group).filter(|hosted| hosted.state.status_for(question).is_some());
            return hosted.map(|hosted| hosted.state.hash_details.lock().clone()).unwrap_or_default();
        }
        if let Some(question) = MemberQuestion::decode(Tag::Archive, &question) {
            let hosted = self.hosted(question.group).filter(|hosted| hosted.state.status_for(question).is_some());
            return hosted.map(|hosted| hosted.state.archive.report.lock().clone()).unwrap_or_default();
        }
        if let Some(report) = MemberQuestion::decode(Tag::OutdatedRecord, &question) {
            self.hosted(report.group).inspect(|hosted| hosted.state.note_outdated_record(report));
            return Bytes::new();
        }
        if let Some(([], request)) = Tag::Replace.decode(&question) {
            return ReplaceRequest::decode(request).map(|it| self.answer_successor(it).encode()).unwrap_or_default();
        }
        if let Some(announcement) = Announcement::decode(question.clone()) {
            let hosted = self.hosted(announcement.group);
            let is_accepted = hosted.is_some_and(|hosted| hosted.state.accept_metadata(announcement));
            return Bytes::from_static(if is_accepted { ACCEPTED } else { b"" });
        }
        if let Some(request) = MemberRequest::decode(question.clone()) {
            let hosted = self.hosted(request.group);
            return hosted.map(|hosted| hosted.state.answer_member(request)).unwrap_or_default();
        }
        match Envelope::decode(&question) {
            Ok(envelope) => self.answer_inquiry(envelope).encode(),
            Err(_) => self.answer_inquiry(Envelope { machine: None, message: question }).message,
        }
    }

    /// Always answers, because an empty answer means that this process runs an older version.
    fn answer_successor(&self, request: ReplaceRequest) -> JoinAnswer {
        let answer = |hosted: HostedGroup| {
            let status = hosted.state.status()?;
            let turn_away = |node: &NodeRecord| self.turn_away(&hosted, &status, node);
            Some(hosted.state.answer_successor(&status, request.clone(), &hosted.inbox, turn_away))
        };
        self.hosted(request.group).and_then(answer).unwrap_or_else(|| not_yet("the node is starting, or has no data"))
    }

    fn standing(&self, group: GroupId, cluster: ClusterId, node: NodeId) -> Option<Standing> {
        let deletion = self.state.read().deleted.get(&group).copied();
        if deletion.is_some_and(|deletion| deletion.is_group_deleted && deletion.tombstone.cluster == cluster) {
            return Some(Standing::GroupDeleted);
        }
        let status = self.hosted(group)?.state.status().filter(|status| status.membership.cluster == cluster)?;
        Some(Standing::new(node, &status.membership, status.membership_index, status.commit_index))
    }

    /// Answers a bootstrap question, an invitation or a join request.
    fn answer_inquiry(&self, question: Envelope) -> Envelope {
        let inquiry = Inquiry::decode(&question.message)
            .inspect_err(|error| tracing::debug!(%error, "ignored an invalid request from another process"));
        let Some((hosted, inquiry)) = inquiry.ok().and_then(|inquiry| Some((self.hosted(inquiry.group())?, inquiry)))
        else {
            return Envelope { machine: None, message: Bytes::new() };
        };
        let refusal = question.machine.and_then(|theirs| hosted.refuse_machine(&inquiry, theirs));
        let message = refusal.or_else(|| hosted.answer(inquiry, self)).unwrap_or_default();
        Envelope { machine: Some(hosted.state.bootstrap.machine.clone()), message }
    }
}

impl HostedGroup {
    /// Refuses an invitation or a join request from a node with a different state machine (C28). A cluster name
    /// mismatch takes precedence, and during a bootstrap the asking node decides.
    fn refuse_machine(&self, inquiry: &Inquiry, theirs: MachineId) -> Option<Bytes> {
        let ours = self.state.bootstrap.machine.clone();
        let name = &self.state.own().cluster_name;
        match inquiry {
            _ if ours.is_compatible(&theirs) => None,
            Inquiry::Invite(invite) if invite.cluster_name == *name => {
                Some(InviteAnswer::Refused(JoinRefusal::StateMachine { node: ours, cluster: theirs }).encode())
            }
            Inquiry::Join(request) if request.cluster_name == *name && self.state.bootstrap.cluster().is_some() => {
                Some(JoinAnswer::Refused(JoinRefusal::StateMachine { node: theirs, cluster: ours }).encode())
            }
            _ => None,
        }
    }

    /// Returns the cluster ID if a new node asks from an address that belonged to an initial member that has left. If
    /// it received the first entry instead, the node would tell its operator to remove that member again, rather than
    /// to join.
    fn cluster_without_founder(&self, question: &Question, answer: &AnswerState) -> Option<ClusterId> {
        let AnswerState::Founded { first } = answer else { return None };
        let first = Membership::decode(first.clone()).ok().filter(|first| first.node(question.id).is_none())?;
        let founder =
            first.nodes.iter().find(|node| node.addresses.iter().any(|it| question.addresses.contains(it)))?;
        self.state.status()?.membership.node(founder.id).is_none().then_some(first.cluster)
    }

    /// Answers another node's bootstrap question. Returns `None` while the group is not ready to answer.
    fn answer(&self, inquiry: Inquiry, listener: &Listener) -> Option<Bytes> {
        match inquiry {
            Inquiry::Founding(question) => {
                let mut answer = self.state.bootstrap.answer(&question)?;
                if let Some(cluster) = self.cluster_without_founder(&question, &answer.state) {
                    answer.state = AnswerState::Joined { cluster };
                }
                let own = self.state.own();
                if (question.id, question.incarnation) == (own.id, own.incarnation)
                    && question.addresses != own.addresses
                {
                    self.state.report_copy(&question.addresses);
                }
                Some(answer.encode())
            }
            Inquiry::Invite(invite) => {
                let (answer, is_new) = self.state.bootstrap.answer_invite(&invite)?;
                if is_new {
                    self.inbox.push_control(Control::PeersHinted);
                }
                Some(answer.encode())
            }
            Inquiry::Join(request) => {
                let status = self.state.status()?;
                let turn_away = |node: &NodeRecord| listener.turn_away(self, &status, node);
                Some(self.join_requests.answer(&self.state, &self.inbox, &status, request, turn_away).encode())
            }
        }
    }
}
