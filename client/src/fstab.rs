//! The lines of `/etc/fstab` that mount Luna volumes.

use crate::escape::unescape;
use anyhow::{Context, Result, ensure};
use std::{
    ffi::OsString,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

/// One such line.
#[derive(Debug, PartialEq, Eq)]
pub struct FstabEntry {
    /// The LUN, without quotes.
    pub source: OsString,
    /// The mount point.
    pub dir: PathBuf,
    /// The mount options, separated by commas.
    pub options: OsString,
}

/// The option that leaves a mount to `luna-wait@.service`.
pub const WAIT_OPTION: &str = "x-luna.wait";

impl FstabEntry {
    /// Whether the line has this option, with or without a value.
    pub fn has_option(&self, name: &str) -> bool {
        self.options.to_string_lossy().split(',').any(|option| option.split('=').next() == Some(name))
    }

    /// Whether the boot mounts the volume. An automount waits for the first access instead.
    pub fn mounts_at_boot(&self) -> bool {
        self.has_option(WAIT_OPTION) || !(self.has_option("noauto") || self.has_option("x-systemd.automount"))
    }

    /// Whether `source` is the source of this line, as it stands there or as mount(8) resolves it.
    pub fn has_source(&self, source: &str) -> bool {
        let Some(own) = self.source.to_str() else { return false };
        let link = match own.split_once('=') {
            Some(("LABEL", label)) => Path::new("/dev/disk/by-label").join(label),
            Some(("UUID", uuid)) => Path::new("/dev/disk/by-uuid").join(uuid),
            _ => PathBuf::from(own),
        };
        own == source || link.canonicalize().is_ok_and(|device| Path::new(source).canonicalize().is_ok_and(|given| given == device))
    }
}

/// The lines of this host. Like mount(8), this reads the file that `LIBMOUNT_FSTAB` names, if it is set.
pub fn read() -> Result<Vec<FstabEntry>> {
    Ok(parse(&read_text()?))
}

/// The mount points of all lines, whatever their file system.
pub fn mount_points() -> Result<Vec<PathBuf>> {
    let mount_point = |line: &[u8]| Some(PathBuf::from(OsString::from_vec(unescape(fields(line).get(1)?))));
    Ok(read_text()?.split(|byte| *byte == b'\n').filter_map(mount_point).collect())
}

/// The file of the table.
pub fn path() -> PathBuf {
    std::env::var_os("LIBMOUNT_FSTAB").unwrap_or_else(|| "/etc/fstab".into()).into()
}

/// The single options in a list. As for mount(8), a comma between double quotes separates nothing.
pub fn split_options(list: &str) -> Result<Vec<String>> {
    let mut is_quoted = false;
    let is_separator = |character| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    };
    let options = list.split(is_separator).map(str::trim).filter(|option| !option.is_empty()).map(str::to_owned).collect();
    ensure!(!is_quoted, "the mount options '{list}' lack a closing quote");
    Ok(options)
}

/// The content of the table; empty if there is none.
pub fn read_text() -> Result<Vec<u8>> {
    let path = path();
    match std::fs::read(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        text => text.with_context(|| format!("cannot read {}", path.display())),
    }
}

/// The fields of a line, with their escapes. A comment line has none.
pub fn fields(line: &[u8]) -> Vec<&[u8]> {
    if line.trim_ascii_start().starts_with(b"#") {
        return Vec::new();
    }
    line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty()).collect()
}

/// Reads the Luna lines of a table in the format of fstab(5).
pub fn parse(text: &[u8]) -> Vec<FstabEntry> {
    let parse_line = |line: &[u8]| {
        let mut fields = fields(line).into_iter().map(unescape);
        let mut source = fields.next()?;
        // LABEL="vms" is the same as LABEL=vms.
        source.retain(|byte| *byte != b'"');
        let dir = OsString::from_vec(fields.next()?).into();
        fields.next().filter(|kind| kind == b"luna" || kind == b"fuse.luna")?;
        let options = OsString::from_vec(fields.next().unwrap_or_else(|| b"defaults".into()));
        Some(FstabEntry { source: OsString::from_vec(source), dir, options })
    };
    text.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

/// Why mount(8) and systemd would ignore or misread a line that is meant to mount a Luna volume. [`parse`] is more lenient.
pub fn syntax_error(line: &[u8]) -> Option<String> {
    let fields = Vec::from_iter(fields(line).into_iter().map(String::from_utf8_lossy));
    let is_luna = |field: &str| ["luna", "fuse.luna"].contains(&field.to_ascii_lowercase().as_str());
    let mut meant = fields.iter().take_while(|field| !field.starts_with('#')).skip(1);
    meant.find(|field| is_luna(field) || field.contains("x-luna."))?;
    match fields.get(2).map_or("", |field| field) {
        "luna" | "fuse.luna" => {
            let stray = fields.iter().skip(4).take(2).find(|field| field.parse::<i32>().is_err())?;
            Some(format!("'{stray}' stands where a number belongs, so the line is ignored; write the options without spaces, then 0 0"))
        }
        other => Some(format!("its third field is '{other}' instead of the type luna; a space in a path or label must be written \\040")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_luna_lines_of_fstab_count() {
        let text = b"# LABEL=old /srv/vms luna ro 0 0\n/dev/sda1 / ext4 defaults 0 1\n\n\
            \tLABEL=\"vms\"  /srv/my\\040vms\tluna discard,_netdev 0 0\n/dev/mapper/b /srv/b fuse.luna\n/dev/mapper/c /srv/c\n";
        let entry = |source: &str, dir: &str, options: &str| FstabEntry { source: source.into(), dir: dir.into(), options: options.into() };
        assert_eq!(parse(text), [entry("LABEL=vms", "/srv/my vms", "discard,_netdev"), entry("/dev/mapper/b", "/srv/b", "defaults")]);
        assert!(entry("LABEL=vms", "/a", "").has_source("LABEL=vms") && entry("/dev/../dev/null", "/a", "").has_source("/dev/null"));
        assert!(!entry("LABEL=vms", "/a", "").has_source("/dev/null"));
    }
}
