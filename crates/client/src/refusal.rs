//! Refusals: reasons why a cluster rejects an operation, and their encoding.

use tonic::{Code, Status};

use crate::{
    pb::{self, error::Detail},
    rpc_status,
    status::{clip_text, from_wire_with_code},
};

/// The reason for a [`Refusal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RefusalKind {
    /// The node is not a member. Check its ID with [`Client::members`](crate::Client::members).
    NotMember,
    /// The change is invalid, or the affected node rejected it. The reason explains what to fix.
    Refused,
    /// Another change is in progress, or the leader is new. Retry later.
    ChangeInProgress,
    /// The affected node is unreachable. Check that it is running and that the address is correct, then retry.
    Unreachable,
    /// No other voter took over leadership in time. Check that the voters are running and have caught up, then retry.
    NotTakenOver,
}

const KINDS: [(RefusalKind, &str, Code); 5] = [
    (RefusalKind::NotMember, "CLUSTER_NOT_A_MEMBER", Code::NotFound),
    (RefusalKind::Refused, "CLUSTER_REFUSED", Code::FailedPrecondition),
    (RefusalKind::ChangeInProgress, "CLUSTER_CHANGE_IN_PROGRESS", Code::Aborted),
    (RefusalKind::Unreachable, "CLUSTER_UNREACHABLE", Code::Unavailable),
    (RefusalKind::NotTakenOver, "CLUSTER_NOT_TAKEN_OVER", Code::Aborted),
];

/// A cluster management call that was rejected. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Refusal {
    /// The category, which tells the caller what to do.
    pub kind: RefusalKind,
    /// A human-readable explanation.
    pub reason: String,
}

impl Refusal {
    /// Creates a refusal.
    pub fn new(kind: RefusalKind, reason: impl Into<String>) -> Refusal {
        Refusal { kind, reason: reason.into() }
    }

    /// Converts the refusal to the status that a server returns.
    pub fn to_status(&self) -> Status {
        let (_, name, code) = KINDS.into_iter().find(|(kind, ..)| *kind == self.kind).unwrap_or(KINDS[1]);
        let reason = clip_text(&self.reason);
        let detail = Some(Detail::Reason(reason.clone()));
        from_wire_with_code(code, &pb::Error { code: name.to_owned(), message: reason, detail })
    }

    /// Extracts the refusal from a status. Returns `None` if the status is not a refusal.
    pub fn from_status(status: &Status) -> Option<Refusal> {
        let details = rpc_status::decode(status.details())?;
        let (kind, ..) = KINDS.into_iter().find(|(_, name, _)| *name == details.code)?;
        let reason = match details.detail {
            Some(Detail::Reason(reason)) => reason,
            _ => details.message,
        };
        Some(Refusal { kind, reason })
    }
}

#[cfg(test)]
mod tests {
    use coracle_level::Error;

    use super::*;
    use crate::status;

    #[test]
    fn refusals_survive_conversion() {
        for (kind, name, _) in KINDS {
            let refusal = Refusal::new(kind, "because");
            assert_eq!(Refusal::from_status(&refusal.to_status()), Some(refusal.clone()));
            let standard = status::to_standard(&refusal.to_status()).unwrap();
            assert_eq!(Refusal::from_status(&standard), Some(refusal.clone()));
            // The generic error decoder keeps the name and the reason.
            let other = status::to_error(&refusal.to_status());
            assert_eq!(other, Some(Error::Protocol(format!("{name}: because"))));
        }
    }

    #[test]
    fn other_errors_are_not_refusals() {
        assert_eq!(Refusal::from_status(&status::from_error(&Error::Closed)), None);
        assert_eq!(Refusal::from_status(&Status::unavailable("proxy")), None);
    }

    #[test]
    fn long_reason_is_cut_to_fit_into_headers() {
        let refusal = Refusal::new(RefusalKind::Refused, "é".repeat(10_000));
        assert!(refusal.to_status().details().len() < 4096);
    }
}
