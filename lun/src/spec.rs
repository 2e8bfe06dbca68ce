//! Parses and prints LUN strings, the names of shared disks.
//!
//! ```text
//! /path/to/file-or-block-device
//! nbd://HOST[:PORT]/EXPORT
//! nbd+unix:///EXPORT?socket=PATH
//! ```
//! Parsing opens no file and no connection. Printing a [`LunSpec`] and parsing the text gives the same `LunSpec`. Text without a scheme is
//! a path. An unknown scheme is an error.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use crate::LunError;

/// The registered port of NBD.
const NBD_PORT: u16 = 10809;
/// Maximum bytes of an export name in the NBD protocol.
const EXPORT_MAX: usize = 4096;

/// A parsed LUN string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LunSpec {
    /// A file or block device on this machine.
    Path(PathBuf),
    /// An NBD export over TCP.
    Nbd {
        /// Host name or address; IPv6 without brackets.
        host: String,
        /// The TCP port; 10809 if the string has none.
        port: u16,
        /// Export name, may be empty.
        export: String,
    },
    /// An NBD export over a Unix socket.
    NbdUnix {
        /// Path of the server's socket.
        socket: PathBuf,
        /// Export name, may be empty.
        export: String,
    },
}

fn bad(text: &str, why: &str) -> LunError {
    LunError::Usage(format!("'{text}' is not a LUN: {why}; give a path, nbd://HOST[:PORT]/EXPORT or nbd+unix:///EXPORT?socket=PATH"))
}

impl FromStr for LunSpec {
    type Err = LunError;

    fn from_str(text: &str) -> Result<Self, LunError> {
        if text.is_empty() {
            return Err(bad(text, "it is empty"));
        }
        if text.contains('\0') {
            return Err(bad(text, "it contains a NUL byte"));
        }
        let Some((scheme, rest)) = text.split_once("://") else {
            return Ok(Self::Path(PathBuf::from(text)));
        };
        match scheme {
            "nbd" => parse_nbd(text, rest),
            "nbd+unix" => parse_nbd_unix(text, rest),
            // print only what follows '@': the part before it may be a password
            "iscsi" => Err(LunError::Usage(format!(
                "'iscsi://{}' is not a LUN; log in with iscsiadm, and give the block device (/dev/disk/by-id/...)",
                rest.rsplit('@').next().unwrap_or_default()
            ))),
            _ if scheme.contains('/') => Ok(Self::Path(PathBuf::from(text))),
            _ => Err(bad(text, "unknown scheme")),
        }
    }
}

fn parse_nbd(text: &str, rest: &str) -> Result<LunSpec, LunError> {
    let (authority, export) = rest.split_once('/').unwrap_or((rest, ""));
    if export.contains('?') {
        return Err(bad(text, "nbd:// takes no '?' part (write %3F in a name)"));
    }
    let (host, port) = host_port(text, authority, NBD_PORT)?;
    Ok(LunSpec::Nbd { host, port, export: export_name(text, export)? })
}

fn parse_nbd_unix(text: &str, rest: &str) -> Result<LunSpec, LunError> {
    let Some(path) = rest.strip_prefix('/') else {
        return Err(bad(text, "nbd+unix has no host, write three slashes"));
    };
    let Some((export, query)) = path.split_once('?') else {
        return Err(bad(text, "?socket=PATH is missing"));
    };
    let mut socket = None;
    for pair in query.split('&') {
        match pair.split_once('=') {
            Some(("socket", value)) if !value.is_empty() && socket.is_none() => socket = Some(decode(text, value)?),
            _ => return Err(bad(text, "only one parameter, ?socket=PATH, is allowed")),
        }
    }
    let socket = socket.ok_or_else(|| bad(text, "?socket=PATH is missing"))?;
    Ok(LunSpec::NbdUnix { socket: PathBuf::from(socket), export: export_name(text, export)? })
}

fn host_port(text: &str, authority: &str, default: u16) -> Result<(String, u16), LunError> {
    let (host, port) = if let Some(inner) = authority.strip_prefix('[') {
        let (host, after) = inner.split_once(']').ok_or_else(|| bad(text, "']' is missing"))?;
        match after.strip_prefix(':') {
            Some(port) => (host, Some(port)),
            None if after.is_empty() => (host, None),
            None => return Err(bad(text, "after ']' only :PORT may follow")),
        }
    } else {
        match authority.split_once(':') {
            Some((_, port)) if port.contains(':') => return Err(bad(text, "an IPv6 address needs brackets")),
            Some((host, port)) => (host, Some(port)),
            None => (authority, None),
        }
    };
    if host.is_empty() {
        return Err(bad(text, "the host is missing"));
    }
    let port = match port {
        None => default,
        Some(port) => match port.parse() {
            Ok(0) | Err(_) => return Err(bad(text, "the port is not a number from 1 to 65535")),
            Ok(port) => port,
        },
    };
    Ok((host.to_owned(), port))
}

fn export_name(text: &str, raw: &str) -> Result<String, LunError> {
    let name = decode(text, raw)?;
    if name.len() > EXPORT_MAX {
        return Err(bad("nbd", "the export name is longer than 4096 bytes"));
    }
    Ok(name)
}

fn decode(text: &str, raw: &str) -> Result<String, LunError> {
    // The decoder would keep such a '%' as it is.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !raw.split('%').skip(1).all(is_escape) {
        return Err(bad(text, "'%' needs two hex digits"));
    }
    match percent_decode_str(raw).decode_utf8() {
        Ok(name) if !name.contains('\0') => Ok(name.into_owned()),
        _ => Err(bad(text, "a name is not valid UTF-8, or contains a NUL byte")),
    }
}

fn encode(name: &str) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~')
        .remove(b'/')
        .remove(b'@')
        .remove(b':')
        .remove(b'+')
        .remove(b',');
    utf8_percent_encode(name, ENCODED).to_string()
}

fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

impl fmt::Display for LunSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Nbd { host, port: NBD_PORT, export } => write!(f, "nbd://{}/{}", bracketed(host), encode(export)),
            Self::Nbd { host, port, export } => write!(f, "nbd://{}:{port}/{}", bracketed(host), encode(export)),
            Self::NbdUnix { socket, export } => {
                write!(f, "nbd+unix:///{}?socket={}", encode(export), encode(&socket.to_string_lossy()))
            }
        }
    }
}

/// Adds what to do, if the error says that the path of a LUN does not exist.
pub fn explain_missing_path(error: std::io::Error) -> std::io::Error {
    if error.kind() != std::io::ErrorKind::NotFound {
        return error;
    }
    let advice = "check the name with 'lsblk' or 'multipath -ll', and that this host is logged in to the array";
    std::io::Error::new(error.kind(), format!("{error}; {advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_and_print(text: &str) -> LunSpec {
        let spec: LunSpec = text.parse().unwrap();
        let again: LunSpec = spec.to_string().parse().unwrap();
        assert_eq!(spec, again, "{text}");
        spec
    }

    #[test]
    fn all_documented_forms() {
        assert_eq!(parse_and_print("/dev/sdb"), LunSpec::Path("/dev/sdb".into()));
        assert_eq!(parse_and_print("disk.img"), LunSpec::Path("disk.img".into()));
        assert_eq!(parse_and_print("./odd://name"), LunSpec::Path("./odd://name".into()));
        assert_eq!(parse_and_print("nbd://store/vms"), LunSpec::Nbd { host: "store".into(), port: 10809, export: "vms".into() });
        assert_eq!(parse_and_print("nbd://store"), LunSpec::Nbd { host: "store".into(), port: 10809, export: String::new() });
        assert_eq!(parse_and_print("nbd://[::1]:99/a%20b%3f"), LunSpec::Nbd { host: "::1".into(), port: 99, export: "a b?".into() });
        assert_eq!(
            parse_and_print("nbd+unix:///vms?socket=/run/a b.sock"),
            LunSpec::NbdUnix { socket: "/run/a b.sock".into(), export: "vms".into() }
        );
    }

    #[test]
    fn a_password_is_never_shown() {
        let error = "iscsi://joe%secret@h/iqn/0".parse::<LunSpec>().unwrap_err().to_string();
        assert!(error.contains("'iscsi://h/iqn/0'") && error.contains("iscsiadm") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn malformed_strings_are_usage_errors() {
        for text in [
            "",
            "http://x/y",
            "nbd://",
            "nbd:///vms",
            "nbd://h:0/x",
            "nbd://h:70000/x",
            "nbd://::1/x",
            "nbd://[::1/x",
            "nbd://h/a%2",
            "nbd://h/a%zz",
            "nbd://h/a%ff",
            "nbd://h/a%00",
            "nbd://h/x?y=1",
            "nbd+unix:///x",
            "nbd+unix://h/x?socket=/a",
            "nbd+unix:///x?socket=",
            "nbd+unix:///x?socket=/a&socket=/b",
            "iscsi://h/iqn/1",
        ] {
            let error = text.parse::<LunSpec>().expect_err(text);
            assert!(matches!(error, LunError::Usage(_)), "{text}: {error}");
        }
    }
}
