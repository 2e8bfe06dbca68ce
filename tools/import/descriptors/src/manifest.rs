//! Reads the manifest (`.mf`) of an OVF package, which has a line such as `SHA256(web-disk1.vmdk)= 9f86...` for each file.
//!
//! Invariant: no line is skipped unless it is empty or a comment, because a skipped line would leave a file unverified.

use crate::text;

/// The largest manifest. It has room for the chunks of the largest disk that VMware supports.
pub const MAX_BYTES: u64 = 8 << 20;

/// Why a manifest cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The manifest exceeds [`MAX_BYTES`].
    #[error("it is larger than the limit of {} MiB", MAX_BYTES >> 20)]
    TooLarge,
    /// The bytes do not match the encoding.
    #[error(transparent)]
    Encoding(#[from] text::Error),
    /// The line with this number is damaged, or uses another algorithm.
    #[error("line {0} is not a SHA1, SHA256 or SHA512 checksum")]
    Line(usize),
    /// The manifest has no checksum at all.
    #[error("it contains no checksums")]
    Empty,
}

/// A hash function that the OVF standard or VMware uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Algorithm {
    /// OVF 1.
    Sha1,
    /// OVF 2, and vSphere 6.5 and later.
    Sha256,
    /// An option of ovftool.
    Sha512,
}

impl Algorithm {
    /// The name in a manifest.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha1 => "SHA1",
            Self::Sha256 => "SHA256",
            Self::Sha512 => "SHA512",
        }
    }
}

/// One line of a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checksum {
    /// The name of the file, as written.
    pub file: String,
    /// The hash function.
    pub algorithm: Algorithm,
    /// The digest, in lowercase hexadecimal digits.
    pub digest: String,
}

/// Parses a manifest.
///
/// # Errors
/// The manifest is damaged or too large.
pub fn parse(bytes: &[u8]) -> Result<Vec<Checksum>, Error> {
    if bytes.len() as u64 > MAX_BYTES {
        return Err(Error::TooLarge);
    }
    let decoded = text::decode(bytes);
    if let Some(error) = decoded.error {
        return Err(error.into());
    }
    let text = text::without_padding(&decoded.text).replace("\r\n", "\n");
    let lines = text.split(['\n', '\r']).map(str::trim).enumerate().filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let checksums = lines.map(|(index, line)| parse_line(line).ok_or(Error::Line(index + 1))).collect::<Result<Vec<_>, _>>()?;
    if checksums.is_empty() { Err(Error::Empty) } else { Ok(checksums) }
}

/// Also accepts the output of `sha256sum` and `openssl dgst`, with which people regenerate a manifest after they have edited the descriptor.
fn parse_line(line: &str) -> Option<Checksum> {
    let is_hex = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let (label, file, digest) = match line.split_once(' ') {
        Some((digest, file)) if is_hex(digest) => (None, file.trim_prefix([' ', '*']), digest),
        _ => {
            let (label, rest) = line.split_once('(')?;
            let (file, digest) = rest.rsplit_once('=')?;
            (Some(label), file.trim_end().strip_suffix(')')?, digest.trim())
        }
    };
    let algorithm = match digest.len() {
        40 => Algorithm::Sha1,
        64 => Algorithm::Sha256,
        128 => Algorithm::Sha512,
        _ => return None,
    };
    // OpenSSL 3 writes SHA2-256.
    let is_labeled =
        label.is_none_or(|label| label.trim().to_ascii_uppercase().replace("SHA2-", "SHA").replace('-', "") == algorithm.name());
    let is_valid = is_labeled && is_hex(digest) && !file.is_empty() && !file.contains('\0');
    is_valid.then(|| Checksum { file: file.into(), algorithm, digest: digest.to_ascii_lowercase() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_of_all_tools_are_read() {
        let digest = "ab".repeat(32);
        let wanted = vec![Checksum { file: "a (1)=.vmdk".into(), algorithm: Algorithm::Sha256, digest: digest.clone() }];
        for text in [
            format!("SHA256(a (1)=.vmdk)= {digest}\n"),
            format!("\u{feff}SHA256 (a (1)=.vmdk) = {}\r\n\r\n", digest.to_uppercase()),
            format!("# by hand\rSHA2-256(a (1)=.vmdk)={digest}\0\0"),
            format!("{digest}  a (1)=.vmdk"),
        ] {
            assert_eq!(parse(text.as_bytes()).as_ref(), Ok(&wanted), "{text}");
            let marked = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
            assert_eq!(parse(&marked.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).as_ref(), Ok(&wanted), "{text}");
        }
    }

    #[test]
    fn no_line_is_skipped() {
        let good = format!("SHA1(a)= {}\r\n", "0".repeat(40));
        for bad in [format!("SHA1(b)= {}", "0".repeat(39)), format!("SHA3-256(b)= {}", "0".repeat(64)), format!("\0\0{good}")] {
            assert_eq!(parse(format!("{good}{bad}").as_bytes()), Err(Error::Line(2)), "{bad}");
        }
        assert_eq!(parse(b"SHA1(B\xfcro)").expect_err("no UTF-8").to_string(), "it is not valid UTF-8 at line 1, column 7");
        assert_eq!(parse(&[0; 512]), Err(Error::Empty));
    }
}
