//! Bad arguments, names that cannot be replicated, the limits of `luna receive --only`, and users without privileges.

use super::set::Set;
use super::sites::{A, B, BLOCK, FAILED, NEEDS_DECISION, Sites, USAGE, expect_exit, luna, names_in, receiver, text};
use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin, run, tool};
use std::{
    ffi::OsStr,
    fs::{self, Permissions},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, PermissionsExt, symlink},
    },
};

fn bad_options_and_names_are_refused(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "names", &[("vm.raw", BLOCK)])?;
    let send = |set: &Set, options: &[&str]| luna(&set.send_args(A, &receiver(""), options));
    let bad_options = [["--timeout", "10ms"], ["--timeout", "2h"], ["--keep", "many"]];
    for options in bad_options {
        expect_exit(&send(&set, &options)?, USAGE, options[0])?;
    }
    expect_exit(&send(&set, &["--to", "relative/path"])?, USAGE, "relative/path")?;
    expect_exit(&send(&set, &[&text(set.path(A, "missing.raw"))])?, FAILED, "missing.raw")?;
    expect_exit(&send(&set, &[&text(sites.clusters[A].lun_file())])?, FAILED, "lun.img")?;
    let twin = set.path(A, "vm.raw");
    fs::write(&twin, "another image of the same name")?;
    expect_exit(&send(&set, &[&text(&twin)])?, FAILED, "vm.raw")?;

    let long_name = "x".repeat(201);
    let bad_names: [(&[u8], &str); 4] = [
        (b"line\nbreak", "control character"),
        (b"escape\x1b[2J", "control character"),
        (b"latin-\xe4", "UTF-8"),
        (long_name.as_bytes(), "200"),
    ];
    for (name, reason) in bad_names {
        let path = set.image_dir(A).join(OsStr::from_bytes(name));
        fs::write(&path, "data")?;
        let output = send(&set, &[])?;
        expect_exit(&output, FAILED, reason).with_context(|| name.escape_ascii().to_string())?;
        ensure!(!output.err.contains('\x1b') && output.err.lines().count() <= 1, "the name is not escaped: {output:?}");
        fs::remove_file(path)?;
    }
    (1..32).try_for_each(|index| set.create(A, &format!("{index:-<200}"), 1))?;
    set.create(A, "one too many", 1)?;
    expect_exit(&send(&set, &[])?, FAILED, "32")?;
    ensure!(set.list(B)?.is_empty(), "a refused command has sent something");
    set.remove(A, "one too many")?;
    set.send(A)?;

    let chatty_shell = format!("echo Welcome to the second site; {}", receiver(""));
    expect_exit(&luna(&set.send_args(A, &chatty_shell, &[]))?, FAILED, "Welcome")?;
    expect_exit(&luna(&["replica", "failover", &text(set.image_dir(A))])?, FAILED, "no replica directory")?;
    Ok(())
}

fn a_restricted_receiver_stays_below_its_directory(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "restricted", &[("vm.raw", BLOCK)])?;
    let allowed = set.path(B, "replica");
    let outside = set.path(B, "replica-of-others");
    [&allowed, &outside].into_iter().try_for_each(fs::create_dir)?;
    symlink(&outside, allowed.join("link"))?;
    // This mount has the same device number as the directory above it.
    let bound = allowed.join("bound");
    fs::create_dir(&bound)?;
    tool("mount", &["--bind", &text(&outside), &text(&bound)])?;
    let via = receiver(&format!("--only '{}'", allowed.display()));
    for (path, code, reason) in [
        ("replica-of-others/vm", NEEDS_DECISION, "may only write"),
        ("replica/../replica-of-others/vm", NEEDS_DECISION, "may only write"),
        ("replica/.hidden/vm", NEEDS_DECISION, "may only write"),
        ("replica/link/vm", FAILED, "symbolic link"),
        ("replica/bound/vm", FAILED, "mount point"),
    ] {
        let target = set.path(B, path);
        let output = luna(&["send", &text(set.image_dir(A)), "--dir", &text(set.replica_dir(A)), "--via", &via, "--to", &text(&target)])?;
        expect_exit(&output, code, reason)?;
        ensure!(names_in(&outside)?.is_empty() && names_in(&allowed)? == ["bound", "link"], "{} was created", target.display());
    }
    tool("umount", &[&text(&bound)])?;
    let output = luna(&set.send_args(A, &via, &[]))?;
    set.expect_round(A, output)?;
    Ok(())
}

fn users_without_privileges_replicate_and_fail_over(sites: &Sites) -> Result {
    const USERS: [u32; 2] = [1234, 5678];
    let mut set = Set::new(sites, "users", &[("vm.raw", 4 * BLOCK)])?;
    // The build directory may be closed to other users.
    let binary = text(sites.scratch().join("luna"));
    fs::hard_link(luna_bin(), &binary).or_else(|_| fs::copy(luna_bin(), &binary).map(drop))?;
    let as_user = |site: usize| format!("setpriv --reuid {0} --regid {0} --clear-groups {binary}", USERS[site]);
    for site in [A, B] {
        let dirs = [set.path(site, "vms"), set.path(site, "replica")];
        dirs.iter().try_for_each(fs::create_dir_all)?;
        tool("chown", &["-R", &format!("{0}:{0}", USERS[site]), &text(&dirs[0]), &text(&dirs[1])])?;
    }
    let run_as = |site: usize, args: Vec<String>| {
        run("sh", &[vec!["-c".to_owned(), format!("exec {} \"$@\"", as_user(site)), text("sh")], args].concat())
    };
    // An unprivileged sender cannot start a receiver as another user, so root starts it, at the far end of two named pipes.
    let send = |set: &Set, from: usize| {
        let [forward, back] = ["forward", "back"].map(|name| text(sites.scratch().join(name)));
        let script = format!(
            "rm -f {forward} {back}; mkfifo -m 666 {forward} {back}; {} receive 0<>{forward} 1<>{back} & {} \"$@\"; status=$?; kill $!; wait; exit $status",
            as_user(1 - from),
            as_user(from)
        );
        run("sh", &[vec![text("-c"), script, text("sh")], set.send_args(from, &format!("cat <{back} & exec cat >{forward}"), &[])].concat())
    };
    for _ in 0..2 {
        set.write(A, "vm.raw", 0, BLOCK)?;
        let output = send(&set, A)?;
        let point = set.expect_round(A, output)?.point;
        ensure!(fs::metadata(set.snapshot(B, "vm.raw", &point))?.uid() == USERS[B], "the replica does not belong to the receiving user");
    }
    run_as(B, set.replica_args("failover", B, &[]))?.ok("luna replica failover")?;
    set.images[B] = set.images[A].clone();
    set.write(B, "vm.raw", BLOCK, BLOCK)?;
    let output = send(&set, B)?;
    set.expect_round(B, output)?;
    run_as(A, set.replica_args("failover", A, &["--replace"]))?.ok("luna replica failover --replace")?;
    set.images[A] = set.images[B].clone();
    set.verify_images(A)?;

    let secret = set.image(A, "secret.raw");
    fs::write(&secret, "only root may read this")?;
    fs::set_permissions(&secret, Permissions::from_mode(0o600))?;
    expect_exit(&send(&set, A)?, FAILED, "secret.raw")?;
    set.verify(A)?;
    Ok(())
}

#[test]
#[ignore = "runs many commands, only for their refusals: make test-release"]
fn arguments_and_permissions_are_checked() -> Result {
    let sites = Sites::new("arguments", 1)?;
    sites.run(a_restricted_receiver_stays_below_its_directory)?;
    sites.run(bad_options_and_names_are_refused)?;
    sites.run(users_without_privileges_replicate_and_fail_over)?;
    sites.finish()
}
