//! What works now, but would be refused at its next start: a mount on an NBD server that cannot fence, `luna serve` without `--allow`,
//! and the `luna-send@` units of 0.7.0.
//!
//! An upgrade leaves the old processes running, so without these checks the next boot would be the first to tell. `luna status` reports
//! [`problems`], and the packages print [`of_host`].
//!
//! Invariant: [`problems`] reads no LUN, and waits for an NBD server only for [`PROBE_TIMEOUT`].

use crate::verdict::{Health, Kind, Problem};
use luna_client::escape::escaped;
use luna_client::fstab::{self, FstabEntry};
use luna_client::luns::{open, slots};
use luna_client::{address, daemon, mounts, paste, processes};
use luna_control::Status;
use luna_format::cluster::FENCE_EXACT;
use luna_lun::LunSpec;
use luna_setup::Host;
use luna_sys::procfs;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const UNITS: &str = "etc/systemd/system";
const CONFIGURATIONS: &str = "etc/luna";
/// The mount options that choose a fencing method.
const FENCE_OPTIONS: [&str; 3] = ["fence", "fence_cmd", "fence_qmp"];

fn problem(why: String, action: String) -> Problem {
    Problem::new(Kind::StartRefused, Health::Degraded, why, action)
}

/// The problems of a mount and of this host's units.
pub(crate) fn problems(dir: &Path, status: &Status) -> Vec<Problem> {
    let host = Host::this();
    // A unit that is only configured, as on a standby site, has replicated nothing.
    let senders = send_units(&host).into_iter().filter(|unit| !unit.links.is_empty());
    of_mount(dir, status).into_iter().chain(of_units(&host)).chain(senders.map(|unit| unit.problem())).collect()
}

/// Passes each problem of this host to `report` as soon as it is found, because a daemon or a LUN may not respond.
pub fn of_host(report: &dyn Fn(Problem)) {
    for unit in send_units(&Host::this()) {
        report(unit.problem());
    }
    let units = of_units(&Host::this());
    let servers = if units.is_empty() { of_running_servers() } else { units };
    for problem in servers {
        report(problem);
    }
    let mounted = mounts::all_members().unwrap_or_default();
    for mount in &mounted {
        if let Some(problem) = daemon::status(&mount.dir).ok().and_then(|status| of_mount(&mount.dir, &status)) {
            report(problem);
        }
    }
    for entry in fstab::read().unwrap_or_default().iter().filter(|entry| mounted.iter().all(|mount| mount.dir != entry.dir)) {
        if let Some(problem) = of_unmounted(entry) {
            report(problem);
        }
    }
}

fn cannot_fence(lun: &str) -> bool {
    lun.parse().is_ok_and(|spec| is_export(lun) && matches!(luna_lun::server_can_fence(&spec, PROBE_TIMEOUT), Ok(false)))
}

fn is_export(lun: &str) -> bool {
    matches!(lun.parse(), Ok(LunSpec::Nbd { .. } | LunSpec::NbdUnix { .. }))
}

/// A LUN of this mount whose server cannot fence, if the volume has no setting that accepts that.
pub fn unfenced_export(status: &Status) -> Option<String> {
    let uses_lease = status.rung.as_ref().is_some_and(|method| method.name == "lease");
    if !uses_lease || status.setting("fence") != u64::from(FENCE_EXACT) {
        return None;
    }
    // With several LUNs, a local file may be the reason for the lease.
    let luns = &status.volume.luns;
    luns.iter().find(|lun| if luns.len() == 1 { is_export(lun) } else { cannot_fence(lun) }).cloned()
}

fn chooses_method(entry: &FstabEntry) -> bool {
    FENCE_OPTIONS.iter().any(|option| entry.has_option(option))
}

fn command_line(pid: u32) -> Vec<String> {
    procfs::read(format!("/proc/{pid}/cmdline")).split('\0').map(str::to_owned).collect()
}

fn refused_mount(dir: &Path, lun: &str, acceptance: &str) -> Problem {
    let why =
        format!("the mount on {} would be refused at its next start, because the server of {} cannot fence", escaped(dir), escaped(lun));
    let action =
        format!("export the LUN with 'luna serve', or accept that a late write of a failed host may replace newer data: {acceptance}");
    problem(why, action)
}

fn of_mount(dir: &Path, status: &Status) -> Option<Problem> {
    let lun = unfenced_export(status)?;
    let has_option = match fstab::read().unwrap_or_default().iter().find(|entry| entry.dir == dir) {
        Some(entry) => chooses_method(entry),
        // A unit or a script is likely to repeat its options.
        None => command_line(daemon::daemon(dir)?.pid().cast_unsigned()).iter().any(|word| word.contains("fence=")),
    };
    (!has_option).then(|| refused_mount(dir, &lun, &format!("luna tune {} fence=lease", paste::path(dir))))
}

/// The problem of a line whose volume is not mounted. This reads the LUN, so it may block.
pub fn of_unmounted(entry: &FstabEntry) -> Option<Problem> {
    let lun = entry.source.to_str()?;
    if chooses_method(entry) || entry.has_option("standalone") || !cannot_fence(lun) {
        return None;
    }
    let disk = open::open(lun, true).ok()?.disk;
    let (id, sb) = luna_label::superblock::read_superblock(&*disk).ok()?;
    let record = slots::newest_record(&*disk, id, &sb).ok()?;
    let is_exact = record.is_none_or(|record| record.settings.fence == FENCE_EXACT);
    is_exact.then(|| refused_mount(&entry.dir, lun, "add fence=lease to its options in /etc/fstab"))
}

/// The address on which this command would run `luna serve` for the network without naming its clients.
fn open_address(words: &[impl AsRef<str>]) -> Option<String> {
    let words = Vec::from_iter(words.iter().map(|word| word.as_ref().trim_matches(['"', '\''])));
    let start = words.windows(2).position(|pair| pair[0].rsplit(['/', '=']).next() == Some("luna") && pair[1] == "serve")?;
    let arguments = Vec::from_iter(words[start..].iter().flat_map(|word| word.splitn(2, '=')));
    // A variable may hold the option.
    if arguments.iter().any(|word| *word == "--allow" || word.starts_with('$')) {
        return None;
    }
    let text = arguments.windows(2).find(|pair| pair[0] == "--listen")?[1];
    let is_loopback =
        address::parse_without_dns(text, (Ipv4Addr::LOCALHOST, 0)).is_ok_and(|address| address.ip().to_canonical().is_loopback());
    (!is_loopback && !text.starts_with("localhost")).then(|| text.to_owned())
}

fn refused_server(what: &str, address: &str, place: &str) -> Problem {
    let why = format!("{what} would be refused at its next start, because it serves a LUN on {} to everybody", escaped(address));
    problem(why, format!("name the hosts that use the LUN: add an option such as '--allow 192.0.2.0/24' to 'luna serve' {place}"))
}

fn files_ending(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = directory.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files = Vec::from_iter(paths.filter(|path| path.extension().is_some_and(|found| found == extension)));
    files.sort();
    files
}

fn of_units(host: &Host) -> Vec<Problem> {
    files_ending(&host.root.join(UNITS), "service").iter().filter_map(|unit| of_unit(unit)).collect()
}

fn of_unit(unit: &Path) -> Option<Problem> {
    let files = [unit.to_owned()].into_iter().chain(files_ending(&unit.with_added_extension("d"), "conf"));
    let text = Vec::from_iter(files.map(procfs::read)).join("\n").replace("\\\n", " ");
    let command = text.lines().rfind(|line| line.trim_start().starts_with("ExecStart="))?;
    let address = open_address(&Vec::from_iter(command.split_whitespace()))?;
    let what = format!("the unit {}", escaped(unit.file_name()?));
    Some(refused_server(&what, &address, "in that unit, and run: systemctl daemon-reload"))
}

/// What is left of an instance of `luna-send@.service`, which 0.7.0 has installed.
#[derive(Default)]
struct SendUnit {
    instance: String,
    /// The symbolic links that enable it.
    links: Vec<PathBuf>,
    configuration: Option<PathBuf>,
}

impl SendUnit {
    fn problem(&self) -> Problem {
        let unit = format!("luna-send@{}", escaped(&self.instance));
        let settings = self.configuration.as_ref().map_or_default(procfs::read);
        let images = settings.lines().rev().find_map(|line| line.trim().strip_prefix("IMAGES="));
        let images = images.map_or_else(|| "its set".to_owned(), |images| escaped(images.trim_matches('"')));
        let files = Vec::from_iter(self.links.iter().chain(&self.configuration).map(|file| paste::path(file))).join(" ");
        problem(
            format!("{unit} would be refused at its next start, because that unit no longer exists, so it no longer replicates {images}"),
            format!(
                "stop the unit on all hosts, and run 'luna protect DIR --replicate HOST:PARENT' at the primary site, with the VM's directory \
                 and the parent of its replica directory; the replicas continue if that directory has the name of the VM's. Then run: rm {files}"
            ),
        )
    }
}

/// The instances that are enabled or configured on a host.
fn send_units(host: &Host) -> Vec<SendUnit> {
    let instance_in = |file: &Path, prefix: &str| Some(file.file_stem()?.to_str()?.strip_prefix(prefix)?.to_owned());
    let mut units = BTreeMap::<String, SendUnit>::new();
    for link in files_ending(&host.root.join(UNITS), "wants").iter().flat_map(|target| files_ending(target, "service")) {
        if let Some(instance) = instance_in(&link, "luna-send@") {
            units.entry(instance).or_default().links.push(link);
        }
    }
    for file in files_ending(&host.root.join(CONFIGURATIONS), "conf") {
        if let Some(instance) = instance_in(&file, "send-") {
            units.entry(instance).or_default().configuration = Some(file);
        }
    }
    units.into_iter().map(|(instance, unit)| SendUnit { instance, ..unit }).collect()
}

fn of_running_servers() -> Vec<Problem> {
    let of_process = |pid: u32| {
        let address = open_address(&command_line(pid))?;
        Some(refused_server(&format!("the process {pid}"), &address, "wherever it is started"))
    };
    // Reading the command line of any other process could hang.
    let is_luna = |pid: &u32| procfs::read(format!("/proc/{pid}/comm")).trim() == "luna";
    processes::process_ids().into_iter().filter(is_luna).filter_map(of_process).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_for_everybody_is_reported() {
        for (command, address) in [
            ("ExecStart=/usr/sbin/luna serve f --listen 0.0.0.0:10809", Some("0.0.0.0:10809")),
            ("ExecStart=luna serve --listen=storage f --allow-user 7", Some("storage")),
            ("sh -c 'luna serve f --listen [::]:1'", Some("[::]:1")),
            ("luna serve f --listen 0.0.0.0:10809 --allow=192.0.2.1", None),
            ("luna serve f --listen 0.0.0.0:10809 $OPTIONS", None),
            ("luna serve f --listen 10809", None),
            ("luna serve f --listen localhost:1", None),
            ("luna serve f --socket /run/s", None),
            ("other serve f --listen 0.0.0.0:1", None),
        ] {
            assert_eq!(open_address(&Vec::from_iter(command.split(' '))).as_deref(), address, "{command}");
        }
    }
}
