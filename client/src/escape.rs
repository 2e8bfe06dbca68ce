//! Makes file names, and text that contains them, safe to print. Whoever may write to a directory chooses the names in it, and root reads them.
//!
//! Invariant: escaping is idempotent, so a message can be escaped as a whole even if the names in it already are. Backslashes therefore stay as
//! they are. A command that is meant to be pasted into a shell needs [`crate::paste`] instead.

use crate::paste::changes_layout;
use serde::{Serialize, Serializer};
use std::path::{Path, PathBuf};
use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

/// A name, a path or a message as one line of text that cannot control a terminal. Control characters become `\n` or `\u{1b}`, as do the
/// characters that break or reorder a line, and bytes that are not UTF-8 become `\xff`.
pub fn escaped(name: impl AsRef<OsStr>) -> String {
    let mut text = String::new();
    for character in luna_format::retained::printable(name.as_ref().as_bytes()).chars() {
        if changes_layout(character) {
            text.extend(character.escape_unicode());
        } else {
            text.push(character);
        }
    }
    text
}

/// JSON as one line, with sorted keys. `serde_json` escapes only the ASCII control characters below the space; escaping the others keeps their value.
pub fn json_line(value: &impl Serialize) -> String {
    let escape = |character| if changes_layout(character) { format!("\\u{:04x}", u32::from(character)) } else { character.to_string() };
    serde_json::json!(value).to_string().chars().map(escape).collect()
}

/// Serializes any path. JSON cannot hold bytes that are not UTF-8, and the serializer of `Path` fails on them.
pub fn lossy_path<S: Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&path.to_string_lossy())
}

/// [`lossy_path`] for a path that may be absent.
pub fn lossy_optional_path<S: Serializer>(path: &Option<PathBuf>, serializer: S) -> Result<S::Ok, S::Error> {
    path.as_deref().map(Path::to_string_lossy).serialize(serializer)
}

/// Decodes the octal escapes of the mount table and of fstab, such as `\040` for a space.
pub fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut i = 0;
    while i < field.len() {
        let octal = field.get(i + 1..i + 4).filter(|d| field[i] == b'\\' && d.iter().all(|c| (b'0'..=b'7').contains(c)));
        match octal {
            Some(d) => {
                out.push(d.iter().fold(0u8, |n, c| n.wrapping_mul(8).wrapping_add(c - b'0')));
                i += 4;
            }
            None => {
                out.push(field[i]);
                i += 1;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_becomes_one_harmless_line() {
        for (name, expected) in [
            ("vms/Büro 'a' \"b\" \\ 日本.raw".as_bytes(), "vms/Büro 'a' \"b\" \\ 日本.raw"),
            (b"a\nb\r\t\x1b[2J\x7f", r"a\nb\r\t\u{1b}[2J\u{7f}"),
            (b"B\xfcro\x9b", r"B\xfcro\x9b"),
            ("\u{85}\u{2028}\u{202e}\u{2066}".as_bytes(), r"\u{85}\u{2028}\u{202e}\u{2066}"),
        ] {
            assert_eq!(escaped(OsStr::from_bytes(name)), expected);
            assert_eq!(escaped(expected), expected);
        }
    }
}
