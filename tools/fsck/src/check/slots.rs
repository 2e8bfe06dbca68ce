//! Checks the blocks with which the hosts coordinate: heartbeats, Paxos registers, membership records, mailboxes.
//!
//! Blocks that a crash may leave half written without harm are not errors: the record after the newest one, and mail. The check does not
//! find out whether a member is running; it only reports that the host is a member.

use super::finding::describe_check_error;
use super::{Check, Code, Place, Result};
use luna_format::cluster::{self, Beat, Record, SLOT_EVICTED, SLOT_FENCED, SLOT_JOINED, SLOT_MEMBER, untext};
use luna_format::{Block, BlockNo, CheckError, Slot};
use std::collections::BTreeMap;

/// Number of blocks to read per batch.
const BATCH: u64 = 1024;

/// Checks the heartbeats, registers, membership log and mailboxes, and reports the members.
pub(super) fn check_slots(c: &mut Check<'_>) -> Result<()> {
    let names = check_heartbeats(c)?;
    let instances = check_registers(c)?;
    check_log(c)?;
    check_register_positions(c, &instances);
    check_mailboxes(c)?;
    report_members(c, &names);
    Ok(())
}

/// Reads `[start, start + len)` and calls `visit` with the index and content of each block. A bad sector is reported as `code`.
fn for_each_block(
    c: &mut Check<'_>,
    code: Code,
    start: BlockNo,
    len: u64,
    mut visit: impl FnMut(&mut Check<'_>, u64, &Block),
) -> Result<()> {
    for from in (0..len).step_by(BATCH as usize) {
        let wanted: Vec<BlockNo> = (from..len.min(from + BATCH)).map(|n| start + n).collect();
        for (block, fetched) in wanted.iter().zip(c.reader.read_blocks(&wanted)?) {
            match fetched {
                Ok(b) => visit(c, block - start, &b),
                Err(why) => {
                    let code = if c.reader.is_bad_sector(*block) { code } else { Code::B09 };
                    c.add_finding(code, Place::block(*block), format!("expected a readable block, found: {why}"));
                }
            }
        }
    }
    Ok(())
}

fn check_heartbeats(c: &mut Check<'_>) -> Result<BTreeMap<Slot, String>> {
    let start = c.sb.beat_start;
    let mut names = BTreeMap::new();
    for_each_block(c, Code::C01, start, u64::from(c.sb.slots), |c, n, b| match cluster::read_beat(b, c.id, start + n, n as Slot) {
        Ok(beat) => drop(beat.map(|beat: Beat| names.insert(n as Slot, untext(&beat.name)))),
        Err(e) => report_rejected(c, Code::C01, Place::slot(n as Slot).at_block(start + n), &e),
    })?;
    Ok(names)
}

/// Reports a rejected block as `code`. A block of a newer format is not damaged, so it has its own code.
fn report_rejected(c: &mut Check<'_>, code: Code, place: Place, e: &CheckError) {
    match describe_check_error(e) {
        (Code::B07, text) => c.add_finding(Code::B07, place, text),
        (cause, text) => c.add_finding(code, place, format!("{text} ({cause})")),
    }
}

/// Checks the registers. Returns the record index that each one has reached.
fn check_registers(c: &mut Check<'_>) -> Result<Vec<(Slot, u64)>> {
    let start = c.sb.px_start;
    let mut instances = Vec::new();
    for_each_block(c, Code::C02, start, u64::from(c.sb.slots), |c, n, b| match cluster::read_paxos(b, c.id, start + n, n as Slot) {
        Ok(px) => instances.extend(px.map(|p| (n as Slot, p.instance))),
        Err(e) => report_rejected(c, Code::C02, Place::slot(n as Slot).at_block(start + n), &e),
    })?;
    Ok(instances)
}

/// Checks that no register is beyond the record after the newest one. The registers were read before the records, so a running host cannot
/// cause a false finding.
fn check_register_positions(c: &mut Check<'_>, instances: &[(Slot, u64)]) {
    let next = c.record.as_ref().map_or(1, |r| r.index + 1);
    let block = c.sb.log_start + next % c.sb.log_blocks;
    // Hosts may have acted on such a record, so a repair must not undo it.
    if instances.iter().any(|(_, instance)| *instance >= next) && c.reader.is_bad_sector(block) {
        c.add_finding(Code::B09, Place::block(block), format!("expected record {next}, found an unreadable block; a mount may restore it"));
    }
    for (slot, instance) in instances.iter().filter(|(_, i)| *i > next) {
        let place = Place::slot(*slot).at_block(c.sb.px_start + u64::from(*slot));
        c.add_finding(Code::C09, place, format!("expected a register at record {next} at the most, found {instance}"));
    }
}

/// The hashes of a record: of the record before it, and its own.
struct Link {
    prev: [u8; 16],
    own: [u8; 16],
}

fn check_log(c: &mut Check<'_>) -> Result<()> {
    let start = c.sb.log_start;
    let len = c.sb.log_blocks;
    let mut links = BTreeMap::<u64, Link>::new();
    let mut damaged = Vec::new();
    let mut newest: Option<Box<Record>> = None;
    for_each_block(c, Code::C03, start, len, |c, n, b| match cluster::read_record(b, c.id, start, len, n) {
        Ok(None) => {}
        Ok(Some(r)) => {
            links.insert(r.index, Link { prev: r.prev, own: cluster::chain(b) });
            if newest.as_ref().is_none_or(|old| r.index > old.index) {
                newest = Some(Box::new(r));
            }
        }
        Err(e) => damaged.push((n, e)),
    })?;
    let next = newest.as_ref().map_or(1, |r| r.index + 1);
    // A host may have failed while it wrote the next record; that record is written again.
    for (n, e) in damaged.iter().filter(|(n, e)| *n != next % len || matches!(e, CheckError::Future { .. })) {
        report_rejected(c, Code::C03, Place::block(start + n), e);
    }
    for (index, link) in &links {
        let before = if *index == 1 { Some([0; 16]) } else { links.get(&(index - 1)).map(|l| l.own) };
        if before.is_some_and(|own| own != link.prev) {
            let text = format!("expected record {index} to name the record before it, found another");
            c.add_finding(Code::C04, Place::block(start + index % len), text);
        }
    }
    c.record = newest;
    Ok(())
}

fn check_mailboxes(c: &mut Check<'_>) -> Result<()> {
    let start = c.sb.mail_start;
    let each_slot = c.sb.mail_blocks;
    for_each_block(c, Code::C05, start, u64::from(c.sb.slots) * each_slot, |c, n, b| {
        if let Err(e) = cluster::read_mail(b, c.id, start + n, (n / each_slot) as Slot) {
            report_rejected(c, Code::C05, Place::slot((n / each_slot) as Slot).at_block(start + n), &e);
        }
    })
}

fn report_members(c: &mut Check<'_>, names: &BTreeMap<Slot, String>) {
    let Some(r) = c.record.clone() else { return };
    for (slot, s) in r.slots.iter().enumerate() {
        let slot = slot as Slot;
        if u32::from(slot) >= c.sb.slots {
            if s.state != cluster::SLOT_FREE {
                c.add_finding(Code::C08, Place::slot(slot), format!("expected slots below {}, found state {}", c.sb.slots, s.state));
            }
            continue;
        }
        let name = names.get(&slot).cloned().unwrap_or_default();
        match s.state {
            SLOT_MEMBER | SLOT_JOINED => {
                let text = format!("host '{name}' (incarnation {}), which may be running", s.incarnation);
                c.add_finding(Code::C06, Place::slot(slot), text);
            }
            SLOT_EVICTED | SLOT_FENCED => {
                let text = format!("host '{name}' (incarnation {}): the next mount completes its recovery", s.incarnation);
                c.add_finding(Code::C07, Place::slot(slot), text);
            }
            _ => {}
        }
    }
}
