//! Reverts an image to a snapshot, and names the hosts that prevent it.

use crate::escape::escaped;
use crate::snapshots::attribute::{change, explain};
use crate::snapshots::changes::is_unchanged;
use crate::snapshots::new_file::{NewFile, NewKind, make_durable};
use crate::snapshots::source::Source;
use crate::snapshots::users;
use crate::{daemon, mounts};
use anyhow::Result;
use luna_format::attribute::MakeAction;
use rustix::io::Errno;
use std::fs::File;
use std::path::{Path, PathBuf};

/// Replaces the content of `image`. `token` is that of `snapshot`.
pub fn roll_back(image: &Path, snapshot: &Path, token: &str) -> Result<()> {
    let Err(errno) = change(image, MakeAction::Rollback(token)) else { return Ok(()) };
    // Only root can ask the daemon for the hosts.
    if errno == Errno::BUSY
        && let Ok(users) = users::find(image, false)
    {
        let here = users.is_open_here.then(|| this_host(image));
        let places: Vec<String> = here.into_iter().chain(users::other_hosts(&users)).collect();
        if !places.is_empty() {
            return Err(in_use(image, &places.join(" and ")));
        }
    }
    Err(explain(errno, image, snapshot, &[image.to_owned()]))
}

/// The name of this host in the cluster.
fn this_host(image: &Path) -> String {
    let status = mounts::holding(image).ok().flatten().and_then(|mount| daemon::status(&mount.dir).ok()).unwrap_or_default();
    let own = status.members.iter().find(|member| Some(member.slot) == status.slot);
    own.map_or_else(|| "this host".into(), |member| member.name.clone())
}

/// The error for an image that is open or attached on these hosts.
pub fn in_use(image: &Path, hosts: &str) -> anyhow::Error {
    anyhow::anyhow!("{} is in use on {hosts}: stop the process that has it open, or detach it if it is attached", escaped(image))
}

/// Takes the snapshot `IMAGE@before-OCCASION`, unless an interrupted run has done so.
pub fn keep_content(image: &Path, occasion: &str) -> Result<PathBuf> {
    let source = Source::open(image)?;
    let mut number = 1;
    let target = loop {
        let suffix = if number == 1 { String::new() } else { format!("-{number}") };
        let mut name = image.as_os_str().to_owned();
        name.push(format!("@before-{occasion}{suffix}"));
        let target = PathBuf::from(name);
        match target.symlink_metadata() {
            Err(_) => break target,
            Ok(found) if found.is_file() && is_unchanged(&File::open(&target)?, image)? => return Ok(target),
            Ok(_) => number += 1,
        }
    };
    let mut file = NewFile::create(NewKind::Snapshot, &source, target.clone())?;
    file.fill(&source)?;
    file.give_rights(&source)?;
    file.publish()?;
    make_durable(&target)?;
    NewFile::keep([file]);
    Ok(target)
}
