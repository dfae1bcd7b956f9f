//! `coracle user`: manages a cluster's users.

mod token_file;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::{Args, Subcommand};
use coracle::{
    RecoveryError,
    client::{Client, ClusterError, Credentials, pb},
    core::{ClusterId, GroupId},
    level::Error,
    storage::files::identity,
};
use coracle_service::internal::{RecoveryToken, new_token};
use serde_json::{Value as Json, json};

use self::token_file::{TokenFile, check_held_by, check_vacant};
use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    input, out, program, text,
};

const TOKEN_PREFIX: &str = "coracle-";

const ADD_HELP: &str = "\
Roles: `read` can read and watch keys, `write` can also modify them, and `admin` can also manage users and the cluster.
`backup` can only take backups, which contain all keys.
read:PREFIX and write:PREFIX apply only to keys under PREFIX, which may contain \\xNN escapes.
The first user must be an admin. Once it exists, every client must authenticate.
--output never replaces a file.

Examples:
  coracle user add ada --role admin --output ada.token
  coracle --credentials ada.token user add web --role write:sessions/ --role read:config/ --output web.token
  coracle --credentials ada.token user add bob --role read --password-file bob.password";

const CHANGE_HELP: &str = "\
Any user can change their own password by authenticating with the old one. Other changes require the admin role.
--output replaces only a file with this user's current token, such as the one in --credentials. The old token stays there until the new one is valid. Don't use `> FILE` for this, because the shell truncates the file first.

Examples:
  coracle --credentials ada.token user change ada --output ada.token
  coracle --credentials ada.token user change web --role read:config/
  coracle --credentials bob.credentials user change bob --password-file new.password";

const DISABLE_HELP: &str = "\
Every client then has full access, except that with --api-tls, clients need a certificate from the cluster's CA.
The users' sessions are closed, and their leases can no longer be renewed. Adding a user enables authentication again.";

const RECOVER_HELP: &str = "\
Run this on a node's machine, with access to its data directory. The node must be running, and the cluster must have a leader.
The user is given the `admin` role and new credentials, and is created if necessary.
Its old token and password stop working, and so does its certificate unless you pass --certificate.

Example:
  coracle user recover ada --dir /var/lib/coracle/coracle-data --endpoints 10.0.0.1:9590 --tls-ca /etc/coracle/ca.pem --output ada.token";

#[derive(Debug, Subcommand)]
pub(crate) enum User {
    /// Add a user, and print a new token unless other credentials are given
    #[command(after_help = ADD_HELP)]
    Add(UserArgs),
    /// Change a user's roles or credentials; new roles apply to open connections immediately
    #[command(after_help = CHANGE_HELP)]
    Change(UserArgs),
    /// Remove a user; open connections lose access immediately
    Remove {
        /// User name
        name: String,
    },
    /// List users
    List,
    /// Disable authentication by removing all users
    #[command(after_help = DISABLE_HELP)]
    DisableAuth {
        /// Confirm the removal, which cannot be undone
        #[arg(long)]
        yes: bool,
    },
    /// Regain admin access after all admin credentials are lost
    #[command(after_help = RECOVER_HELP)]
    Recover {
        /// User name
        name: String,
        /// A running node's data directory
        #[arg(long, value_name = "DIRECTORY", default_value = program::default_directory())]
        dir: PathBuf,
        #[command(flatten)]
        credentials: NewCredentials,
    },
}

#[derive(Debug, Args)]
pub(crate) struct UserArgs {
    /// User name
    pub(crate) name: String,
    /// Role to grant: read, write, backup, admin, read:PREFIX or write:PREFIX. Repeat for several roles. Replaces the
    /// existing roles
    #[arg(long = "role", value_name = "ROLE", value_parser = parse_role)]
    pub(crate) roles: Vec<pb::UserRole>,
    #[command(flatten)]
    pub(crate) credentials: NewCredentials,
}

/// New credentials of a user.
#[derive(Debug, Args)]
pub(crate) struct NewCredentials {
    /// Generate and print a new token. The cluster stores only its hash, so it cannot be shown again
    #[arg(long)]
    pub(crate) token: bool,
    /// Generate a new token and, once the cluster accepts it, write it to this file, readable only by you
    #[arg(long, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    /// Read the new password from this file, or - for standard input
    #[arg(long, value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
    /// Let the user authenticate with a certificate from `coracle certs --user`; --certificate=false disables this
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) certificate: Option<bool>,
}

impl NewCredentials {
    /// Returns the file for the new token, unless that is printed.
    fn token_path(&self) -> Option<&Path> {
        self.output.as_deref().filter(|path| *path != Path::new("-"))
    }
}

/// Parses a role, such as `admin` or `read:PREFIX`.
fn parse_role(text: &str) -> Result<pb::UserRole, String> {
    let (right, prefix) = text.split_once(':').unwrap_or((text, ""));
    let role = pb::UserRole { right: right.to_owned(), prefix: text::bytes(prefix) };
    match role.right() {
        // An empty string often comes from an unset shell variable.
        Some(pb::Right::Read | pb::Right::Write) if right != text && prefix.is_empty() => {
            Err(format!("the prefix is empty; to grant all keys, use --role {right}"))
        }
        Some(pb::Right::Read | pb::Right::Write) => Ok(role),
        Some(pb::Right::Admin | pb::Right::Backup) if right == text => Ok(role),
        _ => Err("expected read, write, backup, admin, read:PREFIX or write:PREFIX".to_owned()),
    }
}

pub(crate) async fn run(cluster: &ClusterArgs, command: User) -> Outcome {
    match command {
        User::Add(args) => add(cluster, args).await,
        User::Change(args) => change(cluster, args).await,
        User::Remove { name } => {
            let client = connect::client(cluster)?;
            find(&client, &name).await?;
            client.remove_user(&name).await.map_err(failure)?;
            out::result(cluster, json!({ "removed": name }), format_args!("removed {name}"))
        }
        User::List => {
            let users = connect::client(cluster)?.users().await?;
            out::result(cluster, users.iter().map(as_json).collect(), table(&users))
        }
        User::DisableAuth { yes: false } => {
            Err(Failure::new(Code::Usage, "this removes all users; pass --yes to confirm").hint(DISABLE_HELP))
        }
        User::DisableAuth { yes: true } => {
            connect::client(cluster)?.disable_authentication().await.map_err(failure)?;
            out::result(cluster, json!({ "authentication": false }), "removed all users; authentication is disabled")
        }
        User::Recover { name, dir, credentials } => {
            credentials.token_path().map(check_vacant).transpose()?;
            let recovery = RecoveryToken::create(&dir).map_err(|error| match error.kind() {
                std::io::ErrorKind::NotFound => Failure::new(
                    Code::Configuration,
                    format!("{} is not the directory of a node's data", dir.display()),
                )
                .hint(format!(
                    "It is the one in --storage of `coracle serve`, or {} there.",
                    program::default_directory()
                )),
                _ => Failure::io(format_args!("could not write to {}", dir.display()), &error),
            })?;
            let identity = identity::read(&dir).map_err(RecoveryError::from)?;
            let own = identity.and_then(|identity| identity.clusters.get(&GroupId(1)).copied());
            let admin = pb::UserRole { right: pb::Right::Admin.to_string(), prefix: Bytes::new() };
            let change = Change::new(name, vec![admin], &credentials, true)?;
            let changed = recover(cluster, own, &recovery, &change.request).await;
            change.finish(cluster, changed, "is now an admin")
        }
    }
}

async fn add(cluster: &ClusterArgs, args: UserArgs) -> Outcome {
    if args.roles.is_empty() {
        return Err(Failure::new(Code::Usage, "a new user needs at least one --role"));
    }
    let client = connect::client(cluster)?;
    if client.users().await?.iter().any(|user| user.name == args.name) {
        return Err(Failure::new(Code::Refused, format!("user \"{}\" already exists", args.name))
            .hint("Use `coracle user change` to modify it."));
    }
    args.credentials.token_path().map(check_vacant).transpose()?;
    let change = Change::new(args.name, args.roles, &args.credentials, true)?;
    let changed = client.set_user(change.request.clone()).await.map_err(failure);
    change.finish(cluster, changed, "was added")
}

async fn change(cluster: &ClusterArgs, args: UserArgs) -> Outcome {
    let NewCredentials { token, output, password_file, certificate } = &args.credentials;
    let keeps_the_rest = args.roles.is_empty() && !token && output.is_none() && certificate.is_none();
    if keeps_the_rest && password_file.is_none() {
        let failure = Failure::new(Code::Usage, "nothing to change");
        return Err(failure.hint("Pass --role, --token, --password-file or --certificate."));
    }
    let options = connect::options(cluster, cluster.timeout())?;
    let is_own = matches!(&options.credentials, Some(Credentials::Password { user, .. }) if *user == args.name);
    let client = connect::connect(&cluster.endpoints, options)?;
    if let Some(file) = password_file.as_ref().filter(|_| is_own && keeps_the_rest) {
        change_own_password(&client, &args.name, input::line(file, "--password-file")?).await?;
        let name = args.name;
        return out::result(cluster, json!({ "user": name, "token": null }), format_args!("{name} was changed"));
    }
    find(&client, &args.name).await?;
    if let Some(path) = args.credentials.token_path() {
        check_held_by(cluster, &args.name, path).await?;
    }
    let change = Change::new(args.name, args.roles, &args.credentials, false)?;
    let changed = client.set_user(change.request.clone()).await.map_err(failure);
    change.finish(cluster, changed, "was changed")
}

async fn change_own_password(client: &Client, name: &str, password: String) -> Outcome {
    let changed = client.change_password(&password).await;
    // An admin can also set it on an older cluster, or after authenticating with NAME:TOKEN.
    if let Err(ClusterError::Call(Error::PermissionDenied(_) | Error::Unsupported(_) | Error::Protocol(_))) = changed
        && find(client, name).await.is_ok()
    {
        let request = pb::SetUserRequest { name: name.to_owned(), password: Some(password), ..Default::default() };
        return client.set_user(request).await.map_err(failure);
    }
    changed.map_err(Failure::from).map_err(|failure| match failure.code {
        Code::Unknown => failure.hint("The change may have taken effect; try the new password with `coracle status`."),
        _ => failure,
    })
}

/// Checks that there is a user with this name.
async fn find(client: &Client, name: &str) -> Outcome {
    if client.users().await?.iter().any(|user| user.name == name) {
        return Ok(());
    }
    let failure = Failure::new(Code::NotFound, format!("user \"{name}\" not found"));
    Err(failure.hint("Run `coracle user list` to list the users."))
}

/// Changes the user through the node that accepts the token, which is the node whose directory holds it. Only nodes in
/// cluster `own` are asked.
async fn recover(
    cluster: &ClusterArgs,
    own: Option<ClusterId>,
    recovery: &RecoveryToken,
    request: &pb::SetUserRequest,
) -> Outcome {
    let nodes = u32::try_from(cluster.endpoints.len()).unwrap_or(u32::MAX).max(1);
    let token = Credentials::Token(recovery.token.clone());
    // The user's credentials are lost, and their file may be empty.
    let mut options = connect::anonymous_options(cluster, cluster.timeout() / nodes)?.with_credentials(token);
    options.status = options.deadline;
    let unknown = new_token("").map_err(|error| Failure::io("cannot create a token", &error))?;
    let mut failures = Vec::new();
    let mut code = Code::Refused;
    for endpoint in &cluster.endpoints {
        let client = connect::connect(std::slice::from_ref(endpoint), options.clone())?;
        let failure = match client.statuses().await.pop().map(|view| view.status) {
            // A cluster without users accepts changes from every client, with any token.
            Some(Ok(status)) if status.cluster_id.map(ClusterId) != own => {
                "this node and the directory belong to different clusters".to_owned()
            }
            Some(Err(error)) => error.to_string(),
            _ => match replace_credentials(&client, endpoint, request.clone(), &unknown).await {
                Ok(()) => return Ok(()),
                Err(ClusterError::Refused(refusal)) => return Err(refusal.into()),
                Err(error) => {
                    if let ClusterError::Call(Error::Unknown(_)) = error {
                        code = Code::Unknown;
                    }
                    error.to_string()
                }
            },
        };
        failures.push(format!("{endpoint}: {failure}"));
    }
    Err(Failure::new(code, format!("no node accepted the change: {}", failures.join("; ")))
        .hint("--endpoints must include the client address of the node that owns this directory. If the node runs with --api-tls, also pass --tls-ca."))
}

/// Changes a user, and revokes each credential that the request does not set. A stored password or token can only be
/// replaced, so it becomes `unknown`, a random secret that nobody receives.
async fn replace_credentials(
    client: &Client,
    endpoint: &str,
    mut request: pb::SetUserRequest,
    unknown: &str,
) -> Result<(), ClusterError> {
    let users = client.users_through(endpoint).await?;
    if let Some(user) = users.iter().find(|user| user.name == request.name) {
        request.password = request.password.or_else(|| user.has_password.then(|| unknown.to_owned()));
        request.token = request.token.or_else(|| user.has_token.then(|| unknown.to_owned()));
    }
    request.has_certificate.get_or_insert(false);
    client.set_user_through(endpoint, request).await
}

/// Converts a failed user change. The generic conversion would add a hint about membership changes.
fn failure(error: ClusterError) -> Failure {
    let failure = Failure::from(error);
    if failure.code == Code::Unknown {
        failure.hint("The change may have taken effect; check with `coracle user list`.")
    } else {
        failure
    }
}

/// Request to add or change a user, with the file for its new token.
struct Change {
    request: pb::SetUserRequest,
    file: Option<TokenFile>,
}

impl Change {
    /// Creates the new credentials. With `needs_some`, a user without any gets a token.
    fn new(name: String, roles: Vec<pb::UserRole>, new: &NewCredentials, needs_some: bool) -> Outcome<Change> {
        let has_some = new.password_file.is_some() || new.certificate == Some(true);
        let needs_token = new.token || new.output.is_some() || (needs_some && !has_some);
        let token = if needs_token {
            Some(new_token(TOKEN_PREFIX).map_err(|error| Failure::io("cannot create a token", &error))?)
        } else {
            None
        };
        let password = new.password_file.as_deref().map(|file| input::line(file, "--password-file")).transpose()?;
        let roles = Some(roles).filter(|roles| !roles.is_empty()).map(|roles| pb::UserRoles { roles });
        let path = new.token_path();
        let file = path.zip(token.as_deref()).map(|(path, token)| TokenFile::create(path, token)).transpose()?;
        let request = pb::SetUserRequest { name, roles, password, token, has_certificate: new.certificate };
        Ok(Change { request, file })
    }

    /// Prints only the new token, so that it can be redirected to a file, or renames the token file into place. Without
    /// a token, prints the result.
    ///
    /// The user also receives the token after an unknown outcome: the cluster may have accepted it, and it cannot be
    /// shown again.
    fn finish(self, cluster: &ClusterArgs, changed: Outcome, result: &str) -> Outcome {
        let Change { request: pb::SetUserRequest { name, token, .. }, file } = self;
        let is_unknown = changed.as_ref().is_err_and(|failure| failure.code == Code::Unknown);
        match (changed, file) {
            (Ok(()), Some(file)) => {
                file.publish()?;
                let path = file.path.display();
                let json = json!({ "user": name, "token": null, "file": path.to_string() });
                out::result(cluster, json, format_args!("{name} {result}; token written to {path}"))
            }
            (Ok(()), None) => {
                let text = token.clone().unwrap_or_else(|| format!("{name} {result}"));
                out::result(cluster, json!({ "user": name, "token": token }), text)
            }
            (Err(failure), Some(file)) if is_unknown => Err(failure.hint(format!(
                "The change may have taken effect. If so, the valid token is in {}; {} is unchanged.",
                file.new.display(),
                file.path.display()
            ))),
            (Err(failure), None) if is_unknown && token.is_some() => {
                out::result(cluster, json!({ "user": name, "token": token }), token.unwrap_or_default())?;
                Err(failure.hint("The change may have taken effect. If so, the printed token is valid."))
            }
            (Err(failure), file) => {
                if let Some(file) = file {
                    file.discard();
                }
                Err(failure)
            }
        }
    }
}

fn role(role: &pb::UserRole) -> String {
    if role.prefix.is_empty() { role.right.clone() } else { format!("{}:{}", role.right, text::line(&role.prefix)) }
}

fn as_json(user: &pb::User) -> Json {
    json!({
        "user": user.name,
        "roles": user.roles.iter().map(role).collect::<Vec<_>>(),
        "password": user.has_password,
        "token": user.has_token,
        "certificate": user.has_certificate,
    })
}

fn table(users: &[pb::User]) -> String {
    if users.is_empty() {
        return "no users: authentication is disabled, and every client has full access".to_owned();
    }
    let mut rows = vec![["USER", "LOGIN", "ROLES"].map(str::to_owned)];
    rows.extend(users.iter().map(|user| {
        let logins =
            [(user.has_password, "password"), (user.has_token, "token"), (user.has_certificate, "certificate")];
        let logins: Vec<&str> = logins.into_iter().filter_map(|(has, login)| has.then_some(login)).collect();
        let roles: Vec<String> = user.roles.iter().map(role).collect();
        [user.name.clone(), logins.join(","), roles.join(" ")]
    }));
    text::columns(&rows)
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use clap::Parser;

    use super::*;
    use crate::cli::{
        Operator,
        tests::{Cli, Command},
    };

    /// Parses the options of `coracle user change ada`.
    fn parse(options: &[&str]) -> (ClusterArgs, UserArgs) {
        let cli = Cli::try_parse_from(["coracle", "user", "change", "ada"].iter().chain(options)).unwrap();
        match cli.command {
            Command::Operator(Operator::User(User::Change(args))) => (cli.cluster, args),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn file_keeps_the_old_token_until_the_new_one_is_valid() {
        let folder = tempfile::tempdir().unwrap();
        let [path, new] = ["ada.token", "ada.token.new"].map(|name| folder.path().join(name));
        fs::write(&path, "old").unwrap();
        let (cluster, args) = parse(&["--output", path.to_str().unwrap()]);
        let create = || Change::new("ada".to_owned(), Vec::new(), &args.credentials, false);

        let rejected = create().unwrap().finish(&cluster, Err(Failure::new(Code::Refused, "no")), "");
        assert_eq!((rejected, new.exists()), (Err(Failure::new(Code::Refused, "no")), false));
        let change = create().unwrap();
        let token = change.request.token.clone().unwrap() + "\n";
        let unknown = failure(Error::Unknown("lost".to_owned()).into());
        let text = change.finish(&cluster, Err(unknown), "").unwrap_err().to_string();
        assert!(text.contains("lost") && text.contains("ada.token.new"), "{text}");
        assert_eq!((fs::read_to_string(&path).unwrap(), fs::read_to_string(&new).unwrap()), ("old".to_owned(), token));

        // The token of that command may be the only valid one.
        assert_eq!(create().err().unwrap().code, Code::Refused);
        fs::remove_file(&new).unwrap();
        let change = create().unwrap();
        let token = change.request.token.clone().unwrap() + "\n";
        change.finish(&cluster, Ok(()), "was changed").unwrap();
        assert_eq!((fs::read_to_string(&path).unwrap(), new.exists()), (token, false));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[tokio::test]
    async fn change_without_an_effect_is_rejected() {
        let (cluster, args) = parse(&[]);
        let failure = change(&cluster, args).await.unwrap_err();
        assert!(failure.code == Code::Usage && failure.to_string().contains("nothing to change"), "{failure}");
    }

    #[test]
    fn unknown_outcome_of_a_change_has_a_command_for_users() {
        let text = failure(Error::Unknown("lost".to_owned()).into()).to_string();
        assert!(text.contains("coracle user list") && !text.contains("coracle members"), "{text}");
    }

    #[test]
    fn users_are_shown_with_their_roles_and_logins() {
        let role = |right: &str, prefix: &'static [u8]| pb::UserRole { right: right.to_owned(), prefix: prefix.into() };
        let user = pb::User {
            name: "ada".to_owned(),
            roles: vec![role("admin", b""), role("read", b"a\xff")],
            has_password: true,
            has_token: false,
            has_certificate: true,
        };
        let table = table(std::slice::from_ref(&user));
        let words: Vec<&str> = table.split_whitespace().collect();
        assert_eq!(words, ["USER", "LOGIN", "ROLES", "ada", "password,certificate", "admin", r"read:a\xff"]);
        assert_eq!(as_json(&user)["roles"], json!(["admin", r"read:a\xff"]));
    }
}
