//! `coracle status`: shows the status of each node.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytesize::ByteSize;
use coracle::{
    ProblemKind,
    client::{
        Client, NodeView,
        pb::{
            Diagnosis, MemberRole, NodeDetails, Problem, ProblemList, Role, StatusResponse, UpgradeStatus,
            UsageResponse,
        },
    },
    level::Error,
};
use futures_util::future::join_all;
use serde_json::{Value as Json, json};

use super::{problems, space, upgrade};
use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    node_state::{id, label, name, problems_of_older_node, role, with_details, with_diagnosis, with_problems},
    out, text,
};

pub(crate) async fn run(cluster: &ClusterArgs) -> Outcome {
    let client = connect::client(cluster)?;
    let (views, ()) = tokio::join!(client.statuses(), super::scope::warn_of_other_groups(&client));
    let details = join_all(views.iter().map(|view| Details::of(&client, view))).await;
    let nodes = views.iter().zip(&details).map(|(view, details)| as_json(view, details)).collect();
    let (nodes, table) = super::verify::add_to_status(&client, &views, nodes, table(&views, &details)).await;
    out::result(cluster, nodes, table)?;
    if views.iter().any(|view| view.status.is_ok()) {
        return Ok(());
    }
    let mut errors = views.iter().filter_map(|view| view.status.as_ref().err());
    if let Some(error) = errors.find(|error| matches!(error, Error::Unauthenticated(_) | Error::PermissionDenied(_))) {
        return Err(error.clone().into());
    }
    let endpoints = cluster.endpoints.join(", ");
    if views.iter().any(|view| view.is_waiting) {
        return Err(Failure::new(Code::Unavailable, format!("no node at {endpoints} belongs to a cluster yet")));
    }
    let failure = Failure::new(Code::Unavailable, format!("no node responded at {endpoints}"));
    Err(failure.hint("Start the nodes with `coracle serve`, or point --endpoints at their client addresses."))
}

/// Facts that a node reports outside of its status. They are absent if it does not respond, or runs an older version.
#[derive(Default)]
struct Details {
    format: Option<u32>,
    space: UsageResponse,
    node: NodeDetails,
    diagnosis: Option<Diagnosis>,
    problems: Option<ProblemList>,
    upgrade: Option<UpgradeStatus>,
}

impl Details {
    async fn of(client: &Client, view: &NodeView) -> Details {
        if view.status.is_err() {
            return Details::default();
        }
        let endpoint = &view.endpoint;
        let (measured, space, node, diagnosis, problems, upgrade) = tokio::join!(
            client.measure(endpoint),
            client.space_usage(endpoint),
            client.inspect(endpoint),
            client.diagnose(endpoint),
            client.problems(endpoint),
            client.upgrade_status(endpoint)
        );
        let format = measured.ok().map(|measured| measured.format).filter(|format| *format > 0);
        Details {
            format,
            space: space.unwrap_or_default(),
            node: node.unwrap_or_default(),
            diagnosis: diagnosis.ok(),
            problems: problems.ok(),
            upgrade: upgrade.ok(),
        }
    }

    fn problems(&self, status: &StatusResponse) -> ProblemList {
        let older = || problems_of_older_node(status, &self.node, &self.diagnosis.clone().unwrap_or_default());
        self.problems.clone().unwrap_or_else(older)
    }
}

const HEAD: [&str; 13] = [
    "ENDPOINT",
    "ID",
    "ROLE",
    "TERM",
    "LEADER",
    "COMMIT",
    "APPLIED",
    "STORAGE",
    "DURABILITY",
    "VERSION",
    "KEYS",
    "SIZE",
    "NAME",
];

fn table(views: &[NodeView], details: &[Details]) -> String {
    let mut rows = vec![HEAD.map(str::to_owned)];
    let unknown = NodeDetails::default();
    for (at, view) in views.iter().enumerate() {
        rows.push(match &view.status {
            Ok(status) => row(view, status, details.get(at).map_or(&unknown, |details| &details.node)),
            Err(_) => unreachable_row(view, views, details),
        });
    }
    let mut lines = vec![text::columns(&rows)];
    lines.extend(views.iter().zip(details).filter_map(|(view, details)| timing(view, details)));
    lines.extend(views.iter().filter_map(|view| Some(format!("{}: {}", view.endpoint, view.status.as_ref().err()?))));
    lines.extend(diagnoses(views, details));
    let applied = |view: &NodeView| view.status.as_ref().map_or(0, |status| status.applied_index);
    let sizes = views.iter().zip(details).filter_map(|(view, details)| Some((applied(view), details.space.data?)));
    lines.extend(sizes.max_by_key(|(applied, _)| *applied).map(|(_, data)| space::describe(&data)));
    let last_backup = details.iter().filter_map(|details| details.node.last_backup_ms).max();
    lines.extend(last_backup.map(|ms| format!("Last backup: {}", humantime::format_rfc3339_seconds(time(ms)))));
    // A node that is behind may not have the latest format yet.
    if let Some(format) = details.iter().filter_map(|details| details.format).max() {
        lines.push(format!("Cluster format: {format}"));
        let reports =
            views.iter().zip(details).filter_map(|(view, details)| Some((&*view.endpoint, details.upgrade.as_ref()?)));
        lines.extend(upgrade::lines(format, &reports.collect::<Vec<_>>()));
    }
    lines.join("\n")
}

/// Returns the nodes' problems, those that only a comparison of the nodes shows, and the cluster's redundancy.
fn diagnoses(views: &[NodeView], details: &[Details]) -> Vec<String> {
    let unknown = Details::default();
    let reports = views.iter().enumerate().filter_map(|(at, view)| {
        let status = view.status.as_ref().ok()?;
        let list = details.get(at).unwrap_or(&unknown).problems(status);
        Some(problems::Report { endpoint: view.endpoint.clone(), node: status.node_id, list })
    });
    let reports: Vec<_> = reports.collect();
    let found = problems::distinct(&reports);
    let line = |(endpoint, problem): &(&str, &Problem)| {
        // A node repeats its checks only every few seconds, so they may predate the member's start.
        match reports.iter().find(|report| Some(report.node) == problem.member) {
            Some(member) if problem.cause.ends_with(" is unreachable") => format!(
                "{endpoint}: warning: {} is running, but has missed this node's last check. Unless it has just started, check the network between the two.",
                member.endpoint
            ),
            _ => problems::line(endpoint, problem),
        }
    };
    let mut lines: Vec<String> = found.iter().map(line).collect();
    // A recovery begins by stopping nodes, which can destroy a withdrawn node's data.
    if found.iter().all(|(_, problem)| problem.kind != ProblemKind::Withdrawn.as_str()) {
        lines.extend(missing_leader(views).into_iter().map(str::to_owned));
    }
    let redundancy = || problems::least_redundant(&reports).map(problems::redundancy);
    lines.extend(different_clusters(views).or_else(redundancy));
    lines
}

/// Converts Unix milliseconds, up to the last time that RFC 3339 can express.
fn time(ms: u64) -> SystemTime {
    const END_OF_9999_MS: u64 = 253_402_300_799_000;
    UNIX_EPOCH + Duration::from_millis(ms.min(END_OF_9999_MS))
}

/// Returns a line with a node's sync time and its distance from the others.
fn timing(view: &NodeView, details: &Details) -> Option<String> {
    let Diagnosis { sync_time_us, peers, .. } = details.diagnosis.as_ref()?;
    let peers = peers.iter().map(|peer| {
        let name = label(&details.node, peer.node_id);
        let skew = peer.clock_skew_us.map(|skew| format!(", clock {:+} ms", skew / 1000)).unwrap_or_default();
        format!("; {name}: round trip {:.1} ms{skew}", peer.round_trip_us as f64 / 1e3)
    });
    Some(format!("{}: sync {:.1} ms{}", view.endpoint, *sync_time_us as f64 / 1e3, peers.collect::<String>()))
}

/// Returns a line with each node's cluster if the nodes belong to different ones.
pub(super) fn different_clusters(views: &[NodeView]) -> Option<String> {
    let cluster = |view: &NodeView| Some((view.endpoint.clone(), view.status.as_ref().ok()?.cluster_id?));
    let clusters: Vec<(String, u64)> = views.iter().filter_map(cluster).collect();
    if clusters.windows(2).all(|pair| pair[0].1 == pair[1].1) {
        return None;
    }
    let each: Vec<String> =
        clusters.iter().map(|(endpoint, cluster)| format!("{endpoint} is in {}", id(*cluster))).collect();
    Some(format!(
        "These nodes belong to different clusters: {}. A node that starts on an empty directory without --peers, --join, --standby or --discover bootstraps its own cluster.",
        each.join(", ")
    ))
}

/// Returns lines with the next steps if no member has a leader.
fn missing_leader(views: &[NodeView]) -> Vec<&'static str> {
    let is_member = |status: &&StatusResponse| status.stopped.is_empty() && status.role() != Role::Removed;
    let members: Vec<_> = views.iter().filter_map(|view| view.status.as_ref().ok()).filter(is_member).collect();
    if members.is_empty() || members.iter().any(|member| member.leader_id.is_some()) {
        return Vec::new();
    }
    let is_any_full = members.iter().any(|member| !member.no_space.is_empty());
    let reaches_majority = |status: &&StatusResponse| {
        let voters = || status.members.iter().filter(|member| member.role() == Some(MemberRole::Voter));
        2 * voters().filter(|voter| voter.connected).count() > voters().count()
    };
    let full = is_any_full.then_some(
        "These nodes have no leader, and nodes with a full disk cannot elect one. Free some space or grow the disks, and the cluster will recover on its own. Never delete files from a node's data directory.",
    );
    let missing = (!is_any_full || !members.iter().any(reaches_majority)).then_some(
        "These nodes have no leader and are rejecting writes. Start the missing nodes, or check the network: a majority of the voters must be up and connected. If too many are lost for good, see `coracle recover --help`.",
    );
    full.into_iter().chain(missing).collect()
}

/// Returns the row for a node without a status, using the name that the other nodes remember.
fn unreachable_row(view: &NodeView, views: &[NodeView], details: &[Details]) -> [String; HEAD.len()] {
    let remembered = views.iter().zip(details).find_map(|(other, details)| {
        let member = other.status.as_ref().ok()?.members.iter().find(|it| it.client_address == view.endpoint)?;
        name(&details.node, member.node_id)
    });
    let mut row = ["-"; HEAD.len()];
    row[0] = &view.endpoint;
    row[2] = if view.is_waiting { "waiting" } else { "unreachable" };
    row[HEAD.len() - 1] = remembered.unwrap_or("-");
    row.map(str::to_owned)
}

fn row(view: &NodeView, status: &StatusResponse, node: &NodeDetails) -> [String; HEAD.len()] {
    let dash = || "-".to_owned();
    [
        view.endpoint.clone(),
        id(status.node_id),
        role(status).to_owned(),
        status.term.to_string(),
        status.leader_id.map_or_else(dash, id),
        status.commit_index.to_string(),
        status.applied_index.to_string(),
        status.engine.clone(),
        status.durability.clone(),
        status.version.clone(),
        node.keys.map_or_else(dash, |keys| keys.to_string()),
        node.data_bytes.map_or_else(dash, |bytes| ByteSize(bytes).to_string()),
        if node.name.is_empty() { dash() } else { node.name.clone() },
    ]
}

fn as_json(view: &NodeView, details: &Details) -> Json {
    let status = match &view.status {
        Ok(status) => status,
        Err(error) => return json!({ "endpoint": view.endpoint, "up": false, "error": error.to_string() }),
    };
    let UsageResponse { data, disk } = details.space;
    let node = json!({
        "endpoint": view.endpoint,
        "up": true,
        "id": id(status.node_id),
        "incarnation": id(status.incarnation),
        "cluster_name": status.cluster_name,
        "cluster": status.cluster_id.map(id),
        "role": role(status),
        "term": status.term,
        "leader": status.leader_id.map(id),
        "leader_client_address": status.leader_client_address,
        "base": status.base_index,
        "last": status.last_index,
        "durable": status.durable_index,
        "damaged": status.damaged_entries,
        "no_space": (!status.no_space.is_empty()).then_some(&status.no_space),
        "disk_slow": status.is_disk_slow,
        "lost": status.lost_entry,
        "state_behind": status.is_state_behind,
        "commit": status.commit_index,
        "applied": status.applied_index,
        "storage": status.engine,
        "durability": status.durability,
        "version": status.version,
        "format": details.format,
        "upgrade": details.upgrade.as_ref().map(upgrade::as_json),
        "data_bytes": data.map(|data| data.bytes),
        "data_counting": data.map(|data| data.is_counting),
        "quota_bytes": data.and_then(|data| data.quota_bytes),
        "disk_free_bytes": disk.map(|disk| disk.free_bytes),
        "disk_reserve_bytes": disk.map(|disk| disk.reserve_bytes),
        "disk_low": disk.is_some_and(|disk| disk.reserve_bytes > 0 && disk.room_bytes == 0),
        "stopped": (!status.stopped.is_empty()).then_some(&status.stopped),
    });
    let node = with_problems(with_details(node, status, &details.node), &details.problems(status));
    details.diagnosis.iter().fold(node, with_diagnosis)
}

#[cfg(test)]
mod tests {
    use coracle::client::pb;

    use super::*;

    fn views() -> [NodeView; 2] {
        let status = pb::StatusResponse {
            node_id: 7,
            role: pb::Role::Leader.into(),
            term: 3,
            leader_id: Some(7),
            commit_index: 12,
            applied_index: 11,
            engine: "sled".to_owned(),
            durability: "power-loss".to_owned(),
            ..Default::default()
        };
        [
            NodeView { endpoint: "127.0.0.1:9590".to_owned(), is_waiting: false, status: Ok(status) },
            NodeView {
                endpoint: "127.0.0.1:9591".to_owned(),
                is_waiting: false,
                status: Err(Error::Unavailable("refused".to_owned())),
            },
        ]
    }

    #[test]
    fn status_table_shows_the_leader_and_unreachable_nodes() {
        let table = table(&views(), &[]);
        let lines: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0], HEAD);
        let id = "0000000000000007";
        assert_eq!(lines[1][..9], ["127.0.0.1:9590", id, "leader", "3", id, "12", "11", "sled", "power-loss"]);
        assert_eq!(lines[2][..3], ["127.0.0.1:9591", "-", "unreachable"]);
        assert!(table.ends_with("127.0.0.1:9591: unavailable: refused"), "{table}");
    }

    #[test]
    fn status_does_not_call_a_member_unreachable_that_has_answered() {
        let [leader, down] = views();
        let status = pb::StatusResponse { node_id: 8, ..leader.status.clone().unwrap() };
        let started = NodeView { status: Ok(status), ..down.clone() };
        let problem = Problem { member: Some(8), cause: "n8 is unreachable".to_owned(), ..Problem::default() };
        let problems = Some(ProblemList { problems: vec![problem], ..ProblemList::default() });
        let details = [Details { problems, ..Details::default() }];
        assert!(table(&[leader.clone(), down], &details).contains("n8 is unreachable"));
        let table = table(&[leader, started], &details);
        assert!(table.contains("127.0.0.1:9591 is running") && !table.contains("unreachable"), "{table}");
    }

    #[test]
    fn status_reports_a_missing_leader() {
        let [mut up, down] = views();
        assert!(!table(&[up.clone(), down.clone()], &[]).contains("no leader"));
        up.status.as_mut().unwrap().leader_id = None;
        assert!(table(&[up, down.clone()], &[]).contains("have no leader"));
        assert!(!table(&[down], &[]).contains("no leader"), "the state of the cluster is unknown");
    }

    #[test]
    fn c18_status_blames_full_disks_for_a_missing_leader_if_the_nodes_are_up() {
        let [mut view, _] = views();
        for (connected, is_start_advised) in [([true, true, false], false), ([true, false, false], true)] {
            let status = view.status.as_mut().unwrap();
            (status.leader_id, status.no_space) = (None, "no space in /data".to_owned());
            status.members = connected
                .map(|connected| pb::Member { role: "voter".to_owned(), connected, ..Default::default() })
                .into();
            let table = table(&[view.clone()], &[]);
            assert!(table.contains("Free some space"), "{table}");
            assert_eq!(table.contains("Start the missing nodes"), is_start_advised, "{table}");
        }
    }

    #[test]
    fn status_reports_nodes_of_different_clusters() {
        let [one, mut waiting] = views();
        waiting.is_waiting = true;
        let of = |cluster| {
            let status = pb::StatusResponse { cluster_id: Some(cluster), ..one.status.clone().unwrap() };
            NodeView { endpoint: format!("127.0.0.1:{cluster}"), is_waiting: false, status: Ok(status) }
        };
        assert!(!table(&[of(1), waiting.clone(), of(1)], &[]).contains("different clusters"));
        let table = table(&[of(1), waiting, of(1), of(2)], &[]);
        let clusters = "127.0.0.1:1 is in 0000000000000001, 127.0.0.1:1 is in 0000000000000001, 127.0.0.1:2 is in 0000000000000002";
        assert!(table.contains(clusters) && table.contains(" waiting "), "{table}");
    }

    #[test]
    fn c18_status_reports_a_full_or_slow_disk() {
        let [NodeView { endpoint, status, .. }, _] = views();
        let lacks = "no space in /data: 7 bytes are needed";
        let slow = pb::StatusResponse { is_disk_slow: true, ..status.unwrap() };
        let full = pb::StatusResponse { no_space: lacks.to_owned(), ..slow.clone() };
        let views =
            [slow, full].map(|status| NodeView { endpoint: endpoint.clone(), is_waiting: false, status: Ok(status) });
        let json = views.each_ref().map(|view| as_json(view, &Details::default()));
        assert_eq!((&json[0]["no_space"], &json[0]["disk_slow"]), (&Json::Null, &json!(true)));
        assert_eq!(json[1]["no_space"], lacks);
        let table = table(&views, &[]);
        assert!(table.contains("a log write is overdue") && table.contains(lacks), "{table}");
    }

    #[test]
    fn status_reports_a_log_repair() {
        let [NodeView { endpoint, status, .. }, _] = views();
        let status = pb::StatusResponse { damaged_entries: 3, ..status.unwrap() };
        let view = NodeView { endpoint, is_waiting: false, status: Ok(status) };
        assert_eq!(
            (&as_json(&view, &Details::default())["role"], &as_json(&view, &Details::default())["damaged"]),
            (&json!("repairing"), &json!(3))
        );
        let table = table(&[view], &[]);
        assert!(table.contains("repairing") && table.contains("3 corrupt entries left"), "{table}");
    }

    #[test]
    fn c19_status_reports_a_lost_entry_and_a_missing_snapshot() {
        let [NodeView { endpoint, status, .. }, _] = views();
        let behind = pb::StatusResponse { is_state_behind: true, ..status.unwrap() };
        let lost = pb::StatusResponse { damaged_entries: 3, lost_entry: Some(7), ..behind.clone() };
        let views =
            [behind, lost].map(|status| NodeView { endpoint: endpoint.clone(), is_waiting: false, status: Ok(status) });
        let json = views.each_ref().map(|view| as_json(view, &Details::default()));
        assert_eq!((&json[0]["state_behind"], &json[0]["lost"]), (&json!(true), &Json::Null));
        assert_eq!(json[1]["lost"], 7);
        let table = table(&views, &[]);
        assert!(table.contains("waits for a snapshot") && table.contains("log entry 7 is corrupt"), "{table}");
    }

    #[test]
    fn status_shows_the_cluster_format() {
        let views = views();
        let details = [Some(2), None].map(|format| Details { format, ..Details::default() });
        let table = table(&views, &details);
        assert!(table.ends_with("\nCluster format: 2"), "{table}");
        assert_eq!(as_json(&views[0], &details[0])["format"], 2);
    }

    #[test]
    fn status_json_has_an_object_for_each_endpoint() {
        let [up, down] = views().map(|view| as_json(&view, &Details::default()));
        assert_eq!((&up["up"], &up["role"], &up["commit"]), (&json!(true), &json!("leader"), &json!(12)));
        assert_eq!((&down["up"], &down["endpoint"]), (&json!(false), &json!("127.0.0.1:9591")));
    }
}
