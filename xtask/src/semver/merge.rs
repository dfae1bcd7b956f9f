//! Merges the rustdoc JSON of several crates, because cargo-semver-checks does not follow re-exports between them.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// Distance between the item IDs of two merged crates.
const ID_STEP: u64 = 10_000_000;
/// Fields that hold an item ID, or a list or map of them.
const ID_FIELDS: [&str; 9] =
    ["id", "root", "items", "impls", "implementations", "variants", "fields", "tuple", "links"];

/// Returns the first crate, with the items of the others as if they were its own private ones.
pub(super) fn merge(mut crates: Vec<Value>) -> Value {
    let mut defined = BTreeMap::new();
    for (krate, offset) in crates.iter().zip((0..).map(|n| n * ID_STEP)) {
        let own = paths(krate).filter(|(_, summary)| summary["crate_id"] == 0);
        defined.extend(own.map(|(id, summary)| (name(summary), id + offset)));
    }
    let mut index = Map::new();
    let mut summaries = Map::new();
    for (krate, offset) in crates.iter_mut().zip((0..).map(|n| n * ID_STEP)) {
        let foreign = paths(krate).filter(|(_, summary)| summary["crate_id"] != 0);
        let moved: BTreeMap<u64, u64> = foreign.filter_map(|(id, it)| Some((id, *defined.get(&name(it))?))).collect();
        let kept = paths(krate).filter(|(id, _)| !moved.contains_key(id));
        summaries.extend(kept.map(|(id, summary)| ((id + offset).to_string(), summary.clone())));
        for item in krate["index"].as_object_mut().into_iter().flat_map(Map::values_mut) {
            if item["id"].as_u64().is_some_and(|id| !moved.contains_key(&id)) {
                renumber(item, false, &|id| moved.get(&id).copied().unwrap_or(id + offset));
                index.insert(item["id"].to_string(), item.take());
            }
        }
    }
    let mut merged = crates.swap_remove(0);
    (merged["index"], merged["paths"]) = (index.into(), summaries.into());
    merged
}

fn paths(krate: &Value) -> impl Iterator<Item = (u64, &Value)> {
    krate["paths"].as_object().into_iter().flatten().filter_map(|(id, summary)| Some((id.parse().ok()?, summary)))
}

fn name(summary: &Value) -> String {
    format!("{} {}", summary["kind"], summary["path"])
}

fn renumber(value: &mut Value, is_id: bool, new: &dyn Fn(u64) -> u64) {
    match value {
        Value::Number(id) if is_id => *value = id.as_u64().map(new).into(),
        Value::Array(values) => values.iter_mut().for_each(|value| renumber(value, is_id, new)),
        Value::Object(fields) => {
            for (field, value) in fields {
                // The keys of `links` are arbitrary texts.
                renumber(value, ID_FIELDS.contains(&field.as_str()) || (is_id && value.is_number()), new);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn re_export_points_at_the_merged_item() {
        let summary = |crate_id| json!({ "crate_id": crate_id, "kind": "struct", "path": ["b", "Moved"] });
        let a = json!({ "index": { "1": { "id": 1, "inner": { "use": { "id": 2 } } } }, "paths": { "2": summary(7) } });
        let moved = json!({ "id": 1, "span": { "begin": [1, 2] }, "inner": { "struct": { "impls": [5] } } });
        let merged = merge(vec![a, json!({ "index": { "1": moved }, "paths": { "1": summary(0) } })]);
        let moved = &merged["index"][merged["index"]["1"]["inner"]["use"]["id"].to_string()];
        assert_eq!(
            (&moved["inner"]["struct"]["impls"][0], &moved["span"]["begin"][0]),
            (&json!(ID_STEP + 5), &json!(1))
        );
    }
}
