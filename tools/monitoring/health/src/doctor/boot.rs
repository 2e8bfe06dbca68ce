//! Checks of how volumes are mounted at boot: by a line in `/etc/fstab`, by the `luna@` service, or by a mount unit.
//!
//! Invariant: these checks never access a volume, so a mount that hangs cannot block them.

use super::scene::{Finding, Scene, State, finding};
use luna_client::fstab::FstabEntry;
use luna_client::{mounts, paste};
use luna_control::resume::{Resume, ResumeMode};
use luna_setup::fstab::BOOT_OPTIONS;
use luna_setup::{Gap, Goal, Mounted, Remedy};
use std::path::Path;

/// Names that the kernel gives in the order in which it finds the devices.
const CHANGING: [&str; 8] = ["sd", "vd", "xvd", "hd", "dm-", "nvme", "nbd", "loop"];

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
        // A standalone mount waits for no failed host, and no VM depends on it.
        if line.has("standalone") || !scene.host().has_systemd() {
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
    // Without systemd, nothing would mount a line with noauto.
    if !scene.host().has_systemd() {
        return Vec::new();
    }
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

fn boot_mount_of(scene: &Scene, dir: &Path) -> Option<BootMount> {
    let line = fstab_lines(scene).into_iter().find(|line| line.mounts_at_boot() && line.mounts_on(dir));
    line.map(BootMount::Fstab).or_else(|| scene.host().mounting_unit(dir).map(|(name, settings)| BootMount::Unit { name, settings }))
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
            let mut options = scene.status().resume.as_ref().map_or_default(resume_options);
            let discards = !scene.status().discard_is_unsafe && scene.status().discard == Some(true);
            options.extend(discards.then(|| "discard".to_owned()));
            options.extend(BOOT_OPTIONS.map(String::from));
            options.extend(runs_vms(scene).then(|| "on_evict".to_owned()));
            let setup = format!("luna setup {} {}", paste::word(&device), paste::path(&mount.dir));
            let advice =
                format!("run \"{setup}\", or add this line to /etc/fstab: {}", luna_setup::fstab::line(&device, &mount.dir, &options));
            vec![finding(State::Warn, &dir, "nothing mounts this volume at boot", "its VMs cannot start after a reboot", advice)]
        }
        Some(_) => Vec::new(),
    }
}

fn resume_options(resume: &Resume) -> Vec<String> {
    let (mode, option) = if resume.is_automatic { (ResumeMode::Auto, "resume=auto") } else { (ResumeMode::On, "resume") };
    let has_own_limit = ![0, mode.default_limit().as_secs()].contains(&resume.within_seconds);
    [option.to_owned()].into_iter().chain(has_own_limit.then(|| format!("resume_within={}s", resume.within_seconds))).collect()
}

fn runs_vms(scene: &Scene) -> bool {
    scene.host().has_proxmox() || scene.host().has_libvirt()
}

/// A host that runs VMs should stop them when it has lost their volume, both now and after a reboot.
pub(super) fn on_evict(scene: &Scene) -> Vec<Finding> {
    let Some(mount) = &scene.mount else { return Vec::new() };
    if !runs_vms(scene) {
        return Vec::new();
    }
    let is_set = |line: &str| line.contains("on_evict") && !line.trim_start().starts_with(['#', ';']);
    let place = match boot_mount_of(scene, &mount.dir) {
        Some(BootMount::Fstab(line)) if !line.has("on_evict") => "its line in /etc/fstab".to_owned(),
        Some(BootMount::Unit { name, settings }) if !settings.lines().any(is_set) => format!("the unit {name}"),
        _ if scene.status().on_evict == Some(false) => "the running mount".to_owned(),
        _ => return Vec::new(),
    };
    let why = "if this host is evicted, its VMs keep running without disks, and nothing restarts them on another host";
    let advice =
        format!("mount with the option on_evict at boot, and add it now with: luna restart {} -o on_evict", paste::path(&mount.dir));
    vec![finding(State::Warn, &mount.dir.display().to_string(), format!("{place} lacks on_evict"), why, advice)]
}

/// What `luna setup` would change for a volume in fstab, as far as no other check finds it.
pub(super) fn drift(scene: &Scene) -> Vec<Finding> {
    let Some(mount) = &scene.mount else { return Vec::new() };
    let Some(BootMount::Fstab(line)) = boot_mount_of(scene, &mount.dir) else { return Vec::new() };
    let status = scene.status();
    // Looking up a label may read the LUN.
    if status.is_lun_unreachable() || status.volume.first_lun().is_empty() {
        return Vec::new();
    }
    let setup = format!("luna setup {} {}", paste::word(&line.device), paste::path(&mount.dir));
    let members = status.members.iter().map(|member| member.name.clone()).collect();
    let mounted = Mounted { members, luns: status.volume.luns.clone(), ..Mounted::default() };
    let lun = status.volume.first_lun().to_owned();
    let goal = Goal { source: line.device, lun, dir: mount.dir.clone(), mounted: Some(mounted), ..Goal::default() };
    let report = |gap: Gap| {
        let advice = match gap.remedy {
            Remedy::Conflict(advice) => advice,
            Remedy::Actions(_) => setup.clone(),
        };
        finding(State::Warn, &mount.dir.display().to_string(), gap.found, gap.why, advice)
    };
    luna_setup::drift(&scene.host(), &goal).into_iter().map(report).collect()
}
