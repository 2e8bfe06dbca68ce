//! What a check works with: the other hosts, the ways to the LUN, its part of the LUN, and the table.

use crate::control::Control;
use crate::error::Result;
use crate::facts::Facts;
use crate::finding::{Finding, Grade};
use crate::layout::{self, MIB, WORK_AT};
use crate::link::{self, Link};
use crate::options::Options;
use crate::registration::Registration;
use crate::stamp::Stamp;
use crate::team::Team;
use luna_lun::file::FileDisk;
use luna_lun::{Disk, Durability, LunSpec, device};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct Host<'a> {
    pub(crate) options: &'a Options,
    pub(crate) control: &'a Control,
    pub(crate) team: &'a Team,
    pub(crate) registration: &'a Registration,
    pub(crate) link: Link,
    /// Of all hosts.
    pub(crate) facts: Vec<Facts>,
}

impl Host<'_> {
    pub(crate) fn me(&self) -> usize {
        self.team.me
    }

    pub(crate) fn count(&self) -> usize {
        self.team.members.len()
    }

    /// Whether this host runs the checks that need only one.
    pub(crate) fn is_first(&self) -> bool {
        self.me() == 0
    }

    pub(crate) fn own_facts(&self) -> &Facts {
        &self.facts[self.me()]
    }

    /// So many percent of the time of the run.
    pub(crate) fn share(&self, percent: u32) -> Duration {
        Duration::from_millis(self.team.members.iter().map(|(_, seat)| seat.time_ms).max().unwrap_or(0)) * percent / 100
    }

    /// The data of the check with this number, in this run.
    pub(crate) fn stamp(&self, check: u64) -> Stamp {
        Stamp(self.team.members[0].1.id.wrapping_add(check.reverse_bits()))
    }

    /// The bytes for test data that all hosts can reach.
    pub(crate) fn work(&self) -> Range<u64> {
        layout::work(self.facts.iter().map(|facts| facts.size_bytes).min().unwrap_or(0))
    }

    /// The part of them that belongs to one host.
    pub(crate) fn part(&self, host: usize) -> Range<u64> {
        let len = (self.work().end - WORK_AT) / self.count() as u64 / MIB * MIB;
        WORK_AT + host as u64 * len..WORK_AT + (host as u64 + 1) * len
    }

    /// The LUN, as a mount uses it.
    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        self.control.gate.guard(self.link.disk())
    }

    /// Each path of a SAN disk that answers. Other LUNs are opened twice, so an NBD server has two connections. Never empty.
    pub(crate) fn ways(&self) -> Result<Vec<Arc<dyn Disk>>> {
        let options = link::options(false);
        let mut ways = Vec::<Arc<dyn Disk>>::new();
        for path in self.registration.device.as_deref().map(device::reachable_paths).unwrap_or_default() {
            ways.push(Arc::new(FileDisk::open_any(&path, &options)?));
        }
        if ways.is_empty() {
            ways.push(self.link.disk());
            if !matches!(self.link.spec, LunSpec::Path(_)) {
                ways.push(luna_lun::open(&self.link.spec, &options)?.disk);
            }
        }
        Ok(ways.into_iter().map(|way| self.control.gate.guard(way)).collect())
    }

    /// Gives the findings of this host to all, and notes those of all. If only some hosts have a bad result, it names the first one.
    pub(crate) fn judge(&self, own: Vec<Finding>) -> Result<()> {
        let own: Vec<Finding> = own.into_iter().map(|finding| self.without_names(finding)).collect();
        let all = self.team.exchange(&own).inspect_err(|_| own.iter().for_each(|finding| self.control.note(finding.clone())))?;
        for (host, findings) in all.iter().enumerate() {
            for mut finding in findings.iter().cloned() {
                let differs = |other: &Finding| other.check == finding.check && other.result != finding.result;
                if finding.result != Grade::Ok && all.iter().flatten().any(differs) {
                    finding.found = format!("host {}: {}", host + 1, finding.found);
                }
                self.control.note(finding);
            }
        }
        Ok(())
    }

    /// Notes a finding that ends the run, so no other host may read it.
    pub(crate) fn note(&self, finding: Finding) {
        self.control.note(self.without_names(finding));
    }

    fn without_names(&self, mut finding: Finding) -> Finding {
        let device = self.registration.device.as_ref().map(|path| path.display().to_string());
        let names: Vec<String> = [self.link.spec.to_string()].into_iter().chain(device).collect();
        for text in [&mut finding.found, &mut finding.change] {
            *text = without_names(text, &names);
        }
        finding
    }
}

/// Replaces the names of a LUN in a message: they may contain an address or a serial number.
fn without_names(text: &str, names: &[String]) -> String {
    // a name without a slash may be a word of the message itself; then it is its subject
    let text = names.iter().fold(text.to_owned(), |text, name| match name.contains('/') {
        true => text.replace(name.as_str(), "the LUN"),
        false => text.replace(&format!("{name}:"), "the LUN:"),
    });
    let is_name = |word: &str| ["/dev/mapper/", "/dev/disk/"].iter().any(|start| word.contains(start));
    text.split(' ').map(|word| if is_name(word) { "the LUN" } else { word }).collect::<Vec<_>>().join(" ")
}

pub(crate) fn read(disk: &dyn Disk, at: u64, len: usize) -> luna_lun::Result<Vec<u8>> {
    let mut data = vec![0; len];
    disk.read_at(&mut data, at).map(|()| data)
}

pub(crate) fn write(disk: &dyn Disk, stamp: Stamp, (at, len): (u64, usize), version: u64) -> luna_lun::Result<()> {
    disk.write_at(&stamp.data(at, len, version), at, Durability::Plain)
}

/// The version of each sector of a place.
pub(crate) fn versions(disk: &dyn Disk, stamp: Stamp, (at, len): (u64, usize)) -> luna_lun::Result<Vec<Option<u64>>> {
    Ok(stamp.versions(&read(disk, at, len)?, at))
}

/// Whether all sectors of a place have this version.
pub(crate) fn has(disk: &dyn Disk, stamp: Stamp, (at, len): (u64, usize), version: u64) -> luna_lun::Result<bool> {
    Ok(read(disk, at, len)? == stamp.data(at, len, version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_lose_the_names_of_the_lun() {
        for (text, name, without) in [
            ("nbd://10.0.0.20/vms: the server is away", "nbd://10.0.0.20/vms", "the LUN: the server is away"),
            ("/dev/sdb is one path of /dev/mapper/3600a0980383", "/dev/x", "/dev/sdb is one path of the LUN"),
            ("disk: the disk is full", "disk", "the LUN: the disk is full"),
        ] {
            assert_eq!(without_names(text, &[name.into()]), without);
        }
    }
}
