//! Merges rustdoc's JSON of several crates into that of the first.
//!
//! cargo-semver-checks does not follow re-exports into other crates, and would report every item that moved as removed.

use std::collections::{BTreeSet, HashMap};

use anyhow::{Context as _, Result};
use serde_json::{Map, Value, json};

/// Separates the item and crate ids of the inputs.
const SPACING: u64 = 10_000_000;
/// The keys whose lists of numbers are item ids.
const ID_LISTS: [&str; 6] = ["items", "impls", "implementations", "variants", "fields", "tuple"];

/// The first crate, with the items of the others as if they were its own.
pub fn merge(crates: &[Value]) -> Result<Value> {
    let offsets = || (0..).map(|n| n * SPACING).zip(crates);
    let mut defined = HashMap::new();
    for (offset, one) in offsets() {
        for (id, summary) in entries(one, "paths")?.into_iter().filter(|(_, summary)| summary["crate_id"] == 0) {
            defined.insert(name(summary), id + offset);
        }
    }
    let [mut index, mut paths, mut external] = [Map::new(), Map::new(), Map::new()];
    for (offset, one) in offsets() {
        let foreign = entries(one, "paths")?.into_iter().filter(|(_, summary)| summary["crate_id"] != 0);
        let moved: HashMap<u64, u64> =
            foreign.filter_map(|(id, summary)| Some((id, *defined.get(&name(summary))?))).collect();
        for (table, merged) in [("index", &mut index), ("paths", &mut paths)] {
            for (id, entry) in entries(one, table)?.into_iter().filter(|(id, _)| !moved.contains_key(id)) {
                let mut entry = entry.clone();
                renumber(&mut entry, false, &|id| moved.get(&id).copied().unwrap_or(id + offset));
                if let Some(owner @ 1..) = entry["crate_id"].as_u64() {
                    entry["crate_id"] = json!(owner + offset);
                }
                merged.insert((id + offset).to_string(), entry);
            }
        }
        let used = entries(one, "external_crates")?;
        external.extend(used.into_iter().map(|(id, entry)| ((id + offset).to_string(), entry.clone())));
    }
    let mut merged = crates.first().context("no crate to merge")?.clone();
    (merged["index"], merged["paths"], merged["external_crates"]) = (index.into(), paths.into(), external.into());
    Ok(merged)
}

/// The crates that define what `one` re-exports.
pub fn reexported_crates(one: &Value) -> BTreeSet<&str> {
    let items = one["index"].as_object().into_iter().flat_map(Map::values);
    let ids = items.filter(|item| item["visibility"] == "public").map(|item| &item["inner"]["use"]["id"]);
    ids.filter_map(|id| one["paths"][id.to_string()]["path"][0].as_str()).collect()
}

fn entries<'a>(one: &'a Value, table: &str) -> Result<Vec<(u64, &'a Value)>> {
    let table = one[table].as_object().with_context(|| format!("rustdoc's JSON has no {table}"))?;
    table.iter().map(|(id, entry)| Ok((id.parse()?, entry))).collect()
}

/// Identifies an item across crates.
fn name(summary: &Value) -> String {
    format!("{} {}", summary["kind"], summary["path"])
}

fn renumber(value: &mut Value, is_id: bool, new: &impl Fn(u64) -> u64) {
    match value {
        Value::Number(id) if is_id => *value = json!(id.as_u64().map(new)),
        Value::Array(values) => values.iter_mut().for_each(|value| renumber(value, is_id, new)),
        Value::Object(fields) => {
            for (key, value) in fields {
                match value.as_object_mut().filter(|_| key == "links") {
                    Some(links) => links.values_mut().for_each(|id| renumber(id, true, new)),
                    None => renumber(value, key == "id" || ID_LISTS.contains(&key.as_str()), new),
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reexport_leads_to_the_item_of_the_other_crate() {
        let summary = |owner| json!({ "crate_id": owner, "kind": "struct", "path": ["store", "Lease"] });
        let facade = json!({
            "index": { "1": { "id": 1, "crate_id": 0, "visibility": "public", "inner": { "use": { "id": 2 } } } },
            "paths": { "2": summary(5) }, "external_crates": {},
        });
        let store = json!({
            "index": { "7": { "id": 7, "crate_id": 0, "span": { "begin": [3, 1] }, "inner": { "impls": [8] } } },
            "paths": { "7": summary(0) }, "external_crates": {},
        });
        assert_eq!(reexported_crates(&facade), BTreeSet::from(["store"]));
        let merged = merge(&[facade, store]).unwrap();
        assert_eq!(merged["index"]["1"]["inner"]["use"]["id"], SPACING + 7);
        let expected = json!({ "id": SPACING + 7, "crate_id": 0, "span": { "begin": [3, 1] }, "inner": { "impls": [SPACING + 8] } });
        assert_eq!(merged["index"][(SPACING + 7).to_string()], expected);
    }
}
