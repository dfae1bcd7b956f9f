//! `coracle certs`: creates a CA, and issues certificates for nodes and users.

mod ca;
mod files;
#[cfg(test)]
mod tests;

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use clap::Args;
use coracle::transport::{
    Address,
    tls::{Tls, TlsFiles},
};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose};
use serde_json::{Value as Json, json};

use self::{ca::Ca, files::StagedFiles};
use crate::{
    commands::output::create_directory,
    common::{
        connect::ClusterArgs,
        exit::{Code, Failure, Outcome},
        out,
    },
};

const CERTS_HELP: &str = "\
Each node needs ca.pem, HOST.pem, HOST.key and an address ending in /tls.
Nodes only accept a peer whose certificate is signed by the same CA and matches the host in its address.
The first run creates the CA. Later runs reuse ca.pem and ca.key from the directory, and never replace them.
To authenticate with a certificate, a user needs ca.pem, NAME.pem, NAME.key and a role: coracle user add NAME --role ROLE --certificate

Examples:
  coracle certs --host 10.0.0.1 --host 10.0.0.2 --host 10.0.0.3
  coracle certs --host a.example,10.0.0.4           One node with two names
  coracle certs --host 10.0.0.1 --force --days 90   Renew a node's certificate
  coracle certs --user web                          Issue a client certificate for user web";

#[derive(Debug, Args)]
#[command(after_help = CERTS_HELP)]
pub(crate) struct CertsArgs {
    /// Directory for the certificates and keys
    #[arg(long, value_name = "DIRECTORY", default_value = "./certs")]
    pub(crate) dir: PathBuf,
    /// Issue a node certificate for this IP address or host name. Separate several names for the same node with commas
    #[arg(long = "host", required_unless_present = "users", value_name = "HOST[,HOST]…", value_parser = parse_hosts)]
    pub(crate) hosts: Vec<Hosts>,
    /// Issue a client certificate for this user
    #[arg(long = "user", value_name = "NAME", value_parser = parse_user)]
    pub(crate) users: Vec<String>,
    /// Validity period in days. A new CA is valid for at least ten years
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=36_500), default_value_t = 825)]
    pub(crate) days: u32,
    /// Overwrite existing certificates and keys for these hosts and users
    #[arg(long)]
    pub(crate) force: bool,
}

/// Hosts that a certificate is valid for. The first one names the certificate's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hosts(Vec<String>);

impl Hosts {
    /// Returns the base name for the certificate's files. Some systems do not allow colons in file names.
    fn file_name(&self) -> String {
        self.0.first().map(|host| host.replace(':', "-")).unwrap_or_default()
    }

    /// Returns an example address for a node with this certificate.
    fn address(&self) -> String {
        let address = self.0.first().and_then(|host| Address::tcp(host, 9490).ok());
        address.map(|address| address.over_tls().to_string()).unwrap_or_default()
    }
}

/// Parses the hosts of one certificate, such as `10.0.0.1` or `a.example,10.0.0.1`.
fn parse_hosts(text: &str) -> Result<Hosts, String> {
    let host = |text: &str| {
        let has_only_numbers = text.contains('.') && text.chars().all(|c| c.is_ascii_digit() || c == '.');
        if has_only_numbers && text.parse::<Ipv4Addr>().is_err() {
            return Err(format!("invalid IP address \"{text}\""));
        }
        let address = Address::tcp(text, 0)
            .map_err(|error| format!("{}; expected an IP address or a host name", error.reason))?;
        Ok(address.host().unwrap_or(text).to_owned())
    };
    text.split(',').map(host).collect::<Result<_, _>>().map(Hosts)
}

/// Parses a user name, which is also used as a file name.
fn parse_user(name: &str) -> Result<String, String> {
    let is_allowed = |character: char| character.is_alphanumeric() || "-_.@".contains(character);
    if name.starts_with(['.', '-']) || name.is_empty() || !name.chars().all(is_allowed) {
        return Err(
            "a user name may only contain letters, digits, -, _, . and @, and cannot start with . or -".to_owned()
        );
    }
    Ok(name.to_owned())
}

/// Certificates are backdated by this much, to tolerate clock skew between nodes.
const CLOCK_TOLERANCE_DAYS: u32 = 1;

pub(crate) fn run(cluster: &ClusterArgs, args: &CertsArgs) -> Outcome {
    check(args)?;
    create_directory(&args.dir)?;
    let mut staged = StagedFiles::default();
    let ca = Ca::load_or_create(&args.dir, args.days, &mut staged)?;
    subjects(args).try_for_each(|subject| issue(args, &ca, subject, &mut staged))?;
    staged.publish()?;
    out::result(cluster, as_json(args, ca.is_new), summary(args, ca.is_new))
}

#[derive(Clone, Copy)]
enum Subject<'a> {
    Node(&'a Hosts),
    User(&'a str),
}

impl Subject<'_> {
    fn name(&self) -> &str {
        match self {
            Subject::Node(hosts) => &hosts.0[0],
            Subject::User(name) => name,
        }
    }

    fn file_name(&self) -> String {
        match self {
            Subject::Node(hosts) => hosts.file_name(),
            Subject::User(name) => (*name).to_owned(),
        }
    }

    /// Returns the certificate's names and key usages. Nodes reject a user certificate from a peer.
    fn params(&self) -> Result<CertificateParams, rcgen::Error> {
        let (hosts, purposes) = match self {
            Subject::Node(hosts) => {
                (hosts.0.clone(), vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth])
            }
            Subject::User(_) => (Vec::new(), vec![ExtendedKeyUsagePurpose::ClientAuth]),
        };
        let mut params = CertificateParams::new(hosts)?;
        params.extended_key_usages = purposes;
        params.distinguished_name.push(DnType::CommonName, self.name());
        Ok(params)
    }
}

fn subjects(args: &CertsArgs) -> impl Iterator<Item = Subject<'_>> {
    args.hosts.iter().map(Subject::Node).chain(args.users.iter().map(|name| Subject::User(name)))
}

/// Rejects invalid names and existing files before anything is created.
fn check(args: &CertsArgs) -> Outcome {
    for (at, subject) in subjects(args).enumerate() {
        let name = subject.file_name();
        if name == ca::FILE_NAME {
            let text = format!("the name \"{name}\" is reserved for the CA's files");
            return Err(Failure::new(Code::Usage, text));
        }
        if subjects(args).take(at).any(|earlier| earlier.file_name() == name) {
            let option = if matches!(subject, Subject::Node(_)) { "--host" } else { "--user" };
            return Err(Failure::new(Code::Usage, format!("{option} {name} is given twice")));
        }
        let files = files_of(&args.dir, &name);
        if let Some(file) = [files.certificate, files.key].iter().find(|file| file.exists() && !args.force) {
            let failure = Failure::new(Code::Refused, format!("{} already exists", file.display()));
            return Err(failure.hint("Pass --force to overwrite it, or choose another directory with --dir."));
        }
    }
    Ok(())
}

fn node_files(folder: &Path, hosts: &Hosts) -> TlsFiles {
    files_of(folder, &hosts.file_name())
}

fn files_of(folder: &Path, name: &str) -> TlsFiles {
    TlsFiles {
        ca: folder.join(ca::CERTIFICATE),
        certificate: folder.join(format!("{name}.pem")),
        key: folder.join(format!("{name}.key")),
    }
}

/// Issues a certificate and its key, and checks that a node can load its own.
fn issue(args: &CertsArgs, ca: &Ca, subject: Subject<'_>, staged: &mut StagedFiles) -> Outcome {
    let create = || {
        let mut params = subject.params()?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        ca::set_validity(&mut params, args.days);
        let key = KeyPair::generate()?;
        Ok::<_, rcgen::Error>((params.signed_by(&key, &ca.issuer)?.pem(), key.serialize_pem()))
    };
    let (certificate, key) = create().map_err(|error| not_created(subject.name(), &error))?;
    let files = files_of(&args.dir, &subject.file_name());
    let key = staged.write_secret(&files.key, &key)?;
    let certificate = staged.write(&files.certificate, &certificate)?;
    if matches!(subject, Subject::User(_)) {
        return Ok(());
    }
    match Tls::load(&TlsFiles { ca: ca.file.clone(), certificate, key }) {
        Ok(_) => Ok(()),
        Err(error) => Err(Failure::new(Code::Configuration, format!("the new certificate is unusable: {error}"))),
    }
}

fn not_created(subject: &str, error: &rcgen::Error) -> Failure {
    Failure::new(Code::Internal, format!("could not create the certificate for {subject}: {error}"))
}

fn as_json(args: &CertsArgs, is_new: bool) -> Json {
    let node = |hosts: &Hosts| {
        let files = node_files(&args.dir, hosts);
        json!({
            "hosts": hosts.0,
            "address": hosts.address(),
            "certificate": files.certificate.display().to_string(),
            "key": files.key.display().to_string(),
        })
    };
    let user = |name: &String| {
        let files = files_of(&args.dir, name);
        json!({
            "user": name,
            "certificate": files.certificate.display().to_string(),
            "key": files.key.display().to_string(),
        })
    };
    json!({
        "ca": args.dir.join(ca::CERTIFICATE).display().to_string(),
        "is_new_ca": is_new,
        "nodes": args.hosts.iter().map(node).collect::<Vec<_>>(),
        "users": args.users.iter().map(user).collect::<Vec<_>>(),
    })
}

/// Lists the new files, and the commands that use them.
fn summary(args: &CertsArgs, is_new: bool) -> String {
    let folder = args.dir.display();
    let days = args.days;
    let mut lines = Vec::new();
    if is_new {
        lines.push(format!("created {folder}/{}: CA certificate; copy it to every node and client", ca::CERTIFICATE));
        lines.push(format!(
            "created {folder}/{}: CA private key; nodes do not need it, so keep it somewhere safe",
            ca::KEY
        ));
    }
    let addresses: Vec<String> = args.hosts.iter().map(Hosts::address).collect();
    // Without --peers, each node would bootstrap a cluster of its own.
    let peers = if addresses.len() > 1 { format!(" --peers {}", addresses.join(",")) } else { String::new() };
    // A user's certificate needs a client port with TLS, which the client reaches by a name in the node's certificate.
    let first_host = args.hosts.first().and_then(|hosts| hosts.0.first()).filter(|_| !args.users.is_empty());
    let (api, endpoints) = match first_host {
        None => ("", String::new()),
        Some(host) if host.contains(':') => (" --api [::]:9590 --api-tls", format!(" --endpoints [{host}]:9590")),
        Some(host) => (" --api 0.0.0.0:9590 --api-tls", format!(" --endpoints {host}:9590")),
    };
    let mut commands = Vec::new();
    for subject in subjects(args) {
        let TlsFiles { ca, certificate, key } = files_of(&args.dir, &subject.file_name());
        let ca = ca.display();
        let certificate = certificate.display();
        let key = key.display();
        let tls = format!("--tls-ca {ca} --tls-cert {certificate} --tls-key {key}");
        let (owner, command) = match subject {
            Subject::Node(hosts) => {
                (hosts.0.join(" and "), format!("coracle serve {}{peers}{api} {tls}", hosts.address()))
            }
            Subject::User(name) => {
                let add = format!("coracle user add {name} --role ROLE --certificate{endpoints} {tls}");
                (format!("user {name}"), format!("{add}\ncoracle status{endpoints} {tls}"))
            }
        };
        lines.push(format!("created {certificate} and {key} for {owner}, valid for {days} days"));
        commands.push(command);
    }
    lines.extend(commands);
    lines.join("\n")
}
