//! Which LUN of the volume a command means. The user gives its number, or its address on this host.
//!
//! An address is resolved by reading the label on that device. The paths of block devices can change with each boot and differ between
//! hosts. So the names in the map, which other hosts have written, can belong to other LUNs here, and are not used.

use crate::luns::error::ChangeError;
use crate::state::MountState;
use luna_format::VolumeId;
use luna_format::map::{LUN_USED, MAX_LUNS, Map};
use luna_label::content::{Found, identify};
use luna_label::luns::{label, open};
use luna_lun::{LunError, LunSpec};
use std::time::Duration;

/// Time limit for reading the label of a device. A device without a working path may never reply.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The prefix of an identity that `volume status` has reported. A command that has shown a LUN to the user names it in this way: its number
/// could belong to another one by then.
const ID_PREFIX: &str = "id=";

/// The identity of a LUN as text.
pub(crate) fn id_text(id: &[u8; 16]) -> String {
    hex::encode(id)
}

/// The number of the LUN that `text` means: a number, an address on this host, or `id=` and an identity.
pub(crate) fn find(mount: &MountState, map: &Map, text: &str) -> Result<usize, ChangeError> {
    let number = if let Some(id) = text.strip_prefix(ID_PREFIX) {
        (0..MAX_LUNS).find(|n| map.luns[*n].state == LUN_USED && id_text(&map.luns[*n].id) == id)
    } else if let Ok(number) = text.parse() {
        Some(number)
    } else {
        at_address(text, (mount.volume_id, map), &|n| mount.luns.get(n).map(|lun| (lun.spec.clone(), lun.id)))?
    };
    let number = number.filter(|n| map.luns.get(*n).is_some_and(|lun| lun.state == LUN_USED));
    number.ok_or_else(|| ChangeError::NotPart(text.into()))
}

/// The number of the LUN at this address. `held`: address on this host, and identity, of the LUN with a number.
fn at_address(
    text: &str,
    (volume, map): (VolumeId, &Map),
    held: &dyn Fn(usize) -> Option<(LunSpec, [u8; 16])>,
) -> Result<Option<usize>, ChangeError> {
    let mut spec: LunSpec = text.parse()?;
    if let LunSpec::Path(path) = &mut spec
        && let Ok(real) = path.canonicalize()
    {
        *path = real;
    }
    let id = match read_content(&spec, volume) {
        Some(Content::Lun(id)) => Some(id),
        // The only LUN of a volume without a map has no label.
        Some(Content::Unlabelled) if map.version == 1 && map.used_luns().count() == 1 => Some(map.luns[0].id),
        Some(_) => None,
        // Its array may have failed, so fall back on the LUN that this host opened at that address.
        None => (0..MAX_LUNS).filter_map(held).find(|(address, _)| *address == spec).map(|(_, id)| id),
    };
    Ok(id.and_then(|id| map.number_of(&id)))
}

/// What a device contains.
enum Content {
    /// A LUN of the volume, with this identity.
    Lun([u8; 16]),
    /// The volume, without a label.
    Unlabelled,
    Other,
}

/// `None`: it cannot be read, or not in time.
fn read_content(spec: &LunSpec, volume: VolumeId) -> Option<Content> {
    let address = spec.clone();
    let read = move || -> Result<Content, LunError> {
        let disk = open(&address)?;
        if let Some(label) = label(&*disk)? {
            return Ok(match label.id() {
                Some(id) if label.volume == volume => Content::Lun(id),
                _ => Content::Other,
            });
        }
        let found = identify(&*disk)?;
        Ok(if matches!(found, Found::Luna(Some((id, _))) if id == volume) { Content::Unlabelled } else { Content::Other })
    };
    luna_sys::threads::finish_within("luna-label", READ_TIMEOUT, read).ok()??.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_format::map::name_field;
    use luna_fsck::mkfs::{MkfsOptions, run_over};
    use luna_lun::OpenOptions;
    use std::fs::File;

    /// Two LUNs have exchanged their paths since they were added, as block devices do at the start of a machine.
    #[test]
    fn an_address_means_the_lun_that_lies_there() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let dir = scratch.path();
        let [a, b, other] = ["a", "b", "other"].map(|name| dir.join(name).display().to_string());
        let luns = [&a, &b].map(|path| {
            File::create(path).and_then(|f| f.set_len(1 << 30)).expect("a file");
            (luna_lun::open(&path.parse().expect("an address"), &OpenOptions::default()).expect("a LUN"), path.clone())
        });
        let options = MkfsOptions { label: String::new(), slots: 2, volume: [9; 16], hash_key: [1; 16], link_secret: [2; 32], now_ns: 5 };
        run_over(&luns, &options, (false, 0, Default::default()), &mut |_, _| {}).expect("a volume");
        let mut map = (*luna_label::luns::find(&a.parse().expect("an address"), &[]).expect("a volume").map.expect("a map")).clone();
        (map.luns[0].name, map.luns[1].name) = (name_field(&b), name_field(&a));
        let held = |n: usize| Some((LunSpec::Path([&a, &b].get(n)?.into()), map.luns[n].id));
        let at = |text: &str| at_address(text, ([9; 16], &map), &held).expect("an address");
        assert_eq!((at(&a), at(&b)), (Some(0), Some(1)));
        let link = dir.join("link");
        std::os::unix::fs::symlink(&b, &link).expect("a link");
        assert_eq!(at(&link.display().to_string()), Some(1));
        File::create(&other).and_then(|f| f.set_len(1 << 30)).expect("a file");
        assert_eq!(at(&other), None, "an empty LUN");
        // the array of LUN 1 is away
        std::fs::remove_file(&b).expect("a file");
        assert_eq!((at(&b), at(&a), at("/dev/dm-99999")), (Some(1), Some(0), None));
    }
}
