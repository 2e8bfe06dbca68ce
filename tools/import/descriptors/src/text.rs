//! Decodes text files in the forms in which editors and shells save them.

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE, WINDOWS_1252};
use std::borrow::Cow;

/// Converts UTF-16 to UTF-8 and removes a byte order mark. Text in any other encoding is returned unchanged.
pub(crate) fn without_utf16(bytes: &[u8]) -> Cow<'_, [u8]> {
    let encoding = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => return Cow::Borrowed(rest),
        [0xff, 0xfe, ..] | [1..0x80, 0, 1..0x80, 0, ..] => UTF_16LE,
        [0xfe, 0xff, ..] | [0, 1..0x80, 0, 1..0x80, ..] => UTF_16BE,
        _ => return Cow::Borrowed(bytes),
    };
    Cow::Owned(encoding.decode_with_bom_removal(bytes).0.into_owned().into_bytes())
}

/// Decodes a whole file, without the NUL bytes that some tools pad it with. Editors change the encoding without updating its declaration,
/// so the declaration counts only if the text is not valid UTF-8.
pub(crate) fn decode(bytes: &[u8]) -> String {
    let bytes = without_utf16(bytes);
    let text = match std::str::from_utf8(&bytes) {
        Ok(text) => Cow::Borrowed(text),
        Err(_) => declared_encoding(&bytes).unwrap_or(WINDOWS_1252).decode_without_bom_handling(&bytes).0,
    };
    // DOS editors end a file with Ctrl-Z.
    text.trim_end_matches(['\0', '\x1a']).to_owned()
}

/// The legacy encoding that an XML declaration or a VMDK descriptor names.
fn declared_encoding(bytes: &[u8]) -> Option<&'static Encoding> {
    let start = String::from_utf8_lossy(&bytes[..bytes.len().min(512)]);
    let (_, rest) = start.split_once("encoding")?;
    let encoding = Encoding::for_label(rest.split(['"', '\'']).nth(1)?.as_bytes())?;
    (encoding.is_ascii_compatible() && encoding != encoding_rs::UTF_8).then_some(encoding)
}
