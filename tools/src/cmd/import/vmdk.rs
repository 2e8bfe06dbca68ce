//! The VMDK descriptor: the text that lists the extents of a disk and their files.
//!
//! `qemu-img` silently misreads some descriptors (seen with version 10.0). After an empty line it reads the next extent twice, and it skips
//! extents that are read-only or have no file, which shifts all later data. Luna therefore parses the descriptor too, and compares the
//! results.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::{
    fs::File,
    io::{Read, Seek, SeekFrom},
    path::Path,
};

/// The first line of a descriptor.
pub(super) const DESCRIPTOR: &[u8] = b"# Disk DescriptorFile";
/// qemu-img reads at most this much of a descriptor.
pub(super) const MAX_DESCRIPTOR_BYTES: u64 = 1 << 20;
/// The access modes, one of which starts each extent line.
pub(super) const ACCESS: [&str; 3] = ["RW", "RDONLY", "NOACCESS"];
const SECTOR: u64 = 512;

/// One extent line of a descriptor.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) bytes: u64,
    /// The extent's file holds raw data, without a header.
    pub(super) is_flat: bool,
    /// An extent without a file reads as zeros.
    pub(super) file: Option<String>,
    /// Where the extent begins in a flat file.
    pub(super) offset: u64,
}

/// Whether qemu-img treats a file that starts with `head` as a descriptor. It accepts any comment or the version as the first line.
pub(super) fn is_descriptor(head: &[u8]) -> bool {
    [&b"#"[..], b"version=", b"\n", b"\r"].iter().any(|start| head.starts_with(start))
}

/// Parses the extent lines of a descriptor, such as `RW 83886080 VMFS "web-flat.vmdk" 0`.
pub(super) fn extents(text: &str) -> Vec<Extent> {
    let extent = |line: &str| {
        let words = line.split_whitespace().collect::<Vec<_>>();
        let quoted = line.split('"').collect::<Vec<_>>();
        let is_extent = words.first().is_some_and(|w| ACCESS.iter().any(|access| w.eq_ignore_ascii_case(access)));
        // An invalid number counts as 0, so that the comparison of the sizes fails.
        let number = |text: Option<&&str>| text.and_then(|t| t.trim().parse::<u64>().ok()).unwrap_or(0).saturating_mul(SECTOR);
        is_extent.then(|| Extent {
            bytes: number(words.get(1)),
            is_flat: words.get(2).is_some_and(|kind| matches!(*kind, "FLAT" | "VMFS")),
            file: quoted.get(1).map(|name| (*name).to_owned()),
            offset: number(quoted.get(2)),
        })
    };
    text.split(['\n', '\r']).filter_map(extent).collect()
}

/// Fails if qemu-img disagrees with the descriptor in `file`, or if a flat extent is truncated, which qemu-img would pad with zeros. `info`
/// is the output of `qemu-img info`.
pub(super) fn check(name: &str, file: &Path, info: &Value) -> Result<()> {
    if info["format"] != "vmdk" {
        return Ok(());
    }
    let mut text = Vec::new();
    File::open(file).and_then(|f| f.take(MAX_DESCRIPTOR_BYTES).read_to_end(&mut text)).with_context(|| format!("cannot read {name}"))?;
    // These sparse formats keep their data in the same file.
    if text.starts_with(b"KDMV") || text.starts_with(b"COWD") {
        let len = file.metadata()?.len();
        ensure!(len % SECTOR == 0, "{name} is truncated: its size of {len} bytes is not a whole number of sectors; copy it again");
        return Ok(());
    }
    let wanted = extents(&String::from_utf8_lossy(&text));
    let found = info["format-specific"]["data"]["extents"].as_array().map(Vec::as_slice).unwrap_or_default();
    let size = |extent: &Value| extent["virtual-size"].as_u64().unwrap_or(0);
    // the last sparse file may end with a whole grain
    let is_longer = |n: usize| n + 1 == wanted.len() && !wanted[n].is_flat && size(&found[n]) > wanted[n].bytes;
    let is_same = wanted.len() == found.len() && (0..found.len()).all(|n| size(&found[n]) == wanted[n].bytes || is_longer(n));
    ensure!(
        is_same,
        "{name} describes {} bytes in {} extents, but qemu-img reads {} in {}; remove empty lines before the first extent, and give each \
         extent a file and the access mode RW",
        wanted.iter().map(|extent| extent.bytes).sum::<u64>(),
        wanted.len(),
        found.iter().map(size).sum::<u64>(),
        found.len()
    );
    for (extent, found) in wanted.iter().zip(found).filter(|(extent, _)| extent.is_flat) {
        let part = found["filename"].as_str().unwrap_or_default();
        let end = extent.offset.saturating_add(extent.bytes);
        // Seek to the end, because stat reports no size for a block device.
        let len = File::open(part).and_then(|mut f| f.seek(SeekFrom::End(0))).with_context(|| format!("cannot read {part}"))?;
        ensure!(len >= end, "{name} is incomplete: {part} has {len} bytes instead of {end}; copy it again");
    }
    Ok(())
}

/// Fails if a flat extent such as `web-flat.vmdk` is shorter than the descriptor `web.vmdk` in the same directory specifies.
pub(super) fn require_whole_flat(name: &str, file: &Path) -> Result<()> {
    const SUFFIX: &str = "-flat.vmdk";
    let own = file.file_name().unwrap_or_default().to_string_lossy();
    let at = own.len().saturating_sub(SUFFIX.len());
    if !own.get(at..).is_some_and(|end| end.eq_ignore_ascii_case(SUFFIX)) {
        return Ok(());
    }
    let mut text = Vec::new();
    let above = file.with_file_name(format!("{}{}", &own[..at], &own[own.len() - 5..]));
    // Without the descriptor, the expected length is unknown.
    if !above.is_file() || File::open(&above).and_then(|f| f.take(MAX_DESCRIPTOR_BYTES).read_to_end(&mut text)).is_err() {
        return Ok(());
    }
    let is_own = |extent: &&Extent| extent.file.as_ref().is_some_and(|file| file.eq_ignore_ascii_case(&own));
    let end = extents(&String::from_utf8_lossy(&text)).iter().filter(is_own).map(|e| e.offset.saturating_add(e.bytes)).max().unwrap_or(0);
    let len = file.metadata()?.len();
    ensure!(len >= end, "{name} is incomplete: it has {len} bytes, but {} specifies {end}; copy it again", above.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn extents_are_found_however_the_lines_are_written() {
        let text = "# RW 1 FLAT \"no\" 0\r\n\r\nRW 8 VMFS \"a b-flat.vmdk\"\r\n\t rdonly  4 FLAT \"c\" 63\rRW 2 ZERO\nRWX 1\n";
        let extent = |sectors, is_flat, file: Option<&str>, offset| Extent {
            bytes: sectors * SECTOR,
            is_flat,
            file: file.map(str::to_owned),
            offset: offset * SECTOR,
        };
        assert_eq!(extents(text), [extent(8, true, Some("a b-flat.vmdk"), 0), extent(4, true, Some("c"), 63), extent(2, false, None, 0)]);
    }

    #[test]
    fn what_qemu_img_misreads_is_refused() {
        let dir = std::env::temp_dir().join(format!("luna-vmdk-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a directory");
        let text = dir.join("web.vmdk");
        let data = dir.join("flat");
        File::create(&data).and_then(|f| f.set_len(12 * SECTOR)).expect("a file");
        let refusal = |lines: &str, sizes: &[u64]| {
            std::fs::write(&text, format!("{}\nversion=1\n{lines}", String::from_utf8_lossy(DESCRIPTOR))).expect("a file");
            let extents: Vec<Value> = sizes.iter().map(|s| json!({ "virtual-size": s * SECTOR, "filename": data })).collect();
            let info = json!({ "format": "vmdk", "format-specific": { "data": { "extents": extents } } });
            check("web.vmdk", &text, &info).err().map(|e| e.to_string()).unwrap_or_default()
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
        std::fs::remove_dir_all(&dir).expect("removes the directory");
    }
}
