//! Hashes an encoded value twice: with and without regard to sequence order. Map order never counts.

use xxhash_rust::xxh3::xxh3_64;

use super::token::Token;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hashes {
    pub(crate) unordered: u64,
    pub(crate) ordered: u64,
}

/// Hashes without recursion, so that it can pause anywhere.
#[derive(Default)]
pub(crate) struct ValueHasher {
    offset: usize,
    open: Vec<Container>,
}

struct Container {
    kind: Kind,
    /// Number of values left, counting a map's keys.
    left: u64,
    hashes: Hashes,
    key: Hashes,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Mark,
    Sequence,
    Tuple,
    Map,
}

pub(crate) fn hash(bytes: &[u8]) -> Hashes {
    ValueHasher::default().advance(bytes, usize::MAX).unwrap_or_default()
}

impl ValueHasher {
    /// Hashes about `budget` more bytes. Returns the result once the value is complete.
    pub(crate) fn advance(&mut self, bytes: &[u8], budget: usize) -> Option<Hashes> {
        let mut rest = &bytes[self.offset..];
        let pause_at = rest.len().saturating_sub(budget);
        while rest.len() >= pause_at {
            let Some(token) = Token::take(&mut rest) else { return Some(Hashes::default()) };
            let is_marked = self.open.last().is_some_and(|parent| parent.kind == Kind::Mark);
            let kind = match token {
                Token::Scalar(scalar) => {
                    let hash = xxh3_64(scalar);
                    match self.close(Hashes { unordered: hash, ordered: hash }) {
                        None => continue,
                        done => return done,
                    }
                }
                Token::Mark => Kind::Mark,
                Token::Array(_) if is_marked => Kind::Tuple,
                Token::Array(_) => Kind::Sequence,
                Token::Map(_) => Kind::Map,
            };
            let container =
                Container { kind, left: token.children(), hashes: Hashes::default(), key: Hashes::default() };
            if container.left > 0 {
                self.open.push(container);
            } else if let Some(done) = self.close(container.finish()) {
                return Some(done);
            }
        }
        self.offset = bytes.len() - rest.len();
        None
    }

    /// Adds a complete value to its container, and closes the containers that this completes.
    fn close(&mut self, mut value: Hashes) -> Option<Hashes> {
        while let Some(parent) = self.open.last_mut() {
            parent.add(value);
            value = self.open.pop_if(|parent| parent.left == 0)?.finish();
        }
        Some(value)
    }
}

impl Container {
    fn add(&mut self, value: Hashes) {
        self.left -= 1;
        let Hashes { unordered, ordered } = self.hashes;
        self.hashes = match self.kind {
            Kind::Map if self.left % 2 == 1 => return self.key = value,
            Kind::Map => Hashes {
                unordered: unordered.wrapping_add(mix(self.key.unordered, value.unordered)),
                ordered: ordered.wrapping_add(mix(self.key.ordered, value.ordered)),
            },
            Kind::Sequence => {
                Hashes { unordered: unordered.wrapping_add(value.unordered), ordered: mix(ordered, value.ordered) }
            }
            Kind::Mark | Kind::Tuple => {
                Hashes { unordered: mix(unordered, value.unordered), ordered: mix(ordered, value.ordered) }
            }
        };
    }

    fn finish(self) -> Hashes {
        let kind = self.kind as u64;
        Hashes { unordered: mix(kind, self.hashes.unordered), ordered: mix(kind, self.hashes.ordered) }
    }
}

pub(crate) fn mix(first: u64, second: u64) -> u64 {
    xxh3_64(&((u128::from(first) << 64) | u128::from(second)).to_le_bytes())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::{
        collection::{hash_map, vec},
        prelude::*,
    };
    use serde::Serialize;

    use super::*;
    use crate::codec::encode_comparable;

    fn of(value: impl Serialize) -> Hashes {
        hash(&encode_comparable(&value).unwrap())
    }

    #[test]
    fn only_the_order_of_a_sequence_is_ignored() {
        let sorted = of(vec![1, 2]);
        let reversed = of(vec![2, 1]);
        assert!(sorted.unordered == reversed.unordered && sorted.ordered != reversed.ordered);
        assert_ne!(of((1, 2)).unordered, of((2, 1)).unordered);
        assert_ne!(of(vec![vec![1, 2], vec![3]]).unordered, of(vec![vec![1, 3], vec![2]]).unordered);
        assert_ne!(of(vec![1, 1, 2]).unordered, of(vec![1, 2, 2]).unordered);
        assert_ne!(of(HashMap::from([(1, 2), (3, 4)])).unordered, of(HashMap::from([(1, 4), (3, 2)])).unordered);
        assert_ne!(of(Some(None::<u8>)).unordered, of(None::<u8>).unordered);
    }

    proptest! {
        #[test]
        fn hash_depends_neither_on_map_order_nor_on_pauses(
            map in hash_map(any::<u8>(), vec(any::<(u8, Option<()>)>(), 0..20), 0..20),
            budget in 0..9usize,
        ) {
            let bytes = encode_comparable(&map).unwrap();
            let mut hasher = ValueHasher::default();
            let in_pieces = std::iter::repeat_with(|| hasher.advance(&bytes, budget)).flatten().next();
            prop_assert_eq!(in_pieces, Some(of(map.into_iter().collect::<HashMap<_, _>>())));
        }
    }
}
