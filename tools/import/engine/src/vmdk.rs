//! Applies the verdict on a VMDK descriptor (`luna_descriptors::vmdk`) to files, and compares the descriptor with what qemu-img reads.
//!
//! `qemu-img` silently misreads some descriptors (seen with version 10.0). After an empty line it reads the next extent twice, and it skips
//! extents that are read-only or have no file, which shifts all later data. Luna therefore parses the descriptor too, and compares the
//! results.

use anyhow::{Context, Result, anyhow, ensure};
use luna_client::escape::escaped;
use luna_descriptors::vmdk::{Descriptor, Extent, MAX_BYTES, SECTOR, extents};
use serde_json::Value;
use std::{
    ffi::OsStr,
    fs::File,
    io::{Read, Seek, SeekFrom},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

/// Reading this much of a file yields a whole descriptor, or shows that it is too large.
pub(super) const HEAD_BYTES: usize = MAX_BYTES as usize + 1;

/// Whether qemu-img may treat a file that starts with `head` as a descriptor. It accepts any comment or the version as the first line.
pub(super) fn may_be_descriptor(head: &[u8]) -> bool {
    [&b"#"[..], b"version=", b"\n", b"\r"].iter().any(|start| head.starts_with(start)) || luna_descriptors::vmdk::is_descriptor(head)
}

/// Fails if the image `name`, which starts with `head`, has a descriptor that rules out an import. Returns the descriptor, if there is one.
pub(super) fn judge(name: &str, head: &[u8]) -> Result<Option<Descriptor>> {
    let Some(descriptor) = Descriptor::of_image(head) else { return Ok(None) };
    descriptor.judge().map_err(|obstacle| anyhow!("{name} {obstacle}"))?;
    Ok(Some(descriptor))
}

/// Fails if qemu-img disagrees with the descriptor in `file`, or if a flat extent is truncated, which qemu-img would pad with zeros. `info`
/// is the output of `qemu-img info`.
pub(super) fn check(name: &str, file: &Path, info: &Value) -> Result<()> {
    if info["format"] != "vmdk" {
        return Ok(());
    }
    let mut text = Vec::new();
    File::open(file).and_then(|f| f.take(MAX_BYTES).read_to_end(&mut text)).with_context(|| format!("cannot read {name}"))?;
    // These sparse formats keep their data in the same file.
    if text.starts_with(b"KDMV") || text.starts_with(b"COWD") {
        let len = file.metadata()?.len();
        ensure!(len % SECTOR == 0, "{name} is truncated: its size of {len} bytes is not a whole number of sectors; copy it again");
        return Ok(());
    }
    let wanted = extents(&String::from_utf8_lossy(&text));
    let found = info["format-specific"]["data"]["extents"].as_array().map_or_default(Vec::as_slice);
    let size = |extent: &Value| extent["virtual-size"].as_u64().unwrap_or(0);
    // the last sparse file may end with a whole grain
    let is_longer = |n: usize| n + 1 == wanted.len() && !wanted[n].is_flat() && size(&found[n]) > wanted[n].bytes;
    let is_same = wanted.len() == found.len() && (0..found.len()).all(|n| size(&found[n]) == wanted[n].bytes || is_longer(n));
    ensure!(
        is_same,
        "{name} describes {} bytes in {} extents, but qemu-img reads {} in {}; remove empty lines before the first extent, and give each \
         extent a file and the access mode RW",
        wanted.iter().map(|extent| u128::from(extent.bytes)).sum::<u128>(),
        wanted.len(),
        found.iter().map(size).sum::<u64>(),
        found.len()
    );
    for (extent, found) in wanted.iter().zip(found).filter(|(extent, _)| extent.is_flat()) {
        let part = found["filename"].as_str().unwrap_or_default();
        let end = extent.offset.saturating_add(extent.bytes);
        // Seek to the end, because stat reports no size for a block device.
        let len = File::open(part).and_then(|mut f| f.seek(SeekFrom::End(0))).with_context(|| format!("cannot read {part}"))?;
        ensure!(len >= end, "{name} is incomplete: {part} has {len} bytes instead of {end}; copy it again");
    }
    Ok(())
}

/// The usual name of the descriptor of a flat extent: `web.vmdk` for `web-flat.vmdk`.
pub(super) fn descriptor_of_flat(flat: &Path) -> Option<PathBuf> {
    let name = flat.as_os_str().as_bytes();
    let (stem, suffix) = name.split_at(name.len().checked_sub("-flat.vmdk".len())?);
    suffix.eq_ignore_ascii_case(b"-flat.vmdk").then(|| OsStr::from_bytes(&[stem, &suffix["-flat".len()..]].concat()).into())
}

/// Judges the extent `name` of `len` bytes, which is imported by itself, by its descriptor. That is the file `descriptor_name`, with the
/// content `text`. Fails unless the extent is a raw image of the whole disk.
pub(super) fn require_whole_disk(name: &str, len: u64, descriptor_name: &Path, text: &[u8]) -> Result<()> {
    let shown = escaped(descriptor_name);
    let descriptor = Descriptor::parse(text);
    descriptor.judge().map_err(|obstacle| anyhow!("{name} belongs to {shown}, which {obstacle}"))?;
    let whole = descriptor.whole_flat_extent().map(|Extent { bytes, .. }| *bytes);
    let wanted = whole.with_context(|| format!("{name} is one extent of a VMDK; import its descriptor {shown} instead"))?;
    ensure!(len >= wanted, "{name} is incomplete: it has {len} bytes, but {shown} specifies {wanted}; copy it again");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_qemu_img_misreads_is_refused() {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = temporary.path();
        let text = dir.join("web.vmdk");
        let data = dir.join("flat");
        File::create(&data).and_then(|f| f.set_len(12 * SECTOR)).expect("a file");
        let refusal = |lines: &str, sizes: &[u64]| {
            std::fs::write(&text, format!("# Disk DescriptorFile\nversion=1\n{lines}")).expect("a file");
            let extents: Vec<Value> = sizes.iter().map(|s| json!({ "virtual-size": s * SECTOR, "filename": data })).collect();
            let info = json!({ "format": "vmdk", "format-specific": { "data": { "extents": extents } } });
            check("web.vmdk", &text, &info).err().map_or_default(|e| e.to_string())
        };
        assert_eq!(refusal("RW 4 FLAT \"flat\" 0\nRW 8 FLAT \"flat\" 4\n", &[4, 8]), "");
        assert_eq!(refusal("RW 128 SPARSE \"a\"\nRW 130 SPARSE \"b\"\n", &[128, 256]), "");
        for (lines, sizes) in [
            ("\nRW 4 FLAT \"flat\" 0\nRW 8 FLAT \"flat\" 4\n", &[4, 4, 8][..]),
            ("RDONLY 4 FLAT \"flat\" 0\nRW 8 FLAT \"flat\" 4\n", &[8]),
            ("RW 4 ZERO\nRW 4 FLAT \"flat\" 4\n", &[4]),
            ("RW 130 SPARSE \"a\"\nRW 128 SPARSE \"b\"\n", &[256, 128]),
        ] {
            assert!(refusal(lines, sizes).contains("but qemu-img reads"), "{lines}");
        }
        assert!(refusal("RW 4 FLAT \"flat\" 0\nRW 8 FLAT \"flat\" 5\n", &[4, 8]).contains("is incomplete"));
    }
}
