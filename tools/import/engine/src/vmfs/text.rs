//! Makes names from a datastore safe for a terminal, and for use as file names.

use luna_client::paste::changes_layout;

/// The number of characters that [`safe_name`] keeps.
pub(super) const MAX_NAME_CHARS: usize = 40;

/// Replaces the characters that can break a line or reorder it, so that text from a datastore is safe to print.
pub fn printable(text: &str) -> String {
    text.replace(changes_layout, "?")
}

/// Derives a name for a file, a device or a domain from the first characters of `text`.
pub(super) fn safe_name(text: &str) -> String {
    let name: String = text.chars().take(MAX_NAME_CHARS).map(|c| if c.is_alphanumeric() || "._-".contains(c) { c } else { '_' }).collect();
    let name = name.trim_start_matches(['.', '-']);
    // virsh would interpret a number as a domain ID.
    if name.bytes().all(|byte| byte.is_ascii_digit()) { format!("vm{name}") } else { name.into() }
}
