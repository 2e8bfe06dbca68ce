//! The chunks of work of the guests, drawn from the seed: few names and files, many hosts, so that they conflict.
//!
//! `guest` and `versions` run them.

use super::oracle::data::CELLS;
use super::oracle::names::Op;
use super::report::Make;
use fastrand::Rng;
use luna_format::Ino;
use luna_fs::op;

/// A call in a session. Ranges are in cells of 512 bytes.
#[derive(Clone, Debug)]
pub(crate) enum Call {
    Write(usize, usize),
    Read(usize, usize),
    Truncate(usize),
    Reserve(usize, usize),
    Punch(usize, usize),
    Fsync,
    Pause(u64),
    /// See `GuestContext::scatter`.
    Scatter,
}

#[derive(Clone, Debug)]
pub(crate) enum Work {
    Name(Op),
    Session(Ino, i32, Vec<Call>),
    Sync,
    /// Makes a version of the first file: in a directory, with this name. A rollback changes the second file.
    Version(Make, Ino, Ino, String),
    /// Overwrites some blocks of a file, so that it is fragmented if they were shared, and defragments it.
    Defrag(Ino),
    /// Attaches the file with this name in a directory. The number is the seed of all that happens to its device.
    Disk(Ino, String, u64),
    Maintenance(Maintenance),
}

/// The tasks that `maintenance` runs.
#[derive(Clone, Debug)]
pub(crate) enum Maintenance {
    Undelete { directory: Ino, name: String },
    Quiesce { duration_ms: u64 },
    Split(Ino),
    DefragPass { image: Ino, directory: Ino },
    Refill { root: Ino },
    Export { image: Ino, directory: Ino, changes: Vec<Call> },
}

/// `files` must not be empty.
pub(crate) fn choose_maintenance(rng: &mut Rng, directory: Ino, files: &[Ino]) -> Maintenance {
    let image = files[rng.usize(0..files.len())];
    match rng.u8(0..14) {
        11.. => Maintenance::DefragPass { image, directory },
        10 => Maintenance::Refill { root: directory },
        0 => Maintenance::Quiesce { duration_ms: rng.u64(1..100) },
        1..4 => Maintenance::Undelete { directory, name: file_name(rng) },
        4..8 => Maintenance::Split(image),
        _ => Maintenance::Export { image, directory, changes: (0..3).map(|_| call(rng)).collect() },
    }
}

fn cells(rng: &mut Rng) -> (usize, usize) {
    // Small files stay in their inode; whole blocks use the fast path.
    match rng.u8(0..4) {
        0 => {
            let from = rng.usize(0..6);
            (from, rng.usize(from + 1..=7))
        }
        1 => {
            let from = rng.usize(0..CELLS - 1);
            (from, rng.usize(from + 1..=CELLS.min(from + 20)))
        }
        _ => {
            let from = rng.usize(0..CELLS / 8);
            (from * 8, rng.usize(from + 1..=(from + 3).min(CELLS / 8)) * 8)
        }
    }
}

fn call(rng: &mut Rng) -> Call {
    let (from, to) = cells(rng);
    match rng.u8(0..20) {
        0..8 => Call::Write(from, to),
        8..13 => Call::Read(from, to),
        13 => Call::Truncate(if rng.bool() { 0 } else { from }),
        14 => Call::Reserve(from, to),
        15 => Call::Punch(from, to),
        16 | 17 => Call::Fsync,
        _ => Call::Pause(rng.u64(1..200)),
    }
}

fn file_name(rng: &mut Rng) -> String {
    ["a", "b", "c", "d"][rng.usize(0..4)].to_owned()
}

fn dir_name(rng: &mut Rng) -> String {
    ["d", "e", "f"][rng.usize(0..3)].to_owned()
}

/// Extends a file step by step. Sometimes it syncs, sometimes others have time to look.
fn appends(rng: &mut Rng, file: Ino) -> Work {
    let mut end = rng.usize(0..CELLS / 2);
    let mut calls = vec![Call::Truncate(end)];
    for _ in 0..rng.usize(2..8) {
        let from = end;
        end = CELLS.min(end + rng.usize(1..16));
        // a write of nothing does not extend the file
        calls.extend((from < end).then_some(Call::Write(from, end)));
        match rng.u8(0..4) {
            0 => calls.push(Call::Fsync),
            1 => calls.push(Call::Pause(rng.u64(1..200))),
            _ => {}
        }
    }
    Work::Session(file, if rng.bool() { libc::O_RDWR } else { libc::O_WRONLY }, calls)
}

fn session(rng: &mut Rng, file: Ino) -> Work {
    if rng.u8(0..5) == 0 {
        return appends(rng, file);
    }
    let flags = [libc::O_RDWR | libc::O_DIRECT, libc::O_RDWR | libc::O_DIRECT, libc::O_RDWR, libc::O_WRONLY][rng.usize(0..4)];
    let calls = (0..rng.usize(1..5)).map(|_| call(rng)).collect();
    Work::Session(file, flags, calls)
}

/// Another program that uses the file at the same time: a random one, one that zeroes parts of blocks, or one that writes a log and syncs each
/// line. With O_DIRECT, that log is written through.
pub(crate) fn beside(rng: &mut Rng, file: Ino, is_defragmenting: bool) -> Work {
    let log = |lines: &mut dyn Iterator<Item = usize>, len| lines.flat_map(|n| [Call::Write(n, n + len), Call::Fsync]).collect();
    match rng.u8(0..6) {
        1..4 if is_defragmenting => {
            // A defragmentation moves these blocks.
            let cells = (0..8).flat_map(|cell| [2, 5, 9].map(|block| block * 8 + cell));
            let zero = |cell| [Call::Pause(rng.u64(1..4)), Call::Punch(cell, cell + 1)];
            Work::Session(file, libc::O_RDWR, cells.flat_map(zero).chain([Call::Read(0, CELLS)]).collect())
        }
        0..4 => session(rng, file),
        4 => Work::Session(file, libc::O_RDWR, log(&mut (rng.usize(0..CELLS / 2)..).take(rng.usize(2..20)), 1)),
        _ => Work::Session(file, libc::O_RDWR | libc::O_DIRECT, log(&mut (0..CELLS).step_by(8), 8)),
    }
}

/// Programs that run together: one writes an image in ascending order, as a log or as an import, and another changes blocks ahead of it.
pub(crate) fn streams(rng: &mut Rng, file: Ino) -> Vec<Work> {
    let block = |n: usize| Call::Write(n * 8, n * 8 + 8);
    // Without the first call, the file may have data that it shares with a snapshot.
    let mut calls = [Call::Truncate(0), Call::Truncate(CELLS)][rng.usize(0..2)..].to_vec();
    let is_log = rng.u8(0..3) > 0;
    if is_log {
        calls.extend((0..rng.usize(5..CELLS / 8)).flat_map(|n| [block(n), Call::Fsync]));
    } else {
        for n in 0..CELLS / 8 {
            if rng.u8(0..4) > 0 {
                calls.push(block(n));
            }
        }
        calls.push(if rng.bool() { Call::Fsync } else { Call::Pause(rng.u64(1..200)) });
    }
    let mut others = Vec::new();
    for _ in 0..6 {
        let n = rng.usize(5..CELLS / 8);
        others.extend([Call::Pause(rng.u64(1..12)), if rng.u8(0..5) == 0 { Call::Punch(n * 8, n * 8 + 8) } else { block(n) }]);
    }
    others.extend([Call::Pause(rng.u64(1..40)), Call::Read(0, CELLS)]);
    let direct = libc::O_RDWR | libc::O_DIRECT;
    vec![Work::Session(file, if is_log { direct } else { libc::O_RDWR }, calls), Work::Session(file, direct, others)]
}

/// The calls of a program that uses an attached disk. `is_gentle`: only whole blocks, and no holes. The other calls often end a shortcut.
pub(super) fn device_calls(rng: &mut Rng, is_gentle: bool) -> Vec<Call> {
    let mut calls = Vec::new();
    for _ in 0..rng.usize(10..40) {
        let (from, to) = cells(rng);
        let (from, to) = if is_gentle { (from / 8 * 8, to.next_multiple_of(8)) } else { (from, to) };
        match rng.u8(0..24) {
            0 | 1 => calls.push(Call::Write(from, to)),
            2..5 => calls.extend([Call::Write(from, to), Call::Read(from, to)]),
            5..8 => calls.extend([Call::Write(from, to), Call::Fsync]),
            8..15 => calls.push(Call::Read(from, to)),
            15 if !is_gentle => calls.push(Call::Punch(from, to)),
            16 => calls.push(Call::Fsync),
            _ => calls.push(Call::Pause(rng.u64(1..40))),
        }
    }
    calls
}

/// Draws a chunk of work for a host that knows these directories and files.
pub(crate) fn choose(rng: &mut Rng, root: Ino, dirs: &[Ino], files: &[Ino]) -> Work {
    let dir = |rng: &mut Rng| if rng.u8(0..3) == 0 { root } else { dirs[rng.usize(0..dirs.len())] };
    let (d, e) = (dir(rng), dir(rng));
    let any = if rng.u8(0..3) == 0 { dir_name(rng) } else { file_name(rng) };
    let other = if rng.u8(0..3) == 0 { dir_name(rng) } else { file_name(rng) };
    let file = (!files.is_empty()).then(|| files[rng.usize(0..files.len())]);
    let op = match (rng.u8(0..40), file) {
        (0..5, _) => Op::Create(d, file_name(rng)),
        (5 | 6, _) => Op::Mkdir(d, dir_name(rng)),
        (7..10, _) => Op::Unlink(d, any),
        (10, _) => Op::Rmdir(d, dir_name(rng)),
        (11..14, _) => Op::Rename(d, any, e, other, [0, 0, 0, op::RENAME_NOREPLACE, op::RENAME_EXCHANGE][rng.usize(0..5)]),
        (14..19, _) => Op::Lookup(d, any),
        (19 | 20, _) => Op::List(d),
        (21, _) => return Work::Sync,
        (22, Some(f)) => Op::Link(f, d, file_name(rng)),
        (23 | 24, Some(f)) => Op::Stat(f),
        (25, Some(f)) => Op::Chmod(f, [0o600, 0o640, 0o644][rng.usize(0..3)]),
        (26, Some(f)) => Op::SetX(f, "user.x".into(), vec![rng.u8(..); rng.usize(1..40)]),
        (27, Some(f)) => Op::GetX(f, "user.x".into()),
        (_, Some(f)) => return session(rng, f),
        _ => Op::Lookup(root, any),
    };
    Work::Name(op)
}

pub(super) fn version_name(rng: &mut Rng) -> String {
    ["s", "t", "u"][rng.usize(0..3)].to_owned()
}

/// Draws a chunk of work on versions, for a host that knows these directories and files.
pub(crate) fn choose_version(rng: &mut Rng, root: Ino, dirs: &[Ino], files: &[Ino]) -> Work {
    let dir = if rng.bool() { root } else { dirs[rng.usize(0..dirs.len())] };
    let name = version_name(rng);
    if files.is_empty() {
        return Work::Name(Op::List(dir));
    }
    let (file, other) = (files[rng.usize(0..files.len())], files[rng.usize(0..files.len())]);
    let all = Call::Read(0, CELLS);
    match rng.u8(0..24) {
        20.. => Work::Defrag(file),
        0..5 => Work::Version(Make::Snapshot, file, dir, name),
        5..7 => Work::Version(Make::Clone, file, dir, name),
        7 | 8 => Work::Version(Make::Rollback, file, other, name),
        9 | 10 => Work::Name(Op::Unlink(dir, name)),
        11 => Work::Name(Op::List(dir)),
        12 | 13 => {
            let write = Call::Write(8 * rng.usize(0..8), CELLS);
            Work::Session(file, libc::O_RDWR, vec![Call::Scatter, write])
        }
        14..16 => Work::Session(file, libc::O_RDONLY | libc::O_DIRECT, vec![all.clone(), Call::Pause(rng.u64(1..300)), all]),
        _ => {
            let write = |at: usize| Call::Write(at * 8, at * 8 + 8);
            let calls = (0..rng.usize(1..6)).map(|_| write(rng.usize(0..CELLS / 8))).collect();
            Work::Session(file, libc::O_RDWR | libc::O_DIRECT, calls)
        }
    }
}
