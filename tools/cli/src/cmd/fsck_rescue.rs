//! The part of `luna fsck` that takes back an overwritten LUN: plans the rescue, asks the administrator, and writes it.
//!
//! Invariant: nothing is written, and no reservation is taken, until the heartbeats on all LUNs have been silent for so long that no host
//! can write any more.

use super::mkfs::random;
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::luns::open;
use luna_client::luns::{find, slots};
use luna_format::VolumeId;
use luna_format::cluster::untext;
use luna_fsck::repair::log::are_journals_clean;
use luna_fsck::rescue::{self, Remains, Rescue, RescueError, RescueOptions};
use luna_lun::{LunSpec, Reminder};
use std::io::IsTerminal;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// Interval for reading the heartbeats.
const POLL: Duration = Duration::from_millis(200);

/// Parses a volume's UUID, with or without hyphens.
pub(super) fn parse_uuid(text: &str) -> Result<VolumeId> {
    Ok(uuid::Uuid::try_parse(text).ok().context("a UUID has 32 hexadecimal digits")?.into_bytes())
}

/// Plans the rescue of the volume on `lun`, if it needs one. Writes nothing.
pub(super) fn plan(lun: &str, others: &[LunSpec], volume: Option<VolumeId>) -> Result<Option<Rescue>> {
    let spec: LunSpec = find::lun(lun)?.parse()?;
    let now_ns = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos() as i64);
    let options = RescueOptions { volume, now_ns, hash_key: random()?, link_secret: random()?, lun_id: random()? };
    // This reports a LUN that cannot be opened or does not reply, as all other commands do.
    drop(open::open_one(lun, true)?);
    let name = lun.to_owned();
    let _reminder = Reminder::new(move || eprintln!("luna: examining {name} and any other LUNs of its volume"));
    let planned = rescue::plan(&spec, others, &options).map_err(|error| match error {
        RescueError::Ambiguous(all) => {
            let all: Vec<String> = all.iter().map(describe).collect();
            anyhow!("it holds the remains of {}; select the volume with --uuid", all.join(" and of "))
        }
        other => other.into(),
    });
    planned.with_context(|| format!("cannot recover the volume on {lun}"))
}

fn describe(remains: &Remains) -> String {
    let details = remains.sb.as_ref().map(|sb| {
        let created = jiff::Timestamp::from_nanosecond(sb.made_ns.into()).unwrap_or_default();
        format!(" (label {:?}, created {})", sb.label_text(), created.strftime("%F %R UTC"))
    });
    format!("volume {}{}", find::uuid(&remains.volume), details.unwrap_or_default())
}

/// Asks the administrator about the doubts of a rescue. Returns the reason if it must not go ahead.
pub(super) fn refusal(rescue: &Rescue, is_forced: bool) -> Result<Option<String>> {
    if rescue.doubts.is_empty() || is_forced {
        return Ok(None);
    }
    let doubts = rescue.doubts.join("; ");
    if !std::io::stdin().is_terminal() {
        return Ok(Some(format!("{doubts}. To recover the Luna volume anyway, run 'luna fsck -y --force LUN'")));
    }
    Ok((!super::user_agrees(&format!("{doubts}. Recover the Luna volume anyway?"))?).then_some(doubts))
}

/// Writes the rescue. Fails without a write if a host or another repair uses the volume.
pub(super) fn write(rescue: &Rescue, name: &str) -> Result<()> {
    require_silence(rescue, name)?;
    let luns = rescue.luns.iter().map(|draft| open::open_one(&draft.name, false)).collect::<Result<Vec<_>>>()?;
    let front = luns.first().context("the volume has no LUN")?;
    luna_exclusive::run_exclusively_on(front, rescue.volume, name, |guarded_front| {
        for draft in &rescue.luns {
            ensure!(draft.is_unchanged()?, "{} has changed since it was examined, so it was not repaired; try again", draft.name);
        }
        for (index, (draft, lun)) in rescue.luns.iter().zip(&luns).enumerate() {
            let disk = if index == 0 { guarded_front } else { &*lun.disk };
            // On a reserved LUN, only a write that follows the fence is certain not to be replaced by one that a failed host still holds.
            luna_exclusive::fence_others_here(disk, &draft.name)?;
            draft.write_to(disk).with_context(|| format!("cannot write to {}; run luna fsck -y again", draft.name))?;
        }
        Ok(())
    })
}

/// Fails if a heartbeat changes on any LUN. Heartbeats may have been overwritten, so only the journals can show that no wait is needed.
fn require_silence(rescue: &Rescue, name: &str) -> Result<()> {
    if are_journals_clean(&*rescue.preview, rescue.volume, &rescue.sb)? {
        return Ok(());
    }
    let heartbeats = || -> Result<Vec<_>> {
        let on_each = rescue.luns.iter().map(|draft| slots::beats(&*draft.actual, rescue.volume, &rescue.sb));
        Ok(on_each.collect::<Result<Vec<_>>>()?.concat())
    };
    let wait = Duration::from_millis(luna_exclusive::silence_ms(&*rescue.preview)?);
    eprintln!("luna: {name}: hosts may still have the volume mounted; waiting {:.1} s until they can no longer write", wait.as_secs_f64());
    let first = heartbeats()?;
    let began = Instant::now();
    while began.elapsed() < wait {
        std::thread::sleep(POLL);
        if let Some((_, beat)) = heartbeats()?.iter().find(|beat| !first.contains(beat)) {
            bail!("{name} is mounted right now by {}, so nothing was written; unmount it on all hosts first", untext(&beat.name));
        }
    }
    Ok(())
}
