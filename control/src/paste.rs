//! Text for commands that people paste into a shell.

use std::{os::unix::ffi::OsStrExt, path::Path};

/// [`word`] for a path, which need not be UTF-8. A path that would be taken for an option gets `./` in front.
pub fn path(path: &Path) -> String {
    let bytes = path.as_os_str().as_bytes();
    if bytes.starts_with(b"-") { quote(&[b"./", bytes].concat()) } else { quote(bytes) }
}

/// A word for the shell. The names of disks and programs come from their users, and root runs the printed commands.
pub fn word(text: &str) -> String {
    quote(text.as_bytes())
}

/// Whether printing this character can break or reorder a line: control characters, the line and paragraph separators, and the controls of
/// bidirectional text.
pub fn changes_layout(character: char) -> bool {
    character.is_control() || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn quote(bytes: &[u8]) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+@:,=%".contains(c);
    match std::str::from_utf8(bytes) {
        Ok("") => "''".into(),
        Ok(text) if text.chars().all(is_plain) => text.into(),
        Ok(text) if !text.contains(changes_layout) => format!("'{}'", text.replace('\'', "'\\''")),
        _ => quote_with_escapes(bytes),
    }
}

/// The `$'...'` form, which holds any bytes in one printable line.
fn quote_with_escapes(bytes: &[u8]) -> String {
    let hex = |byte: &u8| format!("\\x{byte:02x}");
    let mut text = String::from("$'");
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\'' | '\\' => text.extend(['\\', character]),
                _ if changes_layout(character) => text.extend(character.to_string().as_bytes().iter().map(hex)),
                _ => text.push(character),
            }
        }
        text.extend(chunk.invalid().iter().map(hex));
    }
    text + "'"
}

#[cfg(test)]
mod tests {
    use super::word;

    /// Who may write a directory chooses the names in it, and root pastes the commands.
    #[test]
    fn commands_can_be_pasted() {
        for (text, pasted) in [
            ("/srv/vms/web-1.raw", "/srv/vms/web-1.raw"),
            ("/srv/my vms/a.raw; rm -rf x", "'/srv/my vms/a.raw; rm -rf x'"),
            ("it's", "'it'\\''s'"),
            ("a\n'b\\", "$'a\\x0a\\'b\\\\'"),
            ("a\u{202e}b", "$'a\\xe2\\x80\\xaeb'"),
            ("nbd+unix:///lun?socket=/run/a", "'nbd+unix:///lun?socket=/run/a'"),
        ] {
            assert_eq!(word(text), pasted);
            let out = std::process::Command::new("bash").args(["-c", &format!("printf %s {pasted}")]).output().expect("bash");
            assert_eq!(String::from_utf8_lossy(&out.stdout), text);
        }
    }
}
