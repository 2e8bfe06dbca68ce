//! The quick check at boot (`fsck -p`): was the volume unmounted cleanly? Reads the superblock copies, the membership and the journal
//! headers.
//!
//! Invariant: `Clean` means that no host is a member, every journal is clean and has no damage flag, and all superblock copies are equal.
//! Files, directories and groups are not checked.

use super::{Check, CheckOptions, Code, Finding, Result, Severity, passes::PASSES, slots, volume};
use luna_lun::Disk;

/// Result of the quick check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Quick {
    /// The volume was unmounted cleanly.
    Clean,
    /// This many hosts are members. They may be changing the volume, so it cannot be checked now.
    InUse(u64),
    /// A full check is necessary, for this reason.
    Look(String),
}

/// Runs the quick check.
pub fn quick(disk: &dyn Disk) -> Result<Quick> {
    let (id, sb) = luna_label::superblock::read_superblock(disk)?;
    if sb.is_under_repair() {
        return Ok(Quick::Look("a repair was interrupted".into()));
    }
    let mut members = 0;
    let mut reason = None;
    let mut on_finding = |f: Finding| match (f.code, f.severity) {
        (Code::C06, _) => members += 1,
        (Code::J05 | Code::C07, _) | (_, Severity::Minor | Severity::Error) => drop(reason.get_or_insert(f.to_string())),
        _ => {}
    };
    let options = CheckOptions { overlay_journals: false, is_clustered: true, ..CheckOptions::default() };
    let mut check = Check::new(disk, (id, sb), &options, &mut on_finding);
    debug_assert_eq!(PASSES[2].name, "journals");
    volume::check_superblocks(&mut check)?;
    slots::check_slots(&mut check)?;
    volume::check_journals(&mut check)?;
    let met_damage = check.met_damage;
    drop(check);
    let reason = reason.or_else(|| met_damage.map(|slot| format!("a host in slot {slot} encountered damaged metadata")));
    Ok(match reason {
        _ if members > 0 => Quick::InUse(members),
        Some(why) => Quick::Look(why),
        None => Quick::Clean,
    })
}
