//! Asks the leader to confirm a refreshed external state's position.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_core::{ClusterId, GroupId, Index, NodeId, Term};
use coracle_replica::{StateAnswer, Wire};
use coracle_storage::StatePosition;
use parking_lot::Mutex;

use super::request_header::Tag;
use crate::inbox::{Control, Inbox};

/// Maximum number of positions queued for the leader's event loop.
const QUESTIONS_MAX: usize = 16;

/// Asks the leader whether a loaded state belongs to its cluster. Older versions send an empty answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StateQuestion {
    pub(crate) group: GroupId,
    pub(crate) leader: NodeId,
    pub(crate) position: StatePosition,
}

impl StateQuestion {
    pub(crate) fn encode(self) -> Bytes {
        let StateQuestion { group, leader, position } = self;
        Tag::LoadedState.encode(&[group.0, leader.0, position.cluster.0, position.term.0, position.index.0], &[])
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<StateQuestion> {
        let ([group, leader, cluster, term, index], []) = Tag::LoadedState.decode::<5>(bytes)? else { return None };
        let position = StatePosition { cluster: ClusterId(cluster), term: Term(term), index: Index(index) };
        Some(StateQuestion { group: GroupId(group), leader: NodeId(leader), position })
    }
}

/// Positions that members have asked this node to confirm, and the event loop's answers.
#[derive(Default)]
pub(crate) struct StateQuestions(Mutex<BTreeMap<StatePosition, Option<Bytes>>>);

impl StateQuestions {
    /// Returns the answer for a position, or queues the question for the event loop.
    pub(crate) fn ask(&self, position: StatePosition, inbox: &Inbox) -> Bytes {
        let mut questions = self.0.lock();
        // The event loop answers all waiting questions at once.
        let is_first = questions.values().all(Option::is_some);
        // The next question gets a new answer, because the log may have been compacted by then.
        if let Some(answer) = questions.remove(&position).flatten() {
            return answer;
        }
        if questions.len() >= QUESTIONS_MAX {
            questions.clear();
        }
        questions.insert(position, None);
        drop(questions);
        if is_first {
            inbox.push_control(Control::StateQuestioned);
        }
        StateAnswer::NotYet.encode()
    }

    pub(crate) fn answer(&self, answer: impl Fn(&StatePosition) -> Bytes) {
        for (position, waiting) in self.0.lock().iter_mut() {
            if waiting.is_none() {
                *waiting = Some(answer(position));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::applied::MemberQuestion, tests::open_inbox};

    const POSITION: StatePosition = StatePosition { cluster: ClusterId(3), term: Term(4), index: Index(5) };

    #[test]
    fn a_question_about_a_state_is_no_other_question() {
        let question = StateQuestion { group: GroupId(1), leader: NodeId(2), position: POSITION };
        let bytes = question.encode();
        assert_eq!(StateQuestion::decode(&bytes), Some(question));
        assert_eq!(MemberQuestion::decode(Tag::Applied, &bytes), None);
        assert!(coracle_replica::Inquiry::decode(&bytes).is_err());
        for len in 0..bytes.len() {
            assert_eq!(StateQuestion::decode(&bytes[..len]), None);
        }
    }

    #[test]
    fn each_answer_about_a_state_is_sent_once() {
        let questions = StateQuestions::default();
        let inbox = open_inbox();
        let not_yet = StateAnswer::NotYet.encode();
        assert_eq!((questions.ask(POSITION, &inbox), inbox.len()), (not_yet.clone(), 1));
        questions.answer(|position| position.index.0.to_string().into());
        assert_eq!(questions.ask(POSITION, &inbox), "5");
        assert_eq!((questions.ask(POSITION, &inbox), inbox.len()), (not_yet, 2));
        for index in 0..100 {
            questions.ask(StatePosition { index: Index(index), ..POSITION }, &inbox);
            assert!(questions.0.lock().len() <= QUESTIONS_MAX);
        }
    }
}
