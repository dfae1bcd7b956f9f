//! Updates the record of a member that has restarted with other addresses, but still has one of the recorded ones.
//!
//! The member reports that its record is outdated. The leader then asks for its configuration at the recorded
//! addresses, because dialing checks the host and a report proves nothing. `moved` handles a member that has none of
//! them any more.

use coracle_core::{NodeId, NodeRecord, Status};
use coracle_replica::Wire;
use coracle_transport::Address;
use tokio::{task::JoinSet, time::timeout};

use crate::{
    cluster::{addresses::Configured, applied::MemberQuestion, background::Background, request_header::Tag},
    handle::Group,
};

/// Number of maximum election timeouts for which a start waits for its record. An older leader never updates it.
const RECORD_TIMEOUTS: u32 = 10;

impl Group {
    /// Waits for a limited time until the addresses that were added to this node's configuration are in its committed
    /// record. A rolling restart may next remove the only address that the other members know.
    pub(crate) async fn wait_for_added_addresses(&self) {
        let own = self.shared.state.own();
        let lacks_some = |status: &Status| {
            let Some(record) = status.membership.node(own.id) else { return false };
            let recorded = own.addresses.iter().filter(|address| record.addresses.contains(address)).count();
            (1..own.addresses.len()).contains(&recorded)
        };
        if self.is_removed() || !lacks_some(&self.raft_status()) {
            return;
        }
        let mut status = self.shared.status.clone();
        let recorded = status.wait_for(|status| !lacks_some(status) && status.membership_index <= status.commit_index);
        if timeout(self.election_timeout_max().saturating_mul(RECORD_TIMEOUTS), recorded).await.is_err() {
            tracing::warn!(
                "this node's new addresses are not recorded yet; keep the old ones until all members list them"
            );
        }
    }
}

impl Background {
    fn question_about(&self, member: NodeId) -> Option<MemberQuestion> {
        Some(MemberQuestion { group: self.state.group(), cluster: self.state.bootstrap.cluster()?, member })
    }

    /// Tells the leader that this node's record differs from its configuration.
    pub(super) async fn report_outdated_record(self, leader: NodeId) {
        let Some(report) = self.question_about(self.state.own().id) else { return };
        for address in self.state.possible_addresses(leader) {
            if self.transport.ask(&address, report.encode(Tag::OutdatedRecord)).await.is_ok() {
                return;
            }
        }
    }

    /// On the leader, returns a member's peer and client addresses if its record has to change.
    pub(super) async fn configured_addresses(&self, record: &NodeRecord) -> Option<(Vec<String>, String)> {
        let question = self.question_about(record.id)?.encode(Tag::Addresses);
        let mut questions = JoinSet::new();
        for address in self.state.dial_order(self.state.addresses_of(record.id)) {
            let transport = self.transport.clone();
            let question = question.clone();
            questions.spawn(async move {
                let answer = transport.ask(&address, question).await.ok()?;
                Some((address, Configured::decode(&answer).ok()?))
            });
        }
        let mut answers = Vec::new();
        while let Some(answer) = questions.join_next().await {
            answers.extend(answer.ok().flatten());
        }
        let updated = updated_record(record, &answers).filter(|updated| updated != record)?;
        Some((updated.addresses, updated.client_address))
    }
}

/// Returns the record that the answers from its addresses call for, unless they come from several processes (C1).
fn updated_record(record: &NodeRecord, answers: &[(Address, Configured)]) -> Option<NodeRecord> {
    let (_, configured) = answers.first()?;
    if configured.incarnation != record.incarnation || answers.iter().any(|(_, other)| other != configured) {
        return None;
    }
    let updated = configured.apply_to(record);
    let stays_reachable = answers.iter().any(|(address, _)| updated.addresses.contains(&address.to_string()));
    Some(if stays_reachable { updated } else { configured.add_to(record) })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_core::FORMAT_MAX;
    use coracle_replica::Founder;

    use super::*;
    use crate::{
        cluster::{addresses::AddressHistory, format_support::FormatSupport, shared_state::SharedNodeState},
        tests::{founder, machine, record},
    };

    /// Returns the answer of node 1, which has changed its address from 1 to 2.
    fn answer_at(address: u64, boot_nonce: u64) -> (Address, Configured) {
        let own = Founder { addresses: record(2).addresses, boot_nonce, ..founder(1, 1) };
        let history = AddressHistory::default().with(&founder(1, 1)).with(&own);
        let formats = FormatSupport { max: FORMAT_MAX, hold: None };
        let state = SharedNodeState::new(own, machine(), None, formats, Arc::default());
        state.addresses.history.get_or_init(|| history);
        (Address::memory(address), state.configured())
    }

    #[test]
    fn c01_address_is_removed_only_after_a_single_process_has_answered_at_a_remaining_one() {
        let both = NodeRecord { addresses: [record(1).addresses, record(2).addresses].concat(), ..record(1) };
        let addresses = |answers: &[_]| updated_record(&both, answers).map(|updated| updated.addresses);
        assert_eq!(addresses(&[answer_at(2, 7)]), Some(record(2).addresses));
        assert_eq!(addresses(&[answer_at(1, 7)]), Some(both.addresses.clone()));
        assert_eq!(addresses(&[answer_at(2, 7), answer_at(1, 8)]), None, "one of them is a copy");
        assert_eq!(addresses(&[]), None);
    }
}
