//! The elements of a small collection, stored in its head.
//!
//! Each element is a row suffix and a value, both prefixed with their length (u16). They are in insertion order, which
//! is the order in which Redis returns a small hash or set. A sorted set stores only its member rows, and derives its
//! score rows.

use std::{collections::HashMap, ops::Range};

use bytes::{BufMut, Bytes};
use coracle_level::{collections::Score, internal::simulator::limit, procedure::Splice};

use super::{
    Head, Kind,
    sorted_set::{KEYS, NAMES_START, SCORES_START},
};
use crate::{cpu, number};

/// Redis's default `set-max-listpack-entries` and `zset-max-listpack-entries`.
pub(crate) const LEN_MAX: usize = 128;
/// Redis's default `hash-max-listpack-entries`.
const HASH_LEN_MAX: usize = 512;
/// Redis's default `hash-max-listpack-value`. Within these limits, clients rely on the order.
pub(crate) const PART_BYTES_MAX: usize = 64;
/// Maximum total size within Redis's limits, which only a hash with more than [`LEN_MAX`] fields can exceed. Each
/// change rewrites the head.
const SHORT_BYTES_MAX: usize = LEN_MAX * (4 + 2 * PART_BYTES_MAX);
/// Maximum total size with longer elements.
const BYTES_MAX: usize = 4 << 10;
/// Maximum total size of a list, whose order never depends on its layout.
const LIST_BYTES_MAX: usize = 1 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Packed {
    kind: Kind,
    bytes: Bytes,
}

struct Element<'a> {
    /// The element's position in the encoding.
    span: Range<usize>,
    suffix: &'a [u8],
    value: &'a [u8],
}

impl Packed {
    pub(super) fn new(kind: Kind) -> Packed {
        Packed { kind, bytes: Bytes::new() }
    }

    /// Decodes the elements, and returns their number too.
    pub(super) fn decode(kind: Kind, bytes: Bytes) -> Option<(Packed, u64)> {
        let packed = Packed { kind, bytes };
        let (len, end) = packed.elements().fold((0, 0), |(len, _), element| (len + 1, element.span.end));
        (kind != Kind::Stream && end == packed.bytes.len() && (1..=packed.len_max()).contains(&len))
            .then_some((packed, len as u64))
    }

    fn len_max(&self) -> usize {
        if self.kind == Kind::Hash { HASH_LEN_MAX } else { LEN_MAX }
    }

    /// Returns the [cost](cpu) of one lookup or change.
    pub(super) fn cost(&self) -> usize {
        cpu::ITEM + self.bytes.len() / 8
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn elements(&self) -> impl Iterator<Item = Element<'_>> {
        fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
            let (len, rest) = bytes.split_first_chunk()?;
            rest.split_at_checked(u16::from_be_bytes(*len).into())
        }
        let mut start = 0;
        std::iter::from_fn(move || {
            let (suffix, rest) = split(&self.bytes[start..])?;
            let (value, rest) = split(rest)?;
            let span = start..self.bytes.len() - rest.len();
            start = span.end;
            Some(Element { span, suffix, value })
        })
    }

    fn find(&self, suffix: &[u8]) -> Option<Element<'_>> {
        self.elements().find(|element| element.suffix == suffix)
    }

    fn is_derived(&self, suffix: &[u8]) -> bool {
        self.kind == Kind::SortedSet && suffix.starts_with(&SCORES_START)
    }

    pub(super) fn get(&self, suffix: &[u8]) -> Option<Bytes> {
        self.find(suffix).map(|element| self.bytes.slice_ref(element.value))
    }

    /// Returns the stored rows in insertion order.
    pub(crate) fn stored_rows(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.elements().map(|element| (self.bytes.slice_ref(element.suffix), self.bytes.slice_ref(element.value)))
    }

    /// Returns the stored and derived rows whose suffixes pass a test, in suffix order.
    pub(crate) fn rows(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Vec<(Bytes, Bytes)> {
        let mut rows = Vec::new();
        for Element { suffix, value, .. } in self.elements() {
            if is_wanted(suffix) {
                rows.push((self.bytes.slice_ref(suffix), self.bytes.slice_ref(value)));
            }
            if self.kind == Kind::SortedSet
                && let Some((name, score)) = suffix.strip_prefix(&NAMES_START[..]).zip(Score::decode(value))
            {
                rows.extend(Some(KEYS.entry(score, name)).filter(|row| is_wanted(row)).map(|row| (row, Bytes::new())));
            }
        }
        rows.sort_by(|one, other| one.0.cmp(&other.0));
        rows
    }

    /// Sets a row. Returns `false`, and changes nothing, if the collection would no longer be small.
    pub(super) fn put(&mut self, suffix: &[u8], value: &[u8]) -> bool {
        if self.is_derived(suffix) {
            return true;
        }
        let span = match self.find(suffix) {
            Some(old) => old.span,
            None if self.elements().count() >= limit(self.len_max(), 3) => return false,
            None => {
                let at = self.insertion_point(suffix);
                at..at
            }
        };
        let bytes = self.bytes.len() - span.len() + 4 + suffix.len() + value.len();
        let name_bytes_max = PART_BYTES_MAX + if self.kind == Kind::SortedSet { NAMES_START.len() } else { 0 };
        let is_short = |suffix: &[u8], value: &[u8]| suffix.len() <= name_bytes_max && value.len() <= PART_BYTES_MAX;
        let fits = match self.kind {
            Kind::List => bytes <= LIST_BYTES_MAX,
            _ if bytes <= BYTES_MAX => true,
            _ if bytes > SHORT_BYTES_MAX => false,
            _ => is_short(suffix, value) && self.elements().all(|it| is_short(it.suffix, it.value)),
        };
        if fits {
            let mut out = Vec::with_capacity(bytes);
            out.put_slice(&self.bytes[..span.start]);
            for part in [suffix, value] {
                out.put_u16(part.len() as u16);
                out.put_slice(part);
            }
            out.put_slice(&self.bytes[span.end..]);
            self.bytes = out.into();
        }
        fits
    }

    /// A set of integers is in numeric order, which Redis keeps when other members join them.
    fn insertion_point(&self, suffix: &[u8]) -> usize {
        let position = || {
            let new = number::integer(suffix).filter(|_| self.kind == Kind::Set)?;
            let mut at = 0;
            for element in self.elements() {
                if number::integer(element.suffix)? < new {
                    at = element.span.end;
                }
            }
            Some(at)
        };
        position().unwrap_or(self.bytes.len())
    }

    pub(super) fn delete(&mut self, suffix: &[u8]) {
        if let Some(Element { span, .. }) = self.find(suffix) {
            self.bytes = [&self.bytes[..span.start], &self.bytes[span.end..]].concat().into();
        }
    }
}

/// Returns the splices that turn one packed head into another, and leave out the elements that both have in the same
/// order. Returns `None` for other values.
pub(super) fn splices(old: &Bytes, new: &Bytes) -> Option<Vec<Splice>> {
    let spans = |head: &Bytes| {
        let packed = Head::decode(head)?.packed?;
        let start = head.len() - packed.bytes.len();
        let elements = packed.elements().map(|it| start + it.span.start..start + it.span.end);
        Some(Vec::from_iter(std::iter::once(0..start).chain(elements)))
    };
    let old_starts: HashMap<&[u8], usize> = spans(old)?.into_iter().map(|it| (&old[it.clone()], it.start)).collect();
    let shared = spans(new)?.into_iter().filter_map(|span| Some((*old_starts.get(&new[span.clone()])?, span)));
    let mut splices = Vec::new();
    let mut old_next = 0;
    let mut new_next = 0;
    for (old_start, span) in shared.chain([(old.len(), new.len()..new.len())]) {
        if old_start < old_next {
            continue;
        }
        if old_start > old_next || span.start > new_next {
            splices.push(Splice::new(old_next..old_start, new.slice(new_next..span.start))?);
        }
        old_next = old_start + span.len();
        new_next = span.end;
    }
    Some(splices)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packed(kind: Kind, rows: &[(&str, &str)]) -> Packed {
        let mut packed = Packed::new(kind);
        assert!(rows.iter().all(|(suffix, value)| packed.put(suffix.as_bytes(), value.as_bytes())));
        packed
    }

    #[test]
    fn elements_keep_their_encoding_and_their_place() {
        let hash = packed(Kind::Hash, &[("b", "1"), ("a", ""), ("b", "22")]);
        assert_eq!(hash.as_bytes(), b"\0\x01b\0\x0222\0\x01a\0\0");
        assert_eq!(Packed::decode(Kind::Hash, hash.bytes.clone()), Some((hash.clone(), 2)));
        assert_eq!(Packed::decode(Kind::Hash, hash.bytes.slice(..hash.bytes.len() - 1)), None);
    }

    proptest::proptest! {
        #[test]
        fn splices_reproduce_any_change(old in "[a-h]{1,12}", new in "[a-h]{1,12}") {
            let [old, new] = [old, new].map(|text| {
                let rows = Vec::from_iter((0..text.len()).map(|at| (&text[at..=at], &"v"[..at % 2])));
                Head { packed: Some(packed(Kind::Hash, &rows)), ..Head::empty(Kind::Hash, 0) }.encode()
            });
            assert_eq!(Splice::apply_all(&splices(&old, &new).unwrap(), &old).unwrap(), new);
        }
    }

    #[test]
    fn leading_integers_of_a_set_are_in_numeric_order() {
        let set = packed(Kind::Set, &["10", "-1", "9", "a", "2"].map(|member| (member, "")));
        assert_eq!(Vec::from_iter(set.stored_rows().map(|(member, _)| member)), ["-1", "9", "10", "a", "2"]);
    }

    #[test]
    fn hash_within_the_limits_of_redis_fits_up_to_a_total_size() {
        let mut short = Packed::new(Kind::Hash);
        assert!((0..HASH_LEN_MAX).all(|field| short.put(format!("{field:012}").as_bytes(), &[b'v'; 16])));
        assert!(!short.put(b"another", b""));
        let mut hash = Packed::new(Kind::Hash);
        let value = [b'v'; PART_BYTES_MAX];
        assert!((0..LEN_MAX).all(|field| hash.put(format!("{field:064}").as_bytes(), &value)));
        let full = hash.clone();
        assert!(!hash.put(b"another", b"") && !hash.put(format!("{:064}", 0).as_bytes(), &[0; PART_BYTES_MAX + 1]));
        assert_eq!(hash, full);
    }
}
