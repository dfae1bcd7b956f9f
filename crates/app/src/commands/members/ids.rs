//! Finds members by their name or a prefix of their ID.

use std::collections::{BTreeMap, BTreeSet};

use coracle::client::{Client, pb};
use futures_util::{StreamExt, stream::FuturesUnordered};

use crate::common::{
    exit::{Code, Failure, Outcome},
    node_state::id,
};

/// Length from which an ID prefix is unlikely to match a name by chance.
const PREFIX_LEN_MIN: usize = 4;

/// Member names by ID.
pub(super) type Names = BTreeMap<u64, String>;

/// Asks the cluster for the member with this name or ID prefix.
pub(crate) async fn find(client: &Client, wanted: &str) -> Outcome<u64> {
    find_in(client, &client.members().await?.members, wanted).await
}

/// Finds the member in `members` with this name or ID prefix.
pub(crate) async fn find_in(client: &Client, members: &[pb::Member], wanted: &str) -> Outcome<u64> {
    // A whole ID always works, whatever the names are.
    match members.iter().find(|member| id(member.node_id).eq_ignore_ascii_case(wanted)) {
        Some(member) => Ok(member.node_id),
        None => select(members, &names(client, members).await, wanted),
    }
}

/// Asks all nodes at once, until every member's name is known. Older versions have no names.
pub(super) async fn names(client: &Client, members: &[pb::Member]) -> Names {
    let advertised = members.iter().map(|member| member.client_address.clone()).filter(|it| !it.is_empty());
    let endpoints: BTreeSet<String> = client.endpoints().into_iter().chain(advertised).collect();
    let mut responses: FuturesUnordered<_> = endpoints.iter().map(|endpoint| client.inspect(endpoint)).collect();
    let mut names = Names::new();
    while members.iter().any(|member| !names.contains_key(&member.node_id))
        && let Some(details) = responses.next().await
    {
        names.extend(details.unwrap_or_default().members.into_iter().map(|member| (member.node_id, member.name)));
    }
    names
}

fn select(members: &[pb::Member], names: &Names, wanted: &str) -> Outcome<u64> {
    let matches = |node: &u64| {
        id(*node).starts_with(&wanted.to_ascii_lowercase())
            || names.get(node).is_some_and(|name| name.eq_ignore_ascii_case(wanted))
    };
    let found: Vec<u64> = members.iter().map(|member| member.node_id).filter(matches).collect();
    let is_hex = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
    // `db1`, or `db01` next to `db02`, is more likely a former member's name than another member's ID prefix.
    let looks_like_name =
        wanted.len() < PREFIX_LEN_MIN || names.values().any(|name| name.len() == wanted.len() && is_hex(name));
    match found[..] {
        [node] if looks_like_name && !names.get(&node).is_some_and(|name| name.eq_ignore_ascii_case(wanted)) => {
            Err(Failure::new(Code::Usage, format!("no member is named {wanted}, although an ID starts with it"))
                .hint(format!("To select that member, pass its whole ID: {}", id(node))))
        }
        [node] => Ok(node),
        [] => {
            // Scripts take `NotFound` to mean that the member is gone, but its name may merely be unknown.
            let is_id_prefix = wanted.len() <= 16 && is_hex(wanted);
            let code = if is_id_prefix { Code::NotFound } else { Code::Usage };
            Err(Failure::new(code, format!("no member has the name or ID prefix {wanted}"))
                .hint("Run `coracle members` to list the members."))
        }
        _ => {
            let describe = |node: &u64| names.get(node).map_or(id(*node), |name| format!("{} ({name})", id(*node)));
            let all: Vec<String> = found.iter().map(describe).collect();
            Err(Failure::new(Code::Usage, format!("ambiguous member {wanted}: matches {}", all.join(", ")))
                .hint("Use one of these IDs; `coracle members` shows their addresses."))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unique_name_or_id_prefix_finds_the_member() {
        let ids = [0x7f3a << 48, 0x7f3b << 48, 0xdb12 << 48, 0x0123 << 48];
        let members = ids.map(|node_id| pb::Member { node_id, ..Default::default() });
        let names = ids.into_iter().zip(["twin", "twin", "Oak", "db1"].map(str::to_owned)).collect();
        let find = |wanted| select(&members, &names, wanted);
        assert_eq!(["7F3a", "7f3b000000000000", "oak", "0123"].map(find), ids.map(Ok));
        for (wanted, code, part) in [
            ("7f", Code::Usage, "7f3b000000000000"),
            ("twin", Code::Usage, "7f3a000000000000 (twin), 7f3b000000000000 (twin)"),
            ("db1", Code::Usage, "db12000000000000 (Oak), 0123000000000000 (db1)"),
            ("012", Code::Usage, "whole ID: 0123000000000000"),
            ("0", Code::Usage, "whole ID: 0123000000000000"),
            ("9", Code::NotFound, "coracle members"),
            ("oa", Code::Usage, "coracle members"),
        ] {
            let failure = find(wanted).unwrap_err();
            assert!(failure.code == code && failure.to_string().contains(part), "{failure}");
        }
        let numbered = Names::from([(ids[0], "db13".to_owned())]);
        assert!(select(&members, &numbered, "db12").is_err());
    }
}
