//! The context of a check: the other hosts, the paths to the LUN, this host's test area, and the findings.

use crate::control::Control;
use crate::error::Result;
use crate::facts::Facts;
use crate::finding::{Finding, Grade};
use crate::layout::{self, MIB, Region, TEST_AREA_OFFSET};
use crate::link::{self, Link};
use crate::options::{Options, Remark};
use crate::registration::Registration;
use crate::stamp::Stamp;
use crate::team::Team;
use luna_lun::file::FileDisk;
use luna_lun::{Disk, Durability, LunSpec, device};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct Host<'a> {
    pub(crate) options: &'a Options,
    pub(crate) control: &'a Control,
    pub(crate) team: &'a Team,
    pub(crate) registration: &'a Registration,
    pub(crate) link: Link,
    /// The facts of all hosts, indexed by host.
    pub(crate) facts: Vec<Facts>,
    /// What `luna doctor` finds on this host.
    pub(crate) remarks: Vec<Remark>,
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

    /// The given percentage of the run's duration.
    pub(crate) fn share(&self, percent: u32) -> Duration {
        Duration::from_millis(self.team.members.iter().map(|member| member.slot.time_ms).max().unwrap_or(0)) * percent / 100
    }

    /// The test pattern for the check with this number, which is unique to this run.
    pub(crate) fn stamp(&self, check: u64) -> Stamp {
        Stamp { seed: self.team.members[0].slot.id.wrapping_add(check.reverse_bits()) }
    }

    /// The test area, limited to what all hosts can reach.
    pub(crate) fn test_area(&self) -> Range<u64> {
        layout::test_area(self.facts.iter().map(|facts| facts.size_bytes).min().unwrap_or(0))
    }

    /// The part of the test area that belongs to one host.
    pub(crate) fn part(&self, host: usize) -> Range<u64> {
        let len = (self.test_area().end - TEST_AREA_OFFSET) / self.count() as u64 / MIB * MIB;
        TEST_AREA_OFFSET + host as u64 * len..TEST_AREA_OFFSET + (host as u64 + 1) * len
    }

    /// The LUN, as a mount uses it.
    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        self.control.gate.guard(self.link.disk())
    }

    /// Opens each reachable path of a SCSI or NVMe device. Any other LUN counts as one path, or as two connections if it is an NBD export.
    /// The result is never empty.
    pub(crate) fn open_paths(&self) -> Result<Vec<Arc<dyn Disk>>> {
        let mut paths = Vec::<Arc<dyn Disk>>::new();
        for path in self.registration.device.as_deref().map_or_default(device::reachable_paths) {
            paths.push(self.open_path(&path)?);
        }
        if paths.is_empty() {
            paths.push(self.disk());
            if !matches!(self.link.spec, LunSpec::Path(_)) {
                paths.push(self.control.gate.guard(luna_lun::open(&self.link.spec, &link::options(false))?.disk));
            }
        }
        Ok(paths)
    }

    /// Opens one path of a SCSI or NVMe device.
    pub(crate) fn open_path(&self, path: &Path) -> Result<Arc<dyn Disk>> {
        Ok(self.control.gate.guard(Arc::new(FileDisk::open_any(path, &link::options(false))?)))
    }

    /// Exchanges findings with the other hosts and records them all. If the hosts disagree, a bad result names the first host that had it.
    ///
    /// An `unsafe` finding counts only if all hosts were still in the run afterwards. A host that leaves may end the reservation, and its
    /// administrator may then use the LUN for something else.
    pub(crate) fn share_findings(&self, own: Vec<Finding>) -> Result<()> {
        let own: Vec<Finding> = own.into_iter().map(|finding| self.without_names(finding)).collect();
        let all = self.team.exchange(&own).inspect_err(|_| self.record_unconfirmed(&own))?;
        if all.iter().flatten().any(|finding| finding.result == Grade::Unsafe) {
            // A host may have entered the first exchange long before, and left since. It enters this one only after reading the findings.
            self.team.sync().inspect_err(|_| self.record_unconfirmed(&own))?;
        }
        for (host, findings) in all.iter().enumerate() {
            for mut finding in findings.iter().cloned() {
                let differs = |other: &Finding| other.check == finding.check && other.result != finding.result;
                if finding.result != Grade::Ok && all.iter().flatten().any(differs) {
                    finding.found = format!("host {}: {}", host + 1, finding.found);
                }
                self.control.record(finding);
            }
        }
        Ok(())
    }

    fn record_unconfirmed(&self, findings: &[Finding]) {
        for finding in findings {
            self.control.record(finding.clone().unconfirmed());
        }
    }

    /// Records a finding on this host only, without an exchange, for example because it ends the run.
    pub(crate) fn record(&self, finding: Finding) {
        self.control.record(self.without_names(finding));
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

/// Removes the LUN's names from a message, because they may contain an address or a serial number.
fn without_names(text: &str, names: &[String]) -> String {
    // A name without a slash may also be an ordinary word, so it is replaced only where it is the subject of the message.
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

pub(crate) fn write(disk: &dyn Disk, stamp: Stamp, Region { at, len }: Region, version: u64) -> luna_lun::Result<()> {
    disk.write_at(&stamp.data(at, len, version), at, Durability::Plain)
}

/// Reads a region and returns the version of each sector.
pub(crate) fn versions(disk: &dyn Disk, stamp: Stamp, Region { at, len }: Region) -> luna_lun::Result<Vec<Option<u64>>> {
    Ok(stamp.versions(&read(disk, at, len)?, at))
}

/// Whether all sectors of a region have this version.
pub(crate) fn has(disk: &dyn Disk, stamp: Stamp, Region { at, len }: Region, version: u64) -> luna_lun::Result<bool> {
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
