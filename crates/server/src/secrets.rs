//! Keeps secrets out of error messages, which also reach logs, and out of files that other users can read.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use coracle::storage::files;

/// Removes the login of each URL in `args` from a message. Any argument may be a storage URL in the wrong place, and many
/// errors quote their argument.
pub(crate) fn hide_logins(message: &str, args: impl IntoIterator<Item = OsString>) -> String {
    let mut message = message.to_owned();
    for arg in args {
        let arg = arg.to_string_lossy();
        let Some((_, url)) = arg.split_once("://") else { continue };
        if let Some((login, _)) = url.rsplit_once('@').filter(|(login, _)| !login.is_empty()) {
            message = replace(&message, &format!("{login}@"), "…@");
        }
        if let Some((_, rest)) = url.split_once("password=") {
            let password = rest.split('&').next().unwrap_or(rest);
            message = replace(&message, &format!("password={password}"), "password=…");
        }
    }
    message
}

/// Replaces a secret, also where a suggested command has quoted it for the shell.
fn replace(message: &str, secret: &str, mask: &str) -> String {
    message.replace(secret, mask).replace(&secret.replace('\'', r"'\''"), mask)
}

/// Writes a new file that only its owner can read. An existing file is deleted first, because it would keep its permissions.
pub(crate) fn write_private(path: &Path, content: &[u8]) -> io::Result<File> {
    // If the file remains, creating it fails.
    let _ = fs::remove_file(path);
    let mut file = files::private_file().create_new(true).open(path)?;
    file.write_all(content)?;
    Ok(file)
}
