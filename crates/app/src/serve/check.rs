//! Checks the options before the node serves clients.

use std::net::SocketAddr;

use coracle::{
    BuildError, StorageUrl,
    internal::check_peer_addresses,
    transport::{Address, Route},
};

use super::next_steps;
use crate::{
    common::exit::{Code, Failure, Outcome},
    serve::args::ServeArgs,
};

/// Rejects plaintext connections with other machines unless --insecure allows them. `ports` are the program's own
/// client ports, each with its option.
pub fn plaintext(args: &ServeArgs, ports: &[(&str, SocketAddr)]) -> Outcome {
    if args.insecure { Ok(()) } else { listeners(args, ports).and_then(|()| storage(args)) }
}

fn listeners(args: &ServeArgs, ports: &[(&str, SocketAddr)]) -> Outcome {
    // The node's builder makes the same check, but only after the client ports are open.
    let peers = check_peer_addresses(args.addresses.iter().chain(&args.peers).chain(&args.join));
    let bind = check_peer_addresses(&binds(args)?);
    #[cfg(feature = "tls")]
    let is_secure = args.tls.api_tls;
    #[cfg(not(feature = "tls"))]
    let is_secure = false;
    let is_open = |address: &SocketAddr| !is_secure && !address.ip().is_loopback();
    let mut clients =
        [("--api", args.api)].into_iter().chain(ports.iter().copied()).chain(args.http.map(|it| ("--http", it)));
    let clients = clients.find(|(_, address)| is_open(address));
    let (option, address) = match (peers, bind, clients) {
        (Err(BuildError::PlaintextPeers { address }), ..) => ("peer address", address),
        (_, Err(BuildError::PlaintextPeers { address }), _) => ("--bind", address),
        (.., Some((option, address))) => (option, address.to_string()),
        (.., None) => return Ok(()),
    };
    let text = format!(
        "{option} {address} allows plaintext connections from other machines: anyone on the network could read and modify the data"
    );
    let failure = Failure::new(Code::Configuration, text);
    let text = "Use a loopback address, enable TLS (/tls addresses for peers, --api-tls for clients), or pass --insecure if you trust the network:";
    Err(failure.steps(text, [next_steps::with_switch(args, "insecure")]))
}

fn storage(args: &ServeArgs) -> Outcome {
    if !args.storage.as_ref().is_some_and(StorageUrl::is_plaintext_beyond_this_machine) {
        return Ok(());
    }
    let text =
        "--storage points to a remote Redis server without TLS: anyone on the network could read and modify the data";
    let failure = Failure::new(Code::Configuration, text);
    let text = "Use rediss://, or pass --insecure if you trust the network:";
    Err(failure.steps(text, [next_steps::with_switch(args, "insecure")]))
}

/// Returns the peer listen addresses. They use TLS and gRPC if the node's addresses do.
pub(crate) fn binds(args: &ServeArgs) -> Outcome<Vec<Address>> {
    let kind = |address: &Address| (address.is_tls(), matches!(address.route(), Route::Grpc { .. }));
    let Some((first, others)) = args.addresses.split_first() else { return Ok(Vec::new()) };
    let other = others.iter().find(|other| kind(other) != kind(first));
    let is_paired = args.bind.len() == args.addresses.len();
    if let (Some(_), Some(other)) = (args.bind.first().filter(|_| !is_paired), other) {
        let text = format!("--bind is ambiguous: {first} and {other} use different protocols");
        // The empty list also overrides a file.
        let without = args.written.command(&["bind"], &["--bind="]);
        return Err(Failure::new(Code::Usage, text)
            .steps("Give one --bind for each address, in the same order, or omit --bind:", [without]));
    }
    let bind = |(at, bind): (usize, &SocketAddr)| {
        let (is_tls, is_grpc) = kind(if is_paired { &args.addresses[at] } else { first });
        let address = Address::from(*bind);
        let address = if is_grpc { address.over_grpc() } else { address };
        if is_tls { address.over_tls() } else { address }
    };
    Ok(args.bind.iter().enumerate().map(bind).collect())
}

/// Returns the number of entries that a compaction keeps. It must be below the compaction threshold, or the log would
/// be compacted endlessly.
pub(crate) fn log_entries_kept(args: &ServeArgs) -> Outcome<u64> {
    let max = args.log_entries_max;
    let kept = args.log_entries_kept.unwrap_or(args.log_entries_max / 10);
    if kept < max {
        return Ok(kept);
    }
    let text = format!("--log-entries-kept is {kept}, but must be less than --log-entries-max ({max})");
    let default = next_steps::with_option(args, "log-entries-kept", &(max / 10).to_string());
    Err(Failure::new(Code::Usage, text).steps("Use the default:", [default]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(line: &str) -> Outcome {
        plaintext(&ServeArgs::from_line(line), &[])
    }

    #[test]
    fn log_entries_kept_must_be_less_than_the_maximum() {
        let kept = |rest: &str| log_entries_kept(&ServeArgs::from_line(&format!("coracle serve /memory/1 {rest}")));
        assert_eq!(kept(""), Ok(10_000));
        assert_eq!(kept("--log-entries-max 200"), Ok(20));
        assert_eq!(kept("--log-entries-max 200 --log-entries-kept 0"), Ok(0));
        let failure = kept("--log-entries-max 200 --log-entries-kept 200").unwrap_err();
        assert!(failure.code == Code::Usage && failure.to_string().contains("--log-entries-kept is 200"), "{failure}");
    }

    #[test]
    fn plaintext_with_other_machines_requires_insecure() {
        check("coracle serve /ip4/127.0.0.1/tcp/9490 --api [::1]:9590").unwrap();
        for local in ["redis://localhost", "redis://[::1]:7", "rediss://a.example", "redis+unix:///run/r.sock"] {
            check(&format!("coracle serve /memory/1 --storage {local}?namespace=n1")).unwrap();
        }
        for rest in [
            "/ip4/10.0.0.1/tcp/9490",
            "/ip4/127.0.0.1/tcp/9490 --api 0.0.0.0:9590",
            "/ip4/127.0.0.1/tcp/9490 --http 0.0.0.0",
            "/ip4/127.0.0.1/tcp/9490 --bind 0.0.0.0:9490",
            "/ip4/127.0.0.1/tcp/9490 --join /dns4/b.example/tcp/9490",
            "/ip4/127.0.0.1/tcp/9490 --storage redis://10.0.0.1/0?namespace=n1",
            "/ip4/127.0.0.1/tcp/9490 --peers /ip4/127.0.0.1/tcp/9490,/dns4/b.example/tcp/9490",
        ] {
            let failure = check(&format!("coracle serve {rest}")).unwrap_err();
            assert!(failure.code == Code::Configuration && failure.to_string().contains("--insecure"), "{failure}");
            check(&format!("coracle serve {rest} --insecure")).unwrap();
        }
    }

    #[test]
    fn tls_does_not_require_insecure() {
        check("coracle serve /ip4/10.0.0.1/tcp/9490/tls --bind 0.0.0.0:9490 --join /dns4/b.example/tcp/1/tls").unwrap();
        let files = "--tls-ca ca.pem --tls-cert a.pem --tls-key a.key";
        let ports = "--api 0.0.0.0:9590 --http 0.0.0.0 --api-tls";
        check(&format!("coracle serve /ip4/127.0.0.1/tcp/9490 {ports} {files}")).unwrap();
        for rest in [
            "/ip4/10.0.0.1/tcp/9490/tls --api 0.0.0.0:9590",
            "/ip4/10.0.0.1/tcp/9490/tls --join /dns4/b.example/tcp/1",
            "/ip4/10.0.0.1/tcp/9490/tls /ip4/10.0.0.1/tcp/9491",
        ] {
            let failure = check(&format!("coracle serve {rest}")).unwrap_err();
            assert!(failure.to_string().contains("--insecure"), "{failure}");
        }
    }

    #[test]
    fn bind_uses_the_protocol_of_the_addresses() {
        let bound = |line: &str| {
            binds(&ServeArgs::from_line(line)).map(|binds| binds.iter().map(ToString::to_string).collect::<Vec<_>>())
        };
        let bind = "--bind 0.0.0.0:1";
        assert_eq!(bound(&format!("coracle serve /dns4/a/tcp/1 {bind}")).unwrap(), ["/ip4/0.0.0.0/tcp/1"]);
        assert_eq!(bound(&format!("coracle serve /dns4/a/tcp/1/tls {bind}")).unwrap(), ["/ip4/0.0.0.0/tcp/1/tls"]);
        assert_eq!(bound(&format!("coracle serve /dns4/a/tcp/1/http {bind}")).unwrap(), ["/ip4/0.0.0.0/tcp/1/http"]);
        let secure = format!("coracle serve /dns4/a/tcp/1/tls/http {bind}");
        assert_eq!(bound(&secure).unwrap(), ["/ip4/0.0.0.0/tcp/1/tls/http"]);
        for other in ["/dns4/a/tcp/2/tls", "/dns4/a/tcp/2/http"] {
            let failure = bound(&format!("coracle serve /dns4/a/tcp/1 {other} {bind}")).unwrap_err();
            assert!(failure.code == Code::Usage && failure.to_string().contains("--bind"), "{failure}");
        }
        assert_eq!(bound("coracle serve /dns4/a/tcp/1 /dns4/a/tcp/2/tls").unwrap(), [""; 0]);
    }
}
