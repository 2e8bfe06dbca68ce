//! Reverts an image to a snapshot, and names the hosts that prevent it.

use crate::escape::escaped;
use crate::snapshots::attribute::{change, explain};
use crate::snapshots::users;
use crate::{daemon, mounts};
use anyhow::Result;
use luna_format::attribute::MakeAction;
use rustix::io::Errno;
use std::path::Path;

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
