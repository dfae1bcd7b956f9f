//! Finds members by a prefix of their ID.

use coracle::client::{Client, pb};

use crate::common::{
    exit::{Code, Failure, Outcome},
    node_state::id,
};

/// Asks the cluster for the member whose ID begins with `prefix`.
pub(crate) async fn find(client: &Client, prefix: &str) -> Outcome<u64> {
    find_in(&client.members().await?.members, prefix)
}

/// Returns the one of `members` whose ID begins with `prefix`.
pub(crate) fn find_in(members: &[pb::Member], prefix: &str) -> Outcome<u64> {
    let found: Vec<u64> =
        members.iter().map(|member| member.node_id).filter(|node| id(*node).starts_with(prefix)).collect();
    match found[..] {
        [node] => Ok(node),
        [] => Err(Failure::new(Code::NotFound, format!("no member ID starts with {prefix}"))
            .hint("Run `coracle members` to list the members.")),
        _ => {
            let all: Vec<String> = found.iter().map(|node| id(*node)).collect();
            Err(Failure::new(Code::Usage, format!("ambiguous member ID {prefix}: matches {}", all.join(", ")))
                .hint("Use a longer prefix."))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unique_id_prefix_finds_the_member() {
        let members =
            [0x7f3a << 48, 0x7f3b << 48, 0x0123 << 48].map(|node_id| pb::Member { node_id, ..Default::default() });
        assert_eq!(find_in(&members, "7f3a"), Ok(0x7f3a << 48));
        assert_eq!(find_in(&members, "0"), Ok(0x0123 << 48));
        assert_eq!(find_in(&members, "7f3b000000000000"), Ok(0x7f3b << 48));
        let failure = find_in(&members, "7f").unwrap_err();
        assert!(failure.code == Code::Usage && failure.to_string().contains("7f3b000000000000"), "{failure}");
        let failure = find_in(&members, "9").unwrap_err();
        assert!(failure.code == Code::NotFound && failure.to_string().contains("coracle members"), "{failure}");
    }
}
