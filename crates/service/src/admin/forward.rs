//! Requests between two members' services: member lists, measurements, notes, throttling and Redis addresses.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle::{
    MemberRequestError, Node,
    client::{ClusterError, Refusal, pb, status},
    core::NodeId,
    level::Error,
};
use coracle_listener::{Appointment, LeaderStatus};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{broadcast, watch};
use tonic::{Code, Status};

use super::{
    LocalNode, Monitor, NodeControl, NodeSettings, OperatorResult, ResourceMonitor, monitor::LeaderNotes, node_state,
    to_status,
};

/// Timeout for member lists and measurements. If the leader does not respond, a node answers with its own member list.
/// This timeout and the next grow with the latency to the member.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a member to describe itself. Sentinel clients wait for the slowest member.
const DESCRIBE_TIMEOUT: Duration = Duration::from_millis(250);

/// Number of notes from other members' Redis ports that may wait for this node's executor.
const REDIS_NOTES_MAX: usize = 64;

// Request tags. The gRPC API's message follows the tag byte. Tags 2 to 4 are retired.
pub(super) const MEMBERS: u8 = 1;
const MEASURE: u8 = 5;
const DESCRIBE: u8 = 6;
const INSPECT: u8 = 7;
pub(super) const NOTES: u8 = 8;
const DIAGNOSE: u8 = 9;
const REDIS_NOTE: u8 = 10;
const THROTTLE: u8 = 11;
const PROBLEMS: u8 = 12;

// Response tags.
const DONE: u8 = 0;
const FAILED: u8 = 1;

/// A member's description of its own Redis port.
#[derive(Clone, Message)]
pub(crate) struct Description {
    /// The address to give to Redis clients. The port is 0 if the member has none.
    #[prost(string, tag = "1")]
    pub(crate) redis_host: String,
    #[prost(uint32, tag = "2")]
    pub(crate) redis_port: u32,
    #[prost(bool, tag = "3")]
    pub(crate) has_leader: bool,
    #[prost(uint64, tag = "4")]
    pub(crate) applied_index: u64,
    /// Absent if the member serves no clients.
    #[prost(message, optional, tag = "5")]
    pub(crate) appointed: Option<AppointmentMessage>,
    /// Whether its disk is full, or its state or user table is incomplete.
    #[prost(bool, tag = "6")]
    pub(crate) is_impaired: bool,
    /// Whether its disk is full or down to its reserve.
    #[prost(bool, tag = "7")]
    pub(crate) is_disk_low: bool,
    /// Whether it is repairing its log or rebuilding its state.
    #[prost(bool, tag = "8")]
    pub(crate) is_damaged: bool,
    /// The address to give to Sentinel clients. The port is 0 if the member has none.
    #[prost(string, tag = "9")]
    pub(crate) sentinel_host: String,
    #[prost(uint32, tag = "10")]
    pub(crate) sentinel_port: u32,
    /// Versions before 0.2.0 send none.
    #[prost(bool, optional, tag = "11")]
    pub(crate) serves_etcd: Option<bool>,
}

/// A member's latest known [`Appointment`]. It is also the request for a [`Description`].
#[derive(Clone, Copy, Message)]
pub(crate) struct AppointmentMessage {
    #[prost(uint64, tag = "1")]
    epoch: u64,
    #[prost(uint64, optional, tag = "2")]
    master: Option<u64>,
}

impl LocalNode {
    /// Wraps a node, and answers requests from other members until the result is dropped.
    pub(crate) fn start(node: Node, settings: NodeSettings) -> Arc<LocalNode> {
        let local = Arc::new(LocalNode {
            resources: ResourceMonitor::new(node.data_dir()),
            node,
            monitor: Monitor::default(),
            leader_status: watch::Sender::new(LeaderStatus::Electing),
            settings,
            redis: Mutex::default(),
            sentinel: Mutex::default(),
            redis_master: watch::Sender::new(None),
            redis_notes: broadcast::Sender::new(REDIS_NOTES_MAX),
        });
        // The node owns the handler, so a strong reference would keep it running after the application dropped it.
        let weak = Arc::downgrade(&local);
        local.node.answer_members(move |request| {
            let local = weak.upgrade();
            async move {
                let Some(local) = local else { return encode_answer(Err(Error::Closed.into())) };
                encode_answer(local.process(&request).await)
            }
        });
        local
    }

    async fn ask(&self, member: NodeId, request: Vec<u8>, timeout: Duration) -> Result<Bytes, MemberRequestError> {
        self.node.ask_member(member, request, self.timeout_for(member, timeout)).await
    }

    /// Sends a request to the leader. Returns `None` if that is this node, or if no known leader supports such
    /// requests.
    pub(super) async fn ask_leader<A: Message + Default>(
        &self,
        kind: u8,
        request: &impl Message,
    ) -> Option<OperatorResult<A>> {
        let leader = self.node.status().leader.filter(|leader| *leader != self.node.id())?;
        let request = [&[kind][..], &request.encode_to_vec()].concat();
        match self.ask(leader, request, READ_TIMEOUT).await {
            Ok(answer) => Some(decode_answer(&answer)),
            Err(MemberRequestError::Unsupported { .. }) => None,
            Err(error) => Some(Err(Error::Unknown(error.to_string()).into())),
        }
    }

    /// Fetches another member's measurements. Returns `None` on a timeout, or if its version does not support them. The
    /// other parts are empty if its version lacks only those.
    pub(crate) async fn measure_member(
        &self,
        member: NodeId,
    ) -> Option<(pb::Measurements, pb::NodeDetails, pb::Diagnosis, pb::ProblemList)> {
        let ask = |kind: u8| self.ask(member, vec![kind], READ_TIMEOUT);
        let answers = tokio::try_join!(ask(MEASURE), ask(INSPECT), ask(DIAGNOSE), ask(PROBLEMS));
        let (measured, details, diagnosis, problems) = answers.ok()?;
        let measured: pb::Measurements = decode_answer(&measured).ok()?;
        let details = decode_answer(&details).unwrap_or_default();
        let diagnosis = decode_answer(&diagnosis).unwrap_or_default();
        let older = || Some(node_state::problems_of_older_node(measured.status.as_ref()?, &details, &diagnosis));
        let problems = decode_answer(&problems).ok().or_else(older)?;
        Some((measured, details, diagnosis, problems))
    }

    /// Like [`LocalNode::measure_member`], but fetches only the measurements, in one request.
    pub(crate) async fn sample_member(&self, member: NodeId) -> Option<pb::Measurements> {
        decode_answer(&self.ask(member, vec![MEASURE], READ_TIMEOUT).await.ok()?).ok()
    }

    /// Asks a member to describe itself. Returns `None` on a timeout, and an empty description if it does not
    /// understand the request.
    pub(crate) async fn describe_member(&self, member: NodeId) -> Option<Description> {
        if member == self.node.id() {
            return Some(self.describe());
        }
        let request = [&[DESCRIBE][..], &self.appointed().encode_to_vec()].concat();
        match self.ask(member, request, DESCRIBE_TIMEOUT).await {
            Ok(answer) => {
                let description: Description = decode_answer(&answer).unwrap_or_default();
                self.learn_master(description.appointed.unwrap_or_default());
                Some(description)
            }
            Err(MemberRequestError::Unsupported { .. }) => Some(Description::default()),
            Err(_) => None,
        }
    }

    /// Fetches and merges a member's notes, unless the request times out.
    pub(super) async fn learn_from(&self, member: NodeId) {
        if let Ok(answer) = self.ask(member, vec![NOTES], READ_TIMEOUT).await
            && let Ok(LeaderNotes { notes, .. }) = decode_answer(&answer)
        {
            self.learn(notes);
        }
    }

    /// Passes a note from the Redis port to the leader's. It is lost if that fails, or if the leader is too old.
    pub(crate) async fn send_redis_note(&self, note: Bytes) {
        if let Some(leader) = self.node.group().raft_status().leader.filter(|leader| *leader != self.node.id()) {
            let _ = self.ask(leader, [&[REDIS_NOTE][..], &note].concat(), READ_TIMEOUT).await;
        }
    }

    /// Asks a member to throttle its clients' bulk writes briefly. Older versions reject the request.
    pub(super) async fn request_throttling(self: Arc<Self>, member: NodeId) {
        let _ = self.ask(member, vec![THROTTLE], READ_TIMEOUT).await;
    }

    fn describe(&self) -> Description {
        let ((redis_host, port), status) =
            (self.redis.lock().clone().unwrap_or_default(), self.node.group().raft_status());
        let has_leader = status.leader.is_some() && self.node.is_running();
        let applied_index = status.applied_index.0;
        let appointed = Some(self.appointed());
        let is_impaired = status.is_full || status.is_state_behind || !self.settings.completeness.is_complete();
        let (sentinel_host, sentinel_port) = self.sentinel.lock().clone().unwrap_or_default();
        Description {
            redis_host,
            redis_port: port.into(),
            sentinel_host,
            sentinel_port: sentinel_port.into(),
            has_leader,
            applied_index,
            appointed,
            is_impaired,
            is_disk_low: status.is_full || self.node.disk_usage().is_some_and(|disk| disk.is_low()),
            is_damaged: status.damaged_entries > 0 || self.node.group().is_rebuilding(),
            serves_etcd: Some(self.settings.serves_etcd),
        }
    }

    fn appointed(&self) -> AppointmentMessage {
        let known = *self.redis_master.borrow();
        AppointmentMessage { epoch: known.map_or(0, |known| known.epoch), master: known.map(|known| known.master) }
    }

    fn learn_master(&self, AppointmentMessage { epoch, master }: AppointmentMessage) {
        if let Some(master) = master {
            Appointment { epoch, master }.merge_into(&self.redis_master);
        }
    }

    /// Handles another member's request, and returns the encoded response.
    async fn process(&self, request: &[u8]) -> OperatorResult<Vec<u8>> {
        let (kind, message) = request.split_first().ok_or_else(invalid_request)?;
        Ok(match *kind {
            MEMBERS => self.own_members().encode_to_vec(),
            DESCRIBE => {
                self.learn_master(decode(message)?);
                self.describe().encode_to_vec()
            }
            MEASURE => self.measure().encode_to_vec(),
            INSPECT => self.details().encode_to_vec(),
            DIAGNOSE => self.timing().encode_to_vec(),
            PROBLEMS => self.problems().encode_to_vec(),
            REDIS_NOTE => {
                // An error means that this node executes no Redis commands.
                let _ = self.redis_notes.send(Bytes::copy_from_slice(message));
                Vec::new()
            }
            THROTTLE => {
                self.budget().throttle();
                Vec::new()
            }
            NOTES => self.answer_notes(decode(message)?).encode_to_vec(),
            _ => return Err(invalid_request()),
        })
    }
}

fn decode<M: Message + Default>(message: &[u8]) -> OperatorResult<M> {
    M::decode(message).map_err(|_| invalid_request())
}

fn invalid_request() -> ClusterError {
    Error::Protocol("another member forwarded a request that this version does not support".to_owned()).into()
}

/// Encodes a response, or an error's gRPC status code and details.
fn encode_answer(response: OperatorResult<Vec<u8>>) -> Bytes {
    let answer = match response {
        Ok(response) => [&[DONE][..], &response].concat(),
        Err(error) => {
            let status = to_status(error);
            [&[FAILED, status.code() as u8][..], status.details()].concat()
        }
    };
    answer.into()
}

fn decode_answer<A: Message + Default>(answer: &[u8]) -> OperatorResult<A> {
    let invalid = || ClusterError::from(Error::Unknown("invalid response from the leader".to_owned()));
    match answer {
        [DONE, response @ ..] => A::decode(response).map_err(|_| invalid()),
        [FAILED, code, details @ ..] => {
            let code = Code::from_i32(i32::from(*code));
            let failed = Status::with_details(code, "", Bytes::copy_from_slice(details));
            Err(match Refusal::from_status(&failed) {
                Some(refusal) => refusal.into(),
                None => status::to_error(&failed).map_or_else(invalid, ClusterError::from),
            })
        }
        _ => Err(invalid()),
    }
}

#[cfg(test)]
mod tests {
    use coracle::client::RefusalKind;

    use super::*;

    #[test]
    fn forwarded_errors_keep_their_kind_and_reason() {
        let failed = |error: ClusterError| decode_answer::<pb::JoinResponse>(&encode_answer(Err(error)));
        for error in [
            ClusterError::from(Refusal::new(RefusalKind::ChangeInProgress, "because")),
            Refusal::new(RefusalKind::Unreachable, "because").into(),
            Error::NotLeader { leader: Some("127.0.0.1:9591".to_owned()) }.into(),
            Error::Unknown("lost".to_owned()).into(),
        ] {
            assert_eq!(failed(error.clone()), Err(error));
        }
        for invalid in [&b""[..], b"\x01", b"\x02x", b"\x00\xff"] {
            assert!(matches!(decode_answer::<pb::JoinResponse>(invalid), Err(ClusterError::Call(Error::Unknown(_)))));
        }
    }

    #[test]
    fn forwarded_response_is_unchanged() {
        let response = pb::JoinResponse { node_id: 7 };
        assert_eq!(decode_answer(&encode_answer(Ok(response.encode_to_vec()))), Ok(response));
    }
}
