//! Recognizes files that are not disk images by their first bytes, so that none of them is imported as a raw disk.

use super::source::{extension, vmdk_part};
use luna_descriptors::{ovf, vmdk};

/// This much of a file is enough to recognize it, even after a long comment.
pub(super) const HEAD_BYTES: usize = 16 << 10;
const GZIP: &[u8] = b"\x1f\x8b\x08";
/// The magic numbers of xz, Zstandard, bzip2, LZ4, lzop, ZIP, 7-Zip and RAR.
const OTHER_COMPRESSION: [&[u8]; 8] =
    [b"\xfd7zXZ\0", b"\x28\xb5\x2f\xfd", b"BZh", b"\x04\x22\x4d\x18", b"\x89LZO", b"PK\x03\x04", b"7z\xbc\xaf\x27\x1c", b"Rar!"];

pub(super) fn is_gzip(head: &[u8]) -> bool {
    head.starts_with(GZIP)
}

pub(super) fn is_tar(head: &[u8]) -> bool {
    head.get(257..).is_some_and(|rest| rest.starts_with(b"ustar"))
}

/// Whether `head` is the start of a tar archive whose first file is an OVF descriptor.
pub(super) fn is_ova(head: &[u8]) -> bool {
    let mut archive = tar::Archive::new(head);
    let first = archive.entries().into_iter().flatten().map_while(Result::ok).find(|entry| entry.header().entry_type().is_file());
    first.is_some_and(|entry| entry.path_bytes().to_ascii_lowercase().ends_with(b".ovf"))
}

/// Whether the first sector is a partition table or a boot sector.
pub(super) fn has_boot_signature(head: &[u8]) -> bool {
    head.get(510..512) == Some(b"\x55\xaa")
}

/// Whether `extension` is the number of a chunk, as in `web.vmdk.000000001`.
pub(super) fn is_chunk_number(extension: &[u8]) -> bool {
    extension.len() == 9 && extension.starts_with(b"000") && extension.iter().all(u8::is_ascii_digit)
}

/// Whether a lowercase file name denotes a raw image, whose first bytes are under the control of its guest.
pub(super) fn name_implies_raw(name: &str) -> bool {
    matches!(extension(name), "raw" | "img") || vmdk_part(name) == Some("flat")
}

/// Whether `content`, a whole file, is a VMDK or OVF descriptor and nothing else.
pub(super) fn is_whole_descriptor(content: &[u8]) -> bool {
    let text = vmdk::without_utf16(content);
    let padding = text.iter().rev().take_while(|byte| **byte == 0).count();
    (vmdk::is_descriptor(content) || ovf::is_descriptor(content)) && padding < HEAD_BYTES && !text[..text.len() - padding].contains(&0)
}

/// Says what a file is and what to do with it, if it is recognized as something other than a disk image.
pub(super) fn other_than_image(head: &[u8]) -> Option<&'static str> {
    if ovf::is_descriptor(head) {
        Some("it is an OVF descriptor; give it the extension .ovf, and import it from the directory that contains its disks")
    } else if is_gzip(head) || OTHER_COMPRESSION.iter().any(|magic| head.starts_with(magic)) {
        Some("it is compressed; unpack it first")
    } else if is_tar(head) {
        Some("it is a tar archive; unpack it first")
    } else if head.starts_with(b"VMA\0") {
        Some("it is a backup of Proxmox VE; restore it with qmrestore")
    } else {
        None
    }
}
