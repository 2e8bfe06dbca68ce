//! Reverts an image to a snapshot, and names the hosts that prevent it.

use crate::escape::escaped;
use crate::images::lost_writes;
use crate::rights::Rights;
use crate::snapshots::attribute::{change, explain, is_snapshot, path_of};
use crate::snapshots::changes::{Changes, is_unchanged};
use crate::snapshots::names::{is_snapshot_beside, possible_images};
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
    lost_writes::require_none(snapshot)?;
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

/// Like [`roll_back`], for a snapshot that a user has taken. It closes `image` to those who cannot read the snapshot, which may be that of a
/// deleted image of the same name. Nothing tells those apart, because a new image can get the same inode number.
pub fn roll_back_to(image: &Path, snapshot: &Source<'_>) -> Result<()> {
    if image.is_file() && is_snapshot(snapshot.path)? {
        // A closed directory for the image's snapshots says nothing about who may read its content.
        let rights =
            if is_snapshot_of(snapshot.path, image).unwrap_or(false) { Rights::of_entry(snapshot.path) } else { Rights::of(snapshot.path) };
        rights?.impose_on(image)?;
    }
    roll_back(image, snapshot.path, &snapshot.token()?)
}

/// The name of this host in the cluster.
fn this_host(image: &Path) -> String {
    let status = mounts::holding(image).ok().flatten().and_then(|mount| daemon::status(&mount.dir).ok()).unwrap_or_default();
    let own = status.members.iter().find(|member| Some(member.slot) == status.slot);
    own.map_or_else(|| "this host".into(), |member| member.name.clone())
}

/// The error for an image that is open or attached on these hosts.
pub fn in_use(image: &Path, hosts: &str) -> anyhow::Error {
    super::attribute::InUse(format!("{} is in use on {hosts}", escaped(image))).into()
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
            Ok(found) if found.is_file() && !lost_writes::is_marked(&target) && is_unchanged(&File::open(&target)?, image)? => {
                return Ok(target);
            }
            Ok(_) => number += 1,
        }
    };
    let mut file = NewFile::create(NewKind::Snapshot, &source, target.clone())?;
    // A rollback or a restore is the remedy for lost writes, so they must not prevent it. The daemon accepts a snapshot that is marked too.
    if lost_writes::is_marked(image) {
        lost_writes::mark(&path_of(file.file()))?;
    }
    file.fill(&source)?;
    file.give_rights(&source)?;
    file.publish()?;
    make_durable(&target)?;
    NewFile::keep([file]);
    Ok(target)
}

/// Whether `snapshot` is known to be one of `image`. The clones of a template are all related, so its name must say so too.
pub fn is_snapshot_of(snapshot: &Path, image: &Path) -> Result<bool> {
    // The caller may be unable to search the directories above its working directory.
    let (Ok(real_image), Ok(real_snapshot)) = (image.canonicalize(), snapshot.canonicalize()) else {
        return Ok(is_snapshot_beside(snapshot, image));
    };
    // Where the image of that name lies beside the snapshot, there is no doubt.
    if let Some(neighbor) = possible_images(&real_snapshot).find_map(|named| named.canonicalize().ok()) {
        return Ok(neighbor == real_image);
    }
    let has_name = possible_images(&real_snapshot).any(|named| [image, &real_image].iter().any(|own| own.file_name() == named.file_name()));
    if !has_name {
        return Ok(false);
    }
    match Changes::between(snapshot, image, 0) {
        Err(error) if error.downcast_ref() == Some(&Errno::INVAL) => Ok(false),
        compared => compared.map(|_| true),
    }
}
