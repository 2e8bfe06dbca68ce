//! Tells the snapshots of a schedule from all other files.
//!
//! Invariant: a file belongs to a schedule only if it is named `IMAGE@SCHEDULE.TIME`, has a mark that repeats the part after the `@`, and is a
//! snapshot. Snapshots and clones inherit no extended attributes, and `cp -a`, which copies the mark, never creates a snapshot. The mark does
//! not name the image, because Proxmox VE renames the snapshots together with it.

use super::retention::{Policy, Stamp};
use anyhow::{Context, Result};
use jiff::{Timestamp, civil::DateTime, tz::Offset};
use luna_client::escape::escaped;
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::create::{TIME_FORMAT, time_as_name};
use luna_client::snapshots::hidden;
use luna_inventory::vm_files::FileId;
use rustix::{fs::XattrFlags, io::Errno};
use std::{
    ffi::{OsStr, OsString},
    fs::File,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

/// The extended attribute with the mark: `SEQUENCE SCHEDULE.TIME`. The daemon stores it like any other.
const MARK: &str = luna_client::snapshots::attribute::SCHEDULE_MARK;
/// The extended attribute with the [`Terms`], as JSON. It is separate, because the format of the mark is stored data and cannot grow.
const TERMS: &str = "user.luna.schedule-terms";
/// More than a sequence number and a file name need.
const MAX_MARK_BYTES: usize = 512;

/// A snapshot of a schedule.
pub(super) struct Scheduled {
    /// It may have been deleted.
    pub(super) image: PathBuf,
    pub(super) stamp: Stamp,
    pub(super) terms: Terms,
}

/// What a snapshot records for its retention. Those of earlier releases have none of this.
#[derive(Clone, Copy, Default)]
pub(super) struct Terms {
    pub(super) policy: Option<Policy>,
    /// The file of which it was taken.
    pub(super) image: Option<FileId>,
    /// It was taken out of turn, and displaces no other snapshot.
    pub(super) is_extra: bool,
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct TermsJson {
    keep: Option<String>,
    image: Option<FileId>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    extra: bool,
}

impl Terms {
    fn read(file: &Path) -> Result<Self> {
        let mut value = [0; MAX_MARK_BYTES];
        let length = match rustix::fs::lgetxattr(file, TERMS, &mut value[..]) {
            Err(Errno::NODATA | Errno::RANGE) => 0,
            other => other.with_context(|| format!("cannot read {}", escaped(file)))?,
        };
        let json: TermsJson = serde_json::from_slice(&value[..length]).unwrap_or_default();
        Ok(Self { policy: json.keep.and_then(|text| text.parse().ok()), image: json.image, is_extra: json.extra })
    }

    pub(super) fn write(self, file: &File) -> std::io::Result<()> {
        let value =
            serde_json::to_vec(&TermsJson { keep: self.policy.map(|policy| policy.to_string()), image: self.image, extra: self.is_extra })?;
        Ok(rustix::fs::fsetxattr(file, TERMS, &value, XattrFlags::empty())?)
    }
}

/// `SCHEDULE.TIME`. Proxmox VE allows no dot in the names of its snapshots, so they cannot collide with these.
pub(super) fn snapshot_name(schedule: &OsStr, time: Timestamp) -> OsString {
    [schedule, OsStr::new(&time_as_name(time))].join(OsStr::new("."))
}

/// Marks a file that is about to become a snapshot.
pub(super) fn write(file: &File, schedule: &OsStr, stamp: Stamp) -> std::io::Result<()> {
    let value = [stamp.sequence.to_string().into(), snapshot_name(schedule, stamp.time)].join(OsStr::new(" "));
    Ok(rustix::fs::fsetxattr(file, MARK, value.as_bytes(), XattrFlags::CREATE)?)
}

/// Whether a file has the mark of any schedule.
pub(super) fn is_marked(file: &Path) -> Result<bool> {
    match rustix::fs::lgetxattr(file, MARK, &mut [0; MAX_MARK_BYTES][..]) {
        Err(Errno::NODATA | Errno::RANGE) => Ok(false),
        other => other.map(|_| true).with_context(|| format!("cannot read {}", escaped(file))),
    }
}

/// Takes a snapshot out of its schedule. Returns `false` if another job was faster.
pub(super) fn remove(file: &Path) -> Result<bool, Errno> {
    match rustix::fs::lremovexattr(file, MARK) {
        Err(Errno::NODATA) => Ok(false),
        other => other.map(|()| true),
    }
}

/// `None` if the file does not belong to this schedule.
pub(super) fn read(file: &Path, schedule: &OsStr) -> Result<Option<Scheduled>> {
    let Some((image, time)) = file.file_name().and_then(|name| parse_name(name, schedule)) else { return Ok(None) };
    let mut value = [0; MAX_MARK_BYTES];
    let length = match rustix::fs::lgetxattr(file, MARK, &mut value[..]) {
        Err(Errno::NODATA | Errno::RANGE) => return Ok(None),
        other => other.with_context(|| format!("cannot read {}", escaped(file)))?,
    };
    let sequence = value[..length].strip_suffix(snapshot_name(schedule, time).as_bytes());
    let sequence = sequence.and_then(|text| str::from_utf8(text).ok()?.strip_suffix(' ')?.parse().ok());
    let Some(sequence) = sequence else { return Ok(None) };
    let terms = Terms::read(file)?;
    Ok(is_snapshot(file)?.then(|| Scheduled {
        image: hidden::revealed(file).with_file_name(image),
        stamp: Stamp { sequence, time },
        terms,
    }))
}

/// Splits `IMAGE@SCHEDULE.TIME` into the image and the time.
fn parse_name<'a>(name: &'a OsStr, schedule: &OsStr) -> Option<(&'a OsStr, Timestamp)> {
    let mut parts = name.as_bytes().rsplitn(2, |byte| *byte == b'@');
    let text = parts.next()?.strip_prefix(schedule.as_bytes())?.strip_prefix(b".")?;
    let image = parts.next().filter(|image| !matches!(*image, b"" | b"." | b".."))?;
    let time = Offset::UTC.to_timestamp(DateTime::strptime(TIME_FORMAT, text).ok()?).ok()?;
    (time_as_name(time).as_bytes() == text).then_some((OsStr::from_bytes(image), time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_terms_lose_no_value_in_decoding() {
        let releases = std::fs::read_dir("../../../tests/golden/protection").expect("the golden copies").flatten();
        let mut keys = std::collections::BTreeSet::new();
        for release in releases.map(|entry| entry.path()).filter(|path| path.is_dir()) {
            for line in std::fs::read_to_string(release.join("terms.jsonl")).expect("the golden terms").lines() {
                let decoded: TermsJson = serde_json::from_str(line).expect("terms");
                assert_eq!(decoded.keep.as_ref().map(|keep| keep.parse::<Policy>().expect("counts").to_string()), decoded.keep);
                let encoded = serde_json::to_value(decoded).expect("JSON");
                for (key, value) in serde_json::from_str::<serde_json::Map<_, _>>(line).expect("an object") {
                    assert_eq!(encoded[&key], value, "{key} in {}", release.display());
                    keys.insert(key);
                }
            }
        }
        assert_eq!(Vec::from_iter(keys), ["extra", "image", "keep"]);
    }

    #[test]
    fn only_the_exact_name_of_this_schedule_matches() {
        let parse = |name: &'static [u8]| parse_name(OsStr::from_bytes(name), OsStr::new("auto"));
        let time = Timestamp::constant(86_461, 0);
        assert_eq!(snapshot_name(OsStr::new("auto"), time), "auto.1970-01-02-000101Z");
        assert_eq!(parse(b"a@b\xff.raw@auto.1970-01-02-000101Z"), Some((OsStr::from_bytes(b"a@b\xff.raw"), time)));
        for name in [
            "auto.1970-01-02-000101Z",
            "@auto.1970-01-02-000101Z",
            "a@1970-01-02-000101Z",
            "a@auto.1970-1-2-000101Z",
            "a@auto.1970-01-02-000101Z.keep",
            "a@auto.b.1970-01-02-000101Z",
            "a@auto2.1970-01-02-000101Z",
            "a@20261222T101500Z-9f1c22ab",
        ] {
            assert_eq!(parse(name.as_bytes()), None, "{name}");
        }
    }
}
