//! Checks of how volumes are mounted at boot: by a line in `/etc/fstab`, by the `luna@` service, or by a mount unit.
//!
//! Invariant: these checks read configuration files only, so a mount that hangs cannot block them.

use super::{
    proxmox,
    scene::{Finding, Scene, State, finding, text},
};
use luna_client::fstab::FstabEntry;
use luna_client::manual::page;
use luna_client::mounts;
use luna_control::resume::{Resume, ResumeMode};
use std::path::{Path, PathBuf};

/// Names that the kernel gives in the order in which it finds the devices.
const CHANGING: [&str; 8] = ["sd", "vd", "xvd", "hd", "dm-", "nvme", "nbd", "loop"];
/// The options of the fstab line in `docs/install.md`.
const RECOMMENDED_OPTIONS: &str = "_netdev,noauto,x-luna.wait,x-systemd.mount-timeout=10min";
const UNITS: &str = "etc/systemd/system";

/// A line of `/etc/fstab` that mounts a Luna volume.
struct FstabLine {
    device: String,
    dir: String,
    options: String,
}

impl FstabLine {
    /// Whether the line has this option, with or without a value.
    fn has(&self, name: &str) -> bool {
        self.options.split(',').any(|option| option.split('=').next() == Some(name))
    }

    /// Whether `luna-wait@.service` mounts the volume.
    fn waits_for_lun(&self) -> bool {
        self.has("x-luna.wait")
    }

    fn mounts_at_boot(&self) -> bool {
        self.waits_for_lun() || !self.has("noauto")
    }

    fn mounts_on(&self, dir: &Path) -> bool {
        let named = Path::new(&self.dir);
        // `named` has replacement characters for bytes that are not UTF-8.
        named == Path::new(&*dir.to_string_lossy())
            || mounts::holding(named).ok().flatten().is_some_and(|mount| mount.dir == dir && !named.starts_with(dir))
    }
}

fn fstab_lines(scene: &Scene) -> Vec<FstabLine> {
    let as_text = |entry: FstabEntry| FstabLine {
        device: entry.source.to_string_lossy().into_owned(),
        dir: entry.dir.to_string_lossy().into_owned(),
        options: entry.options.to_string_lossy().into_owned(),
    };
    let table = std::env::var_os("LIBMOUNT_FSTAB").unwrap_or_else(|| "etc/fstab".into());
    luna_client::fstab::parse(scene.read(table).as_bytes()).into_iter().map(as_text).collect()
}

/// Finds fstab lines that may mount the wrong volume, or mount it too late for the VMs.
pub(super) fn fstab(scene: &Scene) -> Vec<Finding> {
    let mut found = scene.failing_lines.clone();
    for line in fstab_lines(scene) {
        let mut warn = |problem: &str, why: &str, advice: &str| found.push(finding(State::Warn, &line.dir, problem, why, advice));
        // "/dev/vdata/lun" is a logical volume, whose name does not change
        let name = line.device.strip_prefix("/dev/").filter(|name| !name.contains('/'));
        if name.is_some_and(|name| CHANGING.iter().any(|start| name.starts_with(start))) {
            warn(
                &format!("/etc/fstab mounts {}", line.device),
                "this device name can change at any reboot, and the wrong volume would then be mounted",
                "use LABEL=NAME or UUID=ID instead; the 'volume' line of 'luna status' shows both",
            );
        }
        if !line.mounts_at_boot() {
            continue;
        }
        if !line.has("_netdev") {
            warn(
                "its line in /etc/fstab lacks _netdev",
                "the mount is tried before the network, iSCSI and multipath are up, and its failure stops the boot",
                "add the option _netdev, then run: systemctl daemon-reload",
            );
        }
        // It waits for no failed host, and no VM depends on it.
        if line.has("standalone") {
            continue;
        }
        if !line.has("x-systemd.mount-timeout") {
            warn(
                "its line in /etc/fstab lacks x-systemd.mount-timeout",
                "a mount that has to wait for failed hosts is canceled after 90 s, and no VM on the volume starts",
                "add the option x-systemd.mount-timeout=10min, then run: systemctl daemon-reload",
            );
        }
        if line.has("nofail") {
            warn(
                "its line in /etc/fstab has nofail",
                "systemd does not order the mount before VMs, so it may be missing when they start or stop",
                "remove the option nofail, then run: systemctl daemon-reload",
            );
        }
    }
    found
}

/// Finds fstab lines that do not cope with storage that starts later than this host.
pub(super) fn late_lun(scene: &Scene) -> Vec<Finding> {
    let check = |line: &FstabLine| {
        let (options, why) = match (line.waits_for_lun(), line.has("noauto")) {
            (_, true) => return None,
            (true, false) => ("noauto", "a missing LUN delays logins at boot"),
            (false, false) => ("noauto,x-luna.wait", "if this host boots long before its storage, the volume stays unmounted"),
        };
        let advice = format!(
            "if VMs need this volume, add {options} to its options, and order its other users as {} says",
            luna_client::manual::page("install.md")
        );
        Some(finding(State::Warn, &line.dir, format!("its line in /etc/fstab lacks {options}"), why, advice))
    };
    fstab_lines(scene).iter().filter(|line| !line.has("standalone")).filter_map(check).collect()
}

/// What mounts a volume at boot.
enum BootMount {
    Fstab(FstabLine),
    /// An enabled service or mount unit, with the text of the files that can set its options.
    Unit {
        name: String,
        settings: String,
    },
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// The path that systemd has escaped as this part of a unit name. See systemd.unit(5).
fn unit_path(escaped: &str) -> PathBuf {
    let slashed = escaped.replace('-', "/");
    let mut parts = slashed.split("\\x");
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).unwrap_or(("", part));
        bytes.extend(u8::from_str_radix(digits, 16));
        bytes.extend(rest.bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned().into()
}

fn enabled_unit(scene: &Scene, dir: &Path) -> Option<BootMount> {
    let units = scene.root.join(UNITS);
    let is_target = |path: &PathBuf| path.extension().is_some_and(|end| end == "wants" || end == "requires");
    let links = files_in(&units).into_iter().filter(is_target).flat_map(|target| files_in(&target));
    let mounts_dir = |name: &String| match name.strip_prefix("luna@").and_then(|rest| rest.strip_suffix(".service")) {
        Some(instance) => Path::new("/srv").join(unit_path(instance)) == dir,
        None => name.strip_suffix(".mount").is_some_and(|path| Path::new("/").join(unit_path(path)) == dir),
    };
    let name = links.filter_map(|link| Some(link.file_name()?.to_str()?.to_owned())).find(mounts_dir)?;
    let mut files = Vec::new();
    for unit in [Some(name.as_str()), name.starts_with("luna@").then_some("luna@.service")].into_iter().flatten() {
        files.push(units.join(unit));
        files.extend(files_in(&units.join(format!("{unit}.d"))));
    }
    let settings = files.iter().map(|file| text(file) + "\n").collect();
    Some(BootMount::Unit { name, settings })
}

fn boot_mount_of(scene: &Scene, dir: &Path) -> Option<BootMount> {
    let line = fstab_lines(scene).into_iter().find(|line| line.mounts_at_boot() && line.mounts_on(dir));
    line.map(BootMount::Fstab).or_else(|| enabled_unit(scene, dir))
}

/// A mounted volume should come back after a reboot, and return its freed space to the LUN.
pub(super) fn boot_mount(scene: &Scene) -> Vec<Finding> {
    let Some(mount) = &scene.mount else { return Vec::new() };
    let dir = mount.dir.display().to_string();
    match boot_mount_of(scene, &mount.dir) {
        None => {
            let volume = &scene.status().volume;
            let device = match (volume.lun.starts_with("nbd"), volume.label.is_empty(), volume.id.is_empty()) {
                (true, ..) => volume.lun.clone(),
                (_, false, _) => format!("LABEL={}", volume.label),
                (.., false) => format!("UUID={}", volume.id),
                _ => "LABEL=NAME".into(),
            };
            let [device, escaped_dir] = [&device, &dir].map(|field| field.replace(' ', "\\040"));
            let resume = scene.status().resume.as_ref().map(resume_options).unwrap_or_default();
            let discard = if !scene.status().discard_is_unsafe && scene.status().discard == Some(true) { "discard," } else { "" };
            let advice = format!("add this line to /etc/fstab: {device} {escaped_dir} luna {resume}{discard}{RECOMMENDED_OPTIONS} 0 0");
            vec![finding(State::Warn, &dir, "nothing mounts this volume at boot", "its VMs cannot start after a reboot", advice)]
        }
        Some(_) => Vec::new(),
    }
}

fn resume_options(resume: &Resume) -> String {
    let (mode, option) = if resume.is_automatic { (ResumeMode::Auto, "resume=auto") } else { (ResumeMode::On, "resume") };
    if [0, mode.default_limit().as_secs()].contains(&resume.within_seconds) {
        format!("{option},")
    } else {
        format!("{option},resume_within={}s,", resume.within_seconds)
    }
}

/// A host that runs VMs should stop them when it has lost their volume.
pub(super) fn on_evict(scene: &Scene) -> Vec<Finding> {
    let Some(mount) = &scene.mount else { return Vec::new() };
    let has_libvirt = ["usr/sbin/libvirtd", "usr/sbin/virtqemud"].iter().any(|daemon| scene.root.join(daemon).exists());
    if !proxmox::is_node(scene) && !has_libvirt {
        return Vec::new();
    }
    let is_set = |line: &str| line.contains("on_evict=") && !line.trim_start().starts_with(['#', ';']);
    let place = match boot_mount_of(scene, &mount.dir) {
        Some(BootMount::Fstab(line)) if !line.has("on_evict") => "its line in /etc/fstab".to_owned(),
        Some(BootMount::Unit { name, settings }) if !settings.lines().any(is_set) => format!("the unit {name}"),
        _ => return Vec::new(),
    };
    let why = "if this host is evicted, its VMs keep running without disks, and nothing restarts them on another host";
    let advice =
        format!("add the mount option on_evict=/usr/libexec/luna/stop-vms ({}); it applies from the next mount", page("failures.md"));
    vec![finding(State::Warn, &mount.dir.display().to_string(), format!("{place} lacks on_evict"), why, advice)]
}
