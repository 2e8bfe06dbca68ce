//! The saved state keeps the format that the previous release writes, and no value is lost in decoding.

use super::*;
use serde_json::{Value, json};
use std::collections::BTreeMap;

fn golden_states(file: &str) -> Vec<Value> {
    let releases = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/restart")).unwrap();
    let paths = releases.map(|entry| entry.unwrap().path().join(file)).filter(|path| path.is_file());
    let states: Vec<Value> = paths.map(|path| serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()).collect();
    assert!(!states.is_empty());
    states
}

fn trial_state() -> Value {
    serde_json::from_str(TRIAL_STATE).unwrap()
}

fn round_trip(state: &Value) -> std::io::Result<Value> {
    Ok(serde_json::from_slice(&SavedMount::decode(state.to_string().as_bytes())?.encode()?)?)
}

/// The values that contain no others, by their JSON pointer.
fn leaves(value: &Value, pointer: &str) -> BTreeMap<String, Value> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(key, child)| (key.replace('/', "~1"), child)).collect(),
        Value::Array(items) => items.iter().enumerate().map(|(index, child)| (index.to_string(), child)).collect(),
        _ => Vec::new(),
    };
    if children.is_empty() {
        return [(pointer.to_owned(), value.clone())].into();
    }
    children.into_iter().flat_map(|(key, child)| leaves(child, &format!("{pointer}/{key}"))).collect()
}

#[test]
fn golden_states_lose_no_value() {
    for state in ["state.json", "state-loop.json"].into_iter().flat_map(golden_states) {
        let decoded = round_trip(&state).unwrap();
        for (pointer, value) in leaves(&state, "") {
            assert_eq!(decoded.pointer(&pointer), Some(&value), "{pointer}");
        }
    }
}

#[test]
fn the_golden_and_trial_states_have_every_optional_part() {
    assert_eq!(round_trip(&trial_state()).unwrap(), trial_state(), "trial_state.json is not what this release writes");
    let without_numbers = |pointer: &String| pointer.replace(|c: char| c.is_ascii_digit(), "") + "/";
    for state in golden_states("state.json").into_iter().chain([trial_state()]) {
        let is_empty = |(_, value): &(String, Value)| value.is_null() || value.is_array() || value.is_object();
        let (empty, filled): (BTreeMap<_, _>, BTreeMap<_, _>) = leaves(&state, "").into_iter().partition(is_empty);
        for field in empty.keys().map(without_numbers) {
            assert!(filled.keys().any(|pointer| without_numbers(pointer).starts_with(&field)), "{field} is always empty");
        }
    }
}

/// One mount cannot have all of these at the same time.
#[test]
fn variants_and_descriptors_keep_their_names() {
    for (field, variants) in [
        ("/no_abort", &["Disabled", "CanHang", "NotTrusted", "Refused"][..]),
        ("/sharing", &["Unknown", "Shared", "Separate", "Doubtful"]),
        ("/bypass", &["Nothing", "Reads", "ReadsAndWrites"]),
        ("/locks/0/mode", &["Nl", "Cr", "Cw", "Pr", "Pw", "Ex"]),
        ("/ranges/0/1/space", &["Range", "Flock"]),
    ] {
        let mut state = trial_state();
        let pointer = leaves(&state, "").into_keys().find(|pointer| pointer.ends_with(field)).unwrap();
        for variant in variants {
            *state.pointer_mut(&pointer).unwrap() = json!(variant);
            assert_eq!(round_trip(&state).unwrap(), state);
        }
    }
    assert_eq!([FUSE, CONTROL, PEERS, WRITE_MARK, WATCHDOG], ["fuse", "control", "peers", "write mark", "/dev/watchdog"]);
}

#[test]
fn a_renamed_optional_field_is_refused() {
    for field in ["reservation", "lock_owner", "no_abort", "seen", "separate_with_key"] {
        let renamed = TRIAL_STATE.replace(&format!("\"{field}\""), "\"renamed\"");
        let error = SavedMount::decode(renamed.as_bytes()).err().expect(field).to_string();
        assert!(error.contains("unknown field") && error.contains("renamed"), "{error}");
    }
}

#[test]
fn hints_of_a_later_release_are_dropped() {
    let mut state = trial_state();
    state["hints"] = json!({ "cached_blocks": [1, 2] });
    assert_eq!(round_trip(&state).unwrap(), trial_state());
}
