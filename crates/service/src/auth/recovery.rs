//! Access for an operator without valid credentials.
//!
//! `coracle user recover` writes a token's hash to a node's data directory. The node then accepts user changes from a
//! client with that token. Anyone with access to the directory can already read and modify the data.

#[cfg(unix)]
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use coracle::storage::files;

use super::secret::{hash_token, new_token};

const FILE: &str = "user-recovery";
/// A file that every data directory contains.
const IDENTITY: &str = "identity";
/// A recovery token's lifetime.
const VALID_MAX: Duration = Duration::from_secs(600);

/// Returns whether the directory contains this token's hash.
pub(super) fn is_valid(directory: &Path, token: &str) -> bool {
    let file = directory.join(FILE);
    let check = || {
        // A modification time in the future means that the clock was set back, so treat the file as new.
        let age = fs::metadata(&file)?.modified()?.elapsed().unwrap_or_default();
        Ok::<_, io::Error>(age <= VALID_MAX && fs::read_to_string(&file)? == hash_token(token))
    };
    check().unwrap_or(false)
}

/// A recovery token for the node that owns a data directory. Dropping it revokes the token.
pub struct RecoveryToken {
    /// The token to present to the node.
    pub token: String,
    file: PathBuf,
}

impl RecoveryToken {
    /// Creates a token, and writes its hash to the directory. Fails with `NotFound` if it is not a node's data
    /// directory.
    pub fn create(directory: &Path) -> io::Result<RecoveryToken> {
        let identity = directory.join(IDENTITY);
        // Other errors, such as a missing permission, are reported by the write.
        if fs::metadata(&identity).is_err_and(|error| error.kind() != io::ErrorKind::PermissionDenied) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let token = new_token("recovery-")?;
        let file = directory.join(FILE);
        write_for_node(&file, &hash_token(&token), &identity)?;
        Ok(RecoveryToken { token, file })
    }
}

/// Writes a file for the user who owns `identity`. The command often runs under sudo, while the node runs unprivileged.
#[cfg_attr(not(unix), expect(unused_variables, reason = "the file inherits the directory's access control list"))]
fn write_for_node(path: &Path, hash: &str, identity: &Path) -> io::Result<()> {
    // An existing file would keep its permissions. If it cannot be removed, creating it fails.
    let _ = fs::remove_file(path);
    let mut file = files::private_file().create_new(true).open(path)?;
    file.write_all(hash.as_bytes())?;
    // Only root can change a file's owner. A random token's hash is safe for others to read.
    #[cfg(unix)]
    fchown(&file, Some(fs::metadata(identity)?.uid()), None)
        .or_else(|_| file.set_permissions(fs::Permissions::from_mode(0o644)))?;
    Ok(())
}

impl Drop for RecoveryToken {
    fn drop(&mut self) {
        // The token expires in any case.
        let _ = fs::remove_file(&self.file);
    }
}
