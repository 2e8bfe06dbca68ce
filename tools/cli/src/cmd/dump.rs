//! `luna dump`: prints on-disk structures for debugging. It never writes.
//!
//! Each dump shows the address of the block and whether its checksum and header are valid. It reads home blocks: newer images in a dirty
//! journal are shown only by `journal N`.

mod path;

use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::local_time;
use luna_client::luns::find::uuid;
use luna_client::luns::open;
use luna_client::luns::slots::{self, read_block};
use luna_format::{
    BLOCK_U64, Block, HEADER_BYTES, Kind, VolumeId,
    ag::{self, AgHeader, SegmentType},
    cluster::{self, untext},
    inode::{BODY_AT, BODY_BYTES, Extent, FLAG_ORPHAN, Inode, Layout},
    superblock::Superblock,
    tree::Entry,
};
use luna_lun::Disk;
use std::{ffi::OsString, io::Write};

const NS_PER_S: i64 = 1_000_000_000;

/// One line of output.
struct Row {
    key: String,
    value: String,
    /// Replaces `value` in text output. JSON keeps the raw timestamp, which scripts may parse.
    date: Option<String>,
}

type Rows = Vec<Row>;

/// Arguments of `luna dump`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Only reads the LUN. Changes that have not been written back from a journal yet are shown only by 'journal N'.

Examples:
  luna dump /dev/mapper/mpatha superblock
  luna dump /dev/mapper/mpatha group 3")]
pub struct DumpArgs {
    #[arg(value_name = "LUN", help = super::LUN_WITH_DIR_HELP)]
    pub lun: String,
    /// The structure to print: superblock, slots, group N, inode N, journal N, block N or path P
    #[arg(required = true, num_args = 1..=2, value_name = "WHAT")]
    pub what: Vec<OsString>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Runs the command.
pub fn run(args: &DumpArgs) -> Result<()> {
    let lun = open::open(&luna_client::luns::find::lun_or_mount(&args.lun)?, true)?;
    let disk = &*lun.disk;
    let (volume, sb) = luna_label::superblock::read_superblock(disk)?;
    let words: Vec<String> = args.what.iter().map(escaped).collect();
    let what: Vec<&str> = words.iter().map(String::as_str).collect();
    let number = |n: &str| n.parse::<u64>().ok().with_context(|| format!("'{n}' is not a number"));
    let rows = match what[..] {
        ["superblock"] => superblock(volume, &sb),
        ["slots"] => slot_rows(disk, volume, &sb)?,
        ["group", n] => group(disk, volume, &sb, number(n)?)?,
        ["inode", n] => inode(disk, volume, number(n)?)?,
        ["journal", n] => journal(disk, volume, &sb, number(n)?)?,
        ["path", p] => {
            let ino = path::resolve(disk, volume, &sb, args.what[1].as_encoded_bytes()).with_context(|| format!("cannot resolve {p}"))?;
            inode(disk, volume, ino)?
        }
        ["block", n] => block_rows(disk, volume, number(n)?)?,
        _ => bail!("cannot dump '{}'; use superblock, slots, group N, inode N, journal N, block N or path P", what.join(" ")),
    };
    let text = if args.json {
        let map: serde_json::Map<String, serde_json::Value> = rows.into_iter().map(|row| (row.key, row.value.into())).collect();
        format!("{}\n", serde_json::Value::Object(map))
    } else {
        rows.iter().map(|row| format!("{:<21} {}\n", row.key, escaped(row.date.as_ref().unwrap_or(&row.value)))).collect()
    };
    match std::io::stdout().write_all(text.as_bytes()) {
        // the reader closed the pipe (`| head`): not an error
        Err(e) if e.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}

fn row(rows: &mut Rows, key: impl Into<String>, value: impl std::fmt::Display) {
    rows.push(Row { key: key.into(), value: value.to_string(), date: None });
}

/// Adds a timestamp: `raw` in JSON, and the local date and time with nanoseconds in text.
fn time_row(rows: &mut Rows, key: &str, unix_ns: i64, raw: String) {
    let whole_seconds = local_time::from_unix_ms(unix_ns.div_euclid(NS_PER_S) * 1000);
    let date = whole_seconds.map(|time| format!("{time}.{:09}", unix_ns.rem_euclid(NS_PER_S)));
    rows.push(Row { key: key.into(), value: raw, date });
}

/// A time as a decimal number of seconds, which is negative before 1970.
fn seconds(unix_ns: i64) -> String {
    let sign = if unix_ns < 0 { "-" } else { "" };
    format!("{sign}{}.{:09}", (unix_ns / NS_PER_S).abs(), (unix_ns % NS_PER_S).abs())
}

fn superblock(volume: VolumeId, sb: &Superblock) -> Rows {
    let mut r = Rows::new();
    row(&mut r, "volume", uuid(&volume));
    row(&mut r, "label", sb.label_text());
    row(&mut r, "format version", sb.format_version);
    row(&mut r, "features", format!("compat {:#x}, ro_compat {:#x}, incompat {:#x}", sb.compat, sb.ro_compat, sb.incompat));
    row(&mut r, "blocks", format!("{} of {} bytes", sb.total_blocks, sb.block_bytes));
    row(&mut r, "slots", sb.slots);
    row(&mut r, "copies", sb.copies().map(|b| b.to_string()).join(", "));
    row(&mut r, "beats", format!("at {}", sb.beat_start));
    row(&mut r, "paxos registers", format!("at {}", sb.px_start));
    row(&mut r, "membership log", format!("{} blocks at {}", sb.log_blocks, sb.log_start));
    row(&mut r, "mailboxes", format!("{} blocks each at {}", sb.mail_blocks, sb.mail_start));
    row(&mut r, "journals", format!("{} blocks each at {}", sb.journal_blocks, sb.journal_start));
    row(&mut r, "groups", format!("{} of {} blocks at {}, up to {}", sb.ag_count, sb.ag_blocks, sb.ag_start, sb.space_end()));
    row(&mut r, "piece", format!("{} blocks", 1u64 << sb.chunk_shift));
    row(&mut r, "map", format!("{} blocks at {}, not in use", sb.map_blocks, sb.map_start));
    row(&mut r, "LUN", format!("{} number {}", uuid(&sb.lun_id), sb.lun_number));
    row(&mut r, "root directory", format!("inode {}", sb.root_ino));
    row(&mut r, "orphan directories", format!("inodes from {}", sb.orphan_ino));
    let made = format!("{} s after 1970", seconds(sb.made_ns));
    time_row(&mut r, "made", sb.made_ns, made);
    r
}

fn slot_rows(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Rows> {
    let mut r = Rows::new();
    let record = slots::newest_record(disk, volume, sb)?;
    row(&mut r, "epoch", record.map_or(0, |rec| rec.index));
    if let Some(s) = record.map(|rec| rec.settings) {
        let fence = s.fence;
        let lease = s.lease_ms;
        let failover = s.failover_ms;
        let beat = s.beat_ms;
        row(&mut r, "settings", format!("fence {fence}, lease {lease} ms, failover {failover} ms, beat {beat} ms; 0 is the default"));
        row(&mut r, "feature level", s.level.max(1));
        row(&mut r, "superblock", format!("version {}; 0: the volume has not grown yet", s.shape));
    }
    let beats = slots::beats(disk, volume, sb)?;
    for slot in 0..sb.slots as u16 {
        let state = record.map(|rec| rec.slots[usize::from(slot)]);
        let beat = beats.iter().find(|(s, _)| *s == slot).map(|(_, b)| b);
        if beat.is_none() && state.is_none_or(|s| s.incarnation == 0) {
            continue;
        }
        let chosen = state.map_or("never used".into(), |s| format!("{} (incarnation {})", slots::slot_state(s.state), s.incarnation));
        let heartbeat = beat.map_or("no heartbeat".into(), |b| {
            let addresses: Vec<String> = b.addresses.iter().map(|a| untext(a)).filter(|a| !a.is_empty()).collect();
            let name = untext(&b.name);
            let state = slots::beat_state(b.state);
            let versions = format!("wire versions {} to {}, feature level up to {}", b.wire_min, b.wire_max, b.level);
            let size = format!("LUN of {} MiB, superblock version {}", b.lun_mib, b.shape);
            // the other hosts wait four times as long for a missing heartbeat
            let slow = if b.slow_ms > 1 { format!(" (the slowest took up to {} ms)", b.slow_ms) } else { String::new() };
            let counter = format!("heartbeat {} every {} ms{slow}, epoch {}", b.counter, b.beat_ms, b.epoch_seen);
            format!("host '{name}' is {state}, {counter}, {versions}, {size}, at {}", addresses.join(" "))
        });
        row(&mut r, format!("slot {slot}"), format!("{chosen}; {heartbeat}"));
    }
    Ok(r)
}

/// The header of an allocation group.
fn group(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, n: u64) -> Result<Rows> {
    ensure!(n < sb.ag_count, "group {n} does not exist; the volume has groups 0 to {}", sb.ag_count - 1);
    let (start, len) = sb.ag_region(n);
    let block = read_block(disk, start)?;
    let mut r = header_rows(&block, volume, start, Some(Kind::AgHeader));
    row(&mut r, "region", format!("blocks {start} to {}", start + len - 1));
    let Some(h) = block.view::<AgHeader>(HEADER_BYTES) else { return Ok(r) };
    row(&mut r, "index", h.index);
    row(&mut r, "blocks", h.blocks);
    row(&mut r, "free", h.free);
    row(&mut r, "free metadata", h.free_meta);
    row(&mut r, "version floor", h.version_floor);
    let unwritten = if h.flags & ag::AG_BITMAP_UNINIT != 0 { ", never written" } else { "" };
    row(&mut r, "bitmap blocks", format!("{}{unwritten}", h.bitmaps));
    let segments = len.div_ceil(ag::SEGMENT_BLOCKS);
    let count = |t| (0..segments).filter(|s| ag::segment(&block.0, *s) == t).count();
    let [free, data, meta] = [SegmentType::Free, SegmentType::Data, SegmentType::Meta].map(count);
    row(&mut r, "segments", format!("{segments}: {free} free, {data} data, {meta} metadata"));
    Ok(r)
}

/// The fields and the body of an inode.
fn inode(disk: &dyn Disk, volume: VolumeId, n: u64) -> Result<Rows> {
    ensure!(n < disk.geometry().size_bytes / BLOCK_U64, "the LUN has no block {n}");
    let block = read_block(disk, n)?;
    let mut r = header_rows(&block, volume, n, Some(Kind::Inode));
    let is_inode = block.header().kind == Kind::Inode as u16;
    let (true, Ok(i)) = (is_inode, luna_format::inode::check(&block)) else {
        row(&mut r, "body", "not a valid inode");
        hex(&mut r, &block, HEADER_BYTES);
        return Ok(r);
    };
    row(&mut r, "mode", if i.mode == 0 { "0 (freed)".into() } else { format!("{:#o}", i.mode) });
    row(&mut r, "links", i.nlink);
    row(&mut r, "uid, gid", format!("{}, {}", i.uid, i.gid));
    row(&mut r, "size", i.size);
    row(&mut r, "blocks", i.blocks);
    let times = [("accessed", i.atime_ns), ("modified", i.mtime_ns), ("changed", i.ctime_ns), ("born", i.btime_ns)];
    times.into_iter().for_each(|(name, ns)| time_row(&mut r, name, ns, seconds(ns)));
    row(&mut r, "generation", i.generation);
    row(&mut r, "flags", format!("{:#x}{}", i.flags, if i.flags & FLAG_ORPHAN != 0 { " (orphan)" } else { "" }));
    row(&mut r, "device", i.rdev);
    let layout = Layout::from_u8(i.layout).map_or_else(|| i.layout.to_string(), |l| format!("{l:?}"));
    row(&mut r, "layout", format!("{layout}, depth {}, count {}, {} bytes", i.depth, i.count, i.inline_len));
    row(&mut r, "attributes", if i.xattr_block == 0 { "none".into() } else { format!("block {}", i.xattr_block) });
    row(&mut r, "parent", i.parent);
    row(&mut r, "orphan slot", i.orphan_slot);
    row(&mut r, "writer epoch", i.writer_epoch);
    row(&mut r, "entries", i.entries);
    body(&mut r, &i, &block);
    Ok(r)
}

/// The body of an inode: extents, child blocks, directory entries or data.
fn body(r: &mut Rows, i: &Inode, block: &Block) {
    let used = &block.0[BODY_AT..BODY_AT + (i.inline_len as usize).min(BODY_BYTES)];
    match Layout::from_u8(i.layout) {
        Some(Layout::Extents) => {
            for n in 0..usize::from(i.count) {
                let Some(e) = block.view::<Extent>(BODY_AT + n * size_of::<Extent>()) else { return };
                let unwritten = if e.unwritten() { ", unwritten" } else { "" };
                let from = e.physical;
                let to = e.physical.saturating_add(u64::from(e.len));
                row(r, format!("extent {}", e.logical), format!("{} blocks, {from} to {}{unwritten}", e.len, to.saturating_sub(1)));
            }
        }
        Some(Layout::ExtentTree | Layout::DirTree) => {
            for n in 0..usize::from(i.count) {
                let Some(e) = block.view::<Entry>(BODY_AT + n * size_of::<Entry>()) else { return };
                row(r, format!("child {n}"), format!("key {:#x}, block {}", e.key, e.child));
            }
        }
        Some(Layout::DirInline) => {
            for e in luna_format::dir::entries(i.parent, used) {
                match e {
                    Ok(e) => {
                        let text = format!("inode {}, generation {}, type {:#o}", e.head.ino, e.head.generation, e.head.kind);
                        row(r, format!("name {}", e.name.escape_ascii()), text);
                    }
                    Err(e) => row(r, "record", e),
                }
            }
        }
        _ => hex(r, block, BODY_AT),
    }
}

/// The header of a journal, and the block images that a replay would write.
fn journal(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, n: u64) -> Result<Rows> {
    ensure!(n < u64::from(sb.slots), "slot {n} does not exist; the volume has slots 0 to {}", sb.slots - 1);
    let slot = n as u16;
    let region = sb.journal_region(slot);
    let mut r = header_rows(&read_block(disk, region.0)?, volume, region.0, Some(Kind::JournalHeader));
    row(&mut r, "region", format!("blocks {} to {}", region.0, region.0 + region.1 - 1));
    match luna_journal::inspect(disk, volume, region, slot) {
        Err(e) => row(&mut r, "header", e),
        Ok(h) => {
            row(&mut r, "state", if h.clean { "clean" } else { "dirty" });
            row(&mut r, "incarnation", h.incarnation);
            row(&mut r, "damage", if h.damage { "found by a host in this slot, not checked since" } else { "none known" });
            row(&mut r, "tail", format!("position {}, sequence {}", h.tail, h.tail_sequence));
        }
    }
    // `plan` only reads, so the journal need not be fenced and any proof will do
    match luna_journal::plan(disk, volume, region, sb.homes(), slot, luna_journal::ReplayProof::FirstMount) {
        Err(e) => row(&mut r, "records", e),
        Ok(plan) => {
            row(&mut r, "records", plan.records());
            if let Some(g) = plan.gap() {
                row(
                    &mut r,
                    "damage",
                    format!("record {} at position {} is invalid, but record {} is valid", g.missing, g.position, g.later),
                );
            }
            for (block, image) in plan.images() {
                let h = image.header();
                let kind = Kind::from_u16(h.kind).map_or_else(|| h.kind.to_string(), |k| format!("{k:?}"));
                row(&mut r, format!("image {block}"), format!("{kind} of {}, version {}", h.owner, h.version));
            }
        }
    }
    Ok(r)
}

/// The header and the content of any block.
fn block_rows(disk: &dyn Disk, volume: VolumeId, n: u64) -> Result<Rows> {
    let total = disk.geometry().size_bytes / BLOCK_U64;
    ensure!(n < total, "block {n} does not exist; the LUN has blocks 0 to {}", total - 1);
    let block = read_block(disk, n)?;
    let mut r = header_rows(&block, volume, n, None);
    let h = block.header();
    if let Ok(Some((head, frames))) = cluster::read_mail(&block, volume, n, h.writer) {
        row(&mut r, "mail", format!("number {}, {} frames", head.number, frames.len()));
    }
    hex(&mut r, &block, if h.magic == luna_format::MAGIC { HEADER_BYTES } else { 0 });
    Ok(r)
}

/// The header of a block, and whether it is valid.
fn header_rows(block: &Block, volume: VolumeId, n: u64, wanted: Option<Kind>) -> Rows {
    let mut r = Rows::new();
    row(&mut r, "block", n);
    let h = block.header();
    if h.magic != luna_format::MAGIC {
        let zero = block.is_zero();
        row(&mut r, "content", if zero { "all zero" } else { "not a metadata block (file data, or damaged)" });
        return r;
    }
    match luna_format::block::peek(block, &volume, n) {
        Ok(_) => row(&mut r, "check", "valid"),
        Err(e) => row(&mut r, "check", e),
    }
    let found = Kind::from_u16(h.kind);
    if let Some(wanted) = wanted.filter(|k| found != Some(*k)) {
        row(&mut r, "remark", format!("expected {wanted:?}"));
    }
    row(&mut r, "kind", found.map_or_else(|| format!("unknown ({})", h.kind), |k| format!("{k:?}")));
    row(&mut r, "volume", uuid(&h.volume));
    row(&mut r, "written by", format!("slot {} in epoch {}", h.writer, h.epoch));
    row(&mut r, "owner", h.owner);
    row(&mut r, "version", h.version);
    r
}

/// The bytes from `from` on in hexadecimal; lines of zeroes are skipped.
fn hex(rows: &mut Rows, block: &Block, from: usize) {
    for (i, line) in block.0.chunks(32).enumerate() {
        let offset = i * 32;
        if offset >= from && line.iter().any(|b| *b != 0) {
            let text: Vec<String> = line.chunks(4).map(hex::encode).collect();
            row(rows, format!("{offset:04x}"), text.join(" "));
        }
    }
}
