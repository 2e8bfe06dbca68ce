//! The units that a volume needs, and those that may mount it instead of fstab.

use crate::action::Action;
use crate::gap::Gap;
use crate::host::Host;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const UNITS: &str = "etc/systemd/system";

/// Who is trying to mount a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mounting {
    /// `luna-wait@.service`, for which the VMs of the host wait.
    Boot,
    /// `luna-remount@.service`, which delays nothing.
    Background,
    /// It stays unmounted.
    Nobody,
}

impl Host {
    /// Whether systemd has booted this host.
    pub fn has_systemd(&self) -> bool {
        self.has("run/systemd/system")
    }

    /// The links by which units are enabled.
    fn unit_links(&self) -> impl Iterator<Item = PathBuf> {
        let is_target = |path: &PathBuf| path.extension().is_some_and(|end| end == "wants" || end == "requires");
        self.files_in(UNITS).into_iter().filter(is_target).flat_map(|target| self.files_in(target))
    }

    /// Answers without asking systemd, which knows further ways to enable a unit.
    pub(crate) fn is_enabled(&self, unit: &str) -> bool {
        let is_masked = self.path(UNITS).join(unit).read_link().is_ok_and(|target| target == Path::new("/dev/null"));
        !is_masked && self.unit_links().any(|link| link.ends_with(unit))
    }

    /// Who is trying to mount the line of fstab with this mount point and the option `x-luna.wait`.
    pub fn mounting(&self, dir: &Path) -> Mounting {
        let properties = |template: &str| {
            let unit = format!("{template}@{}.service", unit_instance(dir));
            self.ask(&["systemctl", "show", "--property=ActiveState,Job", "--", &unit]).unwrap_or_default()
        };
        // The job exists from the start of the boot, and ends with the wait.
        let is_job = |line: &str| line.strip_prefix("Job=").is_some_and(|job| !["", "0"].contains(&job));
        if properties("luna-wait").lines().any(is_job) {
            Mounting::Boot
        } else if properties("luna-remount").lines().any(|line| line == "ActiveState=active") {
            Mounting::Background
        } else {
            Mounting::Nobody
        }
    }

    /// The name of an enabled `luna@` service or mount unit for this directory, and the text of the files that can set its options.
    pub fn mounting_unit(&self, dir: &Path) -> Option<(String, String)> {
        let mounts_dir = |name: &String| match name.strip_circumfix("luna@", ".service") {
            Some(instance) => Path::new("/srv").join(unit_path(instance)) == dir,
            None => name.strip_suffix(".mount").is_some_and(|path| Path::new("/").join(unit_path(path)) == dir),
        };
        let name = self.unit_links().filter_map(|link| Some(link.file_name()?.to_str()?.to_owned())).find(mounts_dir)?;
        let mut files = Vec::new();
        for unit in [Some(name.as_str()), name.starts_with("luna@").then_some("luna@.service")].into_iter().flatten() {
            files.push(self.path(UNITS).join(unit));
            files.extend(self.files_in(format!("{UNITS}/{unit}.d")));
        }
        let settings = files.iter().map(|file| self.text(file) + "\n").collect();
        Some((name, settings))
    }
}

/// A mount point that is not mounted, as the names of its units have it. Like systemd, this resolves symbolic links.
pub fn unit_instance(dir: &Path) -> String {
    let real = dir.canonicalize().unwrap_or_else(|_| dir.components().collect());
    let escape = |(index, byte): (usize, &u8)| match byte {
        b'/' => "-".to_owned(),
        b'.' if index > 0 => ".".to_owned(),
        b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b':' | b'_' => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    real.trim_prefix("/").as_os_str().as_encoded_bytes().iter().enumerate().map(escape).collect()
}

/// The path that systemd has escaped as this part of a unit name. See systemd.unit(5).
fn unit_path(escaped: &str) -> PathBuf {
    let slashed = escaped.replace('-', "/");
    let mut parts = slashed.split("\\x");
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).unwrap_or(("", part));
        bytes.extend(u8::from_str_radix(digits, 16));
        bytes.extend(rest.bytes());
    }
    String::from_utf8_lossy_owned(bytes).into()
}

/// Whether a file has changed since a program has read it. A time in the future shows nothing.
pub(crate) fn is_unread(modified: Option<SystemTime>, read: SystemTime) -> bool {
    modified.is_some_and(|modified| read < modified && modified <= SystemTime::now())
}

pub(crate) fn reload() -> Action {
    Action::run(&["systemctl", "daemon-reload"])
}

/// systemd recreates the directory of its generators at each reload.
pub(crate) fn outdated_units(host: &Host) -> Option<Gap> {
    is_unread(host.modified("etc/fstab"), host.modified("run/systemd/generator")?)
        .then(|| Gap::new("fstab", "systemd has not read /etc/fstab", "the volume may be unmounted too late at a shutdown", vec![reload()]))
}

/// When a service is needed.
#[derive(Clone, Copy)]
pub(crate) enum Needed {
    AtBoot,
    Always,
}

/// Finds nothing if the unit is not installed.
pub(crate) fn service(host: &Host, unit: &str, needed: Needed, why: &'static str) -> Option<Gap> {
    let properties =
        host.ask(&["systemctl", "show", "--property=UnitFileState,ActiveState,ConditionResult,ConditionTimestampMonotonic", unit])?;
    let value = |key: &str| properties.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).unwrap_or_default();
    let is_ruled_out = value("ConditionResult") == "no" && value("ConditionTimestampMonotonic") != "0";
    let is_stopped = matches!(value("ActiveState"), "inactive" | "failed") && !is_ruled_out;
    let (found, command): (&str, &[&str]) = match (value("UnitFileState"), needed) {
        ("masked" | "masked-runtime", _) => {
            return Some(Gap::conflict("services", format!("{unit} is masked"), why, format!("systemctl unmask {unit}")));
        }
        ("disabled", Needed::AtBoot) => ("disabled", &["systemctl", "--quiet", "enable", unit]),
        ("disabled", Needed::Always) => ("disabled", &["systemctl", "--quiet", "enable", "--now", unit]),
        ("enabled", Needed::Always) if is_stopped => ("not running", &["systemctl", "start", unit]),
        _ => return None,
    };
    Some(Gap::new("services", format!("{unit} is {found}"), why, vec![Action::run(command)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_is_escaped_as_systemd_does() {
        assert_eq!(unit_instance(Path::new("/.no/such-dir/ü 1.b/")), r"\x2eno-such\x2ddir-\xc3\xbc\x201.b");
    }
}
