//! The conditions that etcd's API reports as alarms. They are derived on demand, so they clear by themselves.

use std::{collections::BTreeMap, time::Duration};

use coracle::core::NodeId;
use coracle_etcd::pb::{AlarmMember, AlarmType};
use futures_util::future::join_all;
use tokio::{sync::Mutex, time::Instant};

use super::{LocalNode, forward::Description};

/// Time for which the members' answers are reused, because any client can ask for the alarms.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(1);

/// The descriptions of the members that have answered.
type Answers = BTreeMap<NodeId, Description>;

/// Finds a cluster's alarms, as seen from one node.
#[derive(Default)]
pub(crate) struct Alarms(Mutex<Option<(Instant, Answers)>>);

impl Alarms {
    pub(crate) async fn list(&self, local: &LocalNode) -> Vec<AlarmMember> {
        let status = local.node.group().raft_status();
        let members: Vec<NodeId> = status.membership.nodes.iter().map(|member| member.id).collect();
        let answers = self.ask(local, &members).await;
        let at_reserve = short_of_space(&Vec::from_iter(status.membership.voters()), &answers);
        let is_at_quota = local.node.data_size().is_some_and(|size| size.is_full);
        let suspects = local.node.last_comparison().map(|comparison| comparison.suspects).unwrap_or_default();
        let is_corrupt = |id: &&NodeId| suspects.contains(&id.0) || answers.get(id).is_some_and(|it| it.is_damaged);
        let alarm = |kind: AlarmType| move |id: &NodeId| AlarmMember { member_id: id.0, alarm: kind.into() };
        let no_space = if is_at_quota { &members } else { &at_reserve }.iter().map(alarm(AlarmType::Nospace));
        no_space.chain(members.iter().filter(is_corrupt).map(alarm(AlarmType::Corrupt))).collect()
    }

    async fn ask(&self, local: &LocalNode, members: &[NodeId]) -> Answers {
        let mut latest = self.0.lock().await;
        if let Some((_, answers)) = latest.as_ref().filter(|(at, _)| at.elapsed() < ANSWER_AGE_MAX) {
            return answers.clone();
        }
        let described = join_all(members.iter().map(|id| local.describe_member(*id))).await;
        let answers: Answers = members.iter().zip(described).filter_map(|(id, it)| Some((*id, it?))).collect();
        *latest = Some((Instant::now(), answers.clone()));
        answers
    }
}

/// Returns the voters at their disk reserve, if the others are too few for the leader to accept new data (C30).
fn short_of_space(voters: &[NodeId], answers: &Answers) -> Vec<NodeId> {
    let majority = voters.len() / 2 + 1;
    let active = voters.iter().filter(|id| answers.contains_key(id)).count();
    let low = Vec::from_iter(voters.iter().copied().filter(|id| answers.get(id).is_some_and(|it| it.is_disk_low)));
    // A silent voter's room commits nothing. Without an active majority, however, space is not the problem.
    let counted = if active >= majority { active } else { voters.len() };
    if counted - low.len() < majority { low } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c30_low_disks_raise_an_alarm_only_if_no_active_majority_has_room() {
        let alarmed = |disks: &[bool]| {
            let describe = |is_disk_low: &bool| Description { is_disk_low: *is_disk_low, ..Description::default() };
            let answers = (1..).map(NodeId).zip(disks.iter().map(describe)).collect();
            Vec::from_iter(short_of_space(&[1, 2, 3].map(NodeId), &answers).iter().map(|id| id.0))
        };
        assert_eq!(alarmed(&[true, false, false, true]), [0; 0], "a learner does not count");
        assert_eq!(alarmed(&[true, false, true]), [1, 3]);
        assert_eq!(alarmed(&[true, false]), [1]);
        assert_eq!(alarmed(&[true]), [0; 0]);
    }
}
