//! Lists, whose elements have consecutive positions.

use std::ops::Range;

use bytes::Bytes;

use crate::KeyRange;

/// Maximum distance from the middle position. No list reaches it.
const POSITION_MAX: i64 = 1 << 62;

/// The element positions of a list, as maintained by [`Step::Push`](crate::Step::Push) and
/// [`Step::Trim`](crate::Step::Trim).
///
/// | Key | Value |
/// |---|---|
/// | The list | First position, and the position after the last element |
/// | The list, position | Element |
///
/// A position is encoded as 8 bytes that sort numerically. A new list starts in the middle, so it can grow at both
/// ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ListPositions {
    first: i64,
    end: i64,
}

impl ListPositions {
    /// Decodes the value stored at the list key. Any other value decodes as an empty list.
    pub fn decode(value: &[u8]) -> ListPositions {
        let (Some(first), Some(end), 16) = (value.first_chunk(), value.last_chunk(), value.len()) else {
            return ListPositions::default();
        };
        let first = decode_position(*first);
        let end = decode_position(*end);
        let is_valid = -POSITION_MAX <= first && first < end && end <= POSITION_MAX;
        if is_valid { ListPositions { first, end } } else { ListPositions::default() }
    }

    /// Encodes the value to store at the list key. An empty list has no key.
    pub fn encode(self) -> Bytes {
        [encode_position(self.first), encode_position(self.end)].concat().into()
    }

    /// Returns the number of elements.
    pub fn len(self) -> i64 {
        self.end - self.first
    }

    /// Returns `true` if the list is empty.
    pub fn is_empty(self) -> bool {
        self.first == self.end
    }

    /// Returns the positions in order.
    pub fn range(self) -> Range<i64> {
        self.first..self.end
    }

    /// Returns an element's key.
    pub fn key(list: &[u8], position: i64) -> Bytes {
        [list, &encode_position(position)].concat().into()
    }

    /// Returns the key range that covers all elements.
    pub fn keys(self, list: &[u8]) -> KeyRange {
        KeyRange::new(ListPositions::key(list, self.first)..ListPositions::key(list, self.end))
    }

    /// Extends the list at the front or back, and returns the new position.
    pub fn push(&mut self, front: bool) -> i64 {
        if front {
            self.first -= 1;
            return self.first;
        }
        self.end += 1;
        self.end - 1
    }

    /// Returns the positions from index `first` to `last` inclusive. Index 0 is the first element, and -1 the last.
    pub fn slice(self, first: i64, last: i64) -> ListPositions {
        let Range { start, end } = index_range(self.len(), first, last);
        ListPositions { first: self.first + start, end: self.first + end }
    }

    /// Returns the positions before and after `part`.
    pub fn outside(self, part: ListPositions) -> [ListPositions; 2] {
        [ListPositions { end: part.first, ..self }, ListPositions { first: part.end, ..self }]
    }
}

/// Resolves the inclusive index range from `first` to `last` in a sequence of `len` items. Index 0 is the first item,
/// and -1 the last.
pub fn index_range(len: i64, first: i64, last: i64) -> Range<i64> {
    let len = len.max(0);
    let index = |index: i64| if index < 0 { index + len } else { index };
    let start = index(first).max(0);
    let last = index(last).min(len - 1);
    if start <= last { start..last + 1 } else { 0..0 }
}

fn encode_position(position: i64) -> [u8; 8] {
    (position ^ i64::MIN).to_be_bytes()
}

fn decode_position(bytes: [u8; 8]) -> i64 {
    i64::from_be_bytes(bytes) ^ i64::MIN
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn other_values_are_empty_lists() {
        let reversed = ListPositions { first: 5, end: 2 }.encode();
        let extreme = ListPositions { first: i64::MIN, end: i64::MAX }.encode();
        let values: [&[u8]; 6] = [b"", b"5", &[0; 15], &[0; 17], &reversed, &extreme];
        for value in values {
            assert_eq!(ListPositions::decode(value), ListPositions::default(), "{value:?}");
        }
    }

    proptest! {
        #[test]
        fn keys_of_elements_sort_like_their_positions(one in any::<i64>(), other in any::<i64>()) {
            let key = |position| ListPositions::key(b"l", position);
            prop_assert_eq!(key(one).cmp(&key(other)), one.cmp(&other));
            prop_assert_eq!(decode_position(encode_position(one)), one);
        }

        #[test]
        fn list_has_the_elements_of_a_deque(changes in prop::collection::vec((any::<bool>(), -4..4i64, -4..4i64), 0..50)) {
            let mut positions = ListPositions::default();
            let mut model = VecDeque::new();
            for (front, first, last) in changes {
                let position = positions.push(front);
                if front { model.push_front(position) } else { model.push_back(position) }
                prop_assert!(positions.range().eq(model.iter().copied()));
                prop_assert_eq!(ListPositions::decode(&positions.encode()), positions);

                let len = model.len() as i64;
                let is_inside = |index: i64| {
                    let absolute = |end: i64| if end < 0 { end + len } else { end };
                    (absolute(first)..=absolute(last)).contains(&index)
                };
                let part: Vec<i64> = (0..len).zip(&model).filter(|(index, _)| is_inside(*index)).map(|(_, at)| *at).collect();
                let slice = positions.slice(first, last);
                prop_assert!(slice.range().eq(part.iter().copied()), "{:?} {} {}", positions, first, last);
                let outside: Vec<i64> = positions.outside(slice).into_iter().flat_map(ListPositions::range).collect();
                prop_assert_eq!(outside.len() + part.len(), model.len());
                prop_assert!(outside.iter().all(|position| !part.contains(position)));
                prop_assert!(part.iter().all(|position| slice.keys(b"l").contains(&ListPositions::key(b"l", *position))));
            }
        }
    }
}
