//! `coracle members`: shows the members of the cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle::client::{Client, pb};
use futures_util::future::join_all;
use serde_json::{Value as Json, json};

use super::{
    aborted,
    ids::{self, Names},
};
use crate::common::{
    connect::{self, ClusterArgs},
    exit::Outcome,
    node_state::{self, id},
    out, text,
};

/// Column headers. The last column is omitted if no member has metadata.
const HEAD: [&str; 12] = [
    "ID",
    "ROLE",
    "LEADER",
    "PEERS",
    "CLIENTS",
    "CONNECTED",
    "MATCH",
    "LAG",
    "STATE",
    "DURABILITY",
    "NAME",
    "METADATA",
];

/// Durability of acknowledged writes, for each member that responds at its client address.
type Durabilities = BTreeMap<u64, String>;
/// Metadata by member ID, for the members that have any.
type Metadata = BTreeMap<u64, Bytes>;

pub(crate) async fn members(cluster: &ClusterArgs) -> Outcome {
    let client = connect::client(cluster)?;
    let members = client.members().await?;
    let (names, durabilities, metadata) =
        tokio::join!(ids::names(&client, &members.members), durabilities(&client, &members), metadata(&client));
    let json = as_json(&members, &names, &durabilities, &metadata);
    out::result(cluster, json, table(&members, &names, &durabilities, &metadata))
}

async fn metadata(client: &Client) -> Metadata {
    // An older node returns an error.
    let members = client.metadata().await.unwrap_or_default();
    members.into_iter().map(|member| (member.node_id, member.metadata)).collect()
}

/// Queries all members concurrently. Each member knows only its own store, and a Redis server's settings may have
/// changed since the store was opened.
async fn durabilities(client: &Client, members: &pb::MembersResponse) -> Durabilities {
    let requests = members.members.iter().filter(|member| !member.client_address.is_empty()).map(|member| async move {
        let status = client.status(&member.client_address).await.ok()?;
        // From this machine, the address may lead to another node.
        let is_member = status.node_id == member.node_id && status.stopped.is_empty();
        is_member.then_some((status.node_id, status.durability))
    });
    join_all(requests).await.into_iter().flatten().collect()
}

/// Returns whether the response comes from the leader. Only the leader knows the other members' progress.
pub(super) fn is_from_leader(members: &pb::MembersResponse) -> bool {
    members.leader_id == Some(members.node_id)
}

fn table(response: &pb::MembersResponse, names: &Names, durabilities: &Durabilities, metadata: &Metadata) -> String {
    let mut rows = vec![HEAD.map(str::to_owned)];
    rows.extend(response.members.iter().map(|member| row(response, member, names, durabilities, metadata)));
    if metadata.is_empty() {
        rows.iter_mut().for_each(|row| row[HEAD.len() - 1].clear());
    }
    let mut text = text::columns(&rows);
    if !is_from_leader(response) {
        let node = id(response.node_id);
        text.push_str(&format!(
            "\nanswered by node {node}, which is not the leader, so replication progress is unknown"
        ));
    }
    text
}

fn row(
    response: &pb::MembersResponse,
    member: &pb::Member,
    names: &Names,
    durabilities: &Durabilities,
    metadata: &Metadata,
) -> [String; HEAD.len()] {
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    let lag = member.match_index.map(|index| response.last_index.saturating_sub(index).to_string());
    [
        id(member.node_id),
        member.role.clone(),
        if response.leader_id == Some(member.node_id) { "*".to_owned() } else { String::new() },
        or_dash(member.addresses.join(",")),
        or_dash(member.client_address.clone()),
        if member.connected { "yes" } else { "no" }.to_owned(),
        or_dash(member.match_index.map_or_else(String::new, |index| index.to_string())),
        or_dash(lag.unwrap_or_default()),
        or_dash(member.state.clone()),
        or_dash(durabilities.get(&member.node_id).cloned().unwrap_or_default()),
        or_dash(names.get(&member.node_id).cloned().unwrap_or_default()),
        or_dash(metadata.get(&member.node_id).map(|bytes| text::line(bytes)).unwrap_or_default()),
    ]
}

fn as_json(response: &pb::MembersResponse, names: &Names, durabilities: &Durabilities, metadata: &Metadata) -> Json {
    let member = |member: &pb::Member| {
        let mut shown = node_state::member(member, names.get(&member.node_id).map(String::as_str));
        shown["durability"] = json!(durabilities.get(&member.node_id));
        shown["metadata"] = json!(metadata.get(&member.node_id).map(|bytes| text::json(bytes)));
        shown
    };
    json!({
        "answered_by": id(response.node_id),
        "leader": response.leader_id.map(id),
        "term": response.term,
        "last": response.last_index,
        "commit": response.commit_index,
        "members": response.members.iter().map(member).collect::<Vec<_>>(),
        "called_off": response.called_off.iter().map(aborted::as_json).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response() -> pb::MembersResponse {
        let member = |node_id, role: &str, match_index, state: &str| pb::Member {
            node_id,
            addresses: vec![format!("/memory/{node_id}")],
            role: role.to_owned(),
            connected: node_id != 3,
            match_index,
            state: state.to_owned(),
            ..Default::default()
        };
        let members = vec![
            member(1, "voter", Some(12), "leading"),
            member(2, "promotable", Some(5), "replicating"),
            member(3, "voter", None, "silent"),
        ];
        pb::MembersResponse {
            node_id: 1,
            leader_id: Some(1),
            term: 2,
            last_index: 12,
            commit_index: 11,
            members,
            ..Default::default()
        }
    }

    fn names() -> Names {
        [(1, "oak".to_owned())].into()
    }

    fn durabilities() -> Durabilities {
        [(1, "power-loss"), (2, "process-crash")].map(|(id, text)| (id, text.to_owned())).into()
    }

    fn metadata() -> Metadata {
        [(2, Bytes::from("rack=7"))].into()
    }

    #[test]
    fn members_table_shows_the_leader_and_the_progress_of_others() {
        let table = table(&response(), &names(), &durabilities(), &metadata());
        let lines: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0], HEAD);
        assert_eq!(
            lines[1],
            ["0000000000000001", "voter", "*", "/memory/1", "-", "yes", "12", "0", "leading", "power-loss", "oak", "-"]
        );
        let second = ["promotable", "/memory/2", "-", "yes", "5", "7", "replicating", "process-crash", "-", "rack=7"];
        assert_eq!(lines[2][1..], second);
        assert_eq!(lines[3][1..], ["voter", "/memory/3", "-", "no", "-", "-", "silent", "-", "-", "-"]);
        assert_eq!(lines.len(), 4);
    }

    #[test]
    fn members_table_has_no_column_for_metadata_if_there_is_none() {
        let table = table(&response(), &names(), &durabilities(), &Metadata::new());
        assert!(table.lines().next().is_some_and(|head| head.ends_with("NAME")), "{table}");
        assert!(table.ends_with('-'), "the last member has no known name: {table}");
    }

    #[test]
    fn members_table_names_a_source_that_is_not_the_leader() {
        let table = table(&pb::MembersResponse { node_id: 2, ..response() }, &names(), &durabilities(), &metadata());
        assert!(table.ends_with("replication progress is unknown"), "{table}");
    }

    #[test]
    fn members_json_has_an_object_for_each_member() {
        let json = as_json(&response(), &names(), &durabilities(), &metadata());
        assert_eq!((&json["leader"], &json["last"]), (&json!("0000000000000001"), &json!(12)));
        assert_eq!(json["members"][1]["state"], json!("replicating"));
        assert_eq!(json["members"][0]["durability"], json!("power-loss"));
        assert_eq!(json["members"][2]["durability"], json!(null));
        assert_eq!(
            (&json["members"][1]["metadata"], &json["members"][2]["metadata"]),
            (&json!("rack=7"), &json!(null))
        );
        assert_eq!(json["members"].as_array().map(Vec::len), Some(3));
    }
}
