//! Transport between the nodes, with or without TLS.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};
use clap::ValueEnum;

/// Protocol between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Transport {
    /// MessagePack over TCP
    Tcp,
    /// gRPC
    Grpc,
}

/// Protocol between nodes, and their certificates.
pub(super) struct PeerTransport {
    transport: Transport,
    /// Directory of the certificates, if the nodes use TLS.
    certificates: Option<PathBuf>,
}

const HOST: &str = "127.0.0.1";

impl PeerTransport {
    pub(super) fn plain(transport: Transport) -> PeerTransport {
        PeerTransport { transport, certificates: None }
    }

    /// Uses the certificates in `folder`, and creates them if there are none.
    pub(super) fn over_tls(transport: Transport, folder: &Path, binary: &Path) -> Result<PeerTransport> {
        let certificates = folder.join("certs");
        if !certificates.join("ca.pem").exists() {
            let mut command = Command::new(binary);
            command.arg("certs").arg("--dir").arg(&certificates).args(["--host", HOST]).stdin(Stdio::null());
            let output = command.output().context("could not run `coracle certs`")?;
            if !output.status.success() {
                bail!("`coracle certs` failed with {}:\n{}", output.status, String::from_utf8_lossy(&output.stderr));
            }
        }
        Ok(PeerTransport { transport, certificates: Some(certificates) })
    }

    /// Returns another transport with the same certificates.
    pub(super) fn with(&self, transport: Transport) -> PeerTransport {
        PeerTransport { transport, certificates: self.certificates.clone() }
    }

    /// Returns the address of a node with this port on loopback.
    pub(super) fn address(&self, port: u16) -> String {
        let tls = if self.certificates.is_some() { "/tls" } else { "" };
        let http = if self.transport == Transport::Grpc { "/http" } else { "" };
        format!("/ip4/{HOST}/tcp/{port}{tls}{http}")
    }

    /// Returns the arguments of `coracle serve` for TLS.
    pub(super) fn arguments(&self) -> Vec<String> {
        let Some(certificates) = &self.certificates else { return Vec::new() };
        let files = [
            ("--tls-ca", "ca.pem".to_owned()),
            ("--tls-cert", format!("{HOST}.pem")),
            ("--tls-key", format!("{HOST}.key")),
        ];
        let path = |file: &str| certificates.join(file).display().to_string();
        files.iter().flat_map(|(option, file)| [(*option).to_owned(), path(file)]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_include_the_transport_and_tls() {
        let secure = |transport| PeerTransport { transport, certificates: Some(PathBuf::from("c")) };
        assert_eq!(PeerTransport::plain(Transport::Tcp).address(1), "/ip4/127.0.0.1/tcp/1");
        assert_eq!(PeerTransport::plain(Transport::Grpc).address(1), "/ip4/127.0.0.1/tcp/1/http");
        assert_eq!(secure(Transport::Tcp).address(1), "/ip4/127.0.0.1/tcp/1/tls");
        assert_eq!(secure(Transport::Grpc).address(1), "/ip4/127.0.0.1/tcp/1/tls/http");
        assert_eq!(secure(Transport::Tcp).arguments()[..2], ["--tls-ca", "c/ca.pem"]);
        assert!(PeerTransport::plain(Transport::Tcp).arguments().is_empty());
    }
}
