//! Holds back a group's pre-votes until its process has room for another campaign.
//!
//! To the replica, this is a slow network. Voting needs no permit, so processes never wait for each other's permits.
//!
//! ```text
//! Idle ──pre-votes──▶ Queued ──permit──▶ Running ──first commit as the leader──▶ Idle
//!                       ▲                   │
//!                       └─────timed out─────┘      A follower returns to Idle, as does an expired permit.
//! ```

use std::{mem, time::Duration};

use coracle_core::{Body, Config, Message, Role, Time};
use tokio_util::task::AbortOnDropHandle;

use crate::{event_loop::EventLoop, inbox::Item, pacing::CampaignPermit};

/// Number of maximum election timeouts after which a permit expires, and after which a queued replica's timers fire at
/// the latest.
const TIMEOUTS_MAX: u32 = 4;

pub(super) struct CampaignPacing {
    phase: Phase,
    /// The unsent pre-votes of the latest round.
    pre_votes: Vec<Message>,
    record: Record,
    /// Minimum time before a campaign counts as timed out.
    timeout: Duration,
    wait_max: Duration,
}

enum Phase {
    Idle,
    Queued { is_retry: bool, _waiting: AbortOnDropHandle<()> },
    Running { _permit: CampaignPermit, since: Time },
}

/// Outcome of the campaigns since the group last had a leader.
#[derive(Clone, Copy, Default)]
struct Record {
    has_campaigned: bool,
    /// Whether a retry has been allowed to skip the queue. Two voters without a quorum would otherwise do so forever.
    has_skipped: bool,
}

impl CampaignPacing {
    pub(super) fn new(config: &Config) -> CampaignPacing {
        let (timeout, wait_max) = Default::default();
        let mut pacing =
            CampaignPacing { phase: Phase::Idle, pre_votes: Vec::new(), record: Record::default(), timeout, wait_max };
        pacing.set_timeouts(config);
        pacing
    }

    pub(super) fn set_timeouts(&mut self, config: &Config) {
        self.timeout = config.election_timeout_min;
        self.wait_max = config.election_timeout_max.saturating_mul(TIMEOUTS_MAX);
    }

    pub(super) fn grant(&mut self, now: Time, permit: CampaignPermit) {
        if self.is_queued() {
            self.phase = Phase::Running { _permit: permit, since: now };
        }
    }

    pub(super) fn is_queued(&self) -> bool {
        matches!(self.phase, Phase::Queued { .. })
    }
}

impl EventLoop {
    /// Sends a message, unless it is a pre-vote. Those wait for [`EventLoop::pace_campaign`].
    #[inline]
    pub(super) fn send_paced(&mut self, now: Time, message: Message) {
        let pacing = &mut self.campaign;
        match message.body {
            Body::PreVote { .. } => {
                pacing.pre_votes.retain(|earlier| earlier.to != message.to);
                return pacing.pre_votes.push(message);
            }
            // The peer is alive but cannot win, so it depends on this node's campaign.
            Body::PreVoteResponse { granted: false, .. }
                if matches!(pacing.phase, Phase::Queued { is_retry: true, .. }) && !pacing.record.has_skipped =>
            {
                pacing.record.has_skipped = true;
                self.request_permit(now, false);
            }
            _ => {}
        }
        self.send(now, message);
    }

    /// Requests or releases the permit, and sends the pre-votes if there is one. Takes and returns the time of the next
    /// turn.
    #[inline]
    pub(super) fn pace_campaign(&mut self, now: Time, wake: Option<Time>) -> Option<Time> {
        if !self.campaign.record.has_campaigned && self.campaign.pre_votes.is_empty() {
            return wake;
        }
        self.release_permit(now);
        if matches!(self.campaign.phase, Phase::Idle) && !self.campaign.pre_votes.is_empty() {
            let is_retry = mem::replace(&mut self.campaign.record.has_campaigned, true) || self.is_quorum_down();
            self.request_permit(now, is_retry);
        }
        match self.campaign.phase {
            Phase::Idle => wake,
            Phase::Queued { .. } if self.has_requests() || self.replica.is_saving_time() => wake,
            // The election timer would only repeat pre-votes that cannot be sent yet.
            Phase::Queued { .. } => wake.map(|_| now.plus(self.campaign.wait_max)),
            Phase::Running { since, .. } => {
                for message in mem::take(&mut self.campaign.pre_votes) {
                    self.send(now, message);
                }
                wake.into_iter().chain([since.plus(self.campaign.wait_max)]).min()
            }
        }
    }

    /// Returns to [`Phase::Idle`] if the campaign is over. The first commit completes an election, because it costs as
    /// much as the votes.
    fn release_permit(&mut self, now: Time) {
        let raft = self.replica.raft();
        let pacing = &mut self.campaign;
        let role = raft.role();
        if role != Role::PreCandidate {
            pacing.pre_votes = Vec::new();
        }
        let is_over = match (&pacing.phase, role) {
            (Phase::Idle, _) | (_, Role::Follower) => true,
            (Phase::Queued { .. }, role) => role != Role::PreCandidate,
            (Phase::Running { since, .. }, _) if now.since(*since) >= pacing.wait_max => true,
            (Phase::Running { .. }, Role::Leader) => raft.term_at(raft.commit_index()) == Some(raft.term()),
            (Phase::Running { since, .. }, _) => !pacing.pre_votes.is_empty() && now.since(*since) >= pacing.timeout,
        };
        if is_over {
            pacing.phase = Phase::Idle;
            if raft.leader().is_some() {
                pacing.record = Record::default();
            }
        }
    }

    /// Returns whether the processes of at least half of the voters are down.
    fn is_quorum_down(&self) -> bool {
        let raft = self.replica.raft();
        let (_, membership) = raft.membership_at(raft.last_index());
        2 * membership.voters().filter(|id| self.hibernation.is_down(*id)).count() >= membership.voters().count()
    }

    fn request_permit(&mut self, now: Time, is_retry: bool) {
        self.campaign.phase = match self.pacer.try_campaign(is_retry) {
            Some(permit) => Phase::Running { _permit: permit, since: now },
            None => {
                let pacer = self.pacer.clone();
                let inbox = self.inbox.clone();
                let waiting = async move { inbox.push([Item::MayCampaign(pacer.campaign(is_retry).await)]) };
                Phase::Queued { is_retry, _waiting: AbortOnDropHandle::new(tokio::spawn(waiting)) }
            }
        };
    }
}
