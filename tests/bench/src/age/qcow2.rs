//! The counterparts of the aging workloads: a qcow2 image with 64 KiB clusters and internal snapshots, on ext4 on a loop device.
//!
//! The guest is `qemu-io` with direct I/O. Both QEMU and ext4 pass discards down, because Luna is measured with `discard`.

use std::ops::Range;
use std::path::PathBuf;

use anyhow::Context;
use luna_tests::aging::workload::{KEPT_SNAPSHOTS, Scattered, Year};
use luna_tests::aging::{BLOCK_BYTES, GIB, LoopLun, MIB, YearFigures, limit_capacity, used_bytes};
use luna_tests::tool;

pub(super) const CLUSTER_BYTES: u64 = 64 << 10;
const LUN_BYTES: u64 = 16 * GIB;
/// Limit for the commands of one `qemu-io`, which must fit on its command line.
const MAX_COMMANDS: usize = 10_000;

/// A qcow2 image in a file.
pub(super) struct Image {
    pub(super) path: String,
    bytes: u64,
}

/// An entry of `qemu-img map`.
#[derive(serde::Deserialize)]
struct Mapping {
    start: u64,
    length: u64,
    /// Offset in the file, if the range is allocated.
    offset: Option<u64>,
}

impl Image {
    pub(super) fn thin(path: PathBuf, bytes: u64) -> anyhow::Result<Self> {
        let path = path.into_os_string().into_string().ok().context("the path of the qcow2 image is not UTF-8")?;
        tool("qemu-img", &["create", "-q", "-f", "qcow2", "-o", &format!("cluster_size={CLUSTER_BYTES}"), &path, &bytes.to_string()])?;
        Ok(Self { path, bytes })
    }

    pub(super) fn filled(path: PathBuf, bytes: u64) -> anyhow::Result<Self> {
        let image = Self::thin(path, bytes)?;
        image.write_ranges(&(0..bytes / MIB).map(|mib| mib * MIB / BLOCK_BYTES..(mib + 1) * MIB / BLOCK_BYTES).collect::<Vec<_>>())?;
        Ok(image)
    }

    /// Writes ranges of blocks.
    fn write_ranges(&self, ranges: &[Range<u64>]) -> anyhow::Result<()> {
        for batch in ranges.chunks(MAX_COMMANDS) {
            let mut arguments = ["-f", "qcow2", "--cache=none", "--discard=unmap", &self.path].map(str::to_owned).to_vec();
            arguments.extend(
                batch
                    .iter()
                    .map(|blocks| format!("--cmd=write -q {} {}", blocks.start * BLOCK_BYTES, (blocks.end - blocks.start) * BLOCK_BYTES)),
            );
            tool("qemu-io", &arguments)?;
        }
        Ok(())
    }

    fn write(&self, blocks: &[u64]) -> anyhow::Result<()> {
        self.write_ranges(&blocks.iter().map(|block| *block..block + 1).collect::<Vec<_>>())
    }

    pub(super) fn snapshot(&self, day: usize) -> anyhow::Result<()> {
        self.change_snapshot("-c", day)
    }

    fn delete_snapshot(&self, day: usize) -> anyhow::Result<()> {
        self.change_snapshot("-d", day)
    }

    fn change_snapshot(&self, operation: &str, day: usize) -> anyhow::Result<()> {
        let options = format!("driver=qcow2,discard=unmap,cache.direct=on,file.filename={}", self.path);
        tool("qemu-img", &["snapshot", operation, &format!("day-{day}"), "--image-opts", &options]).map(drop)
    }

    /// For each block of a fully written image, the block of the file that holds it.
    fn file_blocks(&self) -> anyhow::Result<Vec<u64>> {
        let mappings: Vec<Mapping> = serde_json::from_str(&tool("qemu-img", &["map", "-f", "qcow2", "--output=json", &self.path])?)?;
        let mut blocks = Vec::new();
        for mapping in mappings {
            let offset = mapping.offset.with_context(|| format!("the qcow2 image has a hole at {}", mapping.start))?;
            blocks.extend(offset / BLOCK_BYTES..(offset + mapping.length) / BLOCK_BYTES);
        }
        Ok(blocks)
    }

    /// Average number of ranges in 1 MiB of the image that are contiguous both in the file and on the LUN. Each needs one request.
    fn requests_per_mib(&self) -> anyhow::Result<f64> {
        let listing = tool("filefrag", &["-s", "-e", &format!("-b{BLOCK_BYTES}"), &self.path])?;
        let extents: Vec<Extent> = listing.lines().filter_map(Extent::parse).collect();
        let on_lun = |block: u64| {
            let extent = extents.get(extents.partition_point(|extent| extent.in_file.end <= block))?;
            extent.in_file.contains(&block).then(|| extent.lun_start + block - extent.in_file.start)
        };
        let blocks = self.file_blocks()?.into_iter().map(on_lun).collect::<Option<Vec<_>>>().context("filefrag omits a block of data")?;
        let breaks = |window: &[u64]| window.windows(2).filter(|pair| pair[0] + 1 != pair[1]).count();
        let requests: usize = blocks.chunks((MIB / BLOCK_BYTES) as usize).map(|window| 1 + breaks(window)).sum();
        Ok(requests as f64 / (self.bytes / MIB) as f64)
    }
}

/// An extent of a file on ext4, in blocks.
#[derive(Debug, PartialEq, Eq)]
struct Extent {
    in_file: Range<u64>,
    lun_start: u64,
}

impl Extent {
    /// Parses a line of `filefrag -e`, which is `NUMBER: FIRST.. LAST: FIRST.. LAST: LENGTH: ...` for an extent.
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split(':').skip(1);
        let mut range = || parse_range(fields.next()?, "..");
        Some(Self { in_file: range()?, lun_start: range()?.start })
    }
}

/// Parses an inclusive range, or a single number.
fn parse_range(text: &str, separator: &str) -> Option<Range<u64>> {
    let (first, last) = text.split_once(separator).unwrap_or((text, text));
    Some(first.trim().parse().ok()?..last.trim().parse::<u64>().ok()? + 1)
}

/// A mounted ext4 on a LUN of its own.
struct Ext4 {
    lun: LoopLun,
    dir: PathBuf,
}

impl Ext4 {
    fn new(lun_bytes: u64) -> anyhow::Result<Self> {
        let lun = LoopLun::new(lun_bytes)?;
        // Lazy initialization would run during the measurement, and a loop device counts its zeroing as discards.
        tool("mkfs.ext4", &["-q", "-m", "0", "-b", &BLOCK_BYTES.to_string(), "-E", "lazy_itable_init=0,lazy_journal_init=0", &lun.device])?;
        let dir = lun.file.with_file_name("ext4");
        std::fs::create_dir(&dir)?;
        tool("mount", &["-o", "discard", &lun.device, &dir.display().to_string()])?;
        Ok(Self { lun, dir })
    }

    fn image_path(&self) -> PathBuf {
        self.dir.join("vm.qcow2")
    }

    fn used_bytes(&self) -> anyhow::Result<u64> {
        rustix::fs::syncfs(std::fs::File::open(&self.dir)?)?;
        used_bytes(&self.dir)
    }

    /// Commits the journal and completes the discards, which ext4 sends in the background.
    fn unmount(&self) -> anyhow::Result<()> {
        tool("umount", &[&self.dir]).map(drop)
    }
}

impl Drop for Ext4 {
    fn drop(&mut self) {
        // This fails if the measurement has unmounted it already.
        let _ = self.unmount();
    }
}

/// The counterpart of [`luna_tests::aging::age_for_a_year`].
pub(super) fn age_for_a_year(year: &Year) -> anyhow::Result<YearFigures> {
    let ext4 = Ext4::new((year.capacity_bytes() * 3 / 2).next_multiple_of(MIB))?;
    limit_capacity(&ext4.dir, year.capacity_bytes())?;
    let empty_bytes = ext4.used_bytes()?;
    let image = Image::filled(ext4.image_path(), year.image_bytes)?;
    let mut used = Vec::new();
    for (day, writes) in year.daily_writes(0).iter().enumerate() {
        let lived = image.snapshot(day).and_then(|()| {
            day.checked_sub(KEPT_SNAPSHOTS).map_or(Ok(()), |expired| image.delete_snapshot(expired))?;
            image.write_ranges(writes)
        });
        anyhow::ensure!(lived.is_ok() || rustix::fs::statvfs(&ext4.dir)?.f_bavail * BLOCK_BYTES > 2 * MIB, "ext4 is full on day {day}");
        lived?;
        if year.measured_days().contains(&day) {
            used.push(ext4.used_bytes()?.saturating_sub(empty_bytes));
        }
    }
    Ok(YearFigures::new(year, image.requests_per_mib()?, &used))
}

/// The counterpart of [`luna_tests::aging::discards_per_write`].
pub(super) fn discards_per_write(workload: &Scattered) -> anyhow::Result<f64> {
    let ext4 = Ext4::new(LUN_BYTES)?;
    let at_start = ext4.lun.discards()?;
    let image = Image::filled(ext4.image_path(), workload.image_bytes)?;
    for (day, blocks) in workload.daily_blocks().iter().enumerate() {
        image.snapshot(day)?;
        image.write(blocks)?;
    }
    image.snapshot(workload.days)?;
    (0..workload.days).try_for_each(|day| image.delete_snapshot(day))?;
    ext4.unmount()?;
    Ok((ext4.lun.discards()? - at_start) as f64 / workload.writes() as f64)
}

/// The counterpart of [`luna_tests::aging::thin_space_bytes`].
pub(super) fn thin_space_bytes(workload: &Scattered) -> anyhow::Result<u64> {
    let ext4 = Ext4::new(LUN_BYTES)?;
    let empty_bytes = ext4.used_bytes()?;
    let image = Image::thin(ext4.image_path(), workload.image_bytes)?;
    for (day, blocks) in workload.daily_blocks().iter().enumerate() {
        image.write(blocks)?;
        image.snapshot(day)?;
    }
    Ok(ext4.used_bytes()?.saturating_sub(empty_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_extents_of_filefrag_are_parsed() {
        let listing = " ext:     logical_offset:        physical_offset: length:   expected: flags:\n   \
                       1:       32..      63:      34816..     34847:     32:      33000: last,eof\nvm.qcow2: 2 extents found";
        assert_eq!(listing.lines().filter_map(Extent::parse).collect::<Vec<_>>(), [Extent { in_file: 32..64, lun_start: 34816 }]);
    }
}
