//! The transcoder that prints a typed state or command without its types.

use std::collections::BTreeMap;

use coracle_typed::internal::{Encoding, Untyped, split_state};
use serde_json::{Value, json};

/// Checks that the parts of a state are printable if the whole is, and that all output is JSON.
pub(crate) fn transcode(data: &[u8]) {
    let whole = serde_json::to_string(&Untyped::new(data));
    let split = split_state(&mut &data[..], &mut |path, value| Ok(serde_json::to_string(&(path, value)).map(drop)?));
    if let Ok(text) = whole {
        split.expect("a printable value has printable parts");
        serde_json::from_str::<serde::de::IgnoredAny>(&text).expect("the output is JSON");
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let scalars = (u64::MAX, i64::MIN, -300, 1.5_f32, f64::NAN, u128::MAX, Some(None::<u8>), "x".repeat(40));
    let nested: Value = json!({ "jobs": { "a": { "done": true }, "b": null }, "ready": ["a", []], "count": 2 });
    vec![encode(&scalars), encode(&nested), encode(&BTreeMap::from([((1, 2), BTreeMap::from([(3, ())]))]))]
}

fn encode(value: &impl serde::Serialize) -> Vec<u8> {
    let mut out = Vec::new();
    Encoding::Lossless.encode(value, &mut out).expect("a seed can be encoded");
    out
}
