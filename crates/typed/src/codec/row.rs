//! A table's rows, and the rule that guards them (C45): each must survive decoding and encoding, apart from order.
//!
//! A row omits each `None` field without which it round-trips, so that a release which has added an `Option` writes the
//! same rows as the previous one.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    Encoding,
    encoder::{Encoder, Style},
    fields,
    hasher::hash,
    lost::describe,
    token::NIL,
};

/// Encodes a row.
pub(crate) fn encode<V: Serialize + DeserializeOwned>(value: &V) -> Result<Vec<u8>, String> {
    let full = serialize(value, Style::Plain)?;
    let reread = |row: &[u8]| serialize(&Encoding::Lossless.decode::<V>(row)?, Style::Plain);
    let is_intact = |row: &[u8]| reread(row).is_ok_and(|again| is_equivalent(&again, &full));
    let keeping = |kept: &[&str]| serialize(value, Style::WithoutNil(kept));
    let mut row = if full.contains(&NIL) { keeping(&[])? } else { full.clone() };
    if is_intact(&row) {
        return Ok(row);
    }
    let mut kept = omitted_names(&full, &row);
    for position in (0..kept.len()).rev() {
        let name = kept.remove(position);
        if !is_intact(&keeping(&kept)?) {
            kept.insert(position, name);
        }
    }
    row = keeping(&kept)?;
    let again = reread(&row)?;
    if is_equivalent(&again, &full) { Ok(row) } else { Err(describe_change(&full, &again)) }
}

/// Decodes a row, unless this release would change it by writing it back.
pub(crate) fn decode<V: Serialize + DeserializeOwned>(row: &[u8]) -> Result<V, String> {
    let value = Encoding::Lossless.decode(row)?;
    if is_equivalent(&serialize(&value, Style::WithoutNil(&[]))?, row) {
        return Ok(value);
    }
    let written = encode(&value)?;
    if is_equivalent(&written, row) { Ok(value) } else { Err(describe_change(row, &written)) }
}

/// Returns whether two encoded values differ at most in the order of their elements.
fn is_equivalent(one: &[u8], other: &[u8]) -> bool {
    one == other || (one.len() == other.len() && hash(one).unordered == hash(other).unordered)
}

fn serialize(value: &impl Serialize, style: Style<'_>) -> Result<Vec<u8>, String> {
    let mut out = Vec::with_capacity(64);
    value.serialize(Encoder { out: &mut out, style: &style }).map_err(|error| error.to_string())?;
    Ok(out)
}

/// Returns the sorted names of the fields that `short` has left out.
fn omitted_names<'a>(full: &'a [u8], short: &[u8]) -> Vec<&'a str> {
    let mut counts = BTreeMap::<&[u8], isize>::new();
    fields::for_each(full, |field| *counts.entry(field.entry.key).or_default() += 1);
    fields::for_each(short, |field| counts.get_mut(field.entry.key).into_iter().for_each(|count| *count -= 1));
    counts.into_iter().filter_map(|(key, count)| fields::as_str(key).filter(|_| count > 0)).collect()
}

/// Names a field that differs between two encodings. It quotes no value, because the message reaches the log.
#[cold]
fn describe_change(before: &[u8], after: &[u8]) -> String {
    let fields_in = |bytes| {
        let mut found = Vec::new();
        fields::for_each(bytes, |field| found.push((field.entry.key, field.value)));
        found
    };
    let before = fields_in(before);
    let after = fields_in(after);
    let only_in = |one: &[(&[u8], &[u8])], other: &[(&[u8], &[u8])]| {
        let others: BTreeSet<&[u8]> = other.iter().map(|(key, _)| *key).collect();
        one.iter().find(|(key, _)| !others.contains(key)).map(|(key, _)| describe(key))
    };
    if let Some(field) = only_in(&before, &after) {
        return format!("it would lose the field {field:?}");
    }
    if let Some(field) = only_in(&after, &before) {
        return format!("it would gain the field {field:?}, which is not an Option");
    }
    let kept: BTreeSet<_> = after.into_iter().collect();
    match before.into_iter().find(|field| !kept.contains(field)) {
        Some((key, _)) => format!("it would change the field {:?}", describe(key)),
        None => "it would change its value".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashSet};

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        weight: f32,
        tags: HashSet<u32>,
    }

    fn old() -> Old {
        Old { weight: 0.5, tags: (0..50).collect() }
    }

    #[test]
    fn c45_release_with_another_option_writes_the_same_row() {
        #[derive(Serialize, Deserialize)]
        struct New {
            note: Option<String>,
            tags: HashSet<u32>,
            weight: f32,
        }
        let stored = encode(&old()).unwrap();
        let mut new: New = decode(&stored).unwrap();
        let written = encode(&new).unwrap();
        assert_eq!((written.len(), decode(&written)), (stored.len(), Ok(old())));
        new.note = Some(String::new());
        assert_eq!(decode::<Old>(&encode(&new).unwrap()).unwrap_err(), r#"it would lose the field "note""#);
    }

    #[test]
    fn c45_other_changes_are_refused_with_their_field() {
        #[derive(Debug, Serialize, Deserialize)]
        struct Retyped {
            weight: f64,
            tags: HashSet<u32>,
        }
        #[derive(Debug, Serialize, Deserialize)]
        struct Defaulted {
            weight: f32,
            tags: HashSet<u32>,
            #[serde(default)]
            count: u8,
        }
        let stored = encode(&old()).unwrap();
        assert_eq!(decode::<Retyped>(&stored).unwrap_err(), r#"it would change the field "weight""#);
        assert!(decode::<Defaulted>(&stored).unwrap_err().starts_with(r#"it would gain the field "count""#));
    }

    #[test]
    fn c45_option_can_be_added_beside_a_nil_that_must_stay() {
        #[derive(Serialize, Deserialize)]
        struct Marked {
            mark: (),
        }
        #[derive(Serialize, Deserialize)]
        struct Noted {
            mark: (),
            note: Option<u8>,
        }
        let stored = encode(&Marked { mark: () }).unwrap();
        assert_eq!(encode(&decode::<Noted>(&stored).unwrap()), Ok(stored));
    }

    #[test]
    fn none_is_kept_where_omitting_it_would_change_the_value() {
        fn seven() -> Option<u8> {
            Some(7)
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Preset {
            #[serde(default = "seven")]
            limit: Option<u8>,
        }
        #[derive(Serialize, Deserialize)]
        #[serde(untagged)]
        enum Ambiguous {
            Short { id: u8 },
            Long { id: u8, note: Option<u8> },
        }
        assert_eq!(decode(&encode(&Preset { limit: None }).unwrap()), Ok(Preset { limit: None }));
        let map = BTreeMap::from([("a".to_owned(), None::<u8>)]);
        assert_eq!(decode(&encode(&map).unwrap()), Ok(map));
        encode(&Ambiguous::Long { id: 1, note: None }).unwrap_err();
    }
}
