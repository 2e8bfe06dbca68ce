//! `mount -o remount`: changes the flags that the kernel enforces. The options of the daemon cannot change, so they are accepted only with the values
//! that they already have.
//!
//! Invariants: a flag or option that is not named stays as it is, and a remount that is refused changes nothing.

use super::mount_args::MountArgs;
use crate::mount_options::{self, Settings};
use anyhow::{Context, Result, bail, ensure};
use luna_client::paste::path;
use luna_client::{daemon, mounts, processes};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_remount};

/// Runs the remount.
pub fn run(args: &MountArgs) -> Result<()> {
    let mount = mounts::luna_at(&args.dir).context("cannot remount")?;
    let shown = path(&mount.dir);
    let Some(running) = MountArgs::of_mount(&mount.dir) else {
        // This gives the better message in the usual cases: the daemon has exited, or the user is not root.
        daemon::connect(&mount.dir)?;
        bail!("cannot remount {shown}: its daemon is not visible from here; run the command on the host");
    };
    let running = running.settings()?;
    let mut wanted = Settings {
        read_only: mount.is_read_only,
        suid: !mount.has_option("nosuid"),
        dev: !mount.has_option("nodev"),
        noexec: mount.has_option("noexec"),
        nosymfollow: mount.has_option("nosymfollow"),
        standalone: mount.is_standalone(),
        security_options: Vec::new(),
        ..running.clone()
    };
    let options = args.all_options()?;
    for option in &options {
        let before = wanted.of_daemon();
        wanted.apply(option)?;
        let advice = if luna_setup::restart_can_add(option) {
            format!("run: luna restart {shown} -o {}", luna_client::paste::word(option))
        } else {
            "to change it, unmount the volume and mount it again".to_owned()
        };
        ensure!(wanted.of_daemon() == before, "cannot remount {shown}: the option '{option}' differs from the running mount; {advice}");
    }
    if wanted.standalone && !wanted.read_only {
        // mount(8) adds `rw` to a line of fstab that has only `standalone`.
        ensure!(options.iter().any(|option| option == "standalone"), "cannot remount {shown} read-write: it is a standalone mount");
        wanted.read_only = true;
    }
    let security_options = mount_options::supported_security_options(&wanted, |warning| eprintln!("luna: {warning}"));
    match mount_remount(&mount.dir, kernel_flags(&wanted), security_options.join(",")) {
        Err(Errno::BUSY) => {
            let users = processes::describe(processes::find(&mount.device).iter(), daemon::daemon(&mount.dir).map(|d| d.pid()));
            let users = users.map_or_default(|users| format!("; the volume is in use by {users}"));
            bail!("cannot remount {shown} read-only while files are open for writing{users}")
        }
        result => result.with_context(|| format!("cannot remount {shown}"))?,
    }
    if running.read_only && mount.is_read_only && !wanted.read_only {
        eprintln!(
            "luna: {shown} is now writable, but its daemon was started with 'ro', so commands such as 'luna attach' and 'luna grow' need a \
             new mount"
        );
    }
    Ok(())
}

fn kernel_flags(settings: &Settings) -> MountFlags {
    let mut flags = MountFlags::empty();
    flags.set(MountFlags::RDONLY, settings.read_only);
    flags.set(MountFlags::NOSUID, !settings.suid);
    flags.set(MountFlags::NODEV, !settings.dev);
    flags.set(MountFlags::NOEXEC, settings.noexec);
    flags.set(MountFlags::NOSYMFOLLOW, settings.nosymfollow);
    flags.set(MountFlags::BIND, settings.bind);
    flags
}
