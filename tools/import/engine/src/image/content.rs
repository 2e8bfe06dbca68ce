//! Recognizes files that are not disk images by their first bytes, so that none of them is imported as a raw disk.

use super::source::{extension, vmdk_part};
use luna_descriptors::{ovf, text, vmdk};

/// This much of a file is enough to recognize it, even after a long comment.
pub(super) const HEAD_BYTES: usize = 16 << 10;
const GZIP: &[u8] = b"\x1f\x8b\x08";

/// The first bytes of compressed files, and the commands that unpack them.
const COMPRESSION: &[(&[u8], &str)] = &[
    (GZIP, "gunzip"),
    (b"\xfd7zXZ\0", "unxz"),
    (b"\x28\xb5\x2f\xfd", "unzstd"),
    (b"\x50\x2a\x4d\x18", "unzstd"),
    (b"BZh", "bunzip2"),
    (b"\x04\x22\x4d\x18", "unlz4"),
    (b"\x89LZO", "'lzop -d'"),
    (b"LZIP", "'lzip -d'"),
    (b"\x5d\0\0", "unlzma"),
    (b"\x1f\x9d\x90", "uncompress"),
    (b"PK\x03\x04", "unzip"),
    (b"PK\x07\x08", "'7z x'"),
    (b"7z\xbc\xaf\x27\x1c", "'7z x'"),
    (b"Rar!", "'unrar x'"),
];

/// The first bytes of other files that are mistaken for disk images.
const OTHER_FORMATS: &[(&[u8], &str)] = &[
    (b"VMA\0", "it is a backup of Proxmox VE; restore it with qmrestore"),
    (b"MSWIM\0", "it is a Windows image (WIM), which holds files; apply it to the disk of a VM with DISM or Windows Setup"),
    (b"partclone-image", "it is a partition saved by Clonezilla or Partclone; boot Clonezilla in a new VM, and restore it there"),
    (b"EVF\t\r\n", "it is an EWF (E01) file; convert it with 'ewfexport -f raw', and import the result"),
    (b"\x3a\xff\x26\xed", "it is an Android sparse image; convert it with simg2img, and import the result"),
    (b"rbd image v", "it is an RBD export in format 2; export the image again with 'rbd export --export-format 1'"),
    (b"\0\x05\x16\x07", "it holds the attributes that macOS keeps for another file; import the file whose name lacks the leading '._'"),
    (b"version https://git-lfs", "it is a Git LFS pointer; fetch the image with 'git lfs pull'"),
];

/// Files that are known by their extensions, because their formats are text or undocumented.
const OTHER_EXTENSIONS: &[(&[&str], &str)] = &[
    (&["vmx", "vmtx", "vmxf", "vmsd"], "it holds settings of a VMware VM; import the .vmdk files of that VM"),
    (&["vbox", "vbox-prev"], "it holds the settings of a VirtualBox VM; import the .vdi or .vmdk files of that VM"),
    (&["vmcx", "vmgs", "vmrs"], "it holds settings or state of a Hyper-V VM; import the .vhdx files in 'Virtual Hard Disks'"),
    (&["vmem", "vmsn", "vmss", "vswp"], "it holds the memory or state of a VMware VM; shut the VM down, and import its .vmdk files"),
    (&["mf", "cert"], "it holds the checksums or the signature of an export; import the .ovf file"),
    (&["vbk", "vib", "vrb", "vbm"], "it is a Veeam backup; export its disks as VMDK or VHDX with Veeam, and import those"),
    (&["tib", "tibx", "mrimg"], "it is an Acronis or Macrium backup; restore it to a virtual disk with that product"),
    (&["fidx", "didx"], "it is an index of Proxmox Backup Server; restore the backup with qmrestore or proxmox-backup-client"),
];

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
    let text = text::decode(content).text.into_bytes();
    let padding = text.iter().rev().take_while(|byte| **byte == 0).count();
    (vmdk::is_descriptor(content) || ovf::is_descriptor(content)) && padding < HEAD_BYTES && !text[..text.len() - padding].contains(&0)
}

/// If these are the first bytes of something other than a disk image, says what it is and what to do.
pub(super) fn other_than_image(head: &[u8]) -> Option<String> {
    let find = |table: &[(&[u8], &'static str)]| table.iter().find(|(magic, _)| head.starts_with(magic)).map(|(_, text)| *text);
    if ovf::is_descriptor(head) {
        Some("it is an OVF descriptor; give it the extension .ovf, and import it from the directory that contains its disks".into())
    } else if let Some(command) = find(COMPRESSION) {
        Some(format!("it is compressed; unpack it first with {command}"))
    } else if is_tar(head) {
        Some("it is a tar archive; unpack it first".into())
    } else {
        find(OTHER_FORMATS).map(Into::into)
    }
}

/// Like [`other_than_image`], by the lowercase name of a file.
pub(super) fn other_by_name(name: &str) -> Option<&'static str> {
    OTHER_EXTENSIONS.iter().find(|(extensions, _)| extensions.contains(&extension(name))).map(|(_, text)| *text)
}

pub(super) fn is_text(head: &[u8]) -> bool {
    !head.is_empty() && text::decode(head).text.bytes().all(|byte| !byte.is_ascii_control() || byte.is_ascii_whitespace())
}
