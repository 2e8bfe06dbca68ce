//! The files that an image references (extents, an external data file, a backing file), and newer files that are based on it.
//!
//! An image may be untrusted, and a guest can write the header of another format to its raw disk. Such a header could reference any file on
//! this host and leak its data into the new image. A referenced file is therefore read only if `--allow` permits it, or if it is in the
//! directory of an image whose format is implied by its name or given with `--format`.

use super::{
    super::vmdk::{descriptor_of_flat, may_be_descriptor},
    file_names,
    source::Source,
};
use anyhow::{Result, bail, ensure};
use luna_client::images::{Format, references_in, vmdk_names};
use luna_descriptors::vmdk;
use serde_json::{Value, json};
use std::{
    ffi::OsStr,
    fs::File,
    os::unix::{ffi::OsStrExt, fs::FileExt},
    path::{Component, Path, PathBuf},
};

/// The `parentCID` of a VMDK without a parent.
const NO_PARENT: u64 = 0xffff_ffff;
/// At most this many files per directory are checked for being a newer snapshot delta.
const MAX_FILES: usize = 4096;
/// A VMDK's descriptor and a qcow2 image's backing file name lie within this many bytes of the start.
const HEAD_BYTES: usize = 16 << 10;

/// The backing file of an image.
pub(super) struct Parent {
    pub(super) file: String,
    pub(super) format: Option<String>,
}

/// The file names of the extents in `info`, the output of `qemu-img info`. An extent without a format is in the image itself.
pub(super) fn extents(info: &Value) -> impl Iterator<Item = &str> {
    let all = info["format-specific"]["data"]["extents"].as_array().into_iter().flatten();
    all.filter(|extent| extent["format"].as_str().is_some_and(|format| !format.is_empty())).filter_map(|extent| extent["filename"].as_str())
}

/// Fails if the image references a file that is not permitted. `info` is the output of `qemu-img info`. `is_expected` means that the file
/// name or `--format` implies the detected format.
pub(super) fn require_allowed(source: &Source, is_expected: bool, info: &Value) -> Result<()> {
    let name = &source.name;
    let data = &info["format-specific"]["data"];
    let sibling: Vec<&str> = extents(info).chain(parent_of(info).as_str()).collect();
    // External data files are rare and no other message mentions them, so they always require `--allow`.
    let data_file = data["data-file"].as_str();
    if source.is_untrusted && (data_file.is_some() || !sibling.is_empty()) {
        let others = sibling.into_iter().chain(data_file).collect::<Vec<_>>().join(", ");
        bail!("{name} keeps its data in other files ({others}); copy them all into one directory, and import the file from there");
    }
    for (other, may_be_beside) in sibling.into_iter().map(|file| (file, is_expected)).chain(data_file.map(|file| (file, false))) {
        // qemu-img replaces such bytes in its output, so the file that it would open is unknown.
        ensure!(
            !other.contains(char::REPLACEMENT_CHARACTER) || Path::new(other).exists() || source.file.with_file_name(other).exists(),
            "{name} references {other:?}, whose name is not UTF-8; merge the image into one file with 'qemu-img convert', and import that"
        );
        if source.allows(other, may_be_beside) {
            continue;
        }
        let format = info["format"].as_str().unwrap_or_default();
        if !is_expected {
            require_no_descriptor(name, &source.head(HEAD_BYTES)?)?;
        }
        ensure!(
            is_expected,
            "{name} begins like a {format} image that references {other:?}. If it is a raw image and a guest wrote this header, \
             use --format raw; otherwise use --format {format}"
        );
        bail!("{name} references {other:?}. If that file belongs to the image, pass it or its directory to --allow");
    }
    Ok(())
}

/// Fails if `head`, the start of a file whose name does not suggest a VMDK, is a descriptor. Raw is never suggested for such a file, because
/// the result would be an image of the text.
pub(super) fn require_no_descriptor(name: &str, head: &[u8]) -> Result<()> {
    ensure!(
        !vmdk::is_descriptor(head),
        "{name} begins like a VMDK descriptor, but is not named like one. If it is a descriptor that you trust, use --format vmdk; \
         otherwise see 'Referenced files' in import.md"
    );
    Ok(())
}

impl Source {
    /// Whether the image may reference the file `other`.
    fn allows(&self, other: &str, may_be_beside: bool) -> bool {
        // QEMU treats a prefix such as nbd:// or fat: as a protocol.
        let is_file = !other.split('/').next().unwrap_or_default().contains(':');
        let dir = self.file.parent().unwrap_or(&self.file);
        let text = Path::new(other);
        let found = dir.join(other).canonicalize();
        let is_plain = text.components().all(|part| part != Component::ParentDir);
        self.allowed.iter().any(|allowed| {
            let has_found = || found.as_ref().is_ok_and(|found| allowed.canonicalize().is_ok_and(|allowed| found.starts_with(allowed)));
            text == allowed || is_file && (is_plain && text.starts_with(allowed) || has_found())
        }) || is_file && found.map_or(true, |found| may_be_beside && !self.is_device && found.parent() == Some(dir) && found.is_file())
    }
}

/// Lists the files that qemu-img would open to inspect the image that starts with `head`, in the form of `qemu-img info`. They must be
/// checked first, because merely opening a FIFO blocks forever, and opening a watchdog device arms it.
pub(super) fn named(head: &[u8]) -> Value {
    if let Some(data_file) = references_in(head, Format::Qcow2).iter().find(|file| file.is_written) {
        return json!({ "format": "qcow2", "format-specific": { "data": { "data-file": data_file.name.to_string_lossy() } } });
    }
    if head.starts_with(b"QFI\xfb") || !may_be_descriptor(head) {
        return Value::Null;
    }
    let extents = vmdk::extents(&String::from_utf8_lossy(head));
    let extents: Vec<Value> = extents.iter().filter_map(|e| e.file.as_ref()).map(|f| json!({ "format": "FLAT", "filename": f })).collect();
    json!({ "format": "vmdk", "format-specific": { "data": { "extents": extents } } })
}

fn parent_of(info: &Value) -> &Value {
    if info["full-backing-filename"].is_string() { &info["full-backing-filename"] } else { &info["backing-filename"] }
}

/// The backing file of the image, if it has one. Fails if that file is missing.
pub(super) fn parent(name: &str, info: &Value) -> Result<Option<Parent>> {
    let merge = if info["format"] == "vmdk" {
        "delete the snapshots in VMware first ('Delete All'), or copy the whole directory"
    } else {
        "copy the parent too, and if it has moved, record its new path with 'qemu-img rebase -u'"
    };
    let Some(parent) = parent_of(info).as_str() else {
        let id = info["format-specific"]["data"]["parent-cid"].as_u64().unwrap_or(NO_PARENT);
        ensure!(id == NO_PARENT, "{name} contains only the changes since a snapshot, and does not name its parent; {merge}");
        return Ok(None);
    };
    ensure!(
        !is_path(parent) || Path::new(parent).exists(),
        "{name} contains only the changes since a snapshot, and its parent {parent} is missing; {merge}"
    );
    Ok(Some(Parent { file: parent.into(), format: info["backing-filename-format"].as_str().map(str::to_owned) }))
}

/// Whether a QEMU file name is a path, as opposed to a URL or a JSON specification.
pub(super) fn is_path(name: &str) -> bool {
    !name.contains("://") && !name.starts_with("json:")
}

/// A descriptor in the directory of an extent.
pub(super) struct Owner {
    pub(super) file: PathBuf,
    pub(super) text: Vec<u8>,
}

/// Finds the descriptor that lists `file` as an extent. If none does, the one with the usual name counts, because both files may have been
/// renamed.
pub(super) fn owner(file: &Path) -> Option<Owner> {
    let is_vmdk = |path: &Path| path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("vmdk"));
    let read = |path: PathBuf| {
        let is_small = path.metadata().is_ok_and(|found| found.is_file() && found.len() <= vmdk::MAX_BYTES);
        let text = (is_small && is_vmdk(&path) && path != file).then(|| std::fs::read(&path).ok())??;
        vmdk::is_descriptor(&text).then_some(Owner { file: path, text })
    };
    let own_name = file.file_name().filter(|_| is_vmdk(file))?.as_bytes();
    let own_names = file_names::possible_names(own_name);
    let lists_file = |owner: &Owner| {
        let mut names = vmdk::Descriptor::parse(&owner.text).extents.into_iter().filter_map(|extent| extent.file);
        names.any(|name| own_names.contains(&name.to_lowercase()))
    };
    let usual = descriptor_of_flat(file);
    let others = file.parent()?.read_dir().into_iter().flatten().flatten().take(MAX_FILES).map(|entry| entry.path());
    // The usual descriptor does not count if its own extents exist, because it then describes another disk.
    let is_orphan = |owner: &Owner| {
        let mut names = vmdk::Descriptor::parse(&owner.text).extents.into_iter().filter_map(|extent| extent.file);
        !names.any(|name| file.with_file_name(name).exists())
    };
    usual.clone().into_iter().chain(others).filter_map(read).find(lists_file).or_else(|| read(usual?).filter(is_orphan))
}

/// Finds a snapshot delta that is based on the image `file`, and therefore holds newer data.
pub(super) fn newer(file: &Path) -> Option<PathBuf> {
    let dir = file.parent()?;
    let mut head = vec![0; HEAD_BYTES];
    let len = File::open(file).and_then(|image| image.read_at(&mut head, 0)).unwrap_or(0);
    head.truncate(len);
    // VirtualBox keeps its deltas in a subdirectory.
    let dirs = [dir.to_owned(), dir.join("Snapshots")].into_iter().filter_map(|dir| dir.read_dir().ok());
    let mut files = dirs.flat_map(|files| files.flatten().take(MAX_FILES)).map(|entry| entry.path());
    files.find(|path| path != file && path.is_file() && (is_made_from(path, file) || is_child(path, &head)))
}

fn is_made_from(child: &Path, file: &Path) -> bool {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let own = name(file).replace("-flat.vmdk", ".vmdk");
    // Hyper-V: web_5E2B9C1A-....avhdx
    let child_name = name(child);
    let stem = own.rsplit_once('.').map_or(&*own, |(stem, _)| stem);
    if child_name.ends_with(".avhdx") || child_name.ends_with(".avhd") {
        return child_name.strip_prefix(stem).and_then(|rest| rest.strip_prefix('_')).is_some_and(|guid| !guid.contains('_'));
    }
    let mut head = vec![0; HEAD_BYTES];
    let Ok(len) = File::open(child).and_then(|f| f.read_at(&mut head, 0)) else { return false };
    let Some(parent) = parent_in(&head[..len]) else { return false };
    let at = child.parent().unwrap_or(child).join(&parent);
    let parent = parent.as_os_str().as_bytes();
    match at.canonicalize() {
        Ok(found) => found == file || found.parent() == file.parent() && name(&found) == own,
        // The path refers to the host that the image came from, so compare only the file name.
        Err(_) => {
            let last = parent.rsplit(|byte| matches!(byte, b'/' | b'\\')).next().unwrap_or_default();
            // in some encodings, a character can end with a backslash
            file_names::can_mean(last, &own) || file_names::can_mean(parent, &own)
        }
    }
}

/// Whether `path` is a VirtualBox delta of the image that starts with `parent`. VirtualBox links images by UUID instead of by name.
fn is_child(path: &Path, parent: &[u8]) -> bool {
    let mut head = vec![0; HEAD_BYTES];
    let Ok(len) = File::open(path).and_then(|f| f.read_at(&mut head, 0)) else { return false };
    let is_known = |id: &&[u8]| id.iter().any(|byte| !matches!(byte, 0 | b'0' | b'-'));
    id(parent, false).filter(is_known).is_some_and(|own| id(&head[..len], true) == Some(own))
}

/// Extracts the UUID of an image, or that of its parent, from the image's first bytes.
fn id(head: &[u8], of_parent: bool) -> Option<&[u8]> {
    let at = |own: usize, parent: usize| if of_parent { parent } else { own };
    if head.get(64..68) == Some(b"\x7f\x10\xda\xbe") {
        return head.get(at(0x188, 0x1a8)..)?.get(..16);
    }
    if head.starts_with(b"conectix") {
        return head.get(at(68, 512 + 40)..)?.get(..16);
    }
    let key: &[u8] = if of_parent { b"ddb.uuid.parent=\"" } else { b"ddb.uuid.image=\"" };
    let at = head.windows(key.len()).position(|bytes| bytes == key)? + key.len();
    head[at..].split(|byte| *byte == b'"').next()
}

/// Extracts the backing file name from an image's first bytes.
fn parent_in(head: &[u8]) -> Option<PathBuf> {
    if head.starts_with(vmdk::SPARSE_MAGIC) || head.starts_with(vmdk::FIRST_LINE) {
        let parent = vmdk_names(head).into_iter().find(|name| name.is_parent && !name.range.is_empty())?;
        return Some(OsStr::from_bytes(&head[parent.range]).into());
    }
    references_in(head, Format::Qcow2).into_iter().find(|file| !file.is_written).map(|file| file.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::fs;

    /// An image in a directory of its own, and files elsewhere.
    fn scene() -> (tempfile::TempDir, PathBuf, Source) {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = temporary.path().canonicalize().expect("a path");
        fs::create_dir(dir.join("vm")).expect("a directory");
        for file in ["vm/web.vmdk", "vm/base.vmdk", "secret"] {
            fs::write(dir.join(file), "x").expect("a file");
        }
        let file = dir.join("vm/web.vmdk");
        let source = Source::file(&file.display().to_string(), &file).expect("a source");
        (temporary, dir, source)
    }

    #[test]
    fn other_files_are_read_only_beside_the_image_or_if_allowed() {
        let (_temporary, dir, mut source) = scene();
        let sibling = dir.join("vm/base.vmdk").display().to_string();
        let secret = dir.join("secret").display().to_string();
        let of = |format: &str, data: Value| json!({ "format": format, "format-specific": { "data": data } });
        let extent = |file: &str| of("vmdk", json!({ "extents": [{ "format": "FLAT", "filename": file }] }));
        let backing = |file: &str| json!({ "format": "qcow2", "full-backing-filename": file });
        let data = |file: &str| of("qcow2", json!({ "data-file": file }));
        std::os::unix::fs::symlink(&secret, dir.join("vm/link")).expect("a link");
        for (info, expected, wanted) in [
            (extent(&sibling), true, ""),
            (backing(&sibling), true, ""),
            (extent(&sibling), false, "--format raw"),
            (backing(&sibling), false, "--format raw"),
            (data(&sibling), true, "--allow"),
            (extent(&secret), true, "--allow"),
            (backing("../secret"), true, "--allow"),
            (backing("link"), true, "--allow"),
            (backing("nbd://127.0.0.1/x"), true, "--allow"),
            (backing("fat:/etc"), true, "--allow"),
            (backing("json:{\"driver\":\"file\"}"), true, "--allow"),
        ] {
            let refusal = require_allowed(&source, expected, &info).err().map_or_default(|e| e.to_string());
            assert!(refusal.contains(wanted) && refusal.is_empty() == wanted.is_empty(), "{info}: {refusal}");
        }
        for allowed in [&dir, &dir.join("secret")] {
            source.allowed = vec![allowed.clone()];
            assert!(require_allowed(&source, true, &extent(&secret)).is_ok() && require_allowed(&source, true, &data(&secret)).is_ok());
            assert!(require_allowed(&source, true, &backing("/etc/passwd")).is_err());
        }
        source.is_untrusted = true;
        assert!(require_allowed(&source, true, &extent(&sibling)).is_err(), "a foreign image");
    }

    /// VirtualBox has its snapshots in a directory, and names them by identifiers.
    #[test]
    fn a_snapshot_of_virtualbox_is_found() {
        let (_temporary, dir, source) = scene();
        let vdi = |at: usize, id: u8| {
            let mut head = vec![0; 512];
            head[64..68].copy_from_slice(b"\x7f\x10\xda\xbe");
            head[at..at + 16].fill(id);
            head
        };
        let text = |key: &str, id: u8| format!("# Disk DescriptorFile\nddb.uuid.{key}=\"{id}-0000\"\n").into_bytes();
        fs::create_dir(dir.join("vm/Snapshots")).expect("a directory");
        let child = dir.join("vm/Snapshots/{5a0e}.vdi");
        for (own, other, is_newer) in [
            (vdi(0x188, 5), vdi(0x1a8, 5), true),
            (vdi(0x188, 5), vdi(0x1a8, 6), false),
            (vdi(0x188, 0), vdi(0x1a8, 0), false),
            (text("image", 5), text("parent", 5), true),
            (text("image", 5), text("parent", 0), false),
        ] {
            fs::write(&source.file, &own).and_then(|()| fs::write(&child, &other)).expect("files");
            let source = Source::file("DISK", &source.file).expect("a source");
            assert_eq!(newer(&source.file), is_newer.then(|| child.clone()));
        }
    }

    /// Opening a FIFO would block forever.
    #[test]
    fn files_are_known_before_they_are_opened() {
        let names = |head: &[u8]| named(head)["format-specific"]["data"].to_string();
        assert!(names(b"# a\nversion=1\nRW 4 FLAT \"pipe\" 0\n").contains("\"filename\":\"pipe\""));
        let mut head = vec![0; 104];
        head[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
        head[100..].copy_from_slice(&104u32.to_be_bytes());
        head.extend([&[0x68, 0x03, 0xf8, 0x57, 0, 0, 0, 1, 9][..], &[0; 7], b"DATA\0\0\0\x04pipe\0\0\0\0", &[0; 8]].concat());
        assert!(names(&head).contains("\"data-file\":\"pipe\""));
        assert_eq!(named(b"KDMV"), Value::Null);
        assert_eq!(named(b"QFI\xfb"), Value::Null);
    }

    #[test]
    fn a_file_with_newer_data_is_found() {
        let (_temporary, dir, source) = scene();
        assert_eq!(newer(&source.file), None);
        let qcow2 = |parent: &str| {
            [&b"QFI\xfb\0\0\0\x03"[..], &24u64.to_be_bytes()[..], &(parent.len() as u32).to_be_bytes(), &[0; 4], parent.as_bytes()].concat()
        };
        let text = |parent: &str| format!("# Disk DescriptorFile\nparentCID=1\nparentFileNameHint=\"{parent}\"\n").into_bytes();
        for (name, content, is_newer) in [
            ("web-000001.vmdk", text("web.vmdk"), true),
            ("web-000001.vmdk", text("C:\\VMs\\web\\Web.vmdk"), true),
            ("web-000001.vmdk", text("base.vmdk"), false),
            ("web.snap1", qcow2("web.vmdk"), true),
            ("web.snap1", qcow2(&source.file.display().to_string()), true),
            ("web.snap1", qcow2("/etc/passwd"), false),
            ("web.snap1", qcow2(""), false),
            ("web_5E2B.avhdx", Vec::new(), true),
            ("web2_5E2B.avhdx", Vec::new(), false),
            ("short", b"QFI\xfb".to_vec(), false),
        ] {
            let path = dir.join("vm").join(name);
            fs::write(&path, &content).expect("a file");
            assert_eq!(newer(&source.file), is_newer.then(|| path.clone()), "{name}: {}", String::from_utf8_lossy(&content));
            fs::remove_file(&path).expect("removes the file");
        }
    }
}
