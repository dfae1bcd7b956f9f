//! Sublevel names and key prefixes. Both match abstract-level, so that it can read the same data.

use coracle_kv::{Error, Result};

/// The path passed to [`Level::sublevel`](crate::Level::sublevel): nested sublevel names, outermost first.
///
/// A string converts to a single name, and an array to several. Names consist of ASCII characters from `#` to `~`.
/// Leading and trailing separators are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SublevelPath {
    names: Vec<String>,
    separator: char,
}

impl SublevelPath {
    /// Creates a path from names.
    pub fn new(names: impl IntoIterator<Item = impl Into<String>>) -> SublevelPath {
        SublevelPath { names: names.into_iter().map(Into::into).collect(), separator: '!' }
    }

    /// Overrides the `!` separator, for data that abstract-level wrote with a different one. The lowest character
    /// allowed in a name is then two code points above the separator.
    #[must_use]
    pub fn separator(self, separator: char) -> SublevelPath {
        SublevelPath { separator, ..self }
    }

    /// Returns the names with leading and trailing separators trimmed.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(|name| name.trim_matches(self.separator))
    }

    /// Appends this path's key prefix to the parent's.
    pub(super) fn append_prefix(&self, prefix: &mut Vec<u8>) -> Result<()> {
        // The character after the separator is not allowed in names, so it can serve as a sublevel's upper bound.
        let reserved = self.separator as u32 + 1;
        for name in self.names() {
            if !self.separator.is_ascii()
                || !name.chars().all(|character| (reserved + 1..127).contains(&(character as u32)))
            {
                return Err(Error::InvalidName(name.to_owned()));
            }
            prefix.push(self.separator as u8);
            prefix.extend_from_slice(name.as_bytes());
            prefix.push(self.separator as u8);
        }
        Ok(())
    }
}

impl From<&str> for SublevelPath {
    fn from(name: &str) -> SublevelPath {
        SublevelPath::new([name])
    }
}

impl From<String> for SublevelPath {
    fn from(name: String) -> SublevelPath {
        SublevelPath::new([name])
    }
}

impl From<&String> for SublevelPath {
    fn from(name: &String) -> SublevelPath {
        SublevelPath::new([name])
    }
}

impl<N: Into<String>, const LEN: usize> From<[N; LEN]> for SublevelPath {
    fn from(names: [N; LEN]) -> SublevelPath {
        SublevelPath::new(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(path: impl Into<SublevelPath>) -> Result<String> {
        let mut prefix = Vec::new();
        path.into().append_prefix(&mut prefix)?;
        Ok(String::from_utf8(prefix).unwrap())
    }

    #[test]
    fn prefixes_are_those_of_abstract_level() {
        for (path, expected) in [
            (SublevelPath::from("users"), "!users!"),
            (SublevelPath::from(""), "!!"),
            (SublevelPath::from("!users!!"), "!users!"),
            (SublevelPath::from(["idx", "colors"]), "!idx!!colors!"),
            (SublevelPath::from("a!b").separator('#'), "a"),
            (SublevelPath::from("ab").separator('#'), "#ab#"),
        ] {
            match prefix(path.clone()) {
                Ok(prefix) => assert_eq!(prefix, expected),
                Err(error) => assert_eq!(error, Error::InvalidName("a!b".to_owned())),
            }
        }
    }

    #[test]
    fn names_that_break_the_order_of_sublevels_are_rejected() {
        for name in ["a!b", "a\"", "a b", "\u{7f}", "ä", "\0"] {
            assert_eq!(prefix(name), Err(Error::InvalidName(name.to_owned())));
        }
        assert_eq!(prefix("#~"), Ok("!#~!".to_owned()));
        assert!(prefix(SublevelPath::from("a").separator('é')).is_err());
    }
}
