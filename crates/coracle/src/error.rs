//! Builder errors.

use std::path::PathBuf;

use coracle_node::{Configuration, StartError, StopReason};
use coracle_storage::StorageError;
use coracle_transport::AddressError;

use crate::StorageUrlError;

/// Error from building a node.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// An address is invalid.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The storage URL is invalid.
    #[error(transparent)]
    StorageUrl(#[from] StorageUrlError),
    /// A storage or transport adapter is not compiled in.
    #[error("{what} requires the \"{feature}\" feature of the coracle crate; enable it in Cargo.toml")]
    NotCompiled {
        /// The storage or address that needs the adapter.
        what: String,
        /// The cargo feature to enable.
        feature: &'static str,
    },
    /// This version has no adapter for an address.
    #[error("{what} is not supported by this version")]
    Unsupported {
        /// The address.
        what: String,
    },
    /// The node has no address.
    #[error("no address configured: a node needs at least one address, such as /ip4/127.0.0.1/tcp/9490")]
    NoAddress,
    /// A peer is on a network where this node has no address.
    #[error("cannot reach {peer} from {bind}: add an address on the peer's network to this node")]
    OutOfReach {
        /// The peer's address.
        peer: String,
        /// The node's address.
        bind: String,
    },
    /// An address uses TLS, but no certificates are configured.
    #[error(
        "{address} uses TLS, but no certificates are configured; set a CA, certificate and key with Builder::tls, or with --tls-ca, --tls-cert and --tls-key"
    )]
    NoCertificates {
        /// The address.
        address: String,
    },
    /// The node's certificate is not valid for the host in its address.
    #[error("the node's certificate is valid for {}, not for its address {address}; peers would reject it", names.join(", "))]
    CertificateForOthers {
        /// The address.
        address: String,
        /// The host names in the certificate.
        names: Vec<String>,
    },
    /// The node has a non-loopback address, and its data would not outlast a reboot or its container.
    #[error(
        "{} is on {file_system}, where the data is lost with a reboot or the container; mount a volume there, or accept the loss with StoreOptions::allow_weaker_durability or --allow-weaker-durability",
        path.display()
    )]
    EphemeralStorage {
        /// The data directory, or a part of it.
        path: PathBuf,
        /// `tmpfs`, `ramfs` or `overlayfs`.
        file_system: &'static str,
    },
    /// A peer address is beyond loopback, and does not use TLS.
    #[error(
        "peer address {address} allows plaintext connections with other machines, so anyone on the network could read and modify the data; use a /tls address with Builder::tls, or call insecure_plaintext_peers(true) if you trust the network"
    )]
    PlaintextPeers {
        /// The address.
        address: String,
    },
    /// A node without data uses discovery, but has no cluster name.
    #[error(
        "discovery requires a cluster name, or this empty node could join any other cluster on the network; set a unique one with Builder::cluster"
    )]
    NoClusterName,
    /// Several options are invalid.
    #[error("{}", join(.0))]
    Several(Vec<BuildError>),
    /// The store cannot be opened.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The node failed to start.
    #[error(transparent)]
    Start(StartError),
    /// The node stopped while it was [replaying its log](crate::Builder::state_machine).
    #[error("the node stopped during startup: {0}")]
    Stopped(StopReason),
}

impl From<StartError> for BuildError {
    fn from(error: StartError) -> BuildError {
        match error {
            // A snapshot that the state machine refuses is reported like an entry.
            StartError::Storage(StorageError::Suspended(reason)) => {
                BuildError::Stopped(StopReason::Application(reason))
            }
            error => BuildError::Start(error),
        }
    }
}

impl From<Configuration> for BuildError {
    fn from(problem: Configuration) -> BuildError {
        StartError::from(problem).into()
    }
}

fn join(problems: &[BuildError]) -> String {
    problems.iter().map(BuildError::to_string).collect::<Vec<_>>().join("; ")
}

/// Collects option errors, so that a builder can report them together.
#[derive(Default)]
pub(crate) struct Problems(Vec<BuildError>);

impl Problems {
    pub(crate) fn add(&mut self, problem: impl Into<BuildError>) {
        self.0.push(problem.into());
    }

    /// Returns the value, or records the error.
    pub(crate) fn check<T>(&mut self, result: Result<T, impl Into<BuildError>>) -> Option<T> {
        result.map_err(|problem| self.add(problem)).ok()
    }

    /// Fails with the only error, or with all errors combined.
    pub(crate) fn finish(mut self) -> Result<(), BuildError> {
        match self.0.len() {
            0 => Ok(()),
            1 => Err(self.0.remove(0)),
            _ => Err(BuildError::Several(self.0)),
        }
    }
}
