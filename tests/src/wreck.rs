//! Damages a volume, to test that `luna fsck` finds and repairs that.

use crate::Result;
use anyhow::{Context, ensure};
use luna_fsck::check::{Code, Quick, quick};
use luna_lun::OpenOptions;

/// Causes the damage for a code of `docs/reference/fsck-codes.md` on a volume that has one LUN, and that all hosts have unmounted.
pub fn wreck(lun: &str, code: &str) -> Result {
    let code = Code::ALL.iter().find(|known| known.as_str() == code).with_context(|| format!("fsck has no code {code}"))?;
    let disk = luna_lun::open(&lun.parse()?, &OpenOptions { connections: 1, ..OpenOptions::default() })?.disk;
    ensure!(!matches!(quick(&*disk)?, Quick::InUse(_)), "cannot damage {lun}, because a host has not unmounted it");
    let damage = luna_fsck::corrupt::run(disk, *code, 0).with_context(|| format!("cannot damage {lun}"))?;
    // The test runner shows this only if the test fails.
    eprintln!("{code}: {damage}");
    Ok(())
}
