//! Expands a short text into a large request.
//!
//! Spaces separate words, except between backticks. `N*( words )` repeats words, and `$name` is a variable:
//!
//! | Variable | Value |
//! |---|---|
//! | `$i` | Number of the repetition, which continues across the repetitions of an enclosing group |
//! | `$member`, `$long`, `$fat` | `$i`, padded to the size of an element, of a long key, or of a large value |
//! | `$value` | A large value |
//! | `$own`, `$id` | A key that belongs to the connection, and a new number |
//! | `$revision` | A revision from before the data was seeded |
//! | `$peer`, `$library` | A node's peer address, and the source of a Redis function library |
//! | `$greedy`, `$chatty` | A user's token |

use std::collections::BTreeMap;

/// Size of an element. At the full scale, a collection is then about as large as a value.
pub(super) const MEMBER_BYTES: usize = 150;
/// Leaves room for a prefix within the key size limit.
const LONG_BYTES: usize = 4000;

#[derive(Clone)]
pub(super) struct Variables {
    pub(super) value_bytes: usize,
    pub(super) named: BTreeMap<&'static str, String>,
}

impl Variables {
    pub(super) fn expand(&self, template: &str) -> Vec<String> {
        let mut tokens = Vec::new();
        for (number, part) in template.split('`').enumerate() {
            if number % 2 == 1 { tokens.push(part) } else { tokens.extend(part.split_whitespace()) }
        }
        let mut words = Vec::new();
        self.expand_into(&tokens, 0, &mut words);
        words
    }

    fn expand_into(&self, mut tokens: &[&str], index: usize, words: &mut Vec<String>) {
        while let Some(token) = tokens.split_off_first() {
            let Some(times) = token.strip_suffix("*(") else {
                words.push(self.substitute(token, index));
                continue;
            };
            let mut depth = 1;
            let end = tokens.iter().position(|token| {
                depth += i32::from(token.ends_with("*(")) - i32::from(*token == ")");
                depth == 0
            });
            let (group, rest) = tokens.split_at(end.expect("a group is not closed"));
            let times: usize = self.substitute(times, index).parse().unwrap();
            (0..times).for_each(|time| self.expand_into(group, index * times + time, words));
            tokens = &rest[1..];
        }
    }

    fn substitute(&self, token: &str, index: usize) -> String {
        let padded = |bytes: usize| {
            let digits = index.to_string();
            let padding = "x".repeat(bytes - digits.len());
            digits + &padding
        };
        let mut parts = token.split('$');
        let mut word = parts.next().unwrap().to_owned();
        for part in parts {
            let (name, rest) = part.split_at(part.find(|it: char| !it.is_ascii_lowercase()).unwrap_or(part.len()));
            word += &match name {
                "" => "$".to_owned(),
                "i" => index.to_string(),
                "member" => padded(MEMBER_BYTES),
                "long" => padded(LONG_BYTES),
                "fat" => padded(self.value_bytes),
                "value" => "v".repeat(self.value_bytes),
                _ => self.named.get(name).unwrap_or_else(|| panic!("unknown variable ${name}")).clone(),
            };
            word += rest;
        }
        word
    }
}

#[test]
fn nested_groups_count_on() {
    let variables = Variables { value_bytes: 3, named: BTreeMap::from([("many", "2".to_owned())]) };
    let words = variables.expand("2*( a $many*( k$i ) ) `b $value` $");
    assert_eq!(words, ["a", "k0", "k1", "a", "k2", "k3", "b vvv", "$"]);
}
