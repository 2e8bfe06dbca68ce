//! Turns a JSON document into facts: one line for each key, with its path and its type.
//!
//! The unit tests of the `luna` crate include this file too.

use super::list::Facts;
use serde_json::Value;

/// The facts about `documents`, which are outputs of the command `source`. A key that is null in all of them has the type `any`.
pub(crate) fn describe(source: &str, documents: &[Value]) -> Facts {
    let mut keys = Vec::new();
    documents.iter().for_each(|document| walk("", document, &mut keys));
    let has_type = |path: &str| keys.iter().any(|key| key.path == path && key.kind != "any");
    let known = keys.iter().filter(|key| key.kind != "any" || !has_type(&key.path));
    known.map(|key| format!("json {source}: .{} {}", key.path.trim_start_matches('.'), key.kind)).collect()
}

struct Key {
    path: String,
    kind: &'static str,
}

fn walk(path: &str, value: &Value, keys: &mut Vec<Key>) {
    let kind = match value {
        Value::Null => "any",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(elements) => {
            elements.iter().for_each(|element| walk(&format!("{path}[]"), element, keys));
            "array"
        }
        Value::Object(members) => {
            for (name, member) in members {
                let quote = if name.contains(' ') { "\"" } else { "" };
                walk(&format!("{path}.{quote}{name}{quote}"), member, keys);
            }
            "object"
        }
    };
    keys.push(Key { path: path.to_owned(), kind });
}
