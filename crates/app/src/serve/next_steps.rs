//! Next steps after a node has failed: an explanation, and commands that can be run as printed.

use std::{
    io,
    path::{self, Path},
};

use coracle::{
    BuildError, Configuration, FoundingRefusal, JoinRefusal, NodeStatus, StartError, StopReason, StorageUrl,
    core::{ConfigError, NodeId},
    storage::{StorageError, files::identity},
    transport::{Address, Route, TransportError},
};

use crate::{
    common::{
        program,
        quote::{holder, quote, rename},
    },
    serve::{args::ServeArgs, written::WAYS},
};

/// An explanation, and the commands.
pub(crate) type Steps = (String, Vec<String>);

/// Returns the next steps after a node did not start.
pub(super) fn after_start(error: &BuildError, args: &ServeArgs) -> Steps {
    match error {
        BuildError::Storage(error) | BuildError::Start(StartError::Storage(error)) => storage(error, args),
        BuildError::Start(StartError::Transport(TransportError::Listen { address, source })) => {
            listen(address, source, args)
        }
        BuildError::Start(StartError::Refused(refusal)) => not_bootstrapped(refusal, args),
        BuildError::Start(StartError::NotTakenIn(refusal)) => not_accepted(refusal, args),
        BuildError::Start(StartError::Configuration(problem)) => configuration(problem, args),
        BuildError::EphemeralStorage { .. } => (
            "Mount a volume, and copy any existing data to it. If the data may be lost:".to_owned(),
            vec![with_switch(args, "allow-weaker-durability")],
        ),
        BuildError::NoClusterName => (
            "Use a name that is unique on the network, and the same on all nodes. A cluster that was created without one is named coracle:"
                .to_owned(),
            vec![with_option(args, "cluster", "my-cluster")],
        ),
        #[cfg(feature = "tls")]
        BuildError::NoCertificates { address } | BuildError::CertificateForOthers { address, .. } => {
            certificate(address, args)
        }
        BuildError::Stopped(StopReason::Application(_)) if let Some(directory) = args.directory() => (
            "Keep the data. To print it:".to_owned(),
            ["state", "log"].map(|what| format!("coracle {what} --storage {}", quote(&absolute(directory)))).into(),
        ),
        _ => options(),
    }
}

/// Returns the command that starts the node in the same way.
pub(super) fn restart(args: &ServeArgs) -> String {
    args.written.command(&[], &[])
}

/// Returns the command that starts the node with a switch.
pub(super) fn with_switch(args: &ServeArgs, name: &str) -> String {
    args.written.command(&[&name.replace('-', "_")], &[&format!("--{name}")])
}

/// Returns the command that starts the node with another value of an option.
pub fn with_option(args: &ServeArgs, name: &str, value: &str) -> String {
    args.written.command(&[&name.replace('-', "_")], &[&format!("--{name}"), value])
}

fn options() -> Steps {
    ("For the available options, see:".to_owned(), vec!["coracle serve --help".to_owned()])
}

/// Returns a directory's absolute path, because logs are often read from another working directory.
pub(super) fn absolute(directory: &Path) -> String {
    let path = path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    path.display().to_string()
}

pub(super) fn doctor(directory: &Path) -> String {
    format!("coracle doctor {}", quote(&absolute(directory)))
}

fn storage(error: &StorageError, args: &ServeArgs) -> Steps {
    let directory = args.directory();
    match error {
        StorageError::Locked { .. } => match directory.and_then(holder) {
            Some(process) => (
                "Stop the other process first, or choose another directory with --storage:".to_owned(),
                vec![format!("kill {process}")],
            ),
            None => new_directory("Stop the other process, or use different storage:", args),
        },
        StorageError::Damaged { .. } => damaged(args),
        StorageError::Lost { place, .. } => (
            "This node has lost acknowledged data and must not vote. To replace it, look up its ID with `coracle members`, remove it with `coracle leave`, \
             and start it with --join and a new namespace. With --replace-wiped on all nodes, a new namespace is enough. \
             If the cluster has no quorum without it, restore a backup into a new namespace, or, unless the namespace is empty, create a new cluster from the data that is left:"
                .to_owned(),
            vec![format!("coracle recover {}", quote(place))],
        ),
        StorageError::Invalid(_) if matches!(args.storage, Some(StorageUrl::Redis(_))) => (
            "Fix the Redis server's settings or the URL. \
             To accept a server that can lose acknowledged writes (but never one that evicts keys):"
                .to_owned(),
            vec![with_switch(args, "allow-weaker-durability")],
        ),
        StorageError::Engine { .. } => other_engine(args),
        StorageError::Io { source, .. } if directory.is_some() && is_not_writable_directory(source) => {
            not_writable(source, args)
        }
        _ => match directory {
            Some(directory) => ("Check the disk and the data:".to_owned(), vec![doctor(directory)]),
            None => ("Check the storage server, then restart the node:".to_owned(), vec![restart(args)]),
        },
    }
}

fn is_not_writable_directory(error: &io::Error) -> bool {
    use io::ErrorKind::{AlreadyExists, NotADirectory, PermissionDenied, ReadOnlyFilesystem};
    matches!(error.kind(), AlreadyExists | NotADirectory | PermissionDenied | ReadOnlyFilesystem)
}

/// Returns the next steps if the data directory is not writable. An existing directory may hold the node's data, so the
/// node must not start with a different one.
fn not_writable(error: &io::Error, args: &ServeArgs) -> Steps {
    let existing = args.directory().filter(|directory| !matches!(directory.try_exists(), Ok(false)));
    match (existing, error.kind()) {
        (Some(directory), io::ErrorKind::PermissionDenied) => {
            let user = rustix::process::geteuid().as_raw();
            let group = rustix::process::getegid().as_raw();
            let directory = quote(&absolute(directory));
            (
                "The directory, or a file in it, belongs to another user. Change its owner as root, then restart the node:"
                    .to_owned(),
                vec![format!("chown -R {user}:{group} {directory}"), restart(args)],
            )
        }
        (Some(_), io::ErrorKind::ReadOnlyFilesystem) => (
            "The file system is read-only, possibly after a disk error. Make it writable, then restart the node:"
                .to_owned(),
            vec![restart(args)],
        ),
        _ => (
            format!("{} is not a writable directory. Choose another one:", args.place()),
            vec![with_option(
                args,
                "storage",
                &format!("file:~{}", program::default_directory().trim_start_matches('.')),
            )],
        ),
    }
}

fn new_directory(text: &str, args: &ServeArgs) -> Steps {
    (text.to_owned(), vec![with_option(args, "storage", &other_storage(args))])
}

/// Returns the URL of an unused directory next to the node's.
fn other_storage(args: &ServeArgs) -> String {
    let directory = args.directory().unwrap_or(Path::new(program::default_directory())).display().to_string();
    format!("file:{}-new", directory.trim_end_matches('/'))
}

fn damaged(args: &ServeArgs) -> Steps {
    let Some(directory) = args.directory() else {
        return (
            "Do not delete the data: the other nodes may still need this copy. Check their state:".to_owned(),
            vec!["coracle members".to_owned()],
        );
    };
    let keep = format!("Do not delete {}: the other nodes may still need this copy.", absolute(directory));
    match (identity::read(directory), others(args)) {
        (Ok(Some(identity)), Some(others)) => (
            format!("{keep} Once a majority of them have a complete copy, replace this node:"),
            replace(args, identity.node, None, &others),
        ),
        _ => (format!("{keep} Check the extent of the damage:"), vec![doctor(directory)]),
    }
}

/// Returns the addresses of other nodes that the options name.
fn others(args: &ServeArgs) -> Option<String> {
    let others = args.peers.iter().chain(&args.join).filter(|peer| !args.addresses.contains(peer));
    let others: Vec<String> = others.map(ToString::to_string).collect();
    (!others.is_empty()).then(|| others.join(","))
}

/// Returns the commands that replace a member whose data is unusable with this node on an empty directory.
fn replace(args: &ServeArgs, member: NodeId, endpoints: Option<&str>, join: &str) -> Vec<String> {
    let endpoints = endpoints.map(|endpoints| format!(" --endpoints {endpoints}")).unwrap_or_default();
    let mut commands = vec![format!("coracle leave {member}{endpoints}")];
    if let Some(directory) = args.directory() {
        commands.push(rename(&absolute(directory), ".old"));
    }
    commands.push(args.written.command(&WAYS, &["--join", join]));
    commands
}

/// Returns the steps that replace a node whose data is older than what it has acknowledged.
pub(super) fn replace_restored(args: &ServeArgs, status: &NodeStatus) -> Steps {
    let (place, commands) = replace_member(args, status);
    let namespace = if args.directory().is_none() { ", and give --storage a new namespace" } else { "" };
    let text = format!(
        "The node has lost writes that it acknowledged, for example because its disk was restored from a backup. Its data is no longer usable, and a restart would fail again. If the other members have no quorum without it, run `coracle recover` on the most up-to-date one. Otherwise, replace the node{place}{namespace}:"
    );
    (text, commands)
}

/// Returns the next steps for a cluster's only member whose `peer` belongs to another cluster.
fn separate_clusters(args: &ServeArgs, peer: &str) -> Steps {
    let text = "Clusters never merge. Each restore creates a separate one, so restore once, then join the other nodes with empty storage. \
                To keep this node's data, stop its peers and start it again. To join the peer's cluster instead:";
    let set_aside = args.directory().map(|directory| rename(&absolute(directory), ".restored"));
    (text.to_owned(), set_aside.into_iter().chain([args.written.command(&WAYS, &["--join", peer])]).collect())
}

/// Returns the next steps after a node could not rebuild its damaged key-value data.
pub(super) fn after_failed_rebuild(args: &ServeArgs, status: &NodeStatus) -> Steps {
    if status.members.len() < 2 {
        let text = "The damaged data was kept. Check what is left of it, then restore a backup into a new directory:";
        let restore = "coracle restore --help".to_owned();
        return (text.to_owned(), args.directory().map(doctor).into_iter().chain([restore]).collect());
    }
    let (place, commands) = replace_member(args, status);
    let text = format!(
        "The damaged data was kept. If the other members were merely unreachable, restart this node. \
         If none of them has the data, use `coracle restore`. Otherwise, replace the node{place}:"
    );
    (text, commands)
}

/// Returns a clause on where to run them, and the commands that replace this member.
fn replace_member(args: &ServeArgs, status: &NodeStatus) -> (&'static str, Vec<String>) {
    let (own, others): (Vec<_>, Vec<_>) = status.members.iter().partition(|member| member.is_self);
    // By default, all members have the client address 127.0.0.1:9590, which is a different node on each machine.
    let is_here = |address: &&str| own.iter().any(|own| own.client_address == *address);
    let clients: Vec<&str> = others.iter().map(|member| member.client_address.as_str()).collect();
    let endpoints = clients.join(",");
    let (place, endpoints) = if clients.iter().any(is_here) {
        (" (run the first command on the leader's machine)", None)
    } else {
        ("", Some(&endpoints[..]))
    };
    let peers: Vec<&str> = others.iter().filter_map(|member| member.addresses.first()).map(String::as_str).collect();
    (place, replace(args, status.id, endpoints, &peers.join(",")))
}

fn other_engine(args: &ServeArgs) -> Steps {
    match args.directory().map(StorageUrl::of_directory) {
        Some(Ok(url)) => {
            ("Use the engine that created the data:".to_owned(), vec![with_option(args, "storage", &url.to_string())])
        }
        _ => newer_version(),
    }
}

fn newer_version() -> Steps {
    (
        "Install the same version as the other nodes. To find out which one they run:".to_owned(),
        vec!["coracle status --json".to_owned()],
    )
}

/// Command that lists the listening TCP ports and their processes.
const LIST_LISTENERS: &str = if cfg!(target_os = "linux") { "ss -ltnp" } else { "lsof -nP -iTCP -sTCP:LISTEN" };

/// Returns the next steps if the node cannot listen for peers. Without --bind, a node listens on the addresses at which
/// peers reach it.
fn listen(address: &str, error: &io::Error, args: &ServeArgs) -> Steps {
    let (text, command) = match error.kind() {
        io::ErrorKind::AddrInUse => (
            "Another process may be using this port. Stop it, or choose another port. To find the process:",
            LIST_LISTENERS.to_owned(),
        ),
        _ if address.starts_with("/unix/") => return options(),
        io::ErrorKind::PermissionDenied => (
            "Choose an unprivileged port. On Linux, the lowest one is:",
            "cat /proc/sys/net/ipv4/ip_unprivileged_port_start".to_owned(),
        ),
        // A name can also lack an address of the requested family.
        _ => {
            let port = match address.parse::<Address>().as_ref().map(Address::route) {
                Ok(Route::Tcp { port, .. } | Route::Grpc { port, .. }) => *port,
                _ => 0,
            };
            let all = if address.starts_with("/ip6/") { "[::]" } else { "0.0.0.0" };
            (
                "This address is not assigned to this machine. If peers reach the node through it anyway, listen on all interfaces:",
                with_option(args, "bind", &format!("{all}:{port}")),
            )
        }
    };
    (text.to_owned(), vec![command])
}

fn not_bootstrapped(refusal: &FoundingRefusal, args: &ServeArgs) -> Steps {
    match refusal {
        FoundingRefusal::NotMember { address, .. } => (
            format!(
                "If that cluster is left over from an experiment, restart the node at {address} with another --storage. Otherwise, join it:"
            ),
            vec![args.written.command(&WAYS, &["--join", address])],
        ),
        FoundingRefusal::OtherCluster { address, .. } => separate_clusters(args, address),
        FoundingRefusal::FormerClusterRuns { .. } => (
            "To keep the recovered data, stop that cluster's members. To return to that cluster, remove this member with `coracle leave`, \
             and start it with empty storage and --join. Check its members first:".to_owned(),
            vec!["coracle members".to_owned()],
        ),
        FoundingRefusal::OldMember { .. } => (
            "Start this node with 0.1.4, and check the cluster format:".to_owned(),
            vec!["coracle status".to_owned()],
        ),
        FoundingRefusal::Wiped { member } => wiped(args, *member),
        FoundingRefusal::ClusterName { theirs, .. } => cluster_name(args, theirs),
        FoundingRefusal::ListsDisagree { theirs, .. } => (
            "Fix --peers on the other node, or use its list here:".to_owned(),
            vec![args.written.command(&WAYS, &["--peers", &theirs.replace(", ", ",")])],
        ),
        FoundingRefusal::Copied { address, .. } => copied(args, address),
        FoundingRefusal::StateMachine { .. } => other_machine(),
        _ => options(),
    }
}

fn not_accepted(refusal: &JoinRefusal, args: &ServeArgs) -> Steps {
    match refusal {
        JoinRefusal::ClusterName { cluster, .. } => cluster_name(args, cluster),
        JoinRefusal::OtherCluster { .. } => new_directory("Start the node with an empty directory:", args),
        JoinRefusal::Wiped { member } | JoinRefusal::Incarnation { node: member } => wiped(args, *member),
        JoinRefusal::Copied { address, .. } => copied(args, address),
        JoinRefusal::StateMachine { .. } => other_machine(),
        JoinRefusal::NoCertificate => standby(args),
        _ => ("Check the cluster's members:".to_owned(), vec!["coracle members".to_owned()]),
    }
}

/// Returns the next steps for a node that only an admin can add.
fn standby(args: &ServeArgs) -> Steps {
    let text = "Use TLS between peers, or start the node as a standby and add it as an admin (point --endpoints at a member). \
                If it replaces a lost member, remove that one first with `coracle leave`:";
    // --replace-wiped requires --peers or --join, so it must not come from a file or a variable either.
    let overrides = if args.replace_wiped { &["--replace-wiped=false", "--standby"][..] } else { &["--standby"] };
    let start = args.written.command(&[&WAYS[..], &["replace_wiped"]].concat(), overrides);
    let role = if args.learner { " --learner" } else { "" };
    let join = args.addresses.first().map(|address| format!("coracle join {}{role}", quote(&address.to_string())));
    (text.to_owned(), [start].into_iter().chain(join).collect())
}

fn other_machine() -> Steps {
    let machine = program::machine().map_or("the key-value store", |machine| machine.name);
    let text = format!(
        "`coracle serve` only runs {machine}. Check that the peer addresses are correct. For the available options, see:"
    );
    (text, vec!["coracle serve --help".to_owned()])
}

fn cluster_name(args: &ServeArgs, name: &str) -> Steps {
    ("Use the same cluster name:".to_owned(), vec![with_option(args, "cluster", name)])
}

/// Returns the next steps for a member that has lost its directory.
fn wiped(args: &ServeArgs, member: NodeId) -> Steps {
    let text =
        "If the node's data is in another directory, or on a disk that is not mounted, start the node with that data. \
                With --replace-wiped on all nodes, it would replace the lost member by itself. \
                Otherwise, remove the lost member (point --endpoints at another member) and join as a new node:"
            .to_owned();
    let join = |others: String| args.written.command(&WAYS, &["--join", &others]);
    let start = others(args).map_or_else(|| restart(args), join);
    (text, vec![format!("coracle leave {member}"), start])
}

fn copied(args: &ServeArgs, member: &str) -> Steps {
    let new = other_storage(args);
    let without = [&WAYS[..], &["storage"]].concat();
    (
        "To move the existing node, stop it first. To add a new node, start it with an empty directory:".to_owned(),
        vec![args.written.command(&without, &["--storage", &new, "--join", member])],
    )
}

fn configuration(problem: &Configuration, args: &ServeArgs) -> Steps {
    match problem {
        Configuration::ClusterName { found, .. } => cluster_name(args, found),
        Configuration::Engine { .. } => other_engine(args),
        Configuration::StateMachine { .. } => new_directory(
            "`coracle serve` cannot open data written by another application. Use an empty directory:",
            args,
        ),
        Configuration::IdentityMissing | Configuration::ClusterId { .. } | Configuration::NotInLog { .. } => {
            damaged(args)
        }
        Configuration::RestoreIncomplete => (
            "Run `coracle restore` again with the same --storage, or use another namespace to start without the backup's data. \
             For details, see:"
                .to_owned(),
            vec!["coracle restore --help".to_owned()],
        ),
        Configuration::Replica(ConfigError::ElectionTimeout { heartbeat, .. }) => {
            let timeout = format!("{}ms..{}ms", 5 * heartbeat.as_millis(), 10 * heartbeat.as_millis());
            ("Use a longer election timeout:".to_owned(), vec![with_option(args, "election-timeout", &timeout)])
        }
        Configuration::Replica(ConfigError::Format { .. }) => newer_version(),
        _ => options(),
    }
}

/// Returns the next steps if there is no valid certificate for the node's address.
#[cfg(feature = "tls")]
pub(super) fn certificate(address: &str, args: &ServeArgs) -> Steps {
    let address = address.parse::<Address>().ok();
    let Some(host) = address.as_ref().and_then(Address::host) else { return options() };
    let folder = args.tls.tls_ca.as_deref().and_then(Path::parent).map(|folder| folder.display().to_string());
    let folder = folder.filter(|folder| !folder.is_empty()).unwrap_or_else(|| "./certs".to_owned());
    let file = |name: &str| format!("{folder}/{name}");
    let name = host.replace(':', "-");
    let ca = file("ca.pem");
    let certificate = file(&format!("{name}.pem"));
    let key = file(&format!("{name}.key"));
    let options = ["--tls-ca", &ca, "--tls-cert", &certificate, "--tls-key", &key];
    let start = args.written.command(&["tls_ca", "tls_cert", "tls_key"], &options);
    if args.tls.tls_cert.is_none() && [&ca, &certificate, &key].iter().all(|file| Path::new(file).exists()) {
        return ("Use the existing certificate for this address:".to_owned(), vec![start]);
    }
    let create = format!("coracle certs --force --dir {} --host {}", quote(&folder), quote(host));
    // Without a CA in the directory, the command creates one, whose certificates the other nodes reject.
    let text = if Path::new(&file("ca.key")).exists() {
        "Issue a certificate for this address, then start the node with it:"
    } else {
        "Issue a certificate for this address in the directory with the cluster's ca.pem and ca.key, copy it to this machine, and start the node with it. \
         Only the first node of a new cluster needs a new CA:"
    };
    (text.to_owned(), vec![create, start])
}

#[cfg(test)]
pub(super) mod tests {
    use std::ffi::OsString;

    use coracle::core::ClusterId;

    use super::*;
    use crate::{cli::tests::Cli, serve::failure::from_listen_error};

    /// Returns the `serve` options for a node with these extra arguments.
    pub(in super::super) fn args(rest: &str) -> ServeArgs {
        ServeArgs::from_line(&format!("coracle serve /ip4/10.0.0.1/tcp/9490 --insecure {rest}"))
    }

    /// Checks that the suggested `coracle` commands parse, and returns all commands.
    #[track_caller]
    pub(in super::super) fn check((text, commands): Steps) -> String {
        assert!(text.ends_with(':') && !commands.is_empty(), "{text}: {commands:?}");
        for command in commands.iter().filter(|command| command.starts_with("coracle ")) {
            let words: Vec<OsString> = command.replace('\'', "").split_whitespace().map(Into::into).collect();
            let error = Cli::read(&words, &|_| None).err().filter(clap::Error::use_stderr);
            assert!(error.is_none(), "{command}: {}", error.unwrap());
        }
        commands.join("\n")
    }

    #[test]
    fn every_failed_start_has_commands_that_are_valid() {
        let folder = tempfile::tempdir().unwrap();
        let peers = "--peers /ip4/10.0.0.1/tcp/9490,/ip4/10.0.0.2/tcp/9490";
        let args = args(&format!("{peers} --storage file:{}/data", folder.path().display()));
        let address = "/ip4/10.0.0.2/tcp/9490".to_owned();
        let member = NodeId(7);
        let name = "c".to_owned();
        let io = |kind: io::ErrorKind| StorageError::io("open", kind.into());
        let listen = |kind: io::ErrorKind| TransportError::Listen { address: address.clone(), source: kind.into() };
        let place = name.clone();
        let what = name.clone();
        let errors: Vec<(BuildError, &str)> = vec![
            (StorageError::Locked { place: place.clone() }.into(), "data-new"),
            (StorageError::damaged("d", "x").into(), "coracle doctor "),
            (StorageError::Lost { place: place.clone(), what }.into(), "coracle recover c"),
            (io(io::ErrorKind::PermissionDenied).into(), "file:~/coracle-data"),
            (io(io::ErrorKind::Other).into(), "coracle doctor "),
            (StorageError::Full { place, needed: 5 }.into(), "coracle doctor "),
            (StartError::from(listen(io::ErrorKind::AddrInUse)).into(), LIST_LISTENERS),
            (StartError::from(listen(io::ErrorKind::AddrNotAvailable)).into(), "--bind 0.0.0.0:9490"),
            (StartError::from(FoundingRefusal::Wiped { member }).into(), "leave 0000000000000007"),
            (
                StartError::from(FoundingRefusal::NotMember { address: address.clone(), cluster: ClusterId(1) }).into(),
                "--join /ip4/10.0.0.2/tcp/9490",
            ),
            (
                StartError::from(FoundingRefusal::ClusterName {
                    address: address.clone(),
                    theirs: name.clone(),
                    ours: String::new(),
                })
                .into(),
                "--cluster c",
            ),
            (
                StartError::from(FoundingRefusal::ListsDisagree {
                    address: address.clone(),
                    theirs: "/ip4/10.0.0.1/tcp/9490, /ip4/10.0.0.3/tcp/9490".to_owned(),
                    ours: String::new(),
                })
                .into(),
                "--peers /ip4/10.0.0.1/tcp/9490,/ip4/10.0.0.3/tcp/9490",
            ),
            (StartError::from(JoinRefusal::OtherCluster { cluster: ClusterId(1) }).into(), "data-new"),
            (
                StartError::from(JoinRefusal::Copied { node: member, address: address.clone() }).into(),
                "data-new --join",
            ),
            (StartError::from(JoinRefusal::NoCertificate).into(), "--standby\ncoracle join /ip4/10.0.0.1/tcp/9490"),
            (BuildError::NoClusterName, "--cluster my-cluster"),
            (StartError::from(JoinRefusal::Founding).into(), "coracle members"),
            (Configuration::ClusterName { found: name.clone(), expected: name }.into(), "--cluster c"),
            (Configuration::IdentityMissing.into(), "coracle doctor "),
            (Configuration::from(ConfigError::Format { format: 9, supported: 3 }).into(), "coracle status"),
            (BuildError::NoAddress, "coracle serve --help"),
            #[cfg(feature = "tls")]
            (BuildError::NoCertificates { address }, "--tls-cert ./certs/10.0.0.2.pem"),
        ];
        for (error, part) in errors {
            let commands = check(after_start(&error, &args));
            assert!(commands.contains(part), "{error}: {commands}");
        }
    }

    #[test]
    fn existing_directory_is_not_replaced_by_a_new_one() {
        let folder = tempfile::tempdir().unwrap();
        let args = args(&format!("--storage file:{}", folder.path().display()));
        for (kind, command) in [
            (io::ErrorKind::PermissionDenied, format!(" {}\ncoracle serve ", folder.path().display())),
            (io::ErrorKind::ReadOnlyFilesystem, "coracle serve ".to_owned()),
        ] {
            let commands = check(after_start(&StorageError::io("open", kind.into()).into(), &args));
            assert!(commands.contains(&command) && commands.ends_with(&args.place()), "{commands}");
            assert_eq!(commands.starts_with("chown -R "), kind == io::ErrorKind::PermissionDenied, "{commands}");
        }
        let refusal = StartError::from(FoundingRefusal::Wiped { member: NodeId(7) });
        let (text, _) = after_start(&refusal.into(), &args);
        assert!(text.contains("on a disk that is not mounted"), "{text}");
    }

    #[cfg(feature = "tls")]
    #[test]
    fn certificate_is_created_with_the_existing_ca() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str| folder.path().join(name).display().to_string();
        let files = format!("--tls-ca {} --tls-cert {} --tls-key {}", file("ca.pem"), file("a.pem"), file("a.key"));
        let args = args(&files);
        let text = || certificate("/ip4/10.0.0.1/tcp/9490", &args).0;
        assert!(text().contains("with the cluster's ca.pem and ca.key"), "{}", text());
        std::fs::write(file("ca.key"), "").unwrap();
        assert_eq!(text(), "Issue a certificate for this address, then start the node with it:");
    }

    #[test]
    fn damaged_member_is_replaced_with_its_own_id() {
        let folder = tempfile::tempdir().unwrap();
        let identity = coracle::storage::Identity {
            node: NodeId(7),
            incarnation: coracle::core::Incarnation(1),
            engine: "file-1".to_owned(),
            cluster_name: "coracle".to_owned(),
            clusters: std::collections::BTreeMap::new(),
            format: 1,
        };
        identity::write(folder.path(), &identity).unwrap();
        let place = folder.path().display();
        let args = args(&format!("--storage file:{place} --join /ip4/10.0.0.2/tcp/9490"));
        let commands = check(after_start(&StorageError::damaged("d", "x").into(), &args));
        let moved = format!("coracle leave 0000000000000007\nmv {place} {place}.old\ncoracle serve ");
        assert!(commands.starts_with(&moved) && commands.ends_with("--join /ip4/10.0.0.2/tcp/9490"), "{commands}");
    }

    #[test]
    fn unavailable_address_for_clients_has_a_command() {
        let args = args("--api 10.0.0.1:9590");
        let failure = |kind: io::ErrorKind, option: &str| {
            from_listen_error(&kind.into(), &args, option, "clients", args.api).to_string()
        };
        let other_machine = failure(io::ErrorKind::AddrNotAvailable, "api");
        assert!(other_machine.ends_with("--api 0.0.0.0:9590 --advertise-api 10.0.0.1:9590"), "{other_machine}");
        for option in ["api", "redis"] {
            let in_use = failure(io::ErrorKind::AddrInUse, option);
            assert!(in_use.ends_with(&format!(" --{option} 127.0.0.1:0")), "{in_use}");
        }
    }

    #[test]
    fn second_start_of_a_node_names_the_process_that_runs() {
        let folder = tempfile::tempdir().unwrap();
        let _lock = coracle::storage::files::lock(folder.path()).unwrap();
        let args = args(&format!("--storage file:{}", folder.path().display()));
        let failure = from_listen_error(&io::ErrorKind::AddrInUse.into(), &args, "api", "clients", args.api);
        assert!(failure.to_string().ends_with(&format!("\n  kill {}", std::process::id())), "{failure}");
    }
}
