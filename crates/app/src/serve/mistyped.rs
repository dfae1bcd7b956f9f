//! Detects mistyped addresses while a node starts or waits for its cluster.

use std::time::Duration;

use coracle::{
    BootstrapControl,
    transport::{Address, Route},
};
use tokio::{net::lookup_host, time::sleep};

use super::next_steps::{Steps, with_option};
use crate::{common::text::count, serve::args::ServeArgs};

/// Time for the other nodes to start.
const DELAY: Duration = Duration::from_secs(5);

/// Returns a warning if --peers has an address several times, perhaps in place of another node's.
pub(super) fn repeated_peer(peers: &[Address]) -> Option<String> {
    let is_repeated = |at: usize| peers[..at].contains(&peers[at]);
    let repeated = &peers[(0..peers.len()).find(|at| is_repeated(*at))?];
    let nodes = (0..peers.len()).filter(|at| !is_repeated(*at)).count();
    let nodes = count(nodes as u64, "node", "nodes");
    Some(format!("--peers lists {repeated} more than once; duplicates are ignored, so a new cluster will have {nodes}"))
}

/// Warns if the node still waits after some seconds, and an address that is meant for it may be mistyped.
pub(super) async fn warn(args: &ServeArgs, control: &BootstrapControl) {
    sleep(DELAY).await;
    let missing: Vec<String> = control.missing().into_iter().map(|(address, _)| address).collect();
    let steps = if missing.is_empty() {
        // The node does not listen yet if it waits until its own name resolves.
        unknown_name(args).await.and_then(|own| in_address(args, own))
    } else {
        in_peers(args, &missing)
    };
    if let Some((text, commands)) = steps {
        tracing::warn!("{text} {}", commands.join("; "));
    }
}

/// Returns an address of this node whose name does not resolve.
async fn unknown_name(args: &ServeArgs) -> Option<&Address> {
    for address in &args.addresses {
        let (Route::Tcp { host, port, .. } | Route::Grpc { host, port, .. }) = address.route() else { continue };
        if lookup_host((host.as_str(), *port)).await.is_err() {
            return Some(address);
        }
    }
    None
}

/// Returns the next step if the list of peers has another address for this node.
fn in_address(args: &ServeArgs, own: &Address) -> Option<Steps> {
    let listed: Vec<String> = args.peers.iter().chain(&args.join).map(Address::to_string).collect();
    let own = own.to_string();
    let right = most_similar(&listed, &own).filter(|_| !listed.contains(&own))?;
    let text =
        format!("Cannot resolve the host name in this node's address {own}. If you meant {right}, use that instead:");
    Some((text, vec![args.written.command(&["addresses"], &[right])]))
}

/// Returns the next step if the node waits for `missing` peers, and its own address is not in its list.
fn in_peers(args: &ServeArgs, missing: &[String]) -> Option<Steps> {
    if args.peers.is_empty() || args.peers.iter().any(|peer| args.addresses.contains(peer)) {
        return None;
    }
    let own = args.addresses.first()?.to_string();
    let mistyped = most_similar(missing, &own)?;
    let peers: Vec<String> = args.peers.iter().map(Address::to_string).collect();
    let right = peers.iter().map(|peer| if peer == mistyped { own.as_str() } else { peer.as_str() });
    let right: Vec<&str> = right.collect();
    let text = format!(
        "--peers does not include this node's address {own}. If {mistyped} is a typo for it, correct the list:"
    );
    Some((text, vec![with_option(args, "peers", &right.join(","))]))
}

/// Returns the address that shares the longest prefix and suffix with `own`.
fn most_similar<'a>(addresses: &'a [String], own: &str) -> Option<&'a str> {
    let common = |address: &String| {
        let beginning = address.chars().zip(own.chars()).take_while(|(theirs, ours)| theirs == ours).count();
        let end = address.chars().rev().zip(own.chars().rev()).take_while(|(theirs, ours)| theirs == ours).count();
        beginning + end
    };
    addresses.iter().max_by_key(|address| common(address)).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve::next_steps::tests::{args, check};

    fn texts(addresses: &[&str]) -> Vec<String> {
        addresses.iter().map(|address| (*address).to_owned()).collect()
    }

    #[test]
    fn own_address_that_is_mistyped_in_the_list_is_corrected() {
        let [own, mistyped, other] = ["/ip4/10.0.0.1/tcp/9490", "/ip4/10.0.1.1/tcp/9490", "/ip4/10.0.0.2/tcp/9590"];
        let missing = texts(&[other, mistyped]);
        let node = args(&format!("--peers {mistyped},{other}"));
        let command = check(in_peers(&node, &missing).unwrap());
        assert!(command.ends_with(&format!(" --peers {own},{other}")), "{command}");
        assert_eq!(in_peers(&args(&format!("--peers {own},{other}")), &missing), None);
    }

    #[test]
    fn repeated_peer_is_named_with_the_number_of_nodes() {
        let [one, two] = ["/ip4/10.0.0.1/tcp/9490", "/ip4/10.0.0.2/tcp/9490"];
        let warning = repeated_peer(&args(&format!("--peers {one},{two},{two}")).peers).unwrap();
        assert!(warning.contains(two) && warning.ends_with("will have 2 nodes"), "{warning}");
        assert_eq!(repeated_peer(&args(&format!("--peers {one},{two}")).peers), None);
    }

    #[test]
    fn mistyped_name_of_the_node_is_replaced_by_the_listed_one() {
        let own: Address = "/dns/nod1/tcp/9490".parse().unwrap();
        let node = args("--peers /dns/node1/tcp/9490,/dns/other/tcp/9490");
        let command = check(in_address(&node, &own).unwrap());
        assert!(
            command.starts_with("coracle serve --insecure") && command.ends_with(" /dns/node1/tcp/9490"),
            "{command}"
        );
        assert_eq!(in_address(&args("--peers /dns/nod1/tcp/9490,/dns/other/tcp/9490"), &own), None);
    }
}
