//! Formats node state for the CLI and the dashboard.

use coracle::client::pb::{self, MemberRole, Role, StatusResponse};
use serde_json::{Value as Json, json};

use crate::admin::rates::{Rate, Rates};

/// Formats a node ID or cluster ID.
pub fn id(id: u64) -> String {
    format!("{id:016x}")
}

/// Returns a node's role name.
pub fn role(status: &StatusResponse) -> &'static str {
    match status.role() {
        _ if !status.stopped.is_empty() => "stopped",
        _ if status.damaged_entries > 0 => "repairing",
        Role::Unspecified => "unknown",
        Role::Follower => "follower",
        Role::PreCandidate => "pre-candidate",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Learner => "learner",
        Role::Joining => "joining",
        Role::Removed => "removed",
    }
}

/// Returns a member's last known name.
pub fn name(details: &pb::NodeDetails, member: u64) -> Option<&str> {
    details.members.iter().find(|named| named.node_id == member).map(|named| &named.name[..])
}

/// Returns a member's name for a message, or its ID if the name is unknown.
pub fn label(details: &pb::NodeDetails, member: u64) -> String {
    let names = details.members.iter().map(|named| (named.node_id, &named.name[..]));
    label_among(names, member)
}

/// Adds the start of the ID to a name that several members share, as nodes on one host do by default.
pub(crate) fn label_among<'a>(names: impl Iterator<Item = (u64, &'a str)> + Clone, member: u64) -> String {
    match names.clone().find(|(named, name)| *named == member && !name.is_empty()) {
        None => id(member),
        Some((_, name)) if names.filter(|(_, other)| *other == name).count() == 1 => name.to_owned(),
        Some((_, name)) => format!("{name} {}", &id(member)[..4]),
    }
}

/// Describes a node's problem, if it has one that its role does not reveal.
pub fn problem(status: &StatusResponse) -> Option<String> {
    match (status.stopped.as_str(), status.damaged_entries) {
        ("", 0) if !status.no_space.is_empty() => {
            Some(format!("{}; writes are rejected until space is freed", status.no_space))
        }
        ("", 0) if status.is_disk_slow => Some(
            "slow disk: a log write is overdue; the node will not campaign until it completes"
                .to_owned(),
        ),
        ("", 0) if status.is_state_behind => Some(
            "the state machine is corrupt or behind the start of the log; reads are unavailable while the node replays its log, waits for a snapshot from the leader, or is suspended".to_owned(),
        ),
        ("", 0) => None,
        ("", missing) => Some(match status.lost_entry {
            Some(lost) => format!(
                "log entry {lost} is corrupt and no other member has a copy; start enough other members to elect a leader without this node, or restore this node's log file from a backup"
            ),
            None => {
                format!(
                    "repairing its log from peers, and not voting until that is done; {missing} corrupt entries left"
                )
            }
        }),
        (stopped, _) => Some(stopped.to_owned()),
    }
}

/// Returns the nearest equivalent of a diagnosis for a node up to version 0.1.3. Only a leader's has a voter count.
pub fn problems_of_older_node(
    status: &StatusResponse,
    details: &pb::NodeDetails,
    diagnosis: &pb::Diagnosis,
) -> pb::ProblemList {
    let unknown =
        |is_critical, cause| pb::Problem { kind: "unknown".to_owned(), is_critical, cause, ..Default::default() };
    let own = problem(status).or_else(|| details.not_ready.clone());
    let low_disk = details.is_disk_low.then(|| "low on disk space".to_owned());
    let warnings = low_disk.into_iter().chain(diagnosis.warnings.iter().cloned());
    let mut list = pb::ProblemList::default();
    list.problems.extend(own.map(|cause| unknown(details.not_ready.is_some(), cause)));
    list.problems.extend(warnings.map(|cause| unknown(false, cause)));
    let is_voter = |member: &&pb::Member| member.role() == Some(MemberRole::Voter) && status.role() == Role::Leader;
    for voter in status.members.iter().filter(is_voter) {
        list.voters += 1;
        if matches!(&*voter.state, "leading" | "replicating") {
            list.healthy_voters += 1;
        } else {
            let cause = format!("{} is {}", label(details, voter.node_id), voter.state);
            list.problems.push(pb::Problem { member: Some(voter.node_id), ..unknown(false, cause) });
        }
    }
    list.failures_tolerated = list.healthy_voters.saturating_sub(list.voters / 2 + 1);
    list
}

/// Adds a diagnosis to a node's JSON object. The counts are null if the node does not know them.
pub fn with_problems(mut node: Json, list: &pb::ProblemList) -> Json {
    let count = |count: u32| json!((list.voters > 0).then_some(count));
    node["problems"] = list.problems.iter().map(problem_json).collect();
    node["voters"] = count(list.voters);
    node["healthy_voters"] = count(list.healthy_voters);
    node["failures_tolerated"] = count(list.failures_tolerated);
    node
}

/// Returns a problem as JSON.
pub fn problem_json(problem: &pb::Problem) -> Json {
    json!({
        "kind": problem.kind,
        "severity": if problem.is_critical { "critical" } else { "warning" },
        "member": problem.member.map(id),
        "cause": problem.cause,
        "next_step": problem.next_step,
    })
}

/// Returns a cluster member as JSON.
pub fn member(member: &pb::Member, name: Option<&str>) -> Json {
    json!({
        "id": id(member.node_id),
        "name": name,
        "incarnation": id(member.incarnation),
        "addresses": member.addresses,
        "client_address": member.client_address,
        "role": member.role,
        "connected": member.connected,
        "match": member.match_index,
        "state": (!member.state.is_empty()).then_some(&member.state),
    })
}

/// Returns a node's state, in the form that `dashboard/page/model.js` reads.
pub fn node(measured: &pb::Measurements, details: &pb::NodeDetails, rates: &Rates) -> Json {
    let status = measured.status.clone().unwrap_or_default();
    let node = json!({
        "id": id(status.node_id),
        "cluster": status.cluster_name,
        "role": role(&status),
        "term": status.term,
        "vote": measured.vote.map(id),
        "leader": status.leader_id.map(id),
        "compacted": status.base_index,
        "last": status.last_index,
        "durable": status.durable_index,
        "commit": status.commit_index,
        "applied": status.applied_index,
        "problem": problem(&status),
        "storage": status.engine,
        "durability": status.durability,
        "version": status.version,
        "memory": measured.memory_bytes,
        "disk_used": measured.disk_used_bytes,
        "disk_free": measured.disk_free_bytes,
        "disk_size": details.disk_size_bytes,
        "disk_low": details.is_disk_low,
        "data_bytes": details.data_bytes,
        "quota_bytes": details.quota_bytes,
        "rates": self::rates(rates),
    });
    with_details(node, &status, details)
}

/// Adds the members and the details to a node's JSON object.
pub fn with_details(mut node: Json, status: &StatusResponse, details: &pb::NodeDetails) -> Json {
    node["name"] = json!((!details.name.is_empty()).then_some(&details.name));
    node["members"] = status.members.iter().map(|it| member(it, name(details, it.node_id))).collect();
    node["keys"] = json!(details.keys);
    node["leases"] = json!(details.leases);
    node["certificate_expiry_ms"] = json!(details.certificate_expiry_ms);
    node["last_backup_ms"] = json!(details.last_backup_ms);
    node["not_ready"] = json!(details.not_ready);
    node
}

/// Describes a node's heaviest users and connections.
pub fn clients(heaviest: &pb::ListClientsResponse) -> Json {
    let describe = |client: &pb::ClientUsage| {
        let is_connection = !client.address.is_empty();
        json!({
            "user": client.user,
            "port": is_connection.then_some(&client.port),
            "address": is_connection.then_some(&client.address),
            "connections": client.connections,
            "memory_bytes": client.memory_bytes,
            "requests_per_second": client.requests_per_second,
            "bytes_per_second": client.bytes_per_second,
            "cpu_share": client.cpu_share,
        })
    };
    json!({
        "memory_bytes": heaviest.memory_bytes,
        "memory_bytes_max": heaviest.memory_bytes_max,
        "heaviest": Vec::from_iter(heaviest.clients.iter().map(describe)),
    })
}

/// Adds the timing and the warnings to a node's JSON object. Times are in milliseconds.
pub fn with_diagnosis(mut node: Json, diagnosis: &pb::Diagnosis) -> Json {
    let peer = |peer: &pb::PeerTiming| {
        let skew = peer.clock_skew_us.map(|skew| skew as f64 / 1e3);
        json!({ "id": id(peer.node_id), "round_trip_ms": peer.round_trip_us as f64 / 1e3, "clock_skew_ms": skew })
    };
    node["sync_ms"] = json!(diagnosis.sync_time_us as f64 / 1e3);
    node["peers"] = diagnosis.peers.iter().map(peer).collect();
    node["warnings"] = json!(diagnosis.warnings);
    node
}

/// Returns the committed entries per second, and each operation's rate and p50 and p99 latency in milliseconds.
pub fn rates(rates: &Rates) -> Json {
    let Rates { entries, writes, reads, commits, syncs } = rates;
    let of = |Rate { per_second, p50, p99 }: &Rate| [Some(*per_second), *p50, *p99];
    let numbers = [Some(*entries)].into_iter().chain([writes, reads, commits, syncs].into_iter().flat_map(of));
    // Two decimal places are enough, and keep the events short.
    numbers.map(|number| number.map(|number| (number * 100.0).round() / 100.0)).collect::<Vec<_>>().into()
}
