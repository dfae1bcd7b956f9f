//! A file for a user's new token.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use coracle::{
    client::{ClusterError, Credentials},
    level::Error,
};

use super::TOKEN_PREFIX;
use crate::{
    commands::output::{check_destination, rename, with_suffix},
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        input,
        quote::quote,
    },
};

/// Refuses to replace a file that has any content, which may be the only copy of an admin's token.
pub(super) fn check_vacant(path: &Path) -> Outcome {
    if has_content(path) { Err(occupied(path, "it already exists")) } else { Ok(()) }
}

/// Like [`check_vacant`], but accepts the file with `user`'s current token, which the change invalidates anyway.
pub(super) async fn check_held_by(cluster: &ClusterArgs, user: &str, path: &Path) -> Outcome {
    if !has_content(path) {
        return Ok(());
    }
    let foreign = || occupied(path, &format!("it does not hold the current token of user \"{user}\""));
    let line =
        input::line(path, "--output").map_err(|failure| if failure.code == Code::Io { failure } else { foreign() })?;
    let token = line.strip_prefix(&format!("{user}:")).unwrap_or(&line);
    if !token.starts_with(TOKEN_PREFIX) {
        return Err(foreign());
    }
    // As a password, a token is valid only with its own user's name.
    let login = Credentials::Password { user: user.to_owned(), password: token.to_owned() };
    let options = connect::anonymous_options(cluster, cluster.timeout())?.with_credentials(login);
    // This read needs no role.
    match connect::connect(&cluster.endpoints, options)?.members().await {
        Ok(_) => Ok(()),
        Err(ClusterError::Call(Error::Unauthenticated(_))) => Err(foreign()),
        Err(error) => Err(error.into()),
    }
}

fn has_content(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.is_file() && found.len() > 0)
}

fn occupied(path: &Path, reason: &str) -> Failure {
    Failure::new(Code::Usage, format!("refusing to replace {}: {reason}", path.display()))
        .hint("Pass another file to --output, or delete this one first.")
}

/// New token in a file with a temporary name. An earlier token at `path` stays there until the cluster has accepted the
/// new one.
///
/// The temporary file is also kept if the process exits before the cluster responds, because its token may be the only
/// valid one.
pub(super) struct TokenFile {
    pub(super) path: PathBuf,
    pub(super) new: PathBuf,
}

impl TokenFile {
    /// Writes the token to a file that only its owner can read. Never replaces the temporary file of an earlier
    /// command.
    pub(super) fn create(path: &Path, token: &str) -> Outcome<TokenFile> {
        check_destination(path)?;
        let new = with_suffix(path, ".new");
        let failed = |error: io::Error| Failure::io(format_args!("could not write {}", new.display()), &error);
        let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new);
        let mut file = opened.map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => {
                let text = format!("{} holds a token from an earlier command, which may still be valid", new.display());
                Failure::new(Code::Refused, text).steps(
                    "Test it with the command below. If it is rejected, delete the file; otherwise use it or rename it:",
                    [format!("coracle status --credentials {}", quote(&new.display().to_string()))],
                )
            }
            _ => failed(error),
        })?;
        let file_of_token = TokenFile { path: path.to_owned(), new: new.clone() };
        match writeln!(file, "{token}").and_then(|()| file.sync_all()) {
            Ok(()) => Ok(file_of_token),
            Err(error) => {
                file_of_token.discard();
                Err(failed(error))
            }
        }
    }

    /// Renames the file into place after the cluster has accepted the token.
    pub(super) fn publish(&self) -> Outcome {
        rename(&self.new, &self.path).map_err(|error| {
            let failure = Failure::io(format_args!("could not write {}", self.path.display()), &error);
            failure.hint(format!("The new token is valid, and is saved in {}.", self.new.display()))
        })
    }

    /// Deletes the file after the cluster has rejected the token.
    pub(super) fn discard(&self) {
        // The command already reports another error.
        let _ = fs::remove_file(&self.new);
    }
}
