//! The processes of libvirt on this host: whether it is ready, and what has become of a QEMU.

use crate::departure;
use crate::marks::{self, Mark};
use crate::store::Lack;
use anyhow::Result;
use luna_guests::Host;
use luna_guests::domains::Domain;
use luna_ha_core::{Cause, Ending, Starter};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

const HOOK: &str = "/etc/libvirt/hooks/qemu.d/luna";
const LAST_HOOK_CALL: &str = "/run/luna/ha/hook.called";
const PID_FILES: [&str; 2] = ["/run/libvirtd.pid", "/run/virtqemud.pid"];
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const LOG_TAIL_BYTES: u64 = 4096;
/// libvirt creates it before it starts the domains that have autostart, once in each boot of the host.
const AUTOSTARTED: &str = "/run/libvirt/qemu/autostarted";
/// The domains that `libvirt-guests` has stopped. It deletes the list once it has started them again.
const SAVED_GUESTS: &str = "/var/lib/libvirt/libvirt-guests";

pub(crate) fn virsh(arguments: &[&str], timeout: Duration) -> Result<String> {
    Host::default().virsh(arguments, timeout)
}

/// The QEMU of a domain.
pub(crate) fn process(name: &str, uuid: &str) -> Option<Pid> {
    let pid: i32 = fs::read_to_string(format!("/run/libvirt/qemu/{name}.pid")).ok()?.trim().parse().ok()?;
    let command_line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    // `-uuid` has another value if the domain has a hardware UUID.
    let name_argument = format!("guest={},", name.replace(',', ",,"));
    let is_own = |argument: &[u8]| argument == uuid.as_bytes() || argument.starts_with(name_argument.as_bytes());
    command_line.split(|byte| *byte == 0).any(is_own).then(|| Pid::from_raw(pid))?
}

/// Returns whether the domain had a process.
pub(crate) fn signal(name: &str, uuid: &str, signal: Signal) -> bool {
    process(name, uuid).is_some_and(|pid| kill_process(pid, signal).is_ok())
}

fn log_path(name: &str) -> String {
    format!("/var/log/libvirt/qemu/{name}.log")
}

pub(crate) fn log_bytes(name: &str) -> u64 {
    fs::metadata(log_path(name)).map_or(0, |log| log.len())
}

/// Before version 10.5, libvirt does not tell its hook the reason, but has just written it to the log of the domain.
pub(crate) fn logged_reason(mark: &Mark) -> Option<String> {
    let log = File::open(log_path(&mark.name)).ok()?;
    let end = log.metadata().ok()?.len();
    let is_rotated = end < mark.log_bytes;
    let start = end.saturating_sub(LOG_TAIL_BYTES).max(if is_rotated { 0 } else { mark.log_bytes });
    let mut tail = vec![0; (end - start) as usize];
    log.read_exact_at(&mut tail, start).ok()?;
    let tail = String::from_utf8_lossy(&tail);
    let mut last_run = tail.lines().rev().take_while(|line| !line.contains(": starting up libvirt version"));
    last_run.find_map(|line| Some(line.split_once(": shutting down, reason=")?.1.to_owned()))
}

/// `reason` is the name of a `virDomainShutoffReason`. Only those that are known to be deliberate keep a VM off.
pub(crate) fn ending(mark: &Mark, reason: Option<&str>) -> Ending {
    match reason.map(String::from).or_else(|| logged_reason(mark)).as_deref() {
        Some("migrated") => Ending::Migrated,
        Some("failed") | None if !mark.has_run => Ending::FailedStart,
        _ if departure::detect() => Ending::Interrupted(Cause::HostShutdown),
        Some("shutdown" | "destroyed" | "saved" | "from snapshot" | "from-snapshot") => Ending::Deliberate,
        _ => Ending::Interrupted(Cause::Crash),
    }
}

/// Tells who has asked for the start that libvirt is preparing. It must be called for each one.
pub(crate) fn starter(domain: &Domain) -> Starter {
    let is_first = File::create_new(marks::flag(&domain.uuid, "prepared")).is_ok();
    let began = fs::metadata(AUTOSTARTED).and_then(|file| file.modified()).ok();
    let was_listed = domain.autostart_since(&Host::default()).zip(began).is_some_and(|(since, began)| since <= began);
    let is_resumed = || fs::read_to_string(SAVED_GUESTS).is_ok_and(|list| list.split_whitespace().any(|uuid| uuid == domain.uuid));
    if is_first && (was_listed || is_resumed()) { Starter::Autostart } else { Starter::User }
}

/// The UUIDs of the domains that are running or starting.
pub(crate) fn active_domains() -> Result<String> {
    virsh(&["list", "--uuid"], QUERY_TIMEOUT)
}

/// What keeps libvirt from working with HA.
pub(crate) fn lack() -> Option<Lack> {
    // This also makes libvirt probe QEMU now, and not during the first failover.
    if virsh(&["capabilities"], 6 * QUERY_TIMEOUT).is_err() {
        return Some(Lack::Libvirt);
    }
    // A network daemon that is activated by its socket starts its networks only now.
    let _ = virsh(&["net-list"], QUERY_TIMEOUT);
    let hook = Path::new(HOOK);
    let is_executable = hook.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o100 != 0);
    if !is_executable || !fs::read_to_string(hook).is_ok_and(|script| script.contains("luna ha-hook")) {
        return Some(Lack::Hook);
    }
    // libvirt looks for hooks only when it starts.
    let modified = |path: &str| fs::metadata(path).ok()?.modified().ok();
    let started = PID_FILES.into_iter().filter_map(modified).max()?;
    if modified(LAST_HOOK_CALL) < Some(started) {
        if started < hook.metadata().ok()?.created().ok()? {
            return Some(Lack::LoadedHook);
        }
        // A standby host may see no start before the next upgrade.
        note_hook_call();
    }
    None
}

/// Shows the service that libvirt calls the hook, even if an upgrade replaces its file.
pub(crate) fn note_hook_call() {
    let _ = File::create(LAST_HOOK_CALL);
}
