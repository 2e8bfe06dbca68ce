//! Parses the words for on and off, in any letter case.

/// `None` if the text is no such word.
pub fn parse(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "on" | "yes" | "true" | "enable" | "enabled" | "1" => Some(true),
        "off" | "no" | "false" | "disable" | "disabled" | "none" | "0" => Some(false),
        _ => None,
    }
}

/// Whether the text turns something off.
pub fn is_off(text: &str) -> bool {
    parse(text) == Some(false)
}

/// Whether the text removes a limit. What `0` means depends on the limit.
pub fn is_unlimited(text: &str) -> bool {
    is_off(text) && text.trim() != "0" || text.trim().eq_ignore_ascii_case("unlimited")
}
