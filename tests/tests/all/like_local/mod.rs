//! ACLs, chattr(1) flags, file capabilities, `O_TMPFILE` and file handles, compared with a local file system.
//!
//! Each script in this directory prints what it observes through the directories `$A` and `$B`. It runs once with one local directory as both,
//! and once with the mounts of two hosts. The two transcripts must be equal.

use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup};
use std::fs;
use std::path::Path;
use std::process::Command;

fn cluster(name: &str) -> Result<Cluster> {
    Cluster::with(name, Setup { hosts: 2, bytes: 1 << 30, slots: 4, ..Setup::default() })
}

fn transcript(cluster: &Cluster, script: &str, first: &Path, second: &Path) -> Result<String> {
    let mut shell = Command::new("bash");
    shell.arg("-c").arg([include_str!("prelude.sh"), script].concat());
    shell.env("A", first).env("B", second).env("LC_ALL", "C").env("TZ", "UTC").env("LUNA", luna_tests::luna_bin());
    Ok(cluster.command(&mut shell)?.ok("the script")?.out)
}

fn on_two_hosts(cluster: &Cluster, script: &str) -> Result<String> {
    transcript(cluster, script, &cluster.hosts[0].dir, &cluster.hosts[1].dir)
}

/// `witness` is a line that shows that the local file system has the feature at all.
fn compare(name: &str, script: &str, witness: &str) -> Result {
    let cluster = cluster(name)?;
    let local = cluster.lun_file().with_file_name("local");
    fs::create_dir(&local)?;
    let expected = transcript(&cluster, script, &local, &local)?;
    ensure!(expected.lines().any(|line| line == witness), "the local file system lacks the feature:\n{expected}");
    let found = on_two_hosts(&cluster, script)?;
    let differences: Vec<_> = expected.lines().zip(found.lines()).filter(|(local, luna)| local != luna).collect();
    ensure!(found == expected, "(local, Luna): {differences:#?}");
    cluster.finish()
}

#[test]
fn acls_are_inherited_and_enforced_on_all_hosts() -> Result {
    compare("acl", include_str!("acl.sh"), "named user reads: ok")
}

#[test]
fn immutable_and_append_only_files_are_protected_on_all_hosts() -> Result {
    compare("chattr", include_str!("chattr.sh"), "+i delete: Operation not permitted")
}

#[test]
fn every_change_of_content_removes_capabilities() -> Result {
    compare("capabilities", include_str!("capabilities.sh"), "read: cap_chown=ep")
}

#[test]
fn an_unnamed_file_can_get_a_name() -> Result {
    compare("tmpfile", include_str!("tmpfile.sh"), "first link: ok")
}

#[test]
fn file_handles_stay_valid_until_their_file_is_deleted() -> Result {
    compare("handles", include_str!("handles.sh"), "deleted: Stale file handle")
}

#[test]
fn the_commands_of_luna_respect_acls_and_flags() -> Result {
    let cluster = cluster("acl-snapshots")?;
    let found = on_two_hosts(&cluster, include_str!("commands.sh"))?;
    let expected = "\
        shared/vm.raw@1 user::rw- user:1001:rw- group::--- mask::rw- other::---\n\
        shared/clone.raw user::rw- user:1001:rw- group::--- mask::rw- other::---\n\
        shared/plain.raw@1 user::rw- group::r-- other::---\n\
        snapshot of a template: ok\n\
        write to its clone: ok\n\
        delete its snapshot: ok\n\
        rollback: clear the flag with 'chattr -ia' first\n\
        delete a held snapshot: Operation not permitted\n\
        snapshot into an append-only directory: clear the flag with 'chattr -ia' first\n\
        import over a template: clear the flag with 'chattr -ia' first\n\
        shared/replaced.raw user::rw- group::rw- other::---\n\
        foreign.raw user::rw- user:1001:rw- group::--- mask::rw- other::---\n\
        open a retained image: Stale file handle\n\
        link below a new quota: ok\n\
        shared/private user::rwx group::r-x other::---\n";
    ensure!(found == expected, "{found}");
    cluster.finish()
}

#[test]
fn times_are_exact_from_1678_to_2262_and_clamped_beyond() -> Result {
    let cluster = cluster("time-range")?;
    let script = r#"
        for time in -9223372036854775808 -9223372036.854775807 -310392000.5 -0.000000001 0 4102444800.123456789 9223372036854775807; do
            touch -d "@$time" "$A/file"
            stat -c %.9Y "$B/file"
        done
    "#;
    let found = on_two_hosts(&cluster, script)?;
    let expected = "-9223372036.854775808 -9223372036.854775807 -310392000.500000000 -0.000000001 0.000000000 4102444800.123456789 9223372036.854775807";
    ensure!(found.lines().eq(expected.split(' ')), "{found}");
    cluster.finish()
}
