//! The method table, with gRPC and JSON paths.

use tonic::Status;

use crate::is_probe;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Range,
    Put,
    DeleteRange,
    Txn,
    Compact,
    Watch,
    Grant,
    Revoke,
    KeepAlive,
    TimeToLive,
    Leases,
    MemberList,
    Alarm,
    Status,
    Defragment,
    MoveLeader,
    Authenticate,
    AuthStatus,
    Lock,
    Unlock,
    Campaign,
    Proclaim,
    Leader,
    Observe,
    Resign,
}

/// Each method, its gRPC path, and its path below `/v3/`.
const METHODS: [(Method, &str, &str); 25] = [
    (Method::Range, "/etcdserverpb.KV/Range", "kv/range"),
    (Method::Txn, "/etcdserverpb.KV/Txn", "kv/txn"),
    (Method::Put, "/etcdserverpb.KV/Put", "kv/put"),
    (Method::DeleteRange, "/etcdserverpb.KV/DeleteRange", "kv/deleterange"),
    (Method::Compact, "/etcdserverpb.KV/Compact", "kv/compaction"),
    (Method::Watch, "/etcdserverpb.Watch/Watch", "watch"),
    (Method::Grant, "/etcdserverpb.Lease/LeaseGrant", "lease/grant"),
    (Method::Revoke, "/etcdserverpb.Lease/LeaseRevoke", "lease/revoke"),
    (Method::KeepAlive, "/etcdserverpb.Lease/LeaseKeepAlive", "lease/keepalive"),
    (Method::TimeToLive, "/etcdserverpb.Lease/LeaseTimeToLive", "lease/timetolive"),
    (Method::Leases, "/etcdserverpb.Lease/LeaseLeases", "lease/leases"),
    (Method::MemberList, "/etcdserverpb.Cluster/MemberList", "cluster/member/list"),
    (Method::Alarm, "/etcdserverpb.Maintenance/Alarm", "maintenance/alarm"),
    (Method::Status, "/etcdserverpb.Maintenance/Status", "maintenance/status"),
    (Method::Defragment, "/etcdserverpb.Maintenance/Defragment", "maintenance/defragment"),
    (Method::MoveLeader, "/etcdserverpb.Maintenance/MoveLeader", "maintenance/transfer-leadership"),
    (Method::Authenticate, "/etcdserverpb.Auth/Authenticate", "auth/authenticate"),
    (Method::AuthStatus, "/etcdserverpb.Auth/AuthStatus", "auth/status"),
    (Method::Lock, "/v3lockpb.Lock/Lock", "lock/lock"),
    (Method::Unlock, "/v3lockpb.Lock/Unlock", "lock/unlock"),
    (Method::Campaign, "/v3electionpb.Election/Campaign", "election/campaign"),
    (Method::Proclaim, "/v3electionpb.Election/Proclaim", "election/proclaim"),
    (Method::Leader, "/v3electionpb.Election/Leader", "election/leader"),
    (Method::Observe, "/v3electionpb.Election/Observe", "election/observe"),
    (Method::Resign, "/v3electionpb.Election/Resign", "election/resign"),
];

const GRPC_PREFIXES: [&str; 3] = ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."];
const JSON_PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];

/// Commands to suggest for unsupported calls, keyed by a substring of the lowercase path.
const COMMANDS: [(&str, &str); 7] = [
    ("remove", "leave"),
    ("member", "join"),
    ("auth", "user"),
    ("snapshot", "backup"),
    ("hash", "verify"),
    ("downgrade", "status"),
    ("alarm", "quota"),
];

/// Returns whether a request path belongs to etcd's API.
pub fn is_etcd_path(path: &str) -> bool {
    is_grpc(path) || JSON_PREFIXES.iter().any(|prefix| path.starts_with(prefix)) || is_probe(path) || path == "/version"
}

/// Returns whether a request path names a server-streaming method.
pub fn is_stream(path: &str) -> bool {
    Method::find(path).is_ok_and(Method::is_stream)
}

/// Returns whether a request path names a method whose request body may stay open.
pub fn has_request_stream(path: &str) -> bool {
    is_grpc(path) && matches!(Method::find(path), Ok(Method::Watch | Method::KeepAlive))
}

pub(crate) fn is_grpc(path: &str) -> bool {
    GRPC_PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

/// Returns the error for an unsupported call.
pub(crate) fn unimplemented(path: &str) -> Status {
    let lower = path.to_ascii_lowercase();
    let command = COMMANDS.iter().find(|(word, _)| lower.contains(word));
    let advice = command.map(|(_, command)| format!("; use `coracle {command}`")).unwrap_or_default();
    Status::unimplemented(format!("Coracle does not support {path}{advice}"))
}

impl Method {
    pub(crate) fn find(path: &str) -> Result<Method, Status> {
        let json = JSON_PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix));
        // Older clients call some lease methods below `kv/`.
        let json = json.map(|json| json.strip_prefix("kv/").filter(|rest| rest.starts_with("lease/")).unwrap_or(json));
        let found = METHODS.iter().find(|(_, grpc, own)| json.map_or(*grpc == path, |json| *own == json));
        found.map(|(method, ..)| *method).ok_or_else(|| unimplemented(path))
    }

    pub(crate) fn grpc_path(self) -> &'static str {
        METHODS.iter().find(|(method, ..)| *method == self).map_or("", |(_, path, _)| path)
    }

    /// Returns whether clients call the method before they authenticate.
    pub(crate) fn is_open(self) -> bool {
        matches!(self, Method::Authenticate | Method::AuthStatus | Method::MemberList)
    }

    pub(crate) fn is_stream(self) -> bool {
        matches!(self, Method::Watch | Method::KeepAlive | Method::Observe)
    }
}
