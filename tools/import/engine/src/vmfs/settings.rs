//! Parses the `key = "value"` lines of a `.vmx` file. Keys are case-insensitive.

use luna_descriptors::text;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct Settings {
    values: BTreeMap<String, String>,
    /// This does not prevent an import by itself, because it may affect only an annotation.
    pub(super) encoding_error: Option<text::Error>,
}

impl Settings {
    pub(super) fn parse(bytes: &[u8]) -> Self {
        let decoded = text::decode(bytes);
        let setting = |line: &str| {
            let (key, value) = line.split_once('=').filter(|_| !line.trim_start().starts_with('#'))?;
            let value = value.trim();
            let value = value.strip_prefix('"').map_or(value, |rest| rest.split('"').next().unwrap_or_default());
            Some((key.trim().to_ascii_lowercase(), unescape(value)))
        };
        Self { values: decoded.text.lines().filter_map(setting).collect(), encoding_error: decoded.error }
    }

    /// Looks up a lowercase `key`. An empty value counts as unset.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub(super) fn number(&self, key: &str) -> Option<u64> {
        self.get(key)?.parse().ok()
    }

    /// Looks up a boolean. Returns `None` if it is unset.
    pub(super) fn flag(&self, key: &str) -> Option<bool> {
        self.get(key).map(|value| ["true", "yes", "1"].iter().any(|word| value.eq_ignore_ascii_case(word)))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.values.keys().map(String::as_str)
    }
}

/// VMware writes some bytes as `|` and two hexadecimal digits.
fn unescape(value: &str) -> String {
    let mut parts = value.split('|');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).filter(|digits| !digits.starts_with('+')).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => bytes.extend([&[byte], &part.as_bytes()[2..]].concat()),
            None => bytes.extend([b"|", part.as_bytes()].concat()),
        }
    }
    String::from_utf8_lossy_owned(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_vmware_writes_them() {
        let text =
            b".encoding = \"windows-1252\"\r\n# a = \"1\"\nDisplayName=\"B\xfcro |22a|b|22\" # why\nCID=fffffffe\nx = \"\"\non = \"TRUE\"";
        let all = Settings::parse(text);
        assert_eq!(["displayname", "cid", "a", "x"].map(|key| all.get(key)), [Some("B\u{fc}ro \"a|b\""), Some("fffffffe"), None, None]);
        assert_eq!(["on", "cid", "x"].map(|key| all.flag(key)), [Some(true), Some(false), None]);
    }
}
