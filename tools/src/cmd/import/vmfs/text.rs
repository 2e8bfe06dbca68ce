//! Makes names from a datastore safe for a terminal, and for use as file names.

/// Replaces control characters, so that text from a datastore is safe to print.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}

/// Derives a name for a file, a device or a domain from the first 40 characters of `text`.
pub(super) fn safe_name(text: &str) -> String {
    let name: String = text.chars().take(40).map(|c| if c.is_alphanumeric() || "._-".contains(c) { c } else { '_' }).collect();
    let name = name.trim_start_matches(['.', '-']);
    // virsh would interpret a number as a domain ID.
    if name.bytes().all(|byte| byte.is_ascii_digit()) { format!("vm{name}") } else { name.into() }
}
