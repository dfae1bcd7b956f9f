//! The rule for lost data: a field is lost if it has a value, disappears when the decoded value is encoded again, and
//! was not read.
//!
//! Aliases, conversions and `skip_serializing_if` also make keys disappear, and inside `tag`, `untagged` and `flatten`
//! the decoder cannot see what a type reads. A missing key is therefore only a suspect, until an experiment confirms
//! that the type ignores it. A false alarm would suspend a replica, so every doubt counts as no loss.

use std::{
    cell::Cell,
    collections::{BTreeMap, HashMap},
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
};

use serde::{Serialize, de::DeserializeOwned};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    Encoding, Ignored, Role,
    fields::{self, Entry, Field, as_str},
    token::{NIL, PROBE, Token, take_value},
};

/// Maximum capacity to retain for encoding values again.
const SCRATCH_BYTES_MAX: usize = 64 << 10;
/// Each experiment decodes the whole value. Within these limits, their number is what fits in [`EXPERIMENT_BYTES`].
const EXPERIMENTS_MIN: usize = 16;
const EXPERIMENTS_MAX: usize = 64;
const EXPERIMENT_BYTES: usize = 16 << 20;
/// Maximum number of fields with the same shape to examine.
const SAMPLES_MAX: usize = 3;

thread_local! {
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Returns a field of `bytes` that `value` has lost, preferably one that looks renamed.
pub(super) fn find<T>(encoding: Encoding, role: Role, bytes: &[u8], value: &T) -> Option<Ignored>
where
    T: Serialize + DeserializeOwned,
{
    let decode = |bytes: &[u8]| {
        let parsed = encoding.parse::<T>(bytes, role).ok()?;
        let mut again = Vec::new();
        encoding.encode(&parsed.value, &mut again).ok()?;
        Some(Outcome { probed: parsed.probed, again })
    };
    let mut again = SCRATCH.try_with(Cell::take).unwrap_or_default();
    again.clear();
    let differs = encoding.encode(value, &mut again).is_ok() && again != bytes;
    let lost = if differs { compare(role, bytes, &again, &decode) } else { None };
    if again.capacity() <= SCRATCH_BYTES_MAX {
        let _ = SCRATCH.try_with(|scratch| scratch.set(again));
    }
    lost
}

#[cold]
fn compare(role: Role, sent: &[u8], again: &[u8], decode: Decode<'_>) -> Option<Ignored> {
    let original = fingerprint(again);
    if original == fingerprint(sent) {
        return None;
    }
    let balance = Balance::new(role, sent, again);
    let suspects = balance.suspects(sent, again);
    let added = if suspects.is_empty() { Vec::new() } else { balance.added(again) };
    drop(balance);
    let left = (EXPERIMENT_BYTES / sent.len().max(1)).clamp(EXPERIMENTS_MIN, EXPERIMENTS_MAX);
    let mut experiments = Experiments { sent, decode, original, left };
    let mut removed: Vec<(Range<usize>, &[u8])> = Vec::new();
    for (field, has_disappeared) in suspects {
        let Entry { at, key, .. } = field.entry;
        if !has_disappeared {
            if experiments.left > 0 && experiments.is_read_under_another_name(&field, again) {
                return Some(Ignored { field: describe(key), is_renamed: true });
            }
            continue;
        }
        let mut added = added.iter().filter(|new| new.scope.depth == field.scope.depth).peekable();
        let is_settled = removed.iter().any(|(value, _)| added.peek().is_none() || value.contains(&at));
        if is_settled || experiments.left == 0 || !experiments.is_lost(&field) {
            continue;
        }
        if added.any(|new| experiments.left > 0 && experiments.lacks(field.entry, new)) {
            return Some(Ignored { field: describe(key), is_renamed: true });
        }
        removed.push((at..at + field.value.len(), key));
    }
    removed.first().map(|(_, key)| Ignored { field: describe(key), is_renamed: false })
}

/// Hashes a value's tokens in any order, because hash maps and sets change theirs.
fn fingerprint(mut bytes: &[u8]) -> u64 {
    let mut sum = 0_u64;
    let mut before = bytes;
    while Token::take(&mut bytes).is_some() {
        sum = sum.wrapping_add(xxh3_64(&before[..before.len() - bytes.len()]));
        before = bytes;
    }
    sum
}

pub(super) fn describe(key: &[u8]) -> String {
    let number = || rmp::decode::read_int::<i128, _>(&mut &key[..]).ok().map(|number| number.to_string());
    as_str(key).map(str::to_owned).or_else(number).unwrap_or_else(|| key.escape_ascii().to_string())
}

/// Counts by hash.
#[derive(Default)]
struct Tally(HashMap<u64, isize>);

impl Tally {
    /// Returns the previous count.
    fn add(&mut self, hash: u64, amount: isize) -> isize {
        let count = self.0.entry(hash).or_default();
        std::mem::replace(count, *count + amount)
    }

    fn get(&self, hash: u64) -> isize {
        self.0.get(&hash).copied().unwrap_or(0)
    }
}

/// The input's surplus of fields over its second encoding.
struct Balance {
    role: Role,
    by_path: Tally,
    by_key: Tally,
    /// Counts only fields that are not empty.
    values_by_key: Tally,
}

impl Balance {
    fn new(role: Role, sent: &[u8], again: &[u8]) -> Balance {
        let mut balance =
            Balance { role, by_path: Tally::default(), by_key: Tally::default(), values_by_key: Tally::default() };
        for (bytes, amount) in [(sent, 1), (again, -1)] {
            fields::for_each(bytes, |field| {
                let key = xxh3_64(field.entry.key);
                balance.by_path.add(field.path, amount);
                balance.by_key.add(key, amount);
                if !field.is_empty {
                    balance.values_by_key.add(key, amount);
                }
            });
        }
        balance
    }

    fn has_disappeared(&self, field: &Field<'_>) -> bool {
        let has_value = match self.role {
            // `Some(0)` is encoded as `0`.
            Role::Request => field.value != [NIL],
            // A release writes its new fields before it fills them, and older releases must load that.
            Role::State => !field.is_empty,
        };
        if !has_value || self.by_path.get(field.path) <= 0 {
            return false;
        }
        // A field moves with its parent's name. A string may be a struct's tag, which is never read wherever it moves.
        let is_missing = || field.is_empty || self.lacks_value(field);
        if self.by_path.get(field.scope.path) > 0 {
            return self.by_key.get(xxh3_64(field.entry.key)) > 0 && is_missing();
        }
        as_str(field.value).is_none() || is_missing()
    }

    /// Returns whether the field is not empty, and fewer such fields have its key afterwards.
    fn lacks_value(&self, field: &Field<'_>) -> bool {
        !field.is_empty && self.values_by_key.get(xxh3_64(field.entry.key)) > 0
    }

    /// Returns fields that may be lost, and whether each has disappeared or only become empty. Different keys and maps
    /// come first, so that one large collection cannot use up the experiments.
    fn suspects<'a>(&self, sent: &'a [u8], again: &[u8]) -> Vec<(Field<'a>, bool)> {
        // The elements of a sequence share their paths, and most of them may be intact.
        let mut by_contents = Tally::default();
        for (bytes, amount) in [(sent, 1), (again, -1)] {
            fields::for_each(bytes, |field| {
                if self.has_disappeared(&field) || self.lacks_value(&field) {
                    by_contents.add(field.contents, amount);
                }
            });
        }
        let mut seen = Tally::default();
        let mut ranked = BTreeMap::new();
        fields::for_each(sent, |field| {
            if by_contents.get(field.contents) > 0 && seen.add(field.shape, 1) < SAMPLES_MAX as isize {
                let rank = seen.add(xxh3_64(field.entry.key), 1) + seen.add(field.entry.map as u64, 1);
                let has_disappeared = self.has_disappeared(&field);
                ranked.insert((!has_disappeared, rank, field.entry.at), (field, has_disappeared));
                if ranked.len() > EXPERIMENTS_MAX {
                    ranked.pop_last();
                }
            }
        });
        ranked.into_values().collect()
    }

    /// Returns a sample of each field that only the second encoding has.
    fn added<'a>(&self, again: &'a [u8]) -> Vec<Field<'a>> {
        let mut seen = Tally::default();
        let mut added = Vec::new();
        fields::for_each(again, |field| {
            let Field { entry: Entry { key, .. }, value, scope, .. } = field;
            let is_added = self.by_path.get(field.path) < 0 && self.by_key.get(xxh3_64(key)) < 0;
            if is_added && added.len() < EXPERIMENTS_MAX && as_str(key).is_some() {
                let sample = xxh3_64_with_seed(value, xxh3_64_with_seed(key, scope.depth as u64));
                if seen.add(sample, 1) == 0 && seen.add(field.shape, 1) < SAMPLES_MAX as isize {
                    added.push(field);
                }
            }
        });
        added
    }
}

type Decode<'a> = &'a dyn Fn(&[u8]) -> Option<Outcome>;

/// The result of decoding.
struct Outcome {
    /// See [`Parsed::probed`](super::Parsed::probed).
    probed: Option<&'static [&'static str]>,
    /// The value's encoding.
    again: Vec<u8>,
}

/// Finds out what a type reads, by decoding edited copies of the input.
struct Experiments<'a> {
    sent: &'a [u8],
    decode: Decode<'a>,
    /// The fingerprint of the value that the unedited input yields.
    original: u64,
    left: usize,
}

impl Experiments<'_> {
    /// Repeats the field with an unreadable value. A struct that knows the key rejects the duplicate, and a map rejects
    /// the value.
    fn is_lost(&mut self, field: &Field<'_>) -> bool {
        let outcome = self.insert(field.entry, field.entry.key, &[PROBE]);
        if outcome.as_ref().is_some_and(|outcome| outcome.probed.is_some()) {
            return true;
        }
        if !self.is_unchanged(outcome) {
            return false;
        }
        // `untagged` and a flattened `Option` swallow errors, and their fallback may look like a skipped default.
        let other = match *field.value {
            [small @ (0..=0x7f | 0xc2 | 0xc3)] => Some(vec![small ^ 1]),
            [0xa0] => Some(b"\xa1x".to_vec()),
            _ => None,
        };
        let (before, rest) = self.sent.split_at(field.entry.at);
        let is_ignored = other.map_or(!field.is_empty, |other| {
            let outcome = self.run(&[before, &other, &rest[field.value.len()..]].concat());
            self.is_unchanged(outcome)
        });
        // An unread parent is judged by itself. With `skip_deserializing`, it comes back without its contents.
        is_ignored
            && field.scope.parent.is_none_or(|parent| {
                let outcome = self.insert(parent, parent.key, &[PROBE]);
                !self.is_unchanged(outcome)
            })
    }

    /// Tells `rename(serialize = ...)`, which loses a value although its key comes back, from `skip_deserializing`.
    fn is_read_under_another_name(&mut self, field: &Field<'_>, again: &[u8]) -> bool {
        let count_values = |bytes: &[u8]| {
            let mut count = 0;
            fields::for_each(bytes, |it| count += usize::from(it.entry.key == field.entry.key && !it.is_empty));
            count
        };
        let names = self.insert(field.entry, field.entry.key, &[PROBE]).and_then(|outcome| outcome.probed);
        names.unwrap_or_default().iter().any(|name| {
            let mut key = Vec::new();
            let is_possible = self.left > 0 && rmp::encode::write_str(&mut key, name).is_ok();
            let outcome = is_possible.then(|| self.insert(field.entry, &key, &[field.value])).flatten();
            outcome.is_some_and(|outcome| count_values(&outcome.again) > count_values(again))
        })
    }

    /// Returns whether the struct around `entry` has the field `new`, and has received it under none of its names.
    fn lacks(&mut self, entry: Entry<'_>, new: &Field<'_>) -> bool {
        let twice = self.insert(entry, new.entry.key, &[new.value, PROBE]);
        !self.is_unchanged(twice) && {
            let once = self.insert(entry, new.entry.key, &[new.value]);
            self.is_unchanged(once)
        }
    }

    fn is_unchanged(&self, outcome: Option<Outcome>) -> bool {
        outcome.is_some_and(|outcome| fingerprint(&outcome.again) == self.original)
    }

    /// Decodes the input with an entry for each of `values` after the entry `after`.
    fn insert(&mut self, after: Entry<'_>, key: &[u8], values: &[&[u8]]) -> Option<Outcome> {
        let (before, mut entries) = self.sent.split_at(after.map);
        let Token::Map(len) = Token::take(&mut entries)? else { return None };
        let mut rest = &self.sent[after.at..];
        take_value(&mut rest)?;
        let mut edited = before.to_vec();
        rmp::encode::write_map_len(&mut edited, len.checked_add(values.len() as u32)?).ok()?;
        edited.extend_from_slice(&entries[..entries.len() - rest.len()]);
        edited.extend(values.iter().flat_map(|value| key.iter().chain(*value)));
        edited.extend_from_slice(rest);
        self.run(&edited)
    }

    /// A type may panic on input that its own serializer never writes, which must not stop the replica.
    fn run(&mut self, edited: &[u8]) -> Option<Outcome> {
        self.left = self.left.saturating_sub(1);
        catch_unwind(AssertUnwindSafe(|| (self.decode)(edited))).ok().flatten()
    }
}
