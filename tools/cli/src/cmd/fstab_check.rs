//! Answers for `luna doctor` whether each line of `/etc/fstab` will mount its volume on this host, with the checks of `luna mount`.
//!
//! Invariant: nothing is mounted or written, and a LUN or directory that does not respond delays the answer only by [`TIMEOUT`].

use super::{mount_args::MountArgs, mount_checks};
use crate::mount_options::{self, Settings};
use anyhow::{Context, Result, bail, ensure};
use luna_client::fstab::{self, FstabEntry};
use luna_client::luns::find;
use luna_client::{daemon, failure, mounts, paste};
use luna_control::{Status, state::MemberState};
use luna_format::cluster::FENCE_EXACT;
use luna_health::doctor::{Finding, State};
use luna_lun::{LunSpec, device};
use luna_setup::fstab::subject;
use luna_supervisor::on_evict;
use rustix::process::{Resource, getrlimit};
use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(8);
/// Each line whose LUN does not respond holds one thread.
const MAX_THREADS: usize = 32;
/// glibc maps 128 MiB to align the arena of a new thread. The rest is left for the allocations of all threads, whose failure would abort.
const ADDRESS_SPACE_PER_THREAD_BYTES: u64 = 256 << 20;

/// The source of a line that is not mounted leads to no volume. The line may be right, and the LUN down.
#[derive(Debug)]
struct Unreachable;

impl std::fmt::Display for Unreachable {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("its LUN cannot be used now")
    }
}

/// A line that awaits its check.
struct Task {
    entry: FstabEntry,
    number: u32,
    differences: mpsc::Sender<Finding>,
    outcome: mpsc::Sender<Result<()>>,
}

impl Task {
    fn run(self, claims: &Claims) -> Result<(), mpsc::SendError<Result<()>>> {
        if let Some(finding) = difference(&self.entry, self.number) {
            let _ = self.differences.send(finding);
        }
        self.outcome.send(check(&self.entry, claims))
    }
}

/// What the lines of the table must not have in common.
#[derive(Default)]
struct Claims {
    lines_by_mount_point: HashMap<PathBuf, usize>,
    addresses_by_mount_point: HashMap<PathBuf, Vec<SocketAddr>>,
}

impl Claims {
    fn of(tasks: &[Task]) -> Self {
        let mut claims = Self::default();
        for dir in fstab::mount_points().unwrap_or_default() {
            *claims.lines_by_mount_point.entry(dir).or_default() += 1;
        }
        for entry in tasks.iter().map(|task| &task.entry).filter(|entry| mounts_at_boot(entry)) {
            for address in settings_of(entry).iter().flat_map(addresses) {
                claims.addresses_by_mount_point.entry(entry.dir.clone()).or_default().push(address);
            }
        }
        claims
    }
}

/// The threads are not joined, because a check may never return.
fn start_checks(tasks: Vec<Task>) {
    let claims = Arc::new(Claims::of(&tasks));
    let address_space_bytes = getrlimit(Resource::As).current.unwrap_or(u64::MAX);
    let affordable = (address_space_bytes / ADDRESS_SPACE_PER_THREAD_BYTES).clamp(1, MAX_THREADS as u64);
    let thread_count = tasks.len().min(affordable as usize);
    let queue = Arc::new(Mutex::new(tasks.into_iter()));
    for _ in 0..thread_count {
        let claims = Arc::clone(&claims);
        let queue = Arc::clone(&queue);
        let next_task = move || queue.lock().ok()?.next();
        // If a thread cannot start, the others take its lines.
        let _ = std::thread::Builder::new().spawn(move || std::iter::from_fn(next_task).try_for_each(|task| task.run(&claims)));
    }
}

/// One finding for each line that would fail, and for each that differs from its running mount.
pub(super) fn failing_lines() -> Vec<Finding> {
    let text = fstab::read_text().unwrap_or_default();
    let mut findings = Vec::new();
    let mut running = Vec::new();
    let mut tasks = Vec::new();
    let (difference_sender, differences) = mpsc::channel();
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        if let Some(error) = fstab::syntax_error(line) {
            let dir = String::from_utf8_lossy(fstab::fields(line).get(1).copied().unwrap_or_default());
            findings.push(finding(State::Bad, &dir, number, &error));
        } else if let Some(entry) = fstab::parse(line).pop() {
            let (sender, outcome) = mpsc::channel();
            let state = if mounts_at_boot(&entry) { State::Bad } else { State::Warn };
            running.push((state, entry.dir.display().to_string(), number, outcome));
            tasks.push(Task { entry, number, differences: difference_sender.clone(), outcome: sender });
        }
    }
    start_checks(tasks);
    let deadline = Instant::now() + TIMEOUT;
    for (state, dir, number, outcome) in running {
        match outcome.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(Ok(())) => {}
            Ok(Err(error)) if error.is::<Unreachable>() => findings.push(Finding {
                found: format!("the LUN in line {number} of /etc/fstab is unreachable"),
                advice: "restore the connection to the LUN; if the line is wrong, correct it, then run: systemctl daemon-reload".into(),
                ..finding(state, &dir, number, &failure::one_line(&error))
            }),
            Ok(Err(error)) => findings.push(finding(state, &dir, number, &failure::one_line(&error))),
            Err(_) => findings.push(Finding {
                found: format!("line {number} of /etc/fstab could not be checked"),
                advice: "check the address of the LUN and the paths to it".into(),
                ..finding(State::Warn, &dir, number, "its LUN or its daemon does not respond")
            }),
        }
    }
    findings.extend(differences.try_iter());
    findings
}

fn finding(state: State, dir: &str, number: u32, reason: &str) -> Finding {
    Finding {
        is_noteworthy: false,
        check: "fstab",
        state,
        subject: dir.into(),
        found: format!("line {number} of /etc/fstab will not mount this volume for its VMs"),
        why: reason.into(),
        advice: "correct this before the next boot, then run: systemctl daemon-reload".into(),
    }
}

/// Both directions matter: an option that is only in fstab has no effect yet, and one that is only in the mount ends with it.
fn difference(entry: &FstabEntry, number: u32) -> Option<Finding> {
    let running = MountArgs::of_mount(&entry.dir)?;
    let lacking = running.settings().ok()?.lacking(&[entry.options.to_str()?.to_owned()]).ok()?;
    let mut unsaved = settings_of(entry).ok()?.lacking(&running.options_for_fstab().ok()?).ok()?;
    unsaved.retain(|option| subject(option) != "log" && lacking.iter().all(|other| subject(other) != subject(option)));
    let (found, why, advice) = if !lacking.is_empty() {
        let options = lacking.join(",");
        let advice = if lacking.iter().all(|option| luna_setup::restart_can_add(option)) {
            format!("luna restart {} -o {}", paste::path(&entry.dir), paste::word(&options))
        } else {
            "migrate this host's VMs, then unmount the volume and mount it again".to_owned()
        };
        (
            format!("line {number} of /etc/fstab has {options}, but the running mount does not"),
            "that has no effect until the next mount",
            advice,
        )
    } else if !unsaved.is_empty() {
        let found = format!("the running mount has {}, but line {number} of /etc/fstab does not", unsaved.join(","));
        (found, "the next mount will differ", "add that to the line, then run: systemctl daemon-reload".to_owned())
    } else {
        return None;
    };
    Some(Finding { found, advice, ..finding(State::Warn, &entry.dir.display().to_string(), number, why) })
}

fn mounts_at_boot(entry: &FstabEntry) -> bool {
    let options = entry.options.to_string_lossy();
    options.contains("x-luna") || !options.split(',').any(|option| option == "noauto")
}

fn settings_of(entry: &FstabEntry) -> Result<Settings> {
    let options = mount_options::split(&[entry.options.to_str().context("the options are not valid UTF-8")?.to_owned()])?;
    if let Some(typo) = options.iter().find(|option| option.starts_with("x-luna") && *option != "x-luna.wait") {
        bail!("the option '{typo}' has no effect; write x-luna.wait");
    }
    let mut settings = mount_options::settings(&options)?;
    settings.name.get_or_insert_with(luna_lun::host::host_name);
    Ok(settings)
}

fn check(entry: &FstabEntry, claims: &Claims) -> Result<()> {
    let source = entry.source.to_str().context("the LUN is not valid UTF-8")?;
    let settings = settings_of(entry)?;
    ensure!(!settings.remount, "the option 'remount' only changes an existing mount");
    mount_checks::check(source, &settings)?;
    let mount = mounts::at(&entry.dir).ok().flatten().filter(mounts::Mount::is_luna);
    check_paths(&entry.dir, &settings, mount.is_some())?;
    // The LUN of such a line need not be connected.
    if !mounts_at_boot(entry) {
        return Ok(());
    }
    check_other_lines(entry, &settings, claims)?;
    check_addresses(entry, &settings)?;
    let status = mount.as_ref().and_then(|mount| daemon::status(&mount.dir).ok()).map(|reply| reply.fields);
    if let Some((mount, status)) = mount.as_ref().zip(status.as_ref()) {
        ensure!(
            mount.is_read_only || !settings.read_only && !settings.standalone,
            "it mounts read-only, but the present mount is writable"
        );
        check_cluster(&settings, status)?;
    }
    // The check `state` reports an outage, during which no source could be verified.
    if status.as_ref().is_some_and(Status::is_lun_unreachable) {
        return Ok(());
    }
    for lun in &settings.more_luns {
        let spec: LunSpec = find::lun(lun)?.parse()?;
        if !status.as_ref().is_some_and(|status| status.volume.luns.contains(&spec.to_string())) {
            luna_label::luns::open(&spec).with_context(|| format!("cannot open {lun}"))?;
        }
    }
    check_source(source, status.as_ref()).map_err(|error| if mount.is_none() { error.context(Unreachable) } else { error })?;
    // The checks `state` and `setup` do the rest for a mounted volume.
    if status.is_some() {
        return Ok(());
    }
    if let Some(problem) = luna_health::next_start::of_unmounted(entry) {
        bail!("{}; {}", problem.why, problem.action);
    }
    check_label(source)
}

fn check_label(source: &str) -> Result<()> {
    let gap = find::lun(source).ok().and_then(|lun| luna_setup::label_link(&luna_setup::Host::this(), source, &lun));
    let Some(gap) = gap else { return Ok(()) };
    bail!("{}; run: {}", gap.found, gap.actions().iter().flat_map(luna_setup::Action::lines).collect::<String>())
}

fn check_paths(dir: &Path, settings: &Settings, is_mounted: bool) -> Result<()> {
    ensure!(dir.is_absolute(), "the mount point is not an absolute path");
    // systemd creates a missing mount point.
    ensure!(is_mounted || can_be_directory(dir), "the mount point is not a directory");
    for path in [&settings.fence_cmd, &settings.fence_qmp].into_iter().flatten() {
        ensure!(!path.starts_with(dir), "{} is on the volume itself; move it to a local file system", path.display());
    }
    if let Some(log) = settings.log.as_ref().filter(|log| !log.starts_with(dir)) {
        ensure!(!log.is_dir() && log.parent().is_some_and(can_be_directory), "log={}: no file can be created there", log.display());
    }
    settings.on_evict.as_ref().map_or(Ok(()), |program| on_evict::check(program, dir))
}

fn can_be_directory(path: &Path) -> bool {
    path.metadata().map_or_else(|error| error.kind() == ErrorKind::NotFound, |metadata| metadata.is_dir())
}

fn addresses(settings: &Settings) -> Vec<SocketAddr> {
    let listen = settings.listen.as_deref().and_then(|text| crate::values::cluster_address(text).ok());
    listen.into_iter().chain(settings.metrics).filter(|_| !settings.standalone).collect()
}

fn collide(one: &SocketAddr, other: &SocketAddr) -> bool {
    one.port() != 0 && one.port() == other.port() && (one.ip() == other.ip() || one.ip().is_unspecified() || other.ip().is_unspecified())
}

fn check_other_lines(entry: &FstabEntry, settings: &Settings, claims: &Claims) -> Result<()> {
    let lines = claims.lines_by_mount_point.get(&entry.dir).copied().unwrap_or(0);
    ensure!(lines <= 1, "{lines} lines have this mount point, and systemd uses only the first");
    let others = claims.addresses_by_mount_point.iter().filter(|(dir, _)| **dir != entry.dir);
    let mut taken: Vec<SocketAddr> = others.flat_map(|(_, addresses)| addresses).copied().collect();
    for address in addresses(settings) {
        ensure!(!taken.iter().any(|other| collide(other, &address)), "the port {} is used twice in /etc/fstab", address.port());
        taken.push(address);
    }
    Ok(())
}

fn check_addresses(entry: &FstabEntry, settings: &Settings) -> Result<()> {
    let present = MountArgs::of_mount(&entry.dir).and_then(|running| running.settings().ok());
    let own = present.as_ref().map_or_default(addresses);
    for address in addresses(settings) {
        let port = if own.iter().any(|other| collide(other, &address)) { 0 } else { address.port() };
        let mut probe = address;
        probe.set_port(port);
        TcpListener::bind(probe).with_context(|| format!("this host cannot listen on {address}"))?;
    }
    Ok(())
}

fn check_cluster(settings: &Settings, status: &Status) -> Result<()> {
    let mut others = status.members.iter().filter(|member| Some(member.slot) != status.slot && member.state == MemberState::Member);
    if let Some(other) = others.find(|member| Some(&member.name) == settings.name.as_ref()) {
        bail!("another host is already called '{}'; choose a name with name=", other.name);
    }
    let lacks_reservations = status.rung.as_ref().is_some_and(|method| method.name != "reservation")
        && device::is_shared_disk(Path::new(status.volume.first_lun()));
    let lacks_watchdog = settings.fence_watchdog && !Path::new("/dev/watchdog").exists();
    ensure!(!lacks_reservations || !lacks_watchdog, "fence=watchdog needs /dev/watchdog, which is missing");
    let has_option = settings.fence_cmd.is_some() || settings.fence_lease || settings.fence_watchdog;
    ensure!(
        !lacks_reservations || has_option || status.setting("fence") != u64::from(FENCE_EXACT),
        "the LUN has no persistent reservations, so the line needs fence_cmd="
    );
    Ok(())
}

/// `status` is that of the volume that is mounted in this place now.
fn check_source(source: &str, status: Option<&Status>) -> Result<()> {
    let lun = match source.split_once('=') {
        // mount(8) resolves these tags itself.
        Some((tag @ ("ID" | "PARTUUID" | "PARTLABEL"), value)) => format!("/dev/disk/by-{}/{value}", tag.to_ascii_lowercase()),
        _ => find::lun(source)?,
    };
    let spec: LunSpec = lun.parse()?;
    if status.is_some_and(|status| status.volume.luns.contains(&spec.to_string())) {
        return Ok(());
    }
    if let LunSpec::Path(path) = &spec {
        ensure!(path.is_absolute() && path.exists(), "there is no device or file {lun}");
        if device::is_shared_disk(path) {
            device::check_not_single_path(path)?;
        }
    }
    let (id, _) = find::volume_of(&lun)?;
    let is_same = |status: &Status| find::uuid(&id).replace('-', "") == status.volume.id.replace('-', "");
    ensure!(status.is_none_or(is_same), "{source} holds another volume than the one that is mounted there now");
    Ok(())
}
