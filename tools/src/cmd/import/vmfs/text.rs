//! Makes names from a datastore safe for a terminal, and for use as file names.

/// Text from a datastore, for a terminal.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}

/// A name for a file, a device or a domain, of at most 40 characters.
pub(super) fn safe_name(text: &str) -> String {
    let name: String = text.chars().take(40).map(|c| if c.is_alphanumeric() || "._-".contains(c) { c } else { '_' }).collect();
    let name = name.trim_start_matches(['.', '-']);
    // virsh takes a number for that of a running domain
    if name.bytes().all(|byte| byte.is_ascii_digit()) { format!("vm{name}") } else { name.into() }
}
