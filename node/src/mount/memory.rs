//! Sizes the caches of a mount that has no `cache` option, by the memory of the host and of the daemon's cgroups.
//!
//! The daemon's memory is locked, so the kernel cannot reclaim it for a VM. Each mount therefore lowers its own limit when memory runs short.
//!
//! Invariants: all mounts share one fraction of the memory, and no mount gets less than the base of its [`CacheBudget`].

use super::threads::spawn;
use crate::error::NodeError;
use luna_fs::metadata::budget::CacheBudget;
use luna_fs::mount::Fs;
use luna_sys::procfs;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The caches of all mounts take at most one part in this many of the memory, and shrink to leave as much available.
const MEMORY_DIVISOR: u64 = 32;
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The files of one version of the memory controller.
struct Controller {
    /// As in `/proc/self/cgroup`.
    name: &'static str,
    directory: &'static str,
    limits: &'static [&'static str],
    usage: &'static str,
    /// The lines of `memory.stat` that count the page cache, which the kernel can reclaim.
    page_cache: [&'static str; 2],
}

const CONTROLLERS: [Controller; 2] = [
    Controller {
        name: "",
        directory: "sys/fs/cgroup",
        limits: &["memory.max", "memory.high"],
        usage: "memory.current",
        page_cache: ["active_file", "inactive_file"],
    },
    Controller {
        name: "memory",
        directory: "sys/fs/cgroup/memory",
        limits: &["memory.limit_in_bytes"],
        usage: "memory.usage_in_bytes",
        page_cache: ["total_active_file", "total_inactive_file"],
    },
];

/// The memory of the host or of a cgroup.
struct Memory {
    total_bytes: u64,
    /// Static huge pages never count as available, and their VMs need no reserve.
    huge_page_bytes: u64,
    available_bytes: u64,
}

impl Memory {
    /// The limit for one of several mounts, whose caches now take `used_bytes`.
    fn allowance(&self, mounts: u64, used_bytes: u64) -> u64 {
        let reserve = self.total_bytes.saturating_sub(self.huge_page_bytes) / MEMORY_DIVISOR;
        let surplus = self.available_bytes.saturating_sub(reserve);
        // Each mount answers for the whole deficit, because the others may have nothing to give back.
        let deficit = reserve.saturating_sub(self.available_bytes);
        (used_bytes + surplus / mounts).saturating_sub(deficit).min(self.total_bytes / MEMORY_DIVISOR / mounts)
    }
}

/// Sets the budget of the caches. An automatic one follows the memory for as long as the file system exists.
pub(super) fn limit_caches(fs: &Arc<Fs>, budget: CacheBudget) -> Result<(), NodeError> {
    fs.set_cache_budget(budget);
    if !budget.is_automatic() {
        return Ok(());
    }
    let fs = Arc::downgrade(fs);
    spawn("luna-cache", move || {
        while let Some(used_bytes) = fs.upgrade().map(|fs| fs.cache_use().used_bytes()) {
            let grown = budget.grown_to(allowance(Path::new("/"), used_bytes));
            fs.upgrade().iter().for_each(|fs| fs.set_cache_budget(grown));
            std::thread::sleep(CHECK_INTERVAL);
        }
    })
}

/// The memory that this process could still get from the host and from its cgroups; 0 if that is unknown.
pub fn available_bytes() -> u64 {
    let root = Path::new("/");
    let cgroups = CONTROLLERS.iter().flat_map(|controller| controller.limited_groups(root));
    cgroups.chain(host_memory(root)).map(|memory| memory.available_bytes).min().unwrap_or(0)
}

/// The lowest limit that the host or a cgroup sets; 0 if the memory of the host is unknown.
fn allowance(root: &Path, used_bytes: u64) -> u64 {
    let Some(host) = host_memory(root) else { return 0 };
    let mounts = count_mounts(root).max(1);
    let cgroups = CONTROLLERS.iter().flat_map(|controller| controller.limited_groups(root));
    cgroups.chain([host]).map(|memory| memory.allowance(mounts, used_bytes)).min().unwrap_or(0)
}

fn read(directory: &Path, name: &str) -> String {
    procfs::read(directory.join(name))
}

/// The number in the line that begins with the word `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.split_whitespace().next()?.parse().ok())
}

fn host_memory(root: &Path) -> Option<Memory> {
    let text = read(root, "proc/meminfo");
    let bytes = |name| field(&text, name).map(|kib| kib << 10);
    Some(Memory {
        total_bytes: bytes("MemTotal:")?,
        huge_page_bytes: bytes("Hugetlb:").unwrap_or(0),
        available_bytes: bytes("MemAvailable:")?,
    })
}

/// Counts device numbers, because a bind mount has no daemon of its own.
fn count_mounts(root: &Path) -> u64 {
    let table = read(root, "proc/self/mountinfo");
    let devices = procfs::mount_lines(table.as_bytes()).filter(|mount| mount.kind == b"fuse.luna").map(|mount| mount.device);
    devices.collect::<BTreeSet<_>>().len() as u64
}

impl Controller {
    /// The cgroup of this process and its ancestors, as far as they have a limit.
    fn limited_groups(&self, root: &Path) -> Vec<Memory> {
        let memberships = read(root, "proc/self/cgroup");
        let own = memberships.lines().filter_map(|line| {
            let (_, rest) = line.split_once(':')?;
            let (names, path) = rest.split_once(":/")?;
            names.split(',').any(|name| name == self.name).then_some(Path::new(path))
        });
        own.flat_map(Path::ancestors).filter_map(|group| self.memory_of(&root.join(self.directory).join(group))).collect()
    }

    fn memory_of(&self, group: &Path) -> Option<Memory> {
        let number = |name: &str| read(group, name).trim().parse::<u64>().ok();
        let total_bytes = self.limits.iter().filter_map(|name| number(name)).min()?;
        let statistics = read(group, "memory.stat");
        let reclaimable = self.page_cache.iter().filter_map(|name| field(&statistics, name)).sum();
        let used_bytes = number(self.usage).unwrap_or(0).saturating_sub(reclaimable);
        Some(Memory { total_bytes, huge_page_bytes: 0, available_bytes: total_bytes.saturating_sub(used_bytes) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// The allowance of a mount that uses 3 GiB on a host with 256 GiB.
    fn allowed_gib(available_gib: u64, files: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().expect("a directory");
        let meminfo = format!("MemTotal:   {} kB\nMemAvailable: {} kB\n", 256 << 20, available_gib << 20);
        for (name, text) in [("proc/meminfo", meminfo.as_str())].iter().chain(files) {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("mkdir");
            std::fs::write(path, text).expect("write");
        }
        allowance(root.path(), 3 * GIB) / GIB
    }

    #[test]
    fn all_mounts_share_one_fraction_of_the_memory() {
        assert_eq!(allowed_gib(200, &[]), 8);
        let table = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:50 / /a rw - fuse.luna a rw\n\
                     3 1 0:50 / /bound rw - fuse.luna a rw\n4 1 0:51 / /b rw - fuse.luna b rw\n";
        assert_eq!(allowed_gib(200, &[("proc/self/mountinfo", table)]), 4);
        assert_eq!(allowed_gib(200, &[("proc/meminfo", "")]), 0);
    }

    #[test]
    fn the_caches_give_way_to_vms() {
        assert_eq!([10, 8, 6, 1].map(|available_gib| allowed_gib(available_gib, &[])), [5, 3, 1, 0]);
        let with_huge_pages = Memory { total_bytes: 256 * GIB, huge_page_bytes: 224 * GIB, available_bytes: 6 * GIB };
        assert_eq!(with_huge_pages.allowance(1, 0), 5 * GIB);
    }

    #[test]
    fn the_tightest_cgroup_counts() {
        let limit = (128 * GIB).to_string();
        let mut files = vec![
            ("proc/self/cgroup", "0::/system.slice/luna.scope\n"),
            ("sys/fs/cgroup/system.slice/luna.scope/memory.max", "max\n"),
            ("sys/fs/cgroup/system.slice/memory.high", &limit),
        ];
        assert_eq!(allowed_gib(200, &files), 4);
        files.push(("sys/fs/cgroup/system.slice/memory.current", &limit));
        assert_eq!(allowed_gib(200, &files), 0);
        files.push(("sys/fs/cgroup/system.slice/memory.stat", "inactive_file 50000000000\n"));
        assert_eq!(allowed_gib(200, &files), 4);
        let version_1 = [("proc/self/cgroup", "4:memory:/luna\n0::/\n"), ("sys/fs/cgroup/memory/luna/memory.limit_in_bytes", &limit)];
        assert_eq!(allowed_gib(200, &version_1), 4);
    }
}
