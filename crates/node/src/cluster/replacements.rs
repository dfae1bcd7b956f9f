//! The successors that are waiting for this leader to replace a member.

use std::{collections::VecDeque, sync::OnceLock, time::Duration};

use coracle_core::NodeRecord;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Number of maximum election timeouts for which a member must be silent. One that has only moved announces itself
/// sooner.
const SILENT_TIMEOUTS: u32 = 30;
/// Maximum number of waiting successors.
const REQUESTS_MAX: usize = 16;
/// Time after which a request that has not been repeated is dropped.
const REQUEST_AGE_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Replacements {
    /// The time for which a member must be silent. Unset if this node replaces no members.
    pub(crate) silence: OnceLock<Duration>,
    /// The waiting successors in their order of arrival, each with the time of its latest request.
    requests: Mutex<VecDeque<(NodeRecord, Instant)>>,
}

impl Replacements {
    pub(crate) fn enable(&self, election_timeout_max: Duration) {
        self.silence.get_or_init(|| election_timeout_max.saturating_mul(SILENT_TIMEOUTS));
    }

    pub(crate) fn is_requested(&self) -> bool {
        !self.requests.lock().is_empty()
    }

    pub(crate) fn add(&self, successor: NodeRecord) {
        let mut requests = self.requests.lock();
        let request = (successor, Instant::now());
        match requests.iter().position(|(known, _)| *known == request.0) {
            Some(at) => requests[at] = request,
            None if requests.len() < REQUESTS_MAX => requests.push_back(request),
            None => {}
        }
    }

    /// Takes the first successor that `is_due` accepts.
    pub(crate) fn take(&self, is_due: impl Fn(&NodeRecord) -> bool) -> Option<NodeRecord> {
        let mut requests = self.requests.lock();
        requests.retain(|(_, at)| at.elapsed() < REQUEST_AGE_MAX);
        let at = requests.iter().position(|(successor, _)| is_due(successor))?;
        requests.remove(at).map(|(successor, _)| successor)
    }
}
