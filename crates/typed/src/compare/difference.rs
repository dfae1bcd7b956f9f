//! Describes the first difference between two encoded values.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::codec::{
    hasher::hash,
    token::{MARK, NIL, Token, take_value},
};

/// Length at which a displayed value is truncated.
const TEXT_BYTES_MAX: usize = 160;

/// A value, with its children still encoded.
enum Shape<'a> {
    Scalar(&'a [u8]),
    Some(&'a [u8]),
    Sequence(Vec<&'a [u8]>),
    Tuple(Vec<&'a [u8]>),
    Map(Vec<(&'a [u8], &'a [u8])>),
}

fn shape(mut bytes: &[u8]) -> Shape<'_> {
    let token = Token::take(&mut bytes).unwrap_or(Token::Scalar(&[NIL]));
    let mut rest = bytes;
    let mut children = std::iter::from_fn(|| take_value(&mut rest));
    match token {
        Token::Scalar(scalar) => Shape::Scalar(scalar),
        Token::Mark if matches!(bytes.first(), Some(&(MARK | NIL))) => Shape::Some(bytes),
        Token::Mark => match shape(bytes) {
            Shape::Sequence(elements) => Shape::Tuple(elements),
            other => other,
        },
        Token::Array(_) => Shape::Sequence(children.collect()),
        Token::Map(_) => Shape::Map(std::iter::from_fn(|| children.next().zip(children.next())).collect()),
    }
}

/// Returns the path to the first difference, and both values there. Without `is_ordered`, sequences count as sets.
pub(super) fn first<'a>(mut left: &'a [u8], mut right: &'a [u8], is_ordered: bool) -> Option<String> {
    let id = |value: &[u8]| if is_ordered { hash(value).ordered } else { hash(value).unordered };
    let mut path = "state".to_owned();
    if id(left) == id(right) {
        return None;
    }
    loop {
        let (step, pair) = match (shape(left), shape(right)) {
            (Shape::Map(left), Shape::Map(right)) => {
                let mut pairs: BTreeMap<u64, (&[u8], Pair<'a>)> = BTreeMap::new();
                left.iter()
                    .for_each(|(key, value)| pairs.entry(id(key)).or_insert((key, [None; 2])).1[0] = Some(value));
                right
                    .iter()
                    .for_each(|(key, value)| pairs.entry(id(key)).or_insert((key, [None; 2])).1[1] = Some(value));
                let mut keys = left.iter().chain(&right).filter_map(|(key, _)| pairs.get(&id(key)));
                let Some((key, pair)) = keys.find(|(_, [left, right])| left.map(id) != right.map(id)) else { break };
                (key_step(key), *pair)
            }
            (Shape::Sequence(left), Shape::Sequence(right)) if !is_ordered => {
                let (left, right) = (unmatched(&left, &right, id), unmatched(&right, &left, id));
                let at = left.or(right).map_or(0, |(at, _)| at);
                (format!("[{at}]"), [left, right].map(|found| found.map(|(_, value)| value)))
            }
            (Shape::Sequence(left), Shape::Sequence(right)) | (Shape::Tuple(left), Shape::Tuple(right)) => {
                let pair = |at: usize| [left.get(at).copied(), right.get(at).copied()];
                let at = (0..left.len()).take_while(|at| pair(*at)[0].map(id) == pair(*at)[1].map(id)).count();
                (format!("[{at}]"), pair(at))
            }
            _ => break,
        };
        path.push_str(&step);
        let [Some(next_left), Some(next_right)] = pair else { return Some(describe(&path, pair)) };
        (left, right) = (next_left, next_right);
    }
    Some(describe(&path, [Some(left), Some(right)]))
}

/// The value on each side, or `None` where it is absent.
type Pair<'a> = [Option<&'a [u8]>; 2];

/// Returns the first of `elements` that has no counterpart in `others`, with its position.
fn unmatched<'a>(elements: &[&'a [u8]], others: &[&[u8]], id: impl Fn(&[u8]) -> u64) -> Option<(usize, &'a [u8])> {
    let mut counts: BTreeMap<u64, i64> = BTreeMap::new();
    others.iter().for_each(|other| *counts.entry(id(other)).or_default() += 1);
    elements.iter().copied().enumerate().find(|(_, element)| {
        let count = counts.entry(id(element)).or_default();
        *count -= 1;
        *count < 0
    })
}

fn key_step(key: &[u8]) -> String {
    let is_name = |name: &&str| !name.is_empty() && name.chars().all(|char| char.is_alphanumeric() || char == '_');
    match rmp_serde::from_slice::<&str>(key).ok().filter(is_name) {
        Some(name) => format!(".{name}"),
        None => format!("[{}]", text(key)),
    }
}

fn describe(path: &str, pair: Pair<'_>) -> String {
    let [left, right] = pair.map(|value| value.map_or_else(|| "absent".to_owned(), text));
    format!("{path} is {left} versus {right}")
}

fn text(value: &[u8]) -> String {
    let mut out = String::new();
    write(value, &mut out);
    if out.len() > TEXT_BYTES_MAX {
        out = out.chars().take(TEXT_BYTES_MAX).chain(['…']).collect();
    }
    out
}

fn write(value: &[u8], out: &mut String) {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Scalar<'a> {
        Bool(bool),
        Integer(i64),
        Large(u64),
        Float(f64),
        Text(&'a str),
    }
    let unkeyed = |values: Vec<_>| values.into_iter().map(|value| (None, value)).collect::<Vec<_>>();
    let (open, children, close) = match shape(value) {
        Shape::Scalar([NIL]) => return out.push_str("null"),
        Shape::Scalar(scalar) => {
            return out.push_str(&match rmp_serde::from_slice(scalar) {
                Ok(Scalar::Bool(value)) => value.to_string(),
                Ok(Scalar::Integer(value)) => value.to_string(),
                Ok(Scalar::Large(value)) => value.to_string(),
                Ok(Scalar::Float(value)) => value.to_string(),
                Ok(Scalar::Text(value)) => format!("{value:?}"),
                Err(_) => format!("b\"{}\"", scalar[..scalar.len().min(TEXT_BYTES_MAX)].escape_ascii()),
            });
        }
        Shape::Some(inner) => ("Some(", unkeyed(vec![inner]), ')'),
        Shape::Sequence(elements) => ("[", unkeyed(elements), ']'),
        Shape::Tuple(elements) => ("(", unkeyed(elements), ')'),
        Shape::Map(pairs) => ("{", pairs.into_iter().map(|(key, value)| (Some(key), value)).collect(), '}'),
    };
    out.push_str(open);
    for (at, (key, value)) in children.into_iter().enumerate() {
        if out.len() > TEXT_BYTES_MAX {
            return;
        }
        out.push_str(if at > 0 { ", " } else { "" });
        if let Some(key) = key {
            write(key, out);
            out.push_str(": ");
        }
        write(value, out);
    }
    out.push(close);
}

#[cfg(test)]
mod tests {
    use serde::Serialize;
    use serde_json::json;

    use crate::codec::encode_comparable;

    fn first(left: impl Serialize, right: impl Serialize, is_ordered: bool) -> Option<String> {
        super::first(&encode_comparable(&left).unwrap(), &encode_comparable(&right).unwrap(), is_ordered)
    }

    #[test]
    fn difference_names_its_path_and_both_values() {
        let state = |taken| json!({ "free": {}, "jobs": { "a b": taken } });
        let differs = |left, right, is_ordered| first(state(left), state(right), is_ordered);
        assert_eq!(differs(json!([1, 2]), json!([2, 1]), false), None);
        assert_eq!(differs(json!([1, 2]), json!([2, 1]), true).unwrap(), r#"state.jobs["a b"][0] is 1 versus 2"#);
        assert_eq!(differs(json!([1, 2]), json!([3, 1]), false).unwrap(), r#"state.jobs["a b"][1] is 2 versus 3"#);
        let missing = differs(json!({}), json!({ "x": [true, "y"] }), false).unwrap();
        assert_eq!(missing, r#"state.jobs["a b"].x is absent versus [true, "y"]"#);
        assert_eq!(first((1, Some(())), (1, None::<()>), false).unwrap(), "state[1] is Some(null) versus null");
    }
}
