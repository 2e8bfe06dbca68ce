//! No value is lost when the policies, job records, backup manifests and guest descriptions of earlier releases are decoded.
//!
//! Serde ignores an unknown key, and gives a missing optional field its default, so a renamed field would cause no error by itself.
//! `tests/golden/protection/make.sh` has copied the files.

use anyhow::{Context, Result, ensure};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;

/// Checks that `encoded` has all that `stored` has. `in_use` notes for each field whether it has ever had another value than its default.
fn compare(field: &str, stored: &Value, encoded: &Value, in_use: &mut BTreeMap<String, bool>) -> Result<()> {
    *in_use.entry(field.to_owned()).or_default() |= ![Value::Null, json!(false), json!(""), json!([]), json!({})].contains(stored);
    match (stored, encoded) {
        (Value::Object(stored), Value::Object(encoded)) => {
            for (key, value) in stored {
                let field = format!("{field}.{key}");
                compare(&field, value, encoded.get(key).with_context(|| format!("{field} is lost"))?, in_use)?;
            }
        }
        (Value::Array(stored), Value::Array(encoded)) if stored.len() == encoded.len() => {
            for (stored, encoded) in stored.iter().zip(encoded) {
                compare(&format!("{field}[]"), stored, encoded, in_use)?;
            }
        }
        _ => ensure!(stored == encoded, "{field} has changed from {stored} to {encoded}"),
    }
    Ok(())
}

fn check<T: Serialize + DeserializeOwned>(file: &str) -> Result<()> {
    let mut in_use = BTreeMap::new();
    for release in fs::read_dir("../../tests/golden/protection")?.flatten().filter(|entry| entry.path().is_dir()) {
        let path = release.path().join(file);
        // Earlier releases have stored fewer kinds of documents.
        if !path.exists() {
            continue;
        }
        let context = || path.display().to_string();
        for line in fs::read_to_string(&path).with_context(context)?.lines() {
            let decoded: T = serde_json::from_str(line).with_context(context)?;
            compare("", &serde_json::from_str(line)?, &serde_json::to_value(decoded)?, &mut in_use).with_context(context)?;
        }
    }
    ensure!(!in_use.is_empty(), "no release has a golden {file}");
    in_use.retain(|_, is_used| !*is_used);
    ensure!(in_use.is_empty(), "no golden {file} has a value for {:?}; use them in tests/golden/protection/make.sh", in_use.keys());
    Ok(())
}

#[test]
fn policies_lose_no_value_in_decoding() -> Result<()> {
    check::<luna_protect::policy::Policies>("policies.jsonl")
}

#[test]
fn job_records_lose_no_value_in_decoding() -> Result<()> {
    check::<luna_inventory::jobs::Record>("records.jsonl")
}

#[test]
fn backup_manifests_lose_no_value_in_decoding() -> Result<()> {
    check::<luna_backup::manifest::Manifest>("manifests.jsonl")
}

#[test]
fn descriptions_of_guests_lose_no_value_in_decoding() -> Result<()> {
    check::<luna_inventory::vms::Description>("descriptions.jsonl")
}
