//! Node names.

/// The maximum host name length.
const NAME_BYTES_MAX: usize = 253;

fn is_allowed(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')
}

/// Returns whether a node can have this name. A valid name needs no escaping in logs, JSON or commands.
pub fn is_valid(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) && !name.starts_with('-')
}

/// Returns the default name: the host name, without any characters that are invalid in a name.
pub fn of_host() -> String {
    let name = gethostname::gethostname().to_string_lossy().replace(|c| !is_allowed(c), "");
    if is_valid(&name) { name } else { "localhost".to_owned() }
}
