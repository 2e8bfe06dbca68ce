//! What the administrator wants, and what the host still lacks for it.

use crate::action::Action;
use serde::Serialize;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// One volume on this host.
#[derive(Clone, Debug, Default)]
pub struct Goal {
    /// How a new line in fstab names the volume.
    pub source: String,
    /// The device, file or URL that the source leads to.
    pub lun: String,
    /// The mount point, without symbolic links.
    pub dir: PathBuf,
    /// The mount options that the administrator has asked for.
    pub options: Vec<String>,
    /// Proxmox VE is to use the volume as a directory storage, which needs no plugin.
    pub avoids_plugin: bool,
    /// `None` until the volume is mounted there.
    pub mounted: Option<Mounted>,
}

/// The running mount of a [`Goal`].
#[derive(Clone, Debug, Default)]
pub struct Mounted {
    /// Its mount options, as fstab would have them.
    pub options: Vec<String>,
    /// The names of all hosts that have the volume mounted.
    pub members: Vec<String>,
    /// The addresses from which the other members may connect to this host.
    pub peers: Vec<IpAddr>,
    /// The addresses of all LUNs of the volume, which only a mount knows.
    pub luns: Vec<String>,
}

impl Goal {
    /// The volume needs each of its LUNs at boot, and they may come from different arrays.
    pub(crate) fn luns(&self) -> Vec<&Path> {
        let others = self.mounted.iter().flat_map(|mounted| &mounted.luns).filter(|lun| **lun != self.lun);
        [&self.lun].into_iter().chain(others).map(Path::new).collect()
    }

    pub(crate) fn running_options(&self) -> &[String] {
        self.mounted.as_ref().map_or(&[], |mounted| &mounted.options)
    }

    pub(crate) fn running_on_evict(&self) -> Option<&str> {
        self.running_options().iter().map(String::as_str).find(|option| option.starts_with("on_evict="))
    }

    /// The option for a line that says nothing about resuming. It does not weaken the `resume` of a running mount.
    pub(crate) fn default_resume(&self) -> &'static str {
        if self.running_options().iter().any(|option| option == "resume") { "resume" } else { "resume=auto" }
    }

    /// The name of its storage pool in libvirt, or of its storage in Proxmox VE, whose rules for names are the stricter ones.
    pub(crate) fn storage_name(&self) -> String {
        let last = self.dir.file_name().unwrap_or_default().to_string_lossy();
        let plain = last.replace(|letter: char| !letter.is_ascii_alphanumeric() && !"_.".contains(letter), "-");
        let name = plain.trim_matches(|letter: char| !letter.is_ascii_alphanumeric());
        if name.len() > 1 && name.starts_with(|letter: char| letter.is_ascii_alphabetic()) {
            name.to_owned()
        } else {
            format!("luna-{name}").trim_end_matches('-').to_owned()
        }
    }
}

/// Something that the host lacks. The names of the fields are JSON keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Gap {
    /// The part of the host that it concerns.
    pub check: &'static str,
    /// What is missing.
    pub found: String,
    /// What that costs.
    pub why: &'static str,
    /// How to close it.
    #[serde(flatten)]
    pub remedy: Remedy,
}

/// Who closes a [`Gap`], and how.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Remedy {
    /// `luna setup` does, with these steps.
    #[serde(rename = "actions")]
    Actions(Vec<Action>),
    /// The administrator does, with this advice, because somebody's setting is in the way.
    #[serde(rename = "do")]
    Conflict(String),
}

impl Gap {
    pub(crate) fn new(check: &'static str, found: impl Into<String>, why: &'static str, actions: Vec<Action>) -> Self {
        Self { check, found: found.into(), why, remedy: Remedy::Actions(actions) }
    }

    pub(crate) fn conflict(check: &'static str, found: impl Into<String>, why: &'static str, advice: impl Into<String>) -> Self {
        Self { check, found: found.into(), why, remedy: Remedy::Conflict(advice.into()) }
    }

    /// Empty for a conflict.
    pub fn actions(&self) -> &[Action] {
        match &self.remedy {
            Remedy::Actions(actions) => actions,
            Remedy::Conflict(_) => &[],
        }
    }
}

/// What one part of the host needs.
pub(crate) enum Need {
    Nothing,
    Now(Gap),
    /// This is left to do, because setup cannot do it now.
    Later(String),
}

/// One LUN may be listed under two names, and two logins may share a portal.
pub(crate) fn distinct(gaps: impl IntoIterator<Item = Gap>) -> Vec<Gap> {
    let mut distinct = Vec::new();
    for gap in gaps {
        if !distinct.contains(&gap) {
            distinct.push(gap);
        }
    }
    distinct
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mount_point_gives_a_valid_storage_name() {
        for (dir, name) in [("/srv/vms", "vms"), ("/srv/my vms!", "my-vms"), ("/srv/1", "luna-1"), ("/srv/虚", "luna"), ("/-x.y", "x.y")] {
            assert_eq!(Goal { dir: dir.into(), ..Goal::default() }.storage_name(), name);
        }
    }
}
