//! Finds a LUN by the label or id of the volume on it: `LABEL=` and `UUID=`, as in fstab.
//!
//! Searches all block devices of this host, except the single paths of a multipath device. When an array copies a LUN, the copy has the
//! same id, but it is not the volume that the other hosts use. Invariant: if two LUNs match, the original is taken. If their devices do not
//! show which one that is, both are rejected, unless both are parts of one volume.

use crate::daemon;
use crate::mounts::{self, Mount};
use crate::progress;
use anyhow::{Context, Result, bail, ensure};
use luna_label::content::offered_volume;
use luna_label::identity::Origin;
use luna_lun::{LunSpec, OpenOptions, device};
use luna_sys::threads::finish_all_within;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

/// Time limit for reading all devices. A device without a working path never replies.
const SEARCH: Duration = Duration::from_secs(3);

/// Id and label of a Luna volume.
type Volume = ([u8; 16], String);

/// Formats a volume id as a UUID.
pub fn uuid(id: &[u8; 16]) -> String {
    uuid::Uuid::from_bytes(*id).to_string()
}

/// All devices with the volume that `LABEL=` or `UUID=` names. `None` for any other text.
fn matching(text: &str) -> Result<Option<Vec<(PathBuf, Volume)>>> {
    let matches: Box<dyn Fn(&Volume) -> bool> = if let Some(label) = text.strip_prefix("LABEL=") {
        let label = unquoted(label).to_owned();
        Box::new(move |v| v.1 == label)
    } else if let Some(id) = text.strip_prefix("UUID=") {
        let id = unquoted(id).replace('-', "").to_lowercase();
        Box::new(move |v| hex::encode(v.0) == id)
    } else {
        return Ok(None);
    };
    let mut found: Vec<(PathBuf, Volume)> = volumes()?.into_iter().filter(|(_, v)| matches(v)).collect();
    found.sort();
    Ok(Some(found))
}

/// The devices with the volume that this tag or shared disk leads to, except those that are known to be copies.
pub fn candidates(text: &str) -> Result<Vec<PathBuf>> {
    let id = device::is_shared_disk(Path::new(text)).then(|| volume_on(text.into())).flatten();
    let tag = id.map_or_else(|| text.to_owned(), |(id, _)| format!("UUID={}", uuid(&id)));
    let is_copy = |path: &PathBuf| luna_label::devices::origin(&LunSpec::Path(path.clone())).is_copy();
    Ok(matching(&tag)?.into_iter().flatten().map(|(path, _)| path).filter(|path| !is_copy(path)).collect())
}

/// The id and the label of the volume on a LUN. This blocks while the LUN is unreachable.
pub fn volume_of(lun: &str) -> Result<Volume> {
    let disk = luna_label::luns::open(&lun.parse()?).with_context(|| format!("cannot open {lun}"))?;
    let (id, superblock) = luna_label::superblock::read_superblock(&*disk).with_context(|| format!("cannot read a volume on {lun}"))?;
    Ok((id, superblock.label_text()))
}

/// False if either LUN cannot be read.
pub fn is_same_volume(one: &str, other: &str) -> bool {
    one == other || matches!((volume_of(one), volume_of(other)), (Ok((id, _)), Ok((other_id, _))) if id == other_id)
}

/// Replaces `LABEL=` and `UUID=` by the path of the device. Returns any other text unchanged.
pub fn lun(text: &str) -> Result<String> {
    let Some(mut found) = matching(text)? else { return Ok(text.to_owned()) };
    if found.len() > 1 {
        found = without_copies(found, &|path| luna_label::devices::origin(&LunSpec::Path(path.to_owned())));
    }
    let lun = chosen(text, &found, &are_different)?;
    // Otherwise a line in fstab with `ro` would serve old data while the original is missing.
    if let Origin::Copy(mismatch) = luna_label::devices::origin(&LunSpec::Path(lun.clone().into())) {
        bail!(
            "this host sees only a copy of {text}, {lun} ({mismatch}); connect the original. To read files from the copy, mount its \
             device with -o standalone; if it replaces the original, run 'luna resignature --original {lun}'"
        );
    }
    Ok(lun)
}

/// The LUN of a mount option `lun=`, by a name that outlasts the renaming of its multipath map.
pub fn further_lun(text: &str) -> Result<LunSpec> {
    Ok(match lun(text)?.parse()? {
        LunSpec::Path(device) => LunSpec::Path(luna_lun::multipathd::lasting_name(&device)),
        other => other,
    })
}

/// Keeps of each volume the devices that are most likely its originals. If there are only copies they stay, so that the error can say so.
fn without_copies(found: Vec<(PathBuf, Volume)>, origin: &dyn Fn(&Path) -> Origin) -> Vec<(PathBuf, Volume)> {
    let doubt = |path: &Path| match origin(path) {
        Origin::Original | Origin::InUse => 0,
        Origin::Unknown => 1,
        Origin::Copy(_) => 2,
    };
    let ranked: Vec<_> = found.into_iter().map(|(path, volume)| (doubt(&path), path, volume)).collect();
    let is_best = |doubt: u8, volume: &Volume| ranked.iter().all(|(other_doubt, _, other)| other != volume || *other_doubt >= doubt);
    ranked.iter().filter(|(doubt, _, volume)| is_best(*doubt, volume)).map(|(_, path, volume)| (path.clone(), volume.clone())).collect()
}

/// The value of a tag without the quotes that fstab allows around it.
fn unquoted(value: &str) -> &str {
    let between = |quote: char| value.strip_circumfix(quote, quote);
    between('"').or_else(|| between('\'')).unwrap_or(value)
}

/// The device to use, of all that match `text`. `are_different`: whether devices are different LUNs, and not copies.
fn chosen(text: &str, found: &[(PathBuf, Volume)], are_different: &dyn Fn(&[String]) -> bool) -> Result<String> {
    let names: Vec<String> = found.iter().map(|(path, _)| path.display().to_string()).collect();
    let volumes: BTreeSet<_> = found.iter().map(|(_, volume)| volume.0).collect();
    match names.as_slice() {
        [one] => Ok(one.clone()),
        [] => bail!("no block device on this host holds a Luna volume with {text}; check 'lsblk' and rescan for the LUN"),
        _ if volumes.len() > 1 => bail!(
            "{} are different volumes with {text}; select one with UUID=ID, and relabel it with 'luna tune DIR label=NAME'",
            found.iter().map(|(path, volume)| format!("{} (UUID={})", path.display(), uuid(&volume.0))).collect::<Vec<_>>().join(" and ")
        ),
        // LUNs of one volume, each with an identity of its own
        [first, ..] if are_different(&names) => Ok(first.clone()),
        many => bail!("{} all hold {text}: all but one are copies; specify the device by its path", many.join(" and ")),
    }
}

/// The block devices of this host with another volume that has this label. `own`: the id of the volume, with or without `-`.
pub fn others_with(label: &str, own: &str) -> Result<Vec<String>> {
    if label.is_empty() {
        return Ok(Vec::new());
    }
    let own = own.replace('-', "");
    let is_other = |v: &Volume| v.1 == label && hex::encode(v.0) != own;
    Ok(volumes()?.into_iter().filter(|(_, v)| is_other(v)).map(|(path, _)| path.display().to_string()).collect())
}

/// Fails if a volume must not have this label.
pub fn check_label(label: &str) -> Result<()> {
    ensure!(label.len() <= 63, "the label is {} bytes long, but at most 63 are allowed", label.len());
    let is_plain = !label.contains(char::is_control) && label.trim_matches(|c: char| c.is_whitespace() || "\"'".contains(c)) == label;
    ensure!(is_plain, "the label {label:?} begins or ends with a space or a quote, or has a control character; mount(8) could not find it");
    Ok(())
}

/// An argument that names a LUN. The address of a LUN is text, because hosts store and exchange it.
pub fn lun_text(argument: &Path) -> Result<&str> {
    let Some(text) = argument.to_str() else {
        bail!("{} is not a mount point, and the path of a LUN must be UTF-8; use a symbolic link to it", crate::escape::escaped(argument));
    };
    Ok(text)
}

/// The LUN of the volume that is mounted here. Other text stays as it is.
pub fn lun_or_mount(text: &str) -> Result<String> {
    let is_path = !text.contains("://") && !text.contains('=');
    let Some(mount) = (if is_path { mounts::at(Path::new(text))? } else { None }).filter(Mount::is_luna) else {
        return Ok(text.to_owned());
    };
    lun_of(mount)
}

/// A LUN of the volume of this mount. The one from which it was mounted may have left the volume, so it counts only if the daemon cannot be asked.
pub fn lun_of(mount: Mount) -> Result<String> {
    // The caller may write to the LUN, and would search for the other LUNs, which could be those of the original volume.
    ensure!(!mount.is_standalone(), "{} is a standalone mount; specify its LUN instead: {}", mount.dir.display(), mount.source);
    let status = daemon::status(&mount.dir).inspect_err(|e| {
        progress::warn(format!("reading {}, which may have left the volume since the mount, because {e}", mount.source));
    });
    Ok(status.ok().and_then(|status| status.volume.luns.first().cloned()).unwrap_or(mount.source))
}

/// Whether each device has the label of another LUN.
fn are_different(devices: &[String]) -> bool {
    let options = OpenOptions { read_only: true, ..OpenOptions::default() };
    let id = |path: &String| luna_label::luns::label(&*luna_lun::open(&LunSpec::Path(path.into()), &options).ok()?.disk).ok()??.id();
    let ids: BTreeSet<_> = devices.iter().filter_map(id).collect();
    ids.len() == devices.len()
}

/// The Luna volume on a device, if there is one.
pub fn volume_on(path: PathBuf) -> Option<Volume> {
    let options = OpenOptions { read_only: true, ..OpenOptions::default() };
    let lun = luna_lun::open(&LunSpec::Path(path), &options).ok()?;
    if luna_label::luns::label(&*lun.disk).ok()?.is_some_and(|label| label.is_only_known()) {
        // 'luna volume add' has prepared it, and nothing of the volume is there
        return None;
    }
    offered_volume(&*lun.disk).ok()?
}

/// The Luna volumes on all block devices. One thread reads each device, because a read of a device without paths may never end.
fn volumes() -> Result<Vec<(PathBuf, Volume)>> {
    let devices = device::all().context("cannot list the block devices in /sys")?;
    let reads = devices.into_iter().map(|path| move || Some((path.clone(), volume_on(path)?)));
    Ok(finish_all_within("luna-label", SEARCH, reads).into_iter().filter_map(Option::flatten).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_leads_to_one_volume_or_to_none() {
        let device = |name: &str, id: u8| (PathBuf::from(name), ([id; 16], "vms".to_owned()));
        let find = |found: &[(PathBuf, Volume)], are_luns: bool| {
            chosen("LABEL=vms", found, &|_| are_luns).map_err(|e| e.to_string()).unwrap_or_else(|e| e)
        };
        assert_eq!(find(&[device("/dev/a", 1)], false), "/dev/a");
        assert_eq!(find(&[device("/dev/a", 1), device("/dev/b", 1)], true), "/dev/a");
        assert!(find(&[device("/dev/a", 1), device("/dev/b", 1)], false).contains("copies"));
        assert!(find(&[device("/dev/a", 1), device("/dev/b", 2)], true).contains("different volumes"), "the wrong one would be mounted");
        assert!(find(&[], false).contains("no block device"));
    }

    #[test]
    fn the_original_wins_over_its_copies() {
        let origin = |path: &Path| match path.to_str() {
            Some("original") => Origin::Original,
            Some("mounted") => Origin::InUse,
            Some("loop") => Origin::Unknown,
            _ => Origin::Copy(luna_label::identity::Mismatch { found: Vec::new(), recorded: Vec::new() }),
        };
        let kept = |devices: &[(&str, u8)]| -> Vec<String> {
            let found = devices.iter().map(|(name, id)| (PathBuf::from(name), ([*id; 16], "vms".to_owned()))).collect();
            without_copies(found, &origin).iter().map(|(path, _)| path.display().to_string()).collect()
        };
        assert_eq!(kept(&[("copy", 1), ("loop", 1), ("original", 1)]), ["original"]);
        assert_eq!(kept(&[("mounted", 1), ("original", 1)]), ["mounted", "original"], "a host uses the copy");
        assert_eq!(kept(&[("copy", 2), ("original", 1)]), ["copy", "original"], "the label is ambiguous");
    }

    #[test]
    fn labels_fit_into_a_line() {
        assert!(["vms", "", "vm disks", "Größe", &"x".repeat(63)].iter().all(|label| check_label(label).is_ok()));
        assert!([" vms", "a\nb", "\"vms\"", "vms'", &"x".repeat(64)].iter().all(|label| check_label(label).is_err()));
        for (value, label) in [("vms", "vms"), ("\"vm disks\"", "vm disks"), ("'vms'", "vms"), ("5\" disks", "5\" disks"), ("\"", "\"")] {
            assert_eq!(unquoted(value), label);
        }
    }
}
