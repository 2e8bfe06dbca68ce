//! The only decoder of the text files that `luna import` reads: OVF descriptors, manifests, VMDK descriptors and `.vmx` files.
//!
//! Invariant: the encoding is never guessed. It is the one of the byte order mark, or else the declared one, or else UTF-8.

use encoding_rs::{Encoding, UTF_8};
use std::fmt;

/// A declaration counts only within this many bytes. It is usually the first line, but VMware accepts it anywhere in a `.vmx` file.
const MAX_DECLARATION_OFFSET: usize = 64 << 10;

/// A place in a text, as an editor shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The first line is 1.
    pub line: usize,
    /// The first character of a line is 1.
    pub column: usize,
}

impl Position {
    /// The position of the character that follows `start`, the first part of a text.
    pub(crate) fn after(start: &str) -> Self {
        let last_line = start.rsplit('\n').next().unwrap_or_default();
        Self { line: 1 + start.matches('\n').count(), column: 1 + last_line.chars().count() }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, column {}", self.line, self.column)
    }
}

/// Why the bytes of a file do not match its encoding, whose name is the first field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The bytes at this position are not a character.
    #[error("it is not valid {0} at {1}")]
    Invalid(&'static str, Position),
    /// An editor has converted the file to UTF-8, and left the declaration as it was.
    #[error("it declares the encoding {0}, but contains UTF-8 at {1}")]
    Misdeclared(&'static str, Position),
}

/// The result of [`decode`].
#[derive(Debug)]
pub struct Decoded {
    /// The whole file without its byte order mark. Invalid bytes have become U+FFFD.
    pub text: String,
    /// The encoding that a byte order mark or a declaration has determined.
    pub encoding: Option<&'static Encoding>,
    /// The first place at which `text` differs from what its author wrote.
    pub error: Option<Error>,
}

/// Decodes a file, or its first bytes.
pub fn decode(bytes: &[u8]) -> Decoded {
    let encoding = Encoding::for_bom(bytes).map(|(marked, _)| marked).or_else(|| declared_encoding(bytes));
    let (text, used, is_invalid) = encoding.unwrap_or(UTF_8).decode(bytes);
    let error = match (first_utf8_character(bytes, used), text.split_once(char::REPLACEMENT_CHARACTER)) {
        (Some(position), _) => Some(Error::Misdeclared(used.name(), position)),
        (None, Some((valid, _))) if is_invalid => Some(Error::Invalid(used.name(), Position::after(valid))),
        _ => None,
    };
    Decoded { text: text.into_owned(), encoding, error }
}

/// Removes the NUL bytes with which VMware and oVirt pad a file, and the Ctrl-Z with which DOS editors end one.
pub(crate) fn without_padding(text: &str) -> &str {
    text.trim_end_matches(['\0', '\x1a'])
}

/// Whether this line of a VMDK descriptor or a `.vmx` file declares its encoding.
pub fn is_declaration(line: &[u8]) -> bool {
    let key = line.split(|byte| *byte == b'=').next().unwrap_or_default().trim_ascii();
    key.eq_ignore_ascii_case(b"encoding") || key.eq_ignore_ascii_case(b".encoding")
}

fn declared_encoding(bytes: &[u8]) -> Option<&'static Encoding> {
    let start = String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_DECLARATION_OFFSET)]);
    let value = match start.strip_prefix("<?xml") {
        Some(rest) => rest.split_once("?>")?.0.split_once("encoding")?.1,
        None => start.split(['\n', '\r']).find(|line| is_declaration(line.as_bytes()))?.split_once('=')?.1,
    };
    let label = value.split(['=', '"', '\'', ' ', '\t']).find(|word| !word.is_empty())?;
    // A declaration that is readable as ASCII is not in UTF-16, although .NET labels its XML so.
    Encoding::for_label(label.as_bytes()).filter(|encoding| encoding.is_ascii_compatible())
}

/// Finds the evidence that a file is in UTF-8 instead of the legacy `encoding`, which would decode it to other characters without an error.
fn first_utf8_character(bytes: &[u8], encoding: &'static Encoding) -> Option<Position> {
    if encoding == UTF_8 {
        return None;
    }
    let text = std::str::from_utf8(bytes).ok()?;
    // Many characters of a double-byte encoding such as GBK are also valid as two bytes of UTF-8.
    let min_bytes = if encoding.is_single_byte() { 2 } else { 3 };
    text.split_once(|character: char| character.len_utf8() >= min_bytes).map(|(start, _)| Position::after(start))
}

#[cfg(test)]
mod tests {
    use super::*;
    use encoding_rs::{GBK, SHIFT_JIS, WINDOWS_1252};

    #[test]
    fn the_declared_encoding_is_used() {
        // In GBK, 系统 is also valid UTF-8.
        for (encoding, name) in [(UTF_8, "Büro"), (WINDOWS_1252, "Büro"), (GBK, "系统"), (SHIFT_JIS, "表示")] {
            for declaration in ["<?xml version='1.0' encoding='X'?>", "# encoding\r\nencoding=\"X\"\r\n", "a = 1\n.encoding = \"X\"\n"] {
                let text = declaration.replace('X', encoding.name()) + name;
                let decoded = decode(&encoding.encode(&text).0);
                assert_eq!((decoded.text, decoded.encoding, decoded.error), (text, Some(encoding), None));
            }
        }
    }

    #[test]
    fn a_byte_order_mark_overrides_the_declaration() {
        let text = "encoding=\"GBK\"\r\nBüro";
        let marked = format!("\u{feff}{text}");
        let utf16 = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect::<Vec<u8>>();
        for bytes in [marked.as_bytes(), &utf16(u16::to_le_bytes), &utf16(u16::to_be_bytes)] {
            let decoded = decode(bytes);
            assert_eq!((&*decoded.text, decoded.error), (text, None));
        }
    }

    #[test]
    fn a_wrong_declaration_is_reported_with_its_place() {
        for (bytes, wanted) in [
            (&b"encoding=\"UTF-8\"\n\xc3\xa4B\xfcro"[..], "it is not valid UTF-8 at line 2, column 3"),
            (b"<?xml version='1.0'?><a encoding='latin1' b='\xfc'/>", "it is not valid UTF-8 at line 1, column 46"),
            ("encoding=\"latin1\"\r\nBüro".as_bytes(), "it declares the encoding windows-1252, but contains UTF-8 at line 2, column 2"),
            ("encoding=\"GBK\"\n系统".as_bytes(), "it declares the encoding GBK, but contains UTF-8 at line 2, column 1"),
        ] {
            assert_eq!(decode(bytes).error.expect(wanted).to_string(), wanted);
        }
    }
}
