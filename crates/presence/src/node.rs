//! Process identity.

use std::{
    fmt,
    hash::{BuildHasher, RandomState},
    str::FromStr,
};

/// A process that reports its presence.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Node {
    /// The ID from [`Options::node_id`](crate::Options::node_id). At most one process holds it at a time.
    pub id: String,
    /// Identifies this run of the node.
    pub incarnation: Incarnation,
}

/// A random number that identifies one run of a node. It changes on restart, and when the node returns after being
/// declared dead.
///
/// Include it in any data that other processes clean up after a death, so that they cannot delete the next run's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub(crate) u64);

impl Incarnation {
    pub(crate) fn random() -> Incarnation {
        // The standard library seeds the hasher from the system's random number generator.
        Incarnation(RandomState::new().hash_one(std::process::id()))
    }
}

/// Writes 16 hexadecimal digits.
impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for Incarnation {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Incarnation, Self::Err> {
        u64::from_str_radix(text, 16).map(Incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incarnation_is_read_as_it_is_written() {
        for incarnation in [Incarnation(0), Incarnation(0xab), Incarnation::random()] {
            assert_eq!(incarnation.to_string().parse(), Ok(incarnation));
        }
        assert_eq!(Incarnation(0xab).to_string(), "00000000000000ab");
        assert_ne!(Incarnation::random(), Incarnation::random());
    }
}
