//! Holds back a group's pre-votes until its process has room for another campaign.
//!
//! To the replica, this is a slow network. Voting needs no permit, so processes never wait for each other's permits.
//!
//! ```text
//! Idle ──pre-votes──▶ Queued ──permit──▶ Running ──elected──▶ Elected ──first commit──▶ Idle
//!                       ▲                   │
//!                       └─────timed out─────┘        A node that follows a leader returns to Idle.
//! ```

use std::{mem, time::Duration};

use coracle_core::{Body, Config, Index, Message, Role, Time};
use tokio_util::task::AbortOnDropHandle;

use crate::{event_loop::EventLoop, inbox::Item, pacing::CampaignPermit};

pub(super) struct Campaign {
    phase: Phase,
    /// The unsent pre-votes of the latest round.
    pre_votes: Vec<Message>,
    /// Time for which a campaign keeps its permit at least.
    timeout: Duration,
}

enum Phase {
    Idle,
    Queued {
        is_retry: bool,
        _waiting: AbortOnDropHandle<()>,
    },
    Running {
        permit: CampaignPermit,
        since: Time,
    },
    /// The first commit completes an election, and costs as much as the votes.
    Elected {
        _permit: CampaignPermit,
        last_index: Index,
    },
}

impl Campaign {
    pub(super) fn new(config: &Config) -> Campaign {
        Campaign { phase: Phase::Idle, pre_votes: Vec::new(), timeout: config.election_timeout_min }
    }

    pub(super) fn set_timeout(&mut self, config: &Config) {
        self.timeout = config.election_timeout_min;
    }

    pub(super) fn is_queued(&self) -> bool {
        matches!(self.phase, Phase::Queued { .. })
    }

    pub(super) fn grant(&mut self, now: Time, permit: CampaignPermit) {
        if self.is_queued() {
            self.phase = Phase::Running { permit, since: now };
        }
    }
}

impl EventLoop {
    /// Sends a message, unless it is a pre-vote. Those wait for [`EventLoop::pace_campaign`].
    #[inline]
    pub(super) fn send_paced(&mut self, now: Time, message: Message) {
        match message.body {
            Body::PreVote { .. } => {
                self.campaign.pre_votes.retain(|earlier| earlier.to != message.to);
                return self.campaign.pre_votes.push(message);
            }
            // The peer is alive but cannot win, so it depends on this node's campaign.
            Body::PreVoteResponse { granted: false, .. }
                if matches!(self.campaign.phase, Phase::Queued { is_retry: true, .. }) =>
            {
                self.campaign.phase = self.request_permit(now, false);
            }
            _ => {}
        }
        self.send(now, message);
    }

    /// Requests or releases the permit, and sends the pre-votes if there is one.
    #[inline]
    pub(super) fn pace_campaign(&mut self, now: Time) {
        if matches!(self.campaign.phase, Phase::Idle) && self.campaign.pre_votes.is_empty() {
            return;
        }
        let raft = self.replica.raft();
        let role = raft.role();
        if role != Role::PreCandidate {
            self.campaign.pre_votes = Vec::new();
        }
        let has_new_round = !self.campaign.pre_votes.is_empty();
        self.campaign.phase = match (mem::replace(&mut self.campaign.phase, Phase::Idle), role) {
            (_, Role::Follower) => Phase::Idle,
            (Phase::Running { permit, .. }, Role::Leader) if raft.commit_index() < raft.last_index() => {
                Phase::Elected { _permit: permit, last_index: raft.last_index() }
            }
            (phase @ Phase::Elected { last_index, .. }, Role::Leader) if raft.commit_index() < last_index => phase,
            (_, Role::Leader) | (Phase::Queued { .. }, Role::Candidate) => Phase::Idle,
            (Phase::Running { permit, since }, _) if has_new_round && now.since(since) >= self.campaign.timeout => {
                drop(permit);
                self.request_permit(now, true)
            }
            (phase @ (Phase::Queued { .. } | Phase::Running { .. }), _) => phase,
            (Phase::Idle | Phase::Elected { .. }, _) if has_new_round => self.request_permit(now, false),
            (Phase::Idle | Phase::Elected { .. }, _) => Phase::Idle,
        };
        if matches!(self.campaign.phase, Phase::Running { .. }) {
            for message in mem::take(&mut self.campaign.pre_votes) {
                self.send(now, message);
            }
        }
    }

    fn request_permit(&self, now: Time, is_retry: bool) -> Phase {
        if let Some(permit) = self.pacer.try_campaign(is_retry) {
            return Phase::Running { permit, since: now };
        }
        let (pacer, inbox) = (self.pacer.clone(), self.inbox.clone());
        let waiting = tokio::spawn(async move { inbox.push([Item::MayCampaign(pacer.campaign(is_retry).await)]) });
        Phase::Queued { is_retry, _waiting: AbortOnDropHandle::new(waiting) }
    }
}
