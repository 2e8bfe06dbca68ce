//! Asks the daemon which hosts have an image in use. All hosts that [`find`] asks drop their idle attachments of the image.

use super::source::look_up;
use crate::escape::escaped;
use crate::{daemon, mounts};
use anyhow::{Context, Result, bail};
use luna_control::disks::{HostUse, ImageUsers, Openers};
use luna_control::{Command, Reply};
use rustix::fs::{AtFlags, StatxFlags};
use std::{
    path::Path,
    time::{Duration, Instant},
};

/// The daemon waits for this host's attachment and then for the other hosts.
const TIMEOUT: Duration = Duration::from_mins(2);
/// The kernel tells the daemon about a close only after the process has exited.
const CLOSE_DELAY: Duration = Duration::from_secs(2);

/// Finds the users of an image. This host keeps an idle attachment of its own, unless `detach_here` is set. Only root may ask.
pub fn find(image: &Path, detach_here: bool) -> Result<ImageUsers> {
    let shown = escaped(image);
    let mount = mounts::holding(image)?.with_context(|| format!("{shown} is not on a Luna mount"))?;
    let stat = look_up(image).and_then(|node| rustix::fs::statx(node, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO));
    let ino = stat.with_context(|| format!("cannot find {shown}"))?.stx_ino;
    match daemon::ask_with_timeout::<ImageUsers>(&mount.dir, &Command::ImageUsers { ino, detach_here }, TIMEOUT)? {
        // The default of a field would say that nobody uses the image.
        Reply { unreadable: Some(why), .. } => bail!("cannot parse the daemon's reply about the users of {shown}: {why}"),
        reply => Ok(reply.fields),
    }
}

/// Where an image is in use apart from this host, as words that follow "on". `None` if it is not known to be.
pub fn other_hosts(users: &ImageUsers) -> Option<String> {
    if !users.is_open_elsewhere {
        None
    } else if !users.hosts.is_empty() {
        Some(users.hosts.join(" and "))
    } else if users.unknown_hosts.is_empty() {
        Some("another host".into())
    } else {
        Some(format!("{} (no answer: it has failed, or cannot be reached)", users.unknown_hosts.join(" or ")))
    }
}

/// Fails if any host has the image open or attached. Only root can ask. For other users, the rollback itself refuses an image that is in use.
pub fn require_unused(image: &Path) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let Some(users) = wait_until_unused(image, false)? else { return Ok(()) };
    let host = other_hosts(&users).unwrap_or_else(|| "this host".to_owned());
    bail!("{} is in use on {host}: stop its VM, and detach it if it is attached", escaped(image))
}

/// Repeats [`find`] for as long as a close may take to reach the daemon. Returns the users that remain, if any. A host that does not
/// answer counts as one, unless the image's open lock has ruled that out.
pub fn wait_until_unused(image: &Path, detach_here: bool) -> Result<Option<ImageUsers>> {
    let deadline = Instant::now() + CLOSE_DELAY;
    loop {
        let mut users = find(image, detach_here)?;
        users.is_open_elsewhere |= !users.is_open_here && !users.unknown_hosts.is_empty();
        let is_used = users.is_open_here || users.is_open_elsewhere;
        if !is_used || Instant::now() >= deadline {
            return Ok(is_used.then_some(users));
        }
        std::thread::sleep(CLOSE_DELAY / 20);
    }
}

/// The processes on all hosts that have a file open. Unlike [`find`], this removes no attachment. Of a host that does not answer, only
/// its report about large images is known.
pub fn openers(dir: &Path, ino: u64) -> Result<Openers> {
    let status = daemon::status(dir)?;
    let mut openers = match daemon::ask_with_timeout::<Openers>(dir, &Command::Openers(ino), TIMEOUT) {
        Ok(reply) => reply.fields,
        Err(_) if status.standalone.is_some() => Openers { hosts: Vec::new(), unknown_hosts: vec!["this standalone mount".into()] },
        Err(e) => return Err(e),
    };
    for report in daemon::disks(dir)?.disks.iter().filter(|report| report.inode == ino) {
        let silent = status.member(report.slot).filter(|member| openers.unknown_hosts.contains(&member.name));
        openers.hosts.extend(silent.map(|member| HostUse { host: member.name.clone(), ..HostUse::default() }));
    }
    Ok(openers)
}
