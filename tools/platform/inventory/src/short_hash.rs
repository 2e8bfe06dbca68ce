//! Names that follow from some words.

/// Sixteen hexadecimal digits for a file name. They are the same in every release.
pub fn short_hash(parts: &[&str]) -> String {
    blake3::hash(parts.join("\0").as_bytes()).to_hex()[..16].to_owned()
}
