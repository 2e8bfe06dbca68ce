//! The note of a retained image: where the image was, and when and by which host it was deleted.
//!
//! The note is a record in the image's attribute block ([`crate::xattr`]). Its name is in no namespace that applications may use, so they
//! can neither read nor forge it.
//!
//! Invariant: a note only describes. An image without a readable note is still retained, and can be restored under a new name.

use crate::dir::name_ok;

/// The name of the attribute record that holds a [`Note`].
pub const NOTE: &[u8] = b"luna.deleted";

/// How an image lost its name or its content. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Cause {
    /// Its last name was removed.
    Deleted = 1,
    /// Another file was renamed over its last name.
    Replaced = 2,
    /// It was truncated to zero bytes.
    Truncated = 3,
}

impl Cause {
    /// The cause with this number, or `None`.
    pub fn from_u8(number: u8) -> Option<Self> {
        [Self::Deleted, Self::Replaced, Self::Truncated].into_iter().find(|cause| *cause as u8 == number)
    }

    /// The verb for messages, which is also the value in JSON output.
    pub fn verb(self) -> &'static str {
        match self {
            Self::Deleted => "deleted",
            Self::Replaced => "replaced",
            Self::Truncated => "truncated",
        }
    }
}

/// A directory above a retained image, with what is needed to recreate it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ancestor {
    /// Its name in its parent.
    pub name: Vec<u8>,
    /// Its permission bits.
    pub mode: u32,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
}

/// What is recorded about a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// When it happened, in nanoseconds since 1970.
    pub time_ns: i64,
    /// What happened.
    pub cause: Cause,
    /// The name of the host that did it.
    pub host: String,
    /// The last name of the image; empty if it is unknown.
    pub name: Vec<u8>,
    /// The directories from below the root down to the image. `None` if they are unknown, or did not fit into the attribute block.
    pub ancestors: Option<Vec<Ancestor>>,
}

impl Note {
    /// The path below the root of the volume. An unknown part is shown as `...`.
    pub fn path(&self) -> Vec<u8> {
        let mut parts: Vec<&[u8]> = match &self.ancestors {
            Some(ancestors) => ancestors.iter().map(|ancestor| ancestor.name.as_slice()).collect(),
            None => vec![b"..."],
        };
        parts.extend(Some(self.name.as_slice()).filter(|name| !name.is_empty()));
        parts.join(&b'/')
    }

    /// The value of the attribute record.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.time_ns.to_le_bytes().to_vec();
        bytes.extend([self.cause as u8, u8::from(self.ancestors.is_some())]);
        push_text(&mut bytes, self.host.as_bytes());
        push_text(&mut bytes, &self.name);
        for ancestor in self.ancestors.iter().flatten() {
            bytes.extend([ancestor.mode, ancestor.uid, ancestor.gid].map(u32::to_le_bytes).as_flattened());
            push_text(&mut bytes, &ancestor.name);
        }
        bytes
    }

    /// Parses the value of the attribute record. `None` if it is malformed, or if its path could lead anywhere but downwards.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let time_ns = i64::from_le_bytes(take(&mut bytes)?);
        let [cause, has_ancestors] = take(&mut bytes)?;
        let host = String::from_utf8_lossy(take_text(&mut bytes)?).into_owned();
        let name = take_text(&mut bytes).filter(|name| name_ok(name) || name.is_empty() && has_ancestors == 0)?.to_vec();
        let mut ancestors = Vec::new();
        while !bytes.is_empty() {
            let mode = u32::from_le_bytes(take(&mut bytes)?);
            let uid = u32::from_le_bytes(take(&mut bytes)?);
            let gid = u32::from_le_bytes(take(&mut bytes)?);
            let name = take_text(&mut bytes).filter(|name| name_ok(name))?.to_vec();
            ancestors.push(Ancestor { name, mode, uid, gid });
        }
        Some(Self { time_ns, cause: Cause::from_u8(cause)?, host, name, ancestors: (has_ancestors != 0).then_some(ancestors) })
    }
}

/// A file name as one line of text that is safe to print on a terminal.
pub fn printable(path: &[u8]) -> String {
    let mut text = String::new();
    for chunk in path.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character.is_control() {
                text.extend(character.escape_default());
            } else {
                text.push(character);
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Appends a length byte and up to 255 bytes.
fn push_text(bytes: &mut Vec<u8>, text: &[u8]) {
    let len = u8::try_from(text.len()).unwrap_or(u8::MAX);
    bytes.push(len);
    bytes.extend(&text[..usize::from(len)]);
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

fn take_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let [len] = take(bytes)?;
    let (text, rest) = bytes.split_at_checked(usize::from(len))?;
    *bytes = rest;
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(directory: &[u8]) -> Note {
        let ancestors = Some(vec![Ancestor { name: directory.to_vec(), mode: 0o2750, uid: 7, gid: 8 }]);
        Note { time_ns: 5, cause: Cause::Replaced, host: "kvm1".into(), name: b"\xff\n.raw".to_vec(), ancestors }
    }

    #[test]
    fn a_note_survives_encoding() {
        let complete = note(b"vms");
        assert_eq!(Note::decode(&complete.encode()).as_ref(), Some(&complete));
        assert_eq!(complete.path(), b"vms/\xff\n.raw");
        let partial = Note { ancestors: None, ..complete };
        assert_eq!(Note::decode(&partial.encode()).as_ref(), Some(&partial));
        assert_eq!(partial.path(), b".../\xff\n.raw");
    }

    #[test]
    fn a_malformed_note_is_rejected() {
        for directory in [&b".."[..], b"a/b", b""] {
            assert_eq!(Note::decode(&note(directory).encode()), None);
        }
        let bytes = note(b"vms").encode();
        assert_eq!(Note::decode(&bytes[..bytes.len() - 1]), None);
        assert_eq!(Note::decode(&[]), None);
    }

    #[test]
    fn any_name_becomes_one_printable_line() {
        assert_eq!(printable(b"vms/\xc3\xa4 \n\x1b\xff.raw"), "vms/ä \\n\\u{1b}\\xff.raw");
    }
}
