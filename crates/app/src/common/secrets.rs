//! Keeps secrets out of error messages, which also reach logs, and out of files that other users can read.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use coracle::{StorageUrl, storage::files};

/// Masks each URL's password and each private key from `args` in a message. Any argument may be one in the wrong place,
/// and many errors quote their argument. Everything else stays, so that suggested commands work as printed.
pub(crate) fn hide_logins(message: &str, args: impl IntoIterator<Item = OsString>) -> String {
    let mut message = message.to_owned();
    for arg in args {
        let arg = arg.to_string_lossy();
        let flag = arg.strip_prefix("--").filter(|flag| !flag.starts_with('-'));
        let value = flag.and_then(|flag| flag.split_once('=')).map_or(&*arg, |(_, value)| value);
        if value.contains("AGE-SECRET-KEY-") || value.contains("PRIVATE KEY-----") {
            message = replace(&message, value, "…");
            // The argument parser takes a PEM key for a flag, and quotes it up to its Base64 padding.
            if let Some((head, _)) = value.split_once('=').filter(|_| value.starts_with("-----")) {
                message = replace(&message, head, "…");
            }
        }
        let Some((_, url)) = value.split_once("://") else { continue };
        // An option may contain `@`. In an invalid URL, however, the `?` may be part of the password.
        let is_valid = matches!(value.parse(), Ok(StorageUrl::Redis(_)));
        let place = url.split_once('?').filter(|_| is_valid).map_or(url, |(place, _)| place);
        if let Some((login, _)) = place.rsplit_once('@')
            && let Some((_, password)) = login.split_once(':')
            && !password.is_empty()
        {
            message = replace(&message, &format!(":{password}@"), ":…@");
        }
        if let Some((_, rest)) = url.split_once("password=")
            && let Some(password) = rest.split('&').next().filter(|password| !password.is_empty())
        {
            message = replace(&message, &format!("password={password}"), "password=…");
        }
    }
    message
}

/// Replaces a secret, also where a suggested command has quoted it for the shell.
fn replace(message: &str, secret: &str, mask: &str) -> String {
    message.replace(secret, mask).replace(&secret.replace('\'', r"'\''"), mask)
}

/// Writes a new file that only its owner can read. An existing file is deleted first, because it would keep its
/// permissions.
pub fn write_private(path: &Path, content: &[u8]) -> io::Result<File> {
    // If the file remains, creating it fails.
    let _ = fs::remove_file(path);
    let mut file = files::private_file().create_new(true).open(path)?;
    file.write_all(content)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hide(arg: &str) -> String {
        hide_logins(arg, [arg.into()])
    }

    #[test]
    fn archive_key_in_place_of_its_file_is_masked() {
        assert_eq!(hide("--archive-key=AGE-SECRET-KEY-1HUSH"), "--archive-key=…");
    }

    #[test]
    fn only_passwords_are_masked() {
        for arg in [
            "redis://ada@h/0?password-file=f",
            "redis://ada@h:7/0?namespace=n1&password-file=/run/coracle@1/f",
            "--storage=redis://h:7/0?namespace=n1&password-file=/run/coracle@1/f",
            "file:///data/coracle@1",
        ] {
            assert_eq!(hide(arg), arg);
        }
        assert_eq!(hide("--storage=redis://ada:secret@h?namespace=n1"), "--storage=redis://ada:…@h?namespace=n1");
        assert_eq!(hide("redis://:s/e?c@r:et@h/0"), "redis://:…@h/0");
        assert_eq!(hide("redis+unix:///s?password=secret&db=1"), "redis+unix:///s?password=…&db=1");
    }
}
