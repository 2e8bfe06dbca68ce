//! Executes `luna volume`: shows the LUNs of a volume, and adds, replaces and removes them while all hosts use it.
//!
//! A new LUN is first made known to all hosts. Only when each of them has opened it does the volume use it; otherwise the command names the
//! hosts that have not, and changes nothing. So a volume gets its first map only when nothing else can fail (`crate::luns::first_map`). The
//! data is then migrated in the background (`crate::luns::mover`).

use crate::devices::claim;
use crate::devices::luns::HeldLun;
use crate::luns::chosen_lun;
use crate::luns::error::ChangeError;
use crate::luns::first_map::{self, OPEN_TIMEOUT};
use crate::luns::grow;
use crate::luns::map::{OpenLun, close_unused, hold_lun, use_lun};
use crate::luns::mover::Mover;
use crate::luns::protect;
use crate::reports::history::tell;
use crate::state::MountState;
use crate::state::health::silent_luns;
use luna_cluster::KnownSize;
use luna_control::command::LunCommand;
use luna_control::reply;
use luna_control::state::LunState;
use luna_control::volume::{Lun, Luns, MapState, Progress, Removal, Role, Room};
use luna_dlm::Mode;
use luna_format::ag::{SEGMENT_BLOCKS, SegmentType, segment};
use luna_format::cluster::{EVENT_LUN_ADDED, EVENT_LUN_LEAVES};
use luna_format::map::{
    Entry, LAST_COPY_BLOCK, LUN_EMPTY, LUN_KNOWN, LUN_LEAVING, LUN_NONE, LUN_USED, Label, LunEntry, MAX_LUNS, Map, name_field,
};
use luna_format::superblock::{INCOMPAT_MAP, Superblock};
use luna_format::{BLOCK_U64, Block};
use luna_fs::Volume;
use luna_fs::metadata::{alloc, lock_names};
use luna_label::content::{Found, has_only_blocks_of, identify};
use luna_label::copies;
use luna_label::devices::record_original;
use luna_label::luns::{finish, is_prepared, label, prepare, was_never_mounted, write_label};
use luna_label::superblock::newest_superblock;
use luna_lun::span::Span;
use luna_lun::{Disk, Durability, LunSpec};
use std::cell::OnceCell;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use zerocopy::FromZeros;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A new LUN is not used until this long after its label was written. If two volumes claim an empty LUN concurrently, both have seen it
/// empty, but by then one of them finds the other's label.
const CLAIM_SETTLING_TIME: Duration = Duration::from_secs(1);
/// The time limit for erasing a LUN whose addition has failed.
const ERASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Executes one command and returns the reply.
pub(crate) fn answer(mount: &MountState, command: &LunCommand) -> String {
    match command {
        LunCommand::Status => reply::line(status(mount)),
        LunCommand::Find(lun) => reply::line(find(mount, lun)),
        LunCommand::Add { luns, stripe, force } => reply::line(change(mount, |c| c.add(luns, *stripe, *force))),
        LunCommand::Replace { old, new, force } => reply::line(change(mount, |c| c.replace(old, new, *force))),
        LunCommand::Remove { lun, dry_run } => reply::line(change(mount, |c| c.remove(lun, *dry_run))),
    }
}

fn lun_state(state: u32) -> LunState {
    match state {
        LUN_KNOWN => LunState::New,
        LUN_USED => LunState::InUse,
        LUN_LEAVING | LUN_EMPTY => LunState::BeingEmptied,
        _ => LunState::Other("none".into()),
    }
}

/// The LUNs of the volume, and the progress of a migration.
fn status(mount: &MountState) -> Result<Luns, ChangeError> {
    let Some(data) = mount.data.get() else { return Err(ChangeError::Mounting) };
    let address = |n: usize| mount.luns.get(n).map(|lun| lun.spec.to_string());
    let Some(map) = data.map() else {
        let bytes = data.geometry().size_bytes;
        let id = chosen_lun::id_text(&mount.sb.lun_id);
        let lun = Lun { number: 0, id, lun: address(0), bytes, state: LunState::InUse, data_bytes: bytes, role: None };
        return Ok(Luns { version: 0, luns: vec![lun], ..Luns::default() });
    };
    let chunk = map.chunk_blocks() * BLOCK_U64;
    let one = |(n, l): (usize, &LunEntry)| Lun {
        number: n,
        id: chosen_lun::id_text(&l.id),
        lun: Some(address(n).unwrap_or_else(|| l.name())),
        bytes: l.blocks * BLOCK_U64,
        state: lun_state(l.state),
        data_bytes: map.chunks_on(n) * chunk,
        role: Some(Role { into: l.into.checked_sub(1), front: map.front.places().any(|p| usize::from(p.lun) == n) }),
    };
    let luns = map.luns.iter().enumerate().filter(|(_, l)| l.state != LUN_NONE).map(one).collect();
    let state = MapState { copies_here: mount.migration.is_copying(), silent_luns: silent_luns(mount) };
    let mut out = Luns { version: map.version, luns, moving: Some(map.is_moving()), map: Some(state), progress: None };
    if map.is_moving() {
        let (permille, seconds) = mount.migration.progress.lock().of(&map);
        let (mut waits, late) = mount.host.inspect(|c, _, _| (c.failed_hosts(), c.members_with_old_map()));
        if mount.migration.progress.lock().is_slow() {
            waits.extend(late);
        }
        let trouble = mount.migration.progress.lock().trouble.clone();
        out.progress = Some(Progress { done_permille: permille, seconds_left: seconds, waits_for: waits, trouble });
    }
    Ok(out)
}

/// The LUN that the user means, as in [`status`]. Commands show it before they change anything.
fn find(mount: &MountState, lun: &str) -> Result<Lun, ChangeError> {
    let Some(data) = mount.data.get() else { return Err(ChangeError::Mounting) };
    let map = data.map().unwrap_or_else(|| Arc::new(Map::of_one_lun(&mount.sb, "")));
    if map.is_moving() {
        return Err(ChangeError::Busy);
    }
    let number = chosen_lun::find(mount, &map, lun)?;
    let found = status(mount)?.luns.into_iter().find(|l| l.number == number);
    found.ok_or(ChangeError::Changing)
}

/// A change of the LUNs by this host. No other host changes the map or the size of the volume meanwhile.
struct Change<'m> {
    mount: &'m MountState,
    volume: &'m Arc<Volume>,
    data: &'m Arc<Span>,
    mover: Mover<'m>,
}

fn change<T>(mount: &MountState, work: impl FnOnce(&Change<'_>) -> Result<T, ChangeError>) -> Result<T, ChangeError> {
    let Some(data) = mount.data.get() else {
        return Err(ChangeError::Mounting);
    };
    let Some(volume) = mount.volume() else {
        return Err(ChangeError::Mounting);
    };
    if mount.options.read_only {
        return Err(ChangeError::ReadOnly);
    }
    if data.map().is_some_and(|map| map.is_moving()) {
        return Err(ChangeError::Busy);
    }
    let _local_lock = mount.layout_change.try_lock_for(OPEN_TIMEOUT).ok_or(ChangeError::Busy)?;
    let _cluster_lock = volume.locks.hold(&lock_names::shape(), Mode::Ex)?;
    work(&Change { mount, volume, data, mover: Mover::new(mount, volume, data) }).inspect(|_| protect::update(mount))
}

/// A LUN of the command line that this host has claimed.
struct NewLun {
    held: Arc<HeldLun>,
    number: usize,
    entry: LunEntry,
    /// Set when this host has opened it to write.
    open: OnceCell<OpenLun>,
}

impl Drop for NewLun {
    fn drop(&mut self) {
        self.held.attachment.end_if_unused();
    }
}

impl Change<'_> {
    /// Makes this map valid, even if a host fails at the same time.
    fn publish(&self, next: &Map) -> Result<(), ChangeError> {
        while !self.mover.publish(next, self.mount.host.inspect(|c, _, _| c.epoch()))? {}
        Ok(())
    }

    fn superblock(&self) -> Result<Superblock, ChangeError> {
        let (_, _, sb) = newest_superblock(&**self.data)?;
        Ok(sb)
    }

    /// The map. For a volume that has always been on one LUN: the first one, which is not valid yet ([`Self::begin_map`]).
    fn map(&self) -> Result<Arc<Map>, ChangeError> {
        if self.data.map().is_some() {
            self.mover.wait_for_hosts(Some(OPEN_TIMEOUT))?;
            let map = self.mover.map()?;
            if map.is_moving() {
                // A migration began before this host got the lock, and it needs the free space.
                return Err(ChangeError::Busy);
            }
            // Close the LUNs that an interrupted command has left open.
            close_unused(self.mount, self.data, &map);
            return Ok(map);
        }
        let lun = self.mount.luns.first().ok_or(ChangeError::NotOpen)?;
        Ok(Arc::new(Map::of_one_lun(&self.superblock()?, &lun.spec.to_string())))
    }

    /// Makes the first map of the volume valid. That is irreversible, so every check that works without a map comes first: a host
    /// may not see the new LUNs, or another volume may be claiming them.
    fn begin_map(&self, (first, sb): (&Map, &Superblock), new: &[NewLun], prepared: Instant) -> Result<(), ChangeError> {
        let entries: Vec<LunEntry> = new.iter().map(|lun| lun.entry).collect();
        first_map::ask(self.mount, &entries, &|| self.mover.check())?;
        std::thread::sleep(CLAIM_SETTLING_TIME.saturating_sub(prepared.elapsed()));
        self.check_labels(new, sb)?;
        self.mover.wait_for_hosts(Some(OPEN_TIMEOUT))?;
        let version = copies::publish(&**self.data, sb)?;
        // With a map, the last superblock copy lives in the front, because the end of the volume can move.
        let last = sb.seal(self.mount.volume_id, sb.total_blocks - 1, version);
        self.data.write_at(&last.0, LAST_COPY_BLOCK * BLOCK_U64, Durability::Fua)?;
        write_label(&**self.data, self.mount.volume_id, first, Some(0))?;
        self.publish(first)?;
        self.mover.wait_for_hosts(Some(OPEN_TIMEOUT))
    }

    /// Claims a LUN that is to become part of the volume. Writes nothing.
    fn claim(&self, text: &str, map: &Map, taken: &[NewLun], force: bool) -> Result<NewLun, ChangeError> {
        let mut spec: LunSpec = text.parse()?;
        if let LunSpec::Path(path) = &mut spec {
            *path = path.canonicalize().map_err(|source| ChangeError::NotFound { lun: text.into(), source })?;
        }
        if taken.iter().any(|l| l.held.spec == spec) {
            return Err(ChangeError::GivenTwice(text.into()));
        }
        if self.mount.luns.has(&spec) {
            return Err(ChangeError::AlreadyPart(text.into()));
        }
        let disk = luna_label::luns::open(&spec)?;
        self.check_content((text, &*disk), map, force)?;
        let number = (0..MAX_LUNS).find(|n| map.luns[*n].state == LUN_NONE && taken.iter().all(|l| l.number != *n));
        let number = number.ok_or(ChangeError::TooManyLuns)?;
        let mut entry = LunEntry::new_zeroed();
        entry.id = std::array::from_fn(|_| fastrand::u8(..));
        entry.blocks = disk.geometry().size_bytes / BLOCK_U64;
        entry.state = LUN_KNOWN;
        entry.name = name_field(&spec.to_string());
        if entry.blocks < map.start + map.chunk_blocks() + 1 {
            let least = (map.start + map.chunk_blocks() + 1) * BLOCK_U64;
            return Err(ChangeError::TooSmall { lun: text.into(), bytes: entry.blocks * BLOCK_U64, min_bytes: least });
        }
        drop(disk);
        let mount = self.mount;
        let scan = claim::scan_members(&**self.data, mount.volume_id, &mount.sb, &mount.options.name)?;
        let held = HeldLun::take(&mount.options, (&spec, entry.id), (&**self.data, &scan), mount.context, mount.luns.has_watchdog());
        Ok(NewLun { held: held.map_err(|source| ChangeError::Claim { lun: text.into(), source })?, number, entry, open: OnceCell::new() })
    }

    /// Fails if this LUN must not be overwritten. Only `luna mkfs` finds out whether hosts use a volume or can still write to it, so each volume
    /// that a host has ever mounted is left to it.
    fn check_content(&self, (text, disk): (&str, &dyn Disk), map: &Map, force: bool) -> Result<(), ChangeError> {
        let found = label(disk)?;
        let rival = found.as_ref().filter(|l| l.number.is_some() && l.volume != self.mount.volume_id).map(|l| l.volume);
        let is_rival = rival.map_or(Ok(false), |volume| has_only_blocks_of(disk, &volume))?;
        let own = found.filter(|label| label.volume == self.mount.volume_id);
        if own.as_ref().and_then(Label::id).is_some_and(|id| map.number_of(&id).is_some()) {
            return Err(ChangeError::AlreadyPart(text.into()));
        }
        // An interrupted command may have prepared this LUN. An array copy of a LUN with data differs: its label says that it was in use.
        let is_ready = own.is_some_and(|label| label.is_only_known());
        let (what, may_overwrite) = match identify(disk)? {
            Found::Nothing => return Ok(()),
            Found::Luna(Some((id, _))) if is_ready && id == self.mount.volume_id => return Ok(()),
            // A host failed after writing the label, and before writing the superblock.
            Found::Other(_) if is_ready && has_only_blocks_of(disk, &self.mount.volume_id)? => return Ok(()),
            // The only LUN of a volume without a map has no label.
            Found::Luna(Some((id, _))) if id == self.mount.volume_id && self.data.map().is_none() => {
                return Err(ChangeError::AlreadyPart(text.into()));
            }
            Found::Other(_) if is_rival => ("the label of another volume that is about to take it".into(), false),
            Found::Other(what) => (what.to_owned(), true),
            Found::Luna(None) => ("a Luna volume that is damaged or newer than this version of luna".into(), false),
            Found::Luna(Some((id, label))) => {
                let (_, _, sb) = newest_superblock(disk)?;
                let name = if label.is_empty() { String::new() } else { format!(" '{label}'") };
                let what = if id == self.mount.volume_id { "a copy of this volume".into() } else { format!("the Luna volume{name}") };
                (what, was_never_mounted(disk, &sb)?)
            }
        };
        match (may_overwrite, force) {
            (true, true) => Ok(()),
            (true, false) => Err(ChangeError::HasContent { lun: text.into(), what }),
            (false, _) => Err(ChangeError::MayBeInUse { lun: text.into(), what }),
        }
    }

    /// Makes the LUNs known to all hosts, and waits until each has opened them.
    fn introduce(&self, map: &Map, new: Vec<NewLun>, force: bool) -> Result<Arc<Map>, ChangeError> {
        let sb = self.superblock()?;
        let sb = Superblock { incompat: sb.incompat | INCOMPAT_MAP, ..sb };
        let result = self.introduce_all((map, &sb), &new, force);
        if result.is_err() {
            let now = self.data.map().unwrap_or_else(|| Arc::new(map.clone()));
            for lun in new.iter().filter(|lun| now.luns[lun.number].state == LUN_NONE && lun.open.get().is_some()) {
                self.undo_preparation(lun, &now, &sb);
            }
            close_unused(self.mount, self.data, &now);
        }
        result
    }

    /// Erases what this host has written to a LUN whose addition has failed. Otherwise, reusing the LUN would require `--force`.
    fn undo_preparation(&self, lun: &NewLun, map: &Arc<Map>, sb: &Superblock) {
        let volume = self.mount.volume_id;
        let sb = *sb;
        let id = lun.entry.id;
        self.mover.erase(Arc::clone(&lun.held), map, ERASE_TIMEOUT, move |disk| is_prepared(disk, volume, &sb, id));
    }

    fn introduce_all(&self, (map, sb): (&Map, &Superblock), new: &[NewLun], force: bool) -> Result<Arc<Map>, ChangeError> {
        let mut known = map.next();
        new.iter().for_each(|lun| known.luns[lun.number] = lun.entry);
        for lun in new {
            let open = hold_lun(self.mount, lun.number, Arc::clone(&lun.held))?;
            let disk = &*lun.open.get_or_init(|| open)[0].disk;
            // A host may have begun to use it since it was claimed.
            self.check_content((&lun.held.spec.to_string(), disk), map, force)?;
            prepare(&*self.mover.connect(&lun.held)?.disk, self.mount.volume_id, &known, lun.number)?;
            lun.held.set_labelled(self.mount.volume_id);
        }
        let prepared = Instant::now();
        self.check_labels(new, sb)?;
        if self.data.map().is_none() {
            self.begin_map((map, sb), new, prepared)?;
        }
        for lun in new {
            let open = lun.open.get().cloned().ok_or(ChangeError::NotOpen)?;
            // Another volume may have taken it while the hosts adopted the first map.
            self.check_labels(std::slice::from_ref(lun), sb)?;
            let disk = self.mover.connect(&lun.held)?.disk;
            finish(&*disk, self.mount.volume_id, sb)?;
            record_original(&*disk, &lun.held.spec)?;
            use_lun(self.mount, lun.number, open)?;
        }
        self.publish(&known)?;
        let numbers: Vec<usize> = new.iter().map(|lun| lun.number).collect();
        let ready = self.wait_until_open(&numbers).and_then(|()| {
            std::thread::sleep(CLAIM_SETTLING_TIME.saturating_sub(prepared.elapsed()));
            self.check_labels(new, sb)
        });
        if let Err(error) = ready {
            let mut back = self.mover.map()?.next();
            numbers.iter().for_each(|n| back.luns[*n] = LunEntry::new_zeroed());
            self.publish(&back)?;
            return Err(error);
        }
        self.mover.map()
    }

    /// Fails if a LUN has lost what this host has written: two of the addresses lead to one LUN, or another volume takes it too.
    fn check_labels(&self, new: &[NewLun], sb: &Superblock) -> Result<(), ChangeError> {
        for lun in new {
            let spec = &lun.held.spec;
            let [open, _] = lun.open.get().ok_or(ChangeError::NotOpen)?;
            if !is_prepared(&*open.disk, self.mount.volume_id, sb, lun.entry.id)? {
                return Err(ChangeError::Contested(spec.clone()));
            }
        }
        Ok(())
    }

    /// Waits until all members can use these LUNs in the size that the map says.
    fn wait_until_open(&self, numbers: &[usize]) -> Result<(), ChangeError> {
        let begun = Instant::now();
        loop {
            let (all, valid) = self.mount.host.inspect(|c, _, _| (c.member_reports(), c.map().version));
            // A report that is based on an older map says nothing about the size in this one.
            let lacks = |k: &KnownSize| numbers.iter().find(|n| k.luns >> **n & 1 == 0 || u64::from(k.map) < valid);
            let Some((name, number)) = all.iter().find_map(|(name, known, _)| Some((name, lacks(known)?))) else { return Ok(()) };
            if begun.elapsed() > OPEN_TIMEOUT {
                let lun = self.mount.luns.get(*number).map_or_default(|lun| lun.spec.to_string());
                return Err(ChangeError::NotSeen { host: name.clone(), lun });
            }
            self.mover.check()?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn add(&self, luns: &[String], stripe: bool, force: bool) -> Result<Luns, ChangeError> {
        if stripe && luns.len() < 2 {
            return Err(ChangeError::StripeOfOne);
        }
        let map = self.map()?;
        let mut new = Vec::new();
        for lun in luns {
            new.push(self.claim(lun, &map, &new, force)?);
        }
        let numbers: Vec<usize> = new.iter().map(|lun| lun.number).collect();
        let known = self.introduce(&map, new, force)?;
        let mut used = known.next();
        for n in &numbers {
            used.luns[*n].state = LUN_USED;
            used.luns[*n].since = used.version as u32;
        }
        self.publish(&used)?;
        numbers.iter().for_each(|n| tell(self.mount, EVENT_LUN_ADDED, *n as u64, &self.address(*n), "the volume uses one more LUN"));
        self.extend(&numbers, stripe)?;
        self.mover.write_labels(&*self.mover.map()?)?;
        status(self.mount)
    }

    /// Adds the unused capacity of these LUNs to the volume.
    fn extend(&self, numbers: &[usize], stripe: bool) -> Result<(), ChangeError> {
        let map = self.mover.map()?;
        let room = Map::room(&self.superblock()?);
        if let Some(more) = map.extended(numbers, stripe, room) {
            self.publish(&more)?;
        }
        restore_mapped_chunks(self.volume, &*self.mover.map()?)?;
        grow::use_new_size(self.mount, self.volume)
    }

    fn replace(&self, old: &str, new: &str, force: bool) -> Result<Luns, ChangeError> {
        let map = self.map()?;
        let from = chosen_lun::find(self.mount, &map, old)?;
        let lun = self.claim(new, &map, &[], force)?;
        let number = lun.number;
        let needed = map.chunks_on(from);
        let capacity_chunks = lun.entry.blocks.saturating_sub(map.start + 1) >> map.shift;
        if capacity_chunks < needed {
            let bytes = (map.start + (needed << map.shift) + 1) * BLOCK_U64;
            return Err(ChangeError::ReplacementTooSmall { new: new.into(), bytes: lun.entry.blocks * BLOCK_U64, min_bytes: bytes });
        }
        let mut moving = self.introduce(&map, vec![lun], force)?.next();
        moving.luns[number].state = LUN_USED;
        moving.luns[number].since = moving.version as u32;
        moving.luns[from].state = LUN_LEAVING;
        moving.luns[from].into = number as u32 + 1;
        self.publish(&moving)?;
        tell(self.mount, EVENT_LUN_ADDED, number as u64, &self.address(number), "the volume uses one more LUN");
        self.tell_leaving(from, Some(number));
        // As long as its label says that it is not in use, a copy of the new LUN could be taken for one without data.
        if let Err(error) = self.mover.write_labels(&moving) {
            tracing::warn!(
                error = error.to_string(),
                "the labels of the LUNs could not be written; they are written again when the move is over"
            );
        }
        self.await_adoption();
        status(self.mount)
    }

    fn remove(&self, lun: &str, is_dry_run: bool) -> Result<Removal, ChangeError> {
        if self.data.map().is_none() {
            return Err(ChangeError::SingleLun);
        }
        let map = self.map()?;
        let from = chosen_lun::find(self.mount, &map, lun)?;
        let lun = format!("LUN {from} ({})", self.address(from));
        if !is_dry_run {
            // A host that failed in this command may have taken chunks out of use.
            restore_mapped_chunks(self.volume, &map)?;
        }
        let mut next = map.next();
        next.luns[from].state = LUN_LEAVING;
        next.luns[from].into = 0;
        if next.used_luns().filter(|n| *n != from).count() == 0 {
            return Err(ChangeError::LastLun(lun));
        }
        // Empty chunks need not be mapped. Those on the departing LUN are unmapped first.
        let mut unused = self.unused(&map, &[])?;
        unused.sort_by_key(|stripe| !is_on(&map, stripe, from));
        let (own, others) = unused.split_at(unused.partition_point(|stripe| is_on(&map, stripe, from)));
        let needed_and_room = |unused: &[Range<usize>]| {
            (map.chunks_on(from) - chunks_of(&map, unused, |n| n == from), next.free_places() + chunks_of(&map, unused, |n| n != from))
        };
        let (needed, room) = needed_and_room(&unused);
        let bytes = |chunks: u64| chunks * map.chunk_blocks() * BLOCK_U64;
        if needed > room {
            let missing_blocks = (needed - room) * map.chunk_blocks();
            let retained_blocks = self.volume.retention().count_retained_blocks()?;
            // Only whole chunks help, so the size of the retained images does not tell whether freeing them would.
            let retained = self.volume.retention().retained_segments()?;
            let (least_needed, most_room) = needed_and_room(&self.unused(&map, &retained)?);
            let would_fit = least_needed <= most_room;
            if would_fit && is_dry_run {
                return Ok(Removal::Possible(Room { needed_bytes: bytes(least_needed), free_bytes: bytes(most_room) }));
            }
            if would_fit && self.volume.retention().gain_space(missing_blocks)? {
                return self.remove(&from.to_string(), false);
            }
            return Err(ChangeError::NoRoom {
                lun,
                needed_bytes: bytes(needed),
                free_bytes: bytes(room),
                may_purge: retained_blocks >= missing_blocks,
            });
        }
        if is_dry_run {
            return Ok(Removal::Possible(Room { needed_bytes: bytes(needed), free_bytes: bytes(room) }));
        }
        // Count only once, because a large volume has many chunks.
        let mut left = next.chunks_on(from);
        let mut free = next.free_places();
        for stripe in own.iter().chain(others) {
            if (left <= free && !is_on(&map, stripe, from)) || !self.retire_stripe(&map, stripe)? {
                continue;
            }
            let given_up = chunks_of(&map, std::slice::from_ref(stripe), |n| n == from);
            left -= given_up;
            free = free + stripe.len() as u64 - given_up;
            next.entries[stripe.clone()].fill(Entry::default());
        }
        let is_enough = next.chunks_on(from) <= next.free_places();
        self.volume.checkpoint()?;
        if !is_enough {
            restore_mapped_chunks(self.volume, &map)?;
            return Err(ChangeError::RoomTaken(lun));
        }
        if let Err(error) = self.publish(&next) {
            // If this host is leaving, `next` may have become valid, and then these chunks are unmapped. The next command sorts that out.
            if self.mover.check().is_ok() {
                restore_mapped_chunks(self.volume, &map)?;
            }
            return Err(error);
        }
        self.tell_leaving(from, None);
        self.await_adoption();
        status(self.mount).map(Removal::Begun)
    }

    /// Waits briefly for all hosts to adopt the map. Otherwise `luna volume status` on another host could still show no migration after the
    /// command.
    fn await_adoption(&self) {
        let _ = self.mover.wait_for_hosts(Some(Duration::from_secs(5)));
    }

    /// The address of a LUN on this host.
    fn address(&self, number: usize) -> String {
        self.mount.luns.get(number).map_or_default(|lun| lun.spec.to_string())
    }

    fn tell_leaving(&self, from: usize, into: Option<usize>) {
        let value = from as u64 | into.map_or(0, |n| n as u64 + 1) << 32;
        tell(self.mount, EVENT_LUN_LEAVES, value, &self.address(from), "a LUN is being emptied");
    }

    /// The stripes of chunks, all of them in groups, that have no data outside of the `expendable` segments.
    fn unused(&self, map: &Map, expendable: &[bool]) -> Result<Vec<Range<usize>>, ChangeError> {
        let state = segments(self.volume)?;
        let start = self.volume.sb().ag_start;
        let per_chunk = map.chunk_blocks() / SEGMENT_BLOCKS;
        let is_unused = |n: usize| {
            let Some(first) = map.address_of(n).checked_sub(start).map(|at| at / SEGMENT_BLOCKS) else { return false };
            map.entries[n].is_placed()
                && (first..first + per_chunk).all(|s| {
                    state.get(s as usize).is_some_and(|segment| segment.is_free || segment.is_unmapped)
                        || expendable.get(s as usize) == Some(&true)
                })
        };
        let mut found = Vec::new();
        let mut n = 0;
        while n < map.entries.len() {
            let stripe = map.stripe_of(n);
            n = stripe.end;
            if stripe.clone().all(is_unused) {
                found.push(stripe);
            }
        }
        Ok(found)
    }

    /// Takes the empty chunks of a stripe out of use. Returns `false` if one has received data meanwhile.
    fn retire_stripe(&self, map: &Map, stripe: &Range<usize>) -> Result<bool, ChangeError> {
        let set = |n: usize, is_mapped| self.volume.run(|tx| alloc::set_mapped(tx, map.address_of(n), map.chunk_blocks(), is_mapped));
        for n in stripe.clone() {
            if !set(n, false)? {
                for done in stripe.start..n {
                    set(done, true)?;
                }
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn is_on(map: &Map, stripe: &Range<usize>, lun: usize) -> bool {
    map.entries[stripe.clone()].iter().any(|e| usize::from(e.first.lun) == lun)
}

/// Number of chunks in these stripes whose LUN `counts`.
fn chunks_of(map: &Map, stripes: &[Range<usize>], counts: impl Fn(usize) -> bool) -> u64 {
    let all = stripes.iter().flat_map(|stripe| &map.entries[stripe.clone()]);
    all.filter(|e| counts(usize::from(e.first.lun))).count() as u64
}

/// The state of each segment in all allocation groups, which are contiguous.
fn segments(volume: &Volume) -> Result<Vec<alloc::SegmentState>, ChangeError> {
    let mut all = Vec::new();
    for ag in 0..volume.sb().ag_count {
        all.extend(volume.run(|tx| alloc::segments(tx, ag))?);
    }
    Ok(all)
}

/// Makes all mapped chunks available for allocation: those that were mapped again, and those that a failed host had begun to take out of
/// use.
pub(crate) fn restore_mapped_chunks(volume: &Volume, map: &Map) -> Result<(), ChangeError> {
    let sb = volume.sb();
    let mut header = Block::zeroed();
    let mut header_group = None;
    for n in (0..map.entries.len()).filter(|n| map.entries[*n].is_placed()) {
        let Some(ag) = sb.ag_of(map.address_of(n)) else { continue };
        let start = sb.ag_region(ag).0;
        if header_group != Some(ag) {
            // The group need not be locked: the segment types of interest were checkpointed, and few groups have them.
            volume.disk.read_at(&mut header.0, start * BLOCK_U64)?;
            header_group = Some(ag);
        }
        if segment(&header.0, (map.address_of(n) - start) / SEGMENT_BLOCKS) == SegmentType::Gone {
            volume.run(|tx| alloc::set_mapped(tx, map.address_of(n), map.chunk_blocks(), true))?;
        }
    }
    Ok(volume.checkpoint()?)
}

/// Uses the capacity that became free when a LUN was removed, because the other LUNs of its stripes had to give up chunks too.
pub(crate) fn use_free_capacity(mount: &MountState, volume: &Arc<Volume>, data: &Arc<Span>) -> Result<(), ChangeError> {
    let change = Change { mount, volume, data, mover: Mover::new(mount, volume, data) };
    let map = change.mover.map()?;
    close_unused(mount, data, &map);
    if map.is_moving() {
        return Ok(());
    }
    let used: Vec<usize> = map.used_luns().collect();
    // A LUN may have grown, and some hosts may still see its old size.
    change.wait_until_open(&used)?;
    change.extend(&used, false)
}

/// Uses the free space of LUNs that have grown. Only for volumes with a map; the caller has the lock `lock_names::shape`.
pub(crate) fn use_larger_luns(mount: &MountState, volume: &Arc<Volume>, data: &Arc<Span>) -> Result<(), ChangeError> {
    let change = Change { mount, volume, data, mover: Mover::new(mount, volume, data) };
    let mut next = change.map()?.next();
    let mut larger = Vec::new();
    for n in next.used_luns().collect::<Vec<_>>() {
        let lun = data.lun(n).ok_or(ChangeError::NotAllOpen)?;
        let blocks = lun.disk.refresh_size(true, 0)? / BLOCK_U64;
        if blocks >= next.luns[n].blocks + next.chunk_blocks() {
            next.luns[n].blocks = blocks;
            larger.push(n);
        }
    }
    if !larger.is_empty() {
        let before = change.mover.map()?;
        change.publish(&next)?;
        if let Err(error) = change.wait_until_open(&larger) {
            change.publish(&Map { luns: before.luns, ..next.next() })?;
            return Err(error);
        }
    }
    // Extend over all LUNs, to complete what an interrupted command has begun. It may have stored a size that some host does not see.
    let all: Vec<usize> = next.used_luns().collect();
    change.wait_until_open(&all)?;
    change.extend(&all, false)
}
