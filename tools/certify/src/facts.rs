//! What a host knows about the LUN without testing it, mostly from sysfs.
//!
//! Invariant: only the attributes named in this file are read, and none of them identifies a host, an array or a LUN.

use luna_lun::{Geometry, LunSpec, device, nvme};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// One host and its view of the LUN. The field names are the JSON keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    /// Release of the kernel.
    pub kernel: String,
    /// `iscsi`, `fc`, `nvme-tcp` and the like, `disk`, `nbd` or `file`.
    pub transport: String,
    /// The vendor name that the LUN reports.
    pub vendor: String,
    /// The model. Empty for LIO, where it is a name chosen by the administrator.
    pub model: String,
    /// The firmware revision.
    pub firmware: String,
    /// Size of the LUN.
    pub size_bytes: u64,
    /// The logical sector size.
    pub sector_bytes: u32,
    /// The physical sector size, or 0 if the LUN does not report it.
    pub physical_sector_bytes: u32,
    /// The maximum I/O size; larger I/Os are split.
    pub largest_request_bytes: u64,
    /// `write back` or `write through`, or empty if the LUN does not report its cache mode.
    pub write_cache: String,
    /// Whether the LUN supports discards.
    pub can_discard: bool,
    /// The number of paths, including those that are down.
    pub paths: usize,
    /// The number of I/Os that the kernel accepts concurrently.
    pub queue_depth: Option<usize>,
    /// The timeouts, path policy and I/O scheduler of the first path and of the multipath device.
    pub multipath: BTreeMap<String, String>,
    /// Whether the target is LIO, regardless of the vendor name that it reports.
    pub is_linux_target: bool,
}

fn text(path: PathBuf) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().replace(char::is_control, " ")
}

/// The sysfs directories of a whole disk and of its paths.
fn dirs(disk: &Path) -> Option<(PathBuf, Vec<PathBuf>)> {
    let (dir, paths) = device::sysfs_dirs(disk).ok()?;
    Some((dir.clone(), nvme::paths(&dir).unwrap_or(paths)))
}

/// The sysfs directories of the working paths of a SCSI or NVMe device.
pub(crate) fn working_paths(disk: &Path) -> Vec<PathBuf> {
    let Ok((dir, paths)) = device::sysfs_dirs(disk) else { return Vec::new() };
    if let Some(paths) = nvme::paths(&dir) {
        return paths.into_iter().filter(|path| text(path.join("device/state")) == "live").collect();
    }
    let reachable = device::reachable_paths(disk);
    paths.into_iter().filter(|path| reachable.iter().any(|node| node.file_name() == path.file_name())).collect()
}

/// The number of writes that a path has completed, or `None` if the kernel has removed the path.
pub(crate) fn writes(path: &Path) -> Option<u64> {
    text(path.join("stat")).split_whitespace().nth(4)?.parse().ok()
}

/// The number of commands that failed or returned BUSY on the paths of a SCSI device, including those that the kernel retried.
pub(crate) fn refused_commands(disk: &Path) -> Option<u64> {
    let count = |path: &PathBuf| u64::from_str_radix(text(path.join("device/ioerr_cnt")).strip_prefix("0x")?, 16).ok();
    let (_, paths) = dirs(disk)?;
    paths.iter().map(count).sum()
}

/// The allocated bytes of the whole LUN, if it is a file or a thin-provisioned NVMe namespace.
pub(crate) fn used_bytes(lun: &Path, sector_bytes: u32) -> Option<u64> {
    let meta = lun.metadata().ok()?;
    if meta.is_file() {
        return Some(std::os::unix::fs::MetadataExt::blocks(&meta) * 512);
    }
    let (dir, _) = dirs(lun)?;
    let used = text(dir.join("nuse")).parse::<u64>().ok()?.checked_mul(u64::from(sector_bytes))?;
    // a namespace that is not thin always reports its size
    (used < text(dir.join("size")).parse::<u64>().ok()?.checked_mul(512)?).then_some(used)
}

impl Facts {
    /// `disk` is the device node, if the LUN is a SCSI or NVMe device.
    pub(crate) fn gather(spec: &LunSpec, disk: Option<&Path>, geometry: Geometry) -> Self {
        let transport = match spec {
            LunSpec::Path(path) if path.is_file() => "file",
            LunSpec::Path(_) => "disk",
            _ => "nbd",
        };
        let mut facts = Self {
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            transport: transport.into(),
            size_bytes: geometry.size_bytes,
            sector_bytes: geometry.block_bytes,
            largest_request_bytes: geometry.max_io_bytes.into(),
            can_discard: geometry.can_trim,
            paths: 1,
            queue_depth: disk.and_then(device::queue_length),
            ..Self::default()
        };
        if let Some((dir, paths)) = disk.and_then(dirs) {
            facts.paths = paths.len();
            paths.first().into_iter().for_each(|path| facts.read_disk(&dir, path));
        }
        facts
    }

    fn read_disk(&mut self, dir: &Path, path: &Path) {
        let first = |files: &[&str]| files.iter().map(|file| text(path.join(file))).find(|value| !value.is_empty()).unwrap_or_default();
        self.vendor = first(&["device/vendor"]);
        self.firmware = first(&["device/rev", "device/firmware_rev"]);
        self.is_linux_target = luna_lun::reserve::is_linux_target(&self.vendor, &first(&["device/wwid"]));
        self.model = if self.is_linux_target { String::new() } else { first(&["device/model"]) };
        self.physical_sector_bytes = first(&["queue/physical_block_size"]).parse().unwrap_or(0);
        self.largest_request_bytes = first(&["queue/max_sectors_kb"]).parse().map_or(self.largest_request_bytes, |kib: u64| kib << 10);
        self.write_cache = first(&["queue/write_cache"]);
        if let Ok(depth) = first(&["device/queue_depth"]).parse::<usize>() {
            self.queue_depth = self.queue_depth.min(Some(depth * self.paths));
        }
        let mut files = vec![("iopolicy", dir.join("device/iopolicy")), ("scheduler", path.join("queue/scheduler"))];
        files.extend(
            ["timeout", "dh_state", "kato", "ctrl_loss_tmo", "fast_io_fail_tmo"].map(|name| (name, path.join("device").join(name))),
        );
        let part = |prefix: &str| path.iter().map(|part| part.to_string_lossy()).find(|part| part.starts_with(prefix));
        if let Some(session) = part("session") {
            self.transport = "iscsi".into();
            files.push(("replacement_timeout", format!("/sys/class/iscsi_session/{session}/recovery_tmo").into()));
        } else if let Some(port) = part("rport-") {
            self.transport = "fc".into();
            files.extend(
                ["fast_io_fail_tmo", "dev_loss_tmo"].map(|name| (name, format!("/sys/class/fc_remote_ports/{port}/{name}").into())),
            );
        } else if path.join("device/cntlid").exists() {
            self.transport = format!("nvme-{}", first(&["device/transport"]));
        }
        // sysfs lists all schedulers, and the active one in brackets
        let active = |value: String| value.split(['[', ']']).nth(1).map_or(value.clone(), str::to_owned);
        let values = files.into_iter().map(|(name, file)| (name.to_owned(), active(text(file))));
        self.multipath = values.filter(|(_, value)| !value.is_empty()).collect();
        let name = text(dir.join("dm/name"));
        if !name.is_empty()
            && let Ok(table) = std::process::Command::new("dmsetup").args(["table", "--", &name]).output()
        {
            self.multipath.extend(map_settings(&String::from_utf8_lossy(&table.stdout)).unwrap_or_default());
        }
    }
}

/// Extracts the settings from a dm-multipath table.
fn map_settings(table: &str) -> Option<Vec<(String, String)>> {
    let mut words = table.split_whitespace().skip(2);
    words.next().filter(|target| *target == "multipath")?;
    let mut list = || {
        let count = words.next()?.parse().ok()?;
        Some(words.by_ref().take(count).collect::<Vec<_>>().join(" ")).map(|list| if list.is_empty() { "none".into() } else { list })
    };
    let features = list()?;
    let handler = list()?;
    let groups = words.next()?.into();
    let selector = words.nth(1)?.into();
    let settings = [("features", features), ("hardware_handler", handler), ("path_groups", groups), ("path_selector", selector)];
    Some(settings.map(|(name, value)| (name.to_owned(), value)).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_of_a_map() {
        let values = |table| map_settings(table).map(|all| all.into_iter().map(|(_, value)| value).collect::<Vec<_>>().join(", "));
        let alua = "0 8388608 multipath 3 queue_if_no_path pg_init_retries 50 1 alua 2 1 round-robin 0 1 1 8:16 1 round-robin 0 1 1 8:32 1";
        assert_eq!(values(alua).as_deref(), Some("queue_if_no_path pg_init_retries 50, alua, 2, round-robin"));
        assert_eq!(values("0 8 multipath 0 0 1 1 service-time 0 1 2 8:0 1 1").as_deref(), Some("none, none, 1, service-time"));
        assert_eq!([values("0 8 linear 8:0 0"), values("0 8 multipath 9 x"), values("")], [None, None, None]);
    }
}
