//! `luna umount`: unmounts and waits until this host has left the cluster.
//!
//! This command waits until the daemon has written back its data and left, so `luna mkfs` or `luna fsck` after it find a clean volume, and
//! a shutdown does not stop the network too early. umount(8) runs it as `umount.fuse.luna`. Without this link, umount(8) does not wait.
//!
//! Invariants:
//! - The unmount of a bind mount or of a container's copy removes only that mount point. It does not abort the FUSE connection, which all
//!   mounts share, and detaches no images.
//! - A daemon that gives no answer may have unwritten data and running VMs, unless the kernel says that it has exited.

use super::umount_sync::sync_files;
use anyhow::{Context, Result, bail, ensure};
use luna_client::absence::Absence;
use luna_client::failure::one_line;
use luna_client::mount_copies::{self, MountCopy};
use luna_client::paste::{path, word};
use luna_client::size::human;
use luna_client::system::is_shutting_down;
use luna_client::{daemon, mounts, processes};
use luna_control::disks::Detached;
use luna_control::state::HostState;
use luna_control::{Reply, Status};
use luna_health::replication::reader_lock;
use rustix::{
    fs::OFlags,
    io::Errno,
    mount::{UnmountFlags, unmount},
};
use std::{
    fs::File,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

/// Time limit for the daemon to leave the cluster and end. Its background work may wait out the failover time of a silent host.
const LEAVE_TIMEOUT: Duration = Duration::from_mins(2);

/// After `--lazy`: a daemon that runs longer than this is still serving processes.
const LAZY_LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Most daemons have exited by then. If not, the command looks for copies of the mount.
const COPY_SEARCH_DELAY: Duration = Duration::from_secs(1);

/// How long copies of the mount may take to disappear, for example with a container that is just stopping.
const COPY_TIMEOUT: Duration = Duration::from_secs(2);

/// A LUN counts as full for some seconds after it has got space.
const SPACE_TIMEOUT: Duration = Duration::from_secs(4);

/// A mount is in use if it still is after half a second.
const BUSY_RETRIES: u32 = 25;
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(20);

const DAEMON_GONE: &str = "its daemon had already exited, or cannot be reached";

/// Exit status: unmounted, but this host could not leave the cluster.
const NOT_LEFT: u8 = 3;

/// Exit status: unmounted, but data was lost.
pub const LOST: u8 = 4;

/// Arguments of `luna umount`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Returns once this host has written its data and left the cluster. If DIR is a bind mount, only that is removed.
A daemon that does not reply may have unwritten data, so its volume is unmounted only with --force. If only its control socket is missing, \
all files are synced first.

Exit status:
  0  Unmounted; this host has left the cluster, or was already STOPPED (see 'luna status')
  1  Not unmounted, or the daemon is still running, for example because of a bind mount
  3  Unmounted, but this host could not leave the cluster, or its daemon could not confirm that
  4  Unmounted, but data was lost because a LUN is full

A host that was STOPPED or could not leave must be recovered, by the other hosts or by the next mount. Do not use the LUN for anything else \
until then.

Examples:
  luna umount /srv/vms
  luna umount --lazy /srv/vms")]
pub struct UmountArgs {
    /// The mount point
    pub dir: PathBuf,
    /// Detach the mount now, even if processes are still using it
    #[arg(long, short)]
    pub lazy: bool,
    /// Unmount even if data is waiting for space on a full LUN, or the daemon does not reply; unwritten data is lost. With --lazy, also fail all I/O of processes that use the mount
    #[arg(long, short)]
    pub force: bool,
}

/// Who asks for the unmount.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// `luna umount`, whose success promises that the volume is released.
    Luna,
    /// umount(8), which is only about one mount point.
    Umount,
}

/// Runs the command. Returns the exit status: 0, [`NOT_LEFT`] or [`LOST`].
pub fn run(args: &UmountArgs) -> Result<u8> {
    run_for(Caller::Luna, args)
}

/// [`run`] for any caller.
pub fn run_for(caller: Caller, args: &UmountArgs) -> Result<u8> {
    let shown = path(&args.dir);
    let Some(mount) = mounts::at(&args.dir)? else { bail!("{shown} is not mounted") };
    ensure!(mount.is_luna(), "{shown} is not a Luna mount but {}; use umount", mount.kind);
    // This must precede the unmount, because the daemon removes its control socket when it leaves.
    let daemon = daemon::daemon(&mount.dir);
    let has_socket = daemon::is_listening(&mount.dir);
    if daemon.is_none() && has_socket {
        return unmount_in_container(args, &mount);
    }
    let others = OtherMounts::find(&mount, daemon.as_ref())?;
    if others.need_volume(caller, args, &mount, daemon.is_some()) {
        return unmount_one(caller, args, &mount, &others, daemon.as_ref());
    }
    if mount.is_standalone() {
        return unmount_standalone(args, &mount).map(|()| 0);
    }
    let reply = daemon::status(&mount.dir);
    let absence = reply.as_ref().err().and_then(Absence::of);
    let state = reply.as_ref().ok().map(|status| status.state.clone());
    if args.force {
        save_what_is_possible(args, &mount, &reply)?;
    } else {
        ensure_written(&mount.dir, reply)?;
    }
    let farewell = daemon::Farewell::ask(&mount.dir);
    // The kernel ends the connection first, and only then finds that the mount is in use. So without --lazy, nobody must lose by that.
    let is_abort_harmless = || match (&state, absence) {
        (Some(state), _) => *state != HostState::Member,
        (None, Some(Absence::Exited)) => true,
        (None, Some(Absence::SocketLost)) => false,
        (None, _) => processes::find(&mount.device).iter().all(|user| user.pid == std::process::id()),
    };
    // A daemon that is not found has exited, which leaves nothing to abort, or serves the host of this container.
    let aborts = args.force && daemon.is_some() && (args.lazy || is_abort_harmless());
    let mut flags = single_mount_flags(args);
    flags.set(UnmountFlags::FORCE, aborts);
    let mut result = unmount_beside_reader(&mount, flags);
    let mut note = "";
    if result == Err(Errno::BUSY) {
        if state.is_some() && detach_disks(&mount.dir)? {
            result = unmount_beside_reader(&mount, flags);
            note = " (its images are now detached; run 'luna attach IMAGE' again to use them)";
        } else if !has_socket && daemon.is_some() {
            // Nobody can ask this daemon to detach its images, but after a lazy unmount it does so by itself.
            if aborts || is_shutting_down() {
                result = unmount_beside_reader(&mount, flags | UnmountFlags::DETACH);
            }
            note = " (without the control socket, only --lazy removes attached images; stop their VMs first)";
        }
    }
    match result {
        Ok(()) => {}
        Err(Errno::BUSY) => {
            let way = if args.force { "fail their I/O with --force --lazy" } else { "detach it with --lazy" };
            bail!("{}, or {way}{note}", describe_use(&mount))
        }
        Err(Errno::PERM) => return unprivileged(&mount.dir).map(|()| 0),
        Err(e) => return Err(e).with_context(|| format!("cannot unmount {shown}")),
    }
    match daemon {
        Some(daemon) if !args.lazy || args.force => wait_for_leave(&daemon, &mount, aborts)?,
        // The daemon runs outside this container.
        None if matches!(absence, Some(Absence::SocketLost | Absence::Silent)) => {}
        None => {
            not_left(&mount, DAEMON_GONE);
            return Ok(NOT_LEFT);
        }
        Some(daemon) if !daemon.wait(LAZY_LEAVE_TIMEOUT)? => {
            let pid = daemon.pid();
            eprintln!(
                "luna: {shown} is detached; it is still in use, and this host will leave the cluster when the last user exits (daemon process {pid})"
            );
            report_holders(&mount, &daemon);
            return Ok(0);
        }
        _ => {}
    }
    Ok(conclude(farewell, has_socket && absence != Some(Absence::Exited), &mount))
}

/// Unmounts a working volume whose attached images cannot be detached, and fails their I/O. Returns the exit status.
pub(super) fn abort_below_open_devices(mount: &mounts::Mount, daemon: &daemon::Daemon) -> Result<u8> {
    send_mapped_pages(mount);
    let farewell = daemon::Farewell::ask(&mount.dir);
    explain_failure(unmount(&mount.dir, UnmountFlags::NOFOLLOW | UnmountFlags::FORCE | UnmountFlags::DETACH), mount)?;
    wait_for_leave(daemon, mount, true)?;
    Ok(conclude(farewell, true, mount))
}

/// Prepares a forced unmount, which must not lose what the LUN can take. `reply` is a recent status.
fn save_what_is_possible(args: &UmountArgs, mount: &mounts::Mount, reply: &Result<Reply<Status>>) -> Result<()> {
    match reply {
        Ok(status) if status.state == HostState::Member => {
            if args.lazy {
                // A forced unmount would also fail the I/O of processes that use attached images.
                detach_disks(&mount.dir).with_context(|| {
                    format!("cannot detach the attached images ('umount -i -f -l {}' skips this step)", path(&mount.dir))
                })?;
                send_mapped_pages(mount);
            }
            let _ = ensure_written(&mount.dir, daemon::status(&mount.dir));
        }
        Err(error) if args.lazy && Absence::of(error) == Some(Absence::SocketLost) => send_mapped_pages(mount),
        _ => {}
    }
    Ok(())
}

/// The mounts of the same volume that an unmount leaves behind.
struct OtherMounts {
    copies: Vec<MountCopy>,
    /// Whether one of them is in this mount namespace or in that of the daemon, and not only in a container.
    has_local: bool,
    /// Whether the mount to be removed is the volume's own, and neither a bind mount nor a container's copy.
    lose_main_mount: bool,
}

impl OtherMounts {
    fn find(mount: &mounts::Mount, daemon: Option<&daemon::Daemon>) -> Result<Self> {
        let copies = mount_copies::remaining_after(mount);
        let daemon_namespace = daemon.and_then(|daemon| mount_copies::namespace_of(&daemon.pid().to_string()));
        let is_with_daemon = |copy: &MountCopy| copy.holder.is_some() && copy.namespace == daemon_namespace;
        let has_local = copies.iter().any(|copy| copy.holder.is_none() || is_with_daemon(copy));
        let lose_main_mount = mount.is_whole() && mounts::all_luna()?.contains(mount) && !copies.iter().any(is_with_daemon);
        Ok(Self { copies, has_local, lose_main_mount })
    }

    /// Whether the volume must stay as it is for their sake.
    fn need_volume(&self, caller: Caller, args: &UmountArgs, mount: &mounts::Mount, has_daemon: bool) -> bool {
        if self.copies.is_empty() {
            // From a container with its own process IDs, neither the daemon nor the host's mounts are visible.
            return !has_daemon && !mount.is_whole();
        }
        let has_stopped = || match daemon::status(&mount.dir) {
            Ok(status) => status.state == HostState::Withdrawn,
            Err(error) => Absence::of(&error) == Some(Absence::Exited),
        };
        // `luna umount --force` promises to end the volume. So may umount(8) if all I/O fails already, because the volume cannot be mounted
        // again until this daemon has exited.
        let is_forced = args.force && (caller == Caller::Luna || has_stopped());
        // During a shutdown, the other mounts are about to go, and the network must stay up until this host has left the cluster.
        if self.lose_main_mount && (is_forced || is_shutting_down()) {
            return false;
        }
        let is_in_use = || processes::find(&mount.device).iter().any(|user| self.copies.iter().any(|copy| copy.mount.id == user.mount_id));
        self.has_local || has_daemon && (caller == Caller::Umount || is_in_use())
    }
}

/// Removes one mount point of a volume that has others. Returns the exit status.
fn unmount_one(
    caller: Caller,
    args: &UmountArgs,
    mount: &mounts::Mount,
    others: &OtherMounts,
    daemon: Option<&daemon::Daemon>,
) -> Result<u8> {
    let shown = path(&mount.dir);
    if others.lose_main_mount {
        ensure_nothing_waits_for_space(args, mount)?;
    }
    let flags = single_mount_flags(args);
    let has_socket = daemon::is_listening(&mount.dir);
    let farewell = daemon::Farewell::ask(&mount.dir);
    let mut result = unmount_beside_reader(mount, flags);
    // Attached images use the main mount.
    if result == Err(Errno::BUSY) && others.lose_main_mount && detach_disks(&mount.dir)? {
        eprintln!("luna: the images on {shown} are now detached");
        result = unmount_beside_reader(mount, flags);
    }
    match result {
        Err(Errno::PERM) => unprivileged(&mount.dir)?,
        result => explain_failure(result, mount)?,
    }
    if others.lose_main_mount && daemon.is_none() && !mount.is_standalone() {
        not_left(mount, DAEMON_GONE);
        return Ok(NOT_LEFT);
    }
    let Some(copies) = mount_copies::describe(&mount_copies::find(mount)) else {
        // The other mounts have gone meanwhile, as when systemd stops them in parallel, or the unmount has reached them through a chain of
        // namespaces. So this was the last one after all.
        let Some(daemon) = daemon.filter(|_| !args.lazy) else { return Ok(0) };
        wait_for_leave(daemon, mount, false)?;
        return Ok(if mount.is_standalone() { 0 } else { conclude(farewell, has_socket, mount) });
    };
    if !others.lose_main_mount {
        return Ok(0);
    }
    let message = format!("{shown} is unmounted, but its daemon keeps running, because the volume {copies}");
    ensure!(caller == Caller::Umount || (args.lazy && !args.force), "{message}");
    eprintln!("luna: {message}");
    Ok(0)
}

/// Removes a mount point whose daemon runs outside this PID namespace. The host's mounts are not visible from here, so only the control
/// socket shows whether this was the last one. Returns the exit status.
fn unmount_in_container(args: &UmountArgs, mount: &mounts::Mount) -> Result<u8> {
    let shown = path(&mount.dir);
    if mount.is_whole() {
        ensure_nothing_waits_for_space(args, mount)?;
    }
    let farewell = daemon::Farewell::ask(&mount.dir).filter(|_| !mount.is_standalone());
    explain_failure(unmount_beside_reader(mount, single_mount_flags(args)), mount)?;
    if !mount.is_whole() {
        return Ok(0);
    }
    let begun = Instant::now();
    while luna_control::names::socket_path(&mount.device).exists() {
        if begun.elapsed() > LAZY_LEAVE_TIMEOUT {
            eprintln!("luna: {shown} is unmounted here, but its daemon is still running on the host, which has not left the cluster");
            return Ok(0);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(farewell.map_or(0, |farewell| judge(&farewell.result_within(LEAVE_TIMEOUT), mount)))
}

/// Whoever removes the last copy of the mount may not run this command, and would lose data that waits for space without being told.
fn ensure_nothing_waits_for_space(args: &UmountArgs, mount: &mounts::Mount) -> Result<()> {
    if args.force || mount.is_standalone() {
        return Ok(());
    }
    match daemon::status(&mount.dir) {
        Ok(status) if status.full_luns.is_empty() => Ok(()),
        reply => ensure_written(&mount.dir, reply),
    }
}

/// Never includes `FORCE`, which would affect all mounts of the volume.
fn single_mount_flags(args: &UmountArgs) -> UnmountFlags {
    if args.lazy { UnmountFlags::NOFOLLOW | UnmountFlags::DETACH } else { UnmountFlags::NOFOLLOW }
}

fn explain_failure(result: rustix::io::Result<()>, mount: &mounts::Mount) -> Result<()> {
    ensure!(result != Err(Errno::BUSY), "{}, or detach it with --lazy", describe_use(mount));
    result.with_context(|| format!("cannot unmount {}", path(&mount.dir)))
}

/// umount2(2), but it ends the scans of `luna web`, and waits for a round of `luna ha`, and for the reader of `luna status`, which a metrics
/// scraper may have started just now.
fn unmount_beside_reader(mount: &mounts::Mount, flags: UnmountFlags) -> rustix::io::Result<()> {
    let _no_scans = luna_client::background_scan::interrupt(mount);
    let result = unmount(&mount.dir, flags);
    if result != Err(Errno::BUSY) {
        return result;
    }
    let _no_round = luna_ha::service::pause(&mount.dir);
    let _no_reader = reader_lock::lock(&mount.device, Instant::now() + reader_lock::TIME_LIMIT);
    outlast_brief_use(|| unmount(&mount.dir, flags))
}

/// Repeats an unmount that finds the mount in use. Even a stat(2) of any program uses it until the daemon has replied.
fn outlast_brief_use(mut attempt: impl FnMut() -> rustix::io::Result<()>) -> rustix::io::Result<()> {
    for _ in 0..BUSY_RETRIES {
        match attempt() {
            Err(Errno::BUSY) => std::thread::sleep(BUSY_RETRY_DELAY),
            result => return result,
        }
    }
    attempt()
}

/// Says what makes a mount busy and how to end that.
fn describe_use(mount: &mounts::Mount) -> String {
    let shown = path(&mount.dir);
    let users = processes::find(&mount.device);
    let daemon = daemon::daemon(&mount.dir).map(|daemon| daemon.pid());
    // A copy to which the unmount would propagate makes it fail too. libvirt runs each VM with such a copy.
    let unaffected = mount_copies::remaining_after(mount);
    let is_affected = |id: u64| unaffected.iter().all(|copy| copy.mount.id != id);
    if let Some(users) = processes::describe(users.iter().filter(|user| is_affected(user.mount_id)), daemon) {
        return format!("{shown} is in use by {users}; end that use");
    }
    let submounts = mounts::table().unwrap_or_default().into_iter().filter(|other| other.parent_id == mount.id);
    let submounts: Vec<String> = submounts.map(|submount| path(&submount.dir)).collect();
    if !submounts.is_empty() {
        return format!("{shown} is in use by mounts on {}; unmount them first", processes::enumerate(submounts));
    }
    format!("{shown} is in use; look for its users with 'fuser -vm {shown}', 'losetup' and 'exportfs'")
}

/// Waits until the daemon has exited. A copy of the mount keeps it running, unless the unmount has aborted the FUSE connection. Only a shutdown
/// waits long for copies, because it stops their containers.
fn wait_for_leave(daemon: &daemon::Daemon, mount: &mounts::Mount, is_aborted: bool) -> Result<()> {
    if daemon.wait(COPY_SEARCH_DELAY)? {
        return Ok(());
    }
    let shown = path(&mount.dir);
    let pid = daemon.pid();
    ensure!(
        !(is_aborted && processes::is_stopped(pid.cast_unsigned())),
        "{shown} is unmounted, and data that had not reached its daemon is lost. That daemon (process {pid}) has not left the cluster yet, \
         because it is stopped; continue it with 'kill -CONT {pid}'"
    );
    let find_holders = || if is_aborted { None } else { mount_copies::describe_holders(mount, Some(daemon.pid())) };
    let mut holders = find_holders();
    if let Some(first) = &holders {
        let limit = if is_shutting_down() { LEAVE_TIMEOUT } else { COPY_TIMEOUT };
        eprintln!("luna: waiting up to {} s, because {shown} {first}", limit.as_secs());
        if daemon.wait(limit)? {
            return Ok(());
        }
        holders = find_holders();
    }
    if holders.is_none() && daemon.wait(LEAVE_TIMEOUT)? {
        return Ok(());
    }
    let cause = holders.map_or_default(|holders| format!(", because the volume {holders}"));
    bail!("{shown} is unmounted, but its daemon (process {}) has not left the cluster yet{cause}", daemon.pid())
}

fn report_holders(mount: &mounts::Mount, daemon: &daemon::Daemon) {
    if let Some(holders) = mount_copies::describe_holders(mount, Some(daemon.pid())) {
        eprintln!("luna: {} {holders}", path(&mount.dir));
    }
}

/// A standalone mount has nothing to write and no cluster to leave.
fn unmount_standalone(args: &UmountArgs, mount: &mounts::Mount) -> Result<()> {
    let shown = path(&args.dir);
    let daemon = daemon::daemon(&mount.dir);
    let mut flags = single_mount_flags(args);
    // A forced unmount aborts the connection even if the mount then turns out to be in use.
    flags.set(UnmountFlags::FORCE, args.lazy && args.force && daemon.is_some());
    match unmount(&mount.dir, flags) {
        Err(Errno::PERM) => return unprivileged(&mount.dir),
        result => explain_failure(result, mount)?,
    }
    // The next command of a script may remove the device, which the daemon keeps open.
    if let Some(daemon) = daemon
        && !daemon.wait(LAZY_LEAVE_TIMEOUT)?
    {
        eprintln!("luna: {shown} is unmounted; its LUN stays open until the last user exits (daemon process {})", daemon.pid());
        report_holders(mount, &daemon);
    }
    Ok(())
}

/// The exit status after the unmount of a volume whose daemon was running.
fn conclude(farewell: Option<daemon::Farewell>, was_reachable: bool, mount: &mounts::Mount) -> u8 {
    if was_reachable {
        return farewell.map_or(0, |farewell| judge(&farewell.result(), mount));
    }
    eprintln!(
        "luna: {} is unmounted, but its daemon could not be asked, so it could not confirm that this host has left the cluster. You can \
         mount it again. Do not use the LUN for anything else until this command no longer lists this host: luna status {}",
        path(&mount.dir),
        word(&mount.source)
    );
    NOT_LEFT
}

/// The exit status for the last words of a daemon.
fn judge(parting: &daemon::Parting, mount: &mounts::Mount) -> u8 {
    // the next command that 'luna status' has advised is a new mount, which recovers this host
    let stopped = parting.had_stopped.then_some("it had already stopped using the volume");
    if let Some(why) = &parting.trouble {
        not_left(mount, stopped.unwrap_or(why));
    }
    if parting.lost_bytes > 0 {
        let dir = path(&mount.dir);
        let lost = human(parting.lost_bytes);
        eprintln!("luna: {dir} is unmounted, but {lost} of written data was lost: it could not be stored on the LUN");
        return LOST;
    }
    if parting.trouble.is_none() || parting.had_stopped { 0 } else { NOT_LEFT }
}

fn not_left(mount: &mounts::Mount, why: &str) {
    eprintln!(
        "luna: {} is unmounted, but this host could not leave the cluster: {why}. The other hosts will recover it within seconds, unless \
         they already have; without them, the next mount will. Do not use the LUN for anything else until this command shows that recovery is \
         complete: luna status {}",
        path(&mount.dir),
        word(&mount.source)
    );
}

/// Waits until all written data is on the LUN, and fails if the LUN has no space for it: the writers have exited, so nothing else would
/// report the loss. During a shutdown it does not fail, because the LUN is disconnected next and data of other files would be lost too.
/// `reply` is a recent status.
fn ensure_written(dir: &Path, mut reply: Result<Reply<Status>>) -> Result<()> {
    let begun = Instant::now();
    loop {
        let status = match reply {
            Ok(status) => status,
            Err(error) => return ensure_written_without_status(dir, error),
        };
        let waits = status.unwritten_bytes;
        let full = status.full_luns.first();
        let waits_for_space =
            status.unreadable.is_some() || status.members.iter().any(|m| Some(m.slot) == status.slot && m.data_waits != Some(false));
        if waits == 0 {
            return Ok(());
        }
        if begun.elapsed() > SPACE_TIMEOUT {
            let Some(lun) = full.filter(|_| waits_for_space && !is_shutting_down()) else { return Ok(()) };
            let shown = dir.display();
            let unwritten = human(waits);
            let pasted = path(dir);
            bail!(
                "{shown} has {unwritten} of data waiting for space on the full LUN {lun}: free up space on the storage, or discard the data \
                 with 'luna umount --force {pasted}' (add --lazy if processes are blocked)"
            );
        }
        std::thread::sleep(Duration::from_millis(20));
        reply = daemon::status(dir);
    }
}

/// [`ensure_written`] after the question for the status has failed with `error`.
fn ensure_written_without_status(dir: &Path, error: anyhow::Error) -> Result<()> {
    // Other users can never ask, and can unmount only their own mounts.
    if !rustix::process::geteuid().is_root() || is_shutting_down() {
        return Ok(());
    }
    let shown = path(dir);
    let cause = match Absence::of(&error) {
        Some(Absence::Exited) => return Ok(()),
        Some(Absence::SocketLost) => {
            eprintln!("luna: the control socket of {shown} is missing, so all its files are synced first");
            let Err(error) = sync_files(dir) else { return Ok(()) };
            format!("{}; if the LUN is full or unreachable, repair that", one_line(&error))
        }
        // A daemon that is being killed accepts connections until its last thread has ended.
        None if daemon::has_exited(dir) => return Ok(()),
        Some(Absence::Silent) | None => one_line(&error),
    };
    bail!(
        "{shown} may have unwritten data, so it stays mounted: {cause}. Then try again, or discard that data with 'luna umount --force {shown}'"
    )
}

/// Makes the kernel write back pages that were dirtied through mmap. A forced unmount would drop them without the daemon noticing. On a
/// full LUN, syncfs blocks until the unmount, so it runs in its own thread.
fn send_mapped_pages(mount: &mounts::Mount) {
    let dir = mount.dir.clone();
    let begun = Instant::now();
    let _ = luna_sys::threads::finish_within("luna-syncfs", SPACE_TIMEOUT, move || File::open(dir).map(rustix::fs::syncfs));
    // the call need not wait until the daemon has read them
    let Ok(waiting) = mount.control_file("waiting", OFlags::RDONLY) else { return };
    let mut digit = [0];
    while waiting.read_exact_at(&mut digit, 0).is_ok() && digit != *b"0" && begun.elapsed() < SPACE_TIMEOUT {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Detaches all attached images, and fails if one is in use. Returns `false` if there are none.
fn detach_disks(dir: &Path) -> Result<bool> {
    let has_disks = daemon::status(dir).is_ok_and(|status| !status.disks.is_empty());
    if has_disks {
        daemon::ask_with_timeout::<Detached>(dir, &luna_control::Command::DetachAll, LEAVE_TIMEOUT)?;
    }
    Ok(has_disks)
}

/// A user can unmount only what this user has mounted, and only with fusermount3.
fn unprivileged(dir: &Path) -> Result<()> {
    let own = Command::new("fusermount3").arg("-u").arg("--").arg(dir).output();
    ensure!(own.is_ok_and(|ended| ended.status.success()), "only root can unmount {}: run this as root", dir.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_use_fails_an_unmount() {
        let outcome = |results: &[rustix::io::Result<()>]| {
            let mut results = results.iter().copied();
            outlast_brief_use(|| results.next().unwrap_or(Err(Errno::BUSY)))
        };
        assert_eq!(outcome(&[Err(Errno::BUSY), Err(Errno::BUSY), Ok(())]), Ok(()));
        assert_eq!(outcome(&[Err(Errno::PERM), Ok(())]), Err(Errno::PERM));
        assert_eq!(outcome(&[]), Err(Errno::BUSY));
    }

    #[test]
    fn a_loss_counts_more_than_a_host_that_could_not_leave() {
        let mount = mounts::Mount {
            dir: "/srv/vms".into(),
            device: "0:1".into(),
            kind: "fuse.luna".into(),
            source: "/dev/lun".into(),
            ..Default::default()
        };
        let status = |lost_bytes, trouble: Option<&str>, had_stopped| {
            judge(&daemon::Parting { lost_bytes, trouble: trouble.map(str::to_owned), had_stopped }, &mount)
        };
        assert_eq!([status(0, None, false), status(0, Some("away"), true)], [0, 0]);
        assert_eq!(status(0, Some("away"), false), NOT_LEFT);
        assert_eq!([status(7, None, false), status(7, Some("away"), false), status(7, Some("away"), true)], [LOST; 3]);
    }
}
