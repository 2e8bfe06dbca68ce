//! Parses the text files of `/proc`, and locates block devices in sysfs.
//!
//! Invariant: no function fails on invalid UTF-8, which the name of any process and the path of any mount may contain.

use crate::mapper::Number;
use std::path::{Path, PathBuf};

/// The text of a file. It is empty if the file cannot be read, as after its process has exited.
pub fn read(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy_owned(std::fs::read(path).unwrap_or_default())
}

/// The value in the line `NAME: VALUE` of a file such as `status` or `fdinfo`.
pub fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
}

/// The [`field`] with this name, if it is a decimal number.
pub fn number(text: &str, name: &str) -> Option<u64> {
    field(text, name)?.parse().ok()
}

/// The IDs that a process has in its PID namespaces, from that of `/proc` down to its own.
pub fn namespace_ids(status: &str) -> Vec<&str> {
    field(status, "NSpid").unwrap_or_default().split_whitespace().collect()
}

/// The fields of `/proc/PID/stat` from the state on. The name before them may contain any character.
pub fn stat_fields(pid: u32) -> Option<Vec<String>> {
    Some(read(format!("/proc/{pid}/stat")).rsplit_once(") ")?.1.split(' ').map(str::to_owned).collect())
}

/// The sysfs directory of a block device.
pub fn block_device_dir((major, minor): Number) -> PathBuf {
    format!("/sys/dev/block/{major}:{minor}").into()
}

/// One line of `/proc/PID/mountinfo`. Its fields still have their octal escapes.
#[expect(missing_docs, reason = "proc_pid_mountinfo(5) describes the fields")]
pub struct MountLine<'a> {
    pub id: u64,
    pub parent_id: u64,
    pub device: &'a str,
    pub root: &'a [u8],
    pub mount_point: &'a [u8],
    pub options: &'a [u8],
    pub optional_fields: Vec<&'a str>,
    pub kind: &'a [u8],
    pub source: &'a [u8],
    pub super_options: &'a [u8],
}

impl<'a> MountLine<'a> {
    fn parse(line: &'a [u8]) -> Option<Self> {
        let text = |field: &'a [u8]| str::from_utf8(field).ok();
        let mut fields = line.split(|byte| *byte == b' ');
        Some(Self {
            id: text(fields.next()?)?.parse().ok()?,
            parent_id: text(fields.next()?)?.parse().ok()?,
            device: text(fields.next()?)?,
            root: fields.next()?,
            mount_point: fields.next()?,
            options: fields.next()?,
            optional_fields: fields.by_ref().take_while(|field| *field != b"-").filter_map(text).collect(),
            kind: fields.next()?,
            source: fields.next()?,
            super_options: fields.next().unwrap_or_default(),
        })
    }
}

/// The mounts in the content of `/proc/PID/mountinfo`.
pub fn mount_lines(table: &[u8]) -> impl Iterator<Item = MountLine<'_>> {
    table.split(|byte| *byte == b'\n').filter_map(MountLine::parse)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_found_only_by_its_whole_name() {
        let status = "Name:\tPid: 3\nPPid:\t1\nPidfd:\t9\nPid:\t70\nNSpid:\t70\t1\n";
        assert_eq!([number(status, "Pid"), number(status, "Name"), number(status, "Tgid")], [Some(70), None, None]);
        assert_eq!(namespace_ids(status), ["70", "1"]);
    }

    #[test]
    fn a_mount_may_have_any_path_and_no_source() {
        let table = b"36 35 0:50 / /caf\xe9 rw shared:1 master:2 - tmpfs  ro\ndamaged\n";
        let [mount] = &Vec::from_iter(mount_lines(table))[..] else { panic!("not one mount") };
        assert_eq!([mount.mount_point, mount.kind, mount.source, mount.super_options], [&b"/caf\xe9"[..], b"tmpfs", b"", b"ro"]);
        assert_eq!(mount.optional_fields, ["shared:1", "master:2"]);
    }
}
