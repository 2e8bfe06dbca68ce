//! Changes the label of the volume, or its verdict on discards, while all hosts use it.
//!
//! The label is in the superblock. `LABEL=` searches all LUNs, and each LUN of a volume over several has a superblock of its own in its first
//! block. So the label is written to all of them, first to the one with the front.
//!
//! Invariant: nothing else changes. No other host changes a superblock meanwhile, because this needs the lock `lock_names::shape`.

use crate::cluster::host::RouterInput;
use crate::luns::error::ChangeError;
use crate::luns::protect;
use crate::state::MountState;
use luna_cluster::{Event, Input};
use luna_control::reply::Labeled;
use luna_dlm::Mode;
use luna_format::VolumeId;
use luna_format::cluster::EVENT_LABEL;
use luna_format::superblock::{COMPAT_DISCARD, COMPAT_UNSAFE_DISCARD, Superblock};
use luna_fs::metadata::lock_names;
use luna_label::copies;
use luna_label::superblock::newest_superblock;
use luna_lun::{Disk, Durability};

/// The longest label. A zero ends it.
const MAX_LABEL_BYTES: usize = 63;

/// Executes the command `label`. Returns the reply.
pub(crate) fn set(mount: &MountState, label: &str) -> Result<Labeled, ChangeError> {
    if label.len() > MAX_LABEL_BYTES || label.contains(char::is_control) {
        return Err(ChangeError::InvalidLabel { max_bytes: MAX_LABEL_BYTES });
    }
    change(mount, &|old| with_label(old, label))?;
    let event = Event { kind: EVENT_LABEL, value: 0, subject: label.to_owned(), line: "the volume has got another label" };
    mount.host.post(RouterInput::Cluster(Input::Event(event)));
    mount.label.set(label);
    Ok(Labeled { label: label.into() })
}

/// Executes the command `forbid-discards`. Discards also stop being the default.
pub(crate) fn forbid_discards(mount: &MountState) -> Result<(), ChangeError> {
    change(mount, &|old| Superblock { compat: old.compat & !COMPAT_DISCARD | COMPAT_UNSAFE_DISCARD, ..*old })?;
    mount.has_unsafe_discards.store(true, std::sync::atomic::Ordering::Relaxed);
    Ok(())
}

type Edit<'a> = &'a dyn Fn(&Superblock) -> Superblock;

fn change(mount: &MountState, edit: Edit<'_>) -> Result<(), ChangeError> {
    let v = mount.volume().ok_or(ChangeError::Mounting)?;
    if mount.options.read_only {
        return Err(ChangeError::ReadOnly);
    }
    let _thread = mount.layout_change.try_lock_for(protect::MAX_UPDATE_TIME).ok_or(ChangeError::Busy)?;
    let _cluster = v.locks.hold(&lock_names::shape(), Mode::Ex)?;
    let data = mount.data.get().ok_or(ChangeError::Mounting)?;
    let map = data.map();
    if map.as_ref().is_some_and(|map| map.is_moving()) {
        return Err(ChangeError::Busy);
    }
    // an interrupted command may have written only some of the copies
    copies::make_equal(&*v.disk, &mut |_, _| {})?;
    let (id, _, old) = newest_superblock(&*v.disk)?;
    let new = edit(&old);
    if new != old {
        copies::publish(&*v.disk, &new)?;
    }
    if let Some(map) = map {
        let has_front = |n: usize| map.front.places().any(|place| usize::from(place.lun) == n);
        for n in map.used_luns().filter(|n| !has_front(*n)) {
            let lun = data.lun(n).ok_or(ChangeError::NotAllOpen)?;
            let _no_freeze = data.pin_for_write();
            relabel(&*lun.disk, id, edit).map_err(|source| ChangeError::Relabel { lun: lun.disk.describe(), source: Box::new(source) })?;
        }
    }
    protect::update(mount);
    Ok(())
}

fn with_label(sb: &Superblock, label: &str) -> Superblock {
    let mut new = Superblock { label: [0; 64], ..*sb };
    new.label[..label.len()].copy_from_slice(label.as_bytes());
    new
}

/// Changes the first block of a LUN that does not have the front.
fn relabel(lun: &dyn Disk, volume: VolumeId, edit: Edit<'_>) -> Result<(), ChangeError> {
    let (id, version, old) = newest_superblock(lun)?;
    if id != volume {
        return Err(ChangeError::OtherVolume);
    }
    let new = edit(&old);
    if new == old {
        return Ok(());
    }
    let block = new.seal(id, 0, version + 1);
    Ok(lun.write_at(&block.0, 0, Durability::Fua).and_then(|()| lun.flush())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_fsck::mkfs::{MkfsOptions, run_over};
    use luna_label::content::{Found, identify};
    use luna_lun::OpenOptions;
    use std::fs::File;

    #[test]
    fn each_lun_of_a_volume_has_the_new_label() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let dir = scratch.path();
        let luns = ["a", "b"].map(|name| {
            let path = dir.join(name).display().to_string();
            File::create(&path).and_then(|f| f.set_len(1 << 30)).expect("a file");
            (luna_lun::open(&path.parse().expect("an address"), &OpenOptions::default()).expect("a LUN"), path)
        });
        let options = MkfsOptions { label: "old".into(), slots: 2, volume: [9; 16], hash_key: [1; 16], link_secret: [2; 32], now_ns: 5 };
        run_over(&luns, &options, (false, 0, Default::default()), &mut |_, _| {}).expect("a volume");
        let label = |n: usize| match identify(&*luns[n].0.disk) {
            Ok(Found::Luna(Some((_, label)))) => label,
            other => panic!("{other:?}"),
        };
        relabel(&*luns[1].0.disk, [9; 16], &|old| with_label(old, "new")).expect("a write");
        assert_eq!((label(0).as_str(), label(1).as_str()), ("old", "new"));
        assert!(luna_label::luns::find(&luns[1].1.parse().expect("an address"), &[]).is_ok(), "the volume is still found");
        relabel(&*luns[1].0.disk, [9; 16], &|old| with_label(old, "")).expect("a write");
        assert_eq!(label(1), "");
        assert!(relabel(&*luns[1].0.disk, [8; 16], &|old| with_label(old, "x")).is_err(), "another volume");
    }
}
