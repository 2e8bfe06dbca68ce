//! Error messages: one line that says what failed, on what, and what to do, each of them once.

use anyhow::ensure;
use luna_tests::{Result, luna_bin, run};
use std::fs::{self, File};

/// A command, its subject (must be named exactly once), and other words in the message. The directory has a volume `vol`, an empty file
/// `blank`, a file `tiny` of 1 MiB, and a directory `no-mount`.
const TABLE: &[(&str, &str, &[&str])] = &[
    (
        "mount nbd://127.0.0.1:1/x no-mount",
        "nbd://127.0.0.1:1/x",
        &["cannot mount", "no-mount", "cannot be reached", "Connection refused", "check"],
    ),
    ("mount nbd+unix:///x?socket=/no/s no-mount", "nbd+unix:///x?socket=/no/s", &["cannot mount", "no-mount", "No such file"]),
    ("mount ftp://x/y no-mount", "ftp://x/y", &["not a LUN", "give a path, nbd://"]),
    ("mount iscsi://h/iqn.2026-01.x:y/0 no-mount", "iscsi://h/iqn.2026-01.x:y/0", &["not a LUN", "iscsiadm", "block device"]),
    ("mount /no/lun no-mount", "/no/lun", &["cannot mount", "no-mount", "No such file"]),
    ("mount blank no-mount", "blank", &["cannot mount", "no-mount", "luna mkfs"]),
    ("mount /dev/null no-mount", "/dev/null", &["neither a file nor a block device"]),
    ("mount vol /no/dir", "/no/dir", &["cannot mount on", "No such file", "mkdir -p"]),
    ("mount no-mount vol", "no-mount", &["the LUN comes first"]),
    ("mount /tmp nbd://127.0.0.1:1/x", "/tmp", &["the LUN comes first"]),
    ("mount vol no-mount -o bogus", "bogus", &["unknown mount option"]),
    ("mount vol no-mount --listen here", "here", &["ADDR:PORT"]),
    ("mount vol no-mount --listen 192.0.2.1:7", "vol", &["cannot mount", "--listen", "Cannot assign"]),
    ("status /", "/ ", &["is not a Luna mount", "LUN"]),
    ("status no-mount", "no-mount", &["is not a Luna mount", "LUN"]),
    ("status /no/lun", "/no/lun", &["No such file"]),
    ("status nbd://127.0.0.1:1/x", "nbd://127.0.0.1:1/x", &["cannot be reached", "Connection refused"]),
    ("umount no-mount", "no-mount", &["not mounted"]),
    ("umount /", "/ ", &["not a Luna mount", "use umount"]),
    ("confirm-dead no-mount 3 --yes", "no-mount", &["is not a Luna mount"]),
    ("mkfs /no/lun", "/no/lun", &["No such file"]),
    ("mkfs tiny --yes", "tiny", &["too few", "use a larger LUN"]),
    ("mkfs vol --yes", "vol ", &["holds the Luna volume", "--force"]),
    ("fsck -n blank", "blank", &["not a Luna volume"]),
    ("fsck -y nbd://127.0.0.1:1/x", "nbd://127.0.0.1:1/x", &["cannot be reached"]),
    ("dump vol nonsense", "nonsense", &["superblock, slots, group N"]),
    ("dump vol inode x", "'x'", &["not a number"]),
    ("dump vol path /none", "/none", &["cannot resolve"]),
    ("serve /no/file --socket s", "/no/file", &["--create SIZE"]),
    ("serve vol --socket /no/dir/s", "/no/dir/s", &["cannot listen", "No such file"]),
    ("serve vol --listen 192.0.2.1:7", "192.0.2.1:7", &["cannot listen", "Cannot assign"]),
];

#[test]
fn every_error_is_one_line_that_says_each_thing_once() -> Result {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path();
    fs::create_dir_all(dir.join("no-mount"))?;
    let bin = luna_bin().canonicalize()?.display().to_string();
    let luna = |line: &str| run("sh", &["-c", &format!("cd '{}' && exec '{bin}' {}", dir.display(), line.replace('?', "\\?"))]);
    for (name, bytes) in [("vol", 1 << 30), ("blank", 1 << 30), ("tiny", 1 << 20)] {
        File::create(dir.join(name))?.set_len(bytes)?;
    }
    luna("mkfs vol --yes")?.ok("mkfs")?;
    let mut bad = Vec::new();
    for (line, subject, words) in TABLE {
        let out = luna(line)?;
        let said = out.err.trim_end();
        let mut complain = |what: &str| bad.push(format!("luna {line}\n    {what}\n    {said}"));
        if !matches!(out.code, 1 | 8) || said.lines().count() != 1 {
            complain(&format!("status {}, {} lines", out.code, said.lines().count()));
        }
        // Absolute paths that contain the subject count too.
        if said.matches(subject).count() != 1 {
            complain(&format!("'{subject}' is not named exactly once"));
        }
        for word in words.iter().filter(|w| !said.contains(*w)) {
            complain(&format!("'{word}' is missing"));
        }
        let parts: Vec<&str> = said.split([':', ';']).map(str::trim).filter(|part| part.len() > 8).collect();
        if let Some(twice) = parts.iter().enumerate().find(|(n, part)| parts[..*n].contains(part)) {
            complain(&format!("'{}' is said twice", twice.1));
        }
    }
    ensure!(bad.is_empty(), "{}", bad.join("\n"));
    Ok(())
}
