//! Wire format for asking another member for its applied index, its report, or its clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use coracle_core::{ClusterId, GroupId, Index, NodeId};

use super::request_header::Tag;

/// A request about one member, such as for its applied index or its report. Older versions send an empty answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemberQuestion {
    pub(crate) group: GroupId,
    pub(crate) cluster: ClusterId,
    pub(crate) member: NodeId,
}

impl MemberQuestion {
    pub(crate) fn encode(self, tag: Tag) -> Bytes {
        tag.encode(&[self.group.0, self.cluster.0, self.member.0], &[])
    }

    pub(crate) fn decode(tag: Tag, bytes: &[u8]) -> Option<MemberQuestion> {
        let ([group, cluster, member], []) = tag.decode::<3>(bytes)? else { return None };
        Some(MemberQuestion { group: GroupId(group), cluster: ClusterId(cluster), member: NodeId(member) })
    }
}

/// Requests a process's wall clock time. Older versions send an empty answer.
pub(crate) const CLOCK_QUESTION: &[u8] = &[Tag::Applied as u8];

pub(crate) fn encode_clock(now: SystemTime) -> Bytes {
    let micros = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
    Bytes::copy_from_slice(&u64::try_from(micros).unwrap_or(u64::MAX).to_le_bytes())
}

pub(crate) fn decode_clock(answer: &[u8]) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_micros(u64::from_le_bytes(answer.try_into().ok()?)))
}

pub(crate) fn encode_answer(applied: Index) -> Bytes {
    Bytes::copy_from_slice(&applied.0.to_le_bytes())
}

pub(crate) fn decode_answer(answer: &[u8]) -> Option<Index> {
    answer.try_into().ok().map(|bytes| Index(u64::from_le_bytes(bytes)))
}

#[cfg(test)]
mod tests {
    use coracle_replica::{Inquiry, Wire};

    use super::*;

    #[test]
    fn a_question_for_the_applied_index_is_no_question_of_a_bootstrap() {
        let question = MemberQuestion { group: GroupId(1), cluster: ClusterId(2), member: NodeId(3) };
        let bytes = question.encode(Tag::Applied);
        assert_eq!(MemberQuestion::decode(Tag::Applied, &bytes), Some(question));
        assert!(Inquiry::decode(&bytes).is_err());
        for len in 0..bytes.len() {
            assert_eq!(MemberQuestion::decode(Tag::Applied, &bytes[..len]), None);
        }
        let mut other = bytes.to_vec();
        other[0] = 2;
        assert_eq!(MemberQuestion::decode(Tag::Applied, &other), None);
    }

    #[test]
    fn an_answer_with_another_length_is_ignored() {
        assert_eq!(decode_answer(&encode_answer(Index(7))), Some(Index(7)));
        assert_eq!((decode_answer(&[]), decode_answer(&[0; 9])), (None, None));
    }
}
