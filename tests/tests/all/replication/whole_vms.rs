//! A set is OK only if its VM could start at the other site, and runs at one site alone.

use super::set::Set;
use super::sites::{A, B, BLOCK, FAILED, MIB, NEEDS_DECISION, Sites, expect_exit, luna, receiver, text};
use anyhow::ensure;
use luna_tests::{Result, tool};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};

fn linked_clones_are_restored_with_their_template(sites: &Sites) -> Result {
    let mut template = Set::new(sites, "9000", &[("base.raw", MIB)])?;
    let clone = Set::new(sites, "101", &[])?;
    let overlay = text(clone.image(A, "vm.qcow2"));
    tool("qemu-img", &["create", "-f", "qcow2", "-F", "raw", "-b", "../9000/base.raw", &overlay])?;
    fs::set_permissions(clone.image_dir(A), Permissions::from_mode(0o700))?;
    expect_exit(&luna(&clone.send_args(A, &receiver(""), &[]))?, 0, "vms/9000/base.raw")?;
    clone.expect_health("incomplete")?;
    let on_all = |subcommand: &str, options: &[&str]| luna(&[&["replica", subcommand, &text(clone.path(B, "replica"))], options].concat());
    let copies = text(clone.path(B, "test"));
    expect_exit(&on_all("test", &["--into", &copies])?, FAILED, "base.raw")?;

    template.send(A)?;
    clone.expect_health("ok")?;
    on_all("test", &["--into", &copies])?.ok("luna replica test")?;
    tool("qemu-img", &["compare", &overlay, &format!("{copies}/vms/101/vm.qcow2")])?;
    clone.try_restore(B, &[])?.ok("luna replica failover")?;
    tool("qemu-img", &["compare", &overlay, &text(clone.image(B, "vm.qcow2"))])?;
    ensure!(clone.image_dir(B).metadata()?.permissions().mode() & 0o777 == 0o700, "a private directory has become public");
    expect_exit(&template.try_replica("test", B, &["--into", &text(clone.image_dir(B))])?, NEEDS_DECISION, "not a test copy")?;
    template.send(A)?;

    fs::write(clone.image(B, "vm.qcow2"), "other content")?;
    expect_exit(&on_all("failover", &["--at", "2100-01-01"])?, FAILED, "1 of 2 sets")?;
    expect_exit(&template.try_send(A, &[])?, NEEDS_DECISION, "stale")?;
    luna(&clone.send_args(B, &receiver(""), &[]))?.ok("luna send")?;
    expect_exit(&on_all("failover", &["--replace", "--force"])?, NEEDS_DECISION, "already the primary site")
}

fn another_file_at_the_path_of_a_template_does_not_count(sites: &Sites) -> Result {
    let mut template = Set::new(sites, "9001", &[("base.raw", MIB)])?;
    let clone = Set::new(sites, "102", &[])?;
    tool("qemu-img", &["create", "-f", "qcow2", "-F", "raw", "-b", "../9001/base.raw", &text(clone.image(A, "vm.qcow2"))])?;
    fs::create_dir_all(template.image_dir(B))?;
    for (content, health) in [(fs::read(template.image(A, "base.raw"))?, "ok"), (vec![7; MIB], "incomplete")] {
        fs::write(template.image(B, "base.raw"), content)?;
        luna(&clone.send_args(A, &receiver(""), &[]))?.ok("luna send")?;
        clone.expect_health(health)?;
    }
    let test_copies = ["replica", "test", &text(clone.path(B, "replica")), "102", "--into", &text(clone.path(B, "test-102"))];
    expect_exit(&luna(&test_copies)?, FAILED, "another file at that path")?;
    template.send(A)?;
    clone.expect_health_at(B, "incomplete")
}

fn a_test_copy_that_would_write_to_the_original_is_an_error(sites: &Sites) -> Result {
    let set = Set::new(sites, "103", &[])?;
    let data_file = format!("data_file={}", text(set.image(A, "data.raw")));
    tool("qemu-img", &["create", "-f", "qcow2", "-o", &data_file, &text(set.image(A, "vm.qcow2")), "1M"])?;
    luna(&set.send_args(A, &receiver(""), &[]))?.ok("luna send")?;
    expect_exit(&set.try_replica("test", A, &["--into", &text(set.path(A, "test"))])?, FAILED, "it would write to")
}

fn the_files_are_those_at_the_instant_of_the_snapshots(sites: &Sites) -> Result {
    let names = ["gone.conf", "vm.raw", "vm-100-fleece-0.raw", "vm-100-state-pre.raw"];
    let set = Set::new(sites, "100", &names.map(|name| (name, BLOCK)))?;
    let via = format!("(cd '{}' && echo late >late.raw && rm -f gone.conf); {}", set.image_dir(A).display(), receiver(""));
    luna(&set.send_args(A, &via, &[]))?.ok("luna send")?;
    ensure!(set.list(B)?[0].images == ["late.raw", "vm.raw"], "{:?}", set.list(B)?);
    symlink("../elsewhere.raw", set.image(A, "link.raw"))?;
    expect_exit(&luna(&set.send_args(A, &via, &[]))?, FAILED, "lacks files that the VM needs")?;
    set.expect_health("incomplete")?;
    expect_exit(&set.try_restore(B, &[])?, FAILED, "link.raw")?;
    expect_exit(&luna(&set.send_args(A, &receiver("--unknown"), &[]))?, FAILED, "unexpected argument")
}

fn a_vm_must_not_run_at_the_site_that_has_handed_over(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "twice", &[("vm.raw", BLOCK), ("old.conf", 10)])?;
    set.resize(A, "vm.raw", 16 * MIB)?;
    let send = |from, options: &[&str]| luna(&set.send_args(from, &receiver(""), options));
    let start_vm = || File::options().write(true).open(set.image(A, "vm.raw"));
    let vm = start_vm()?;
    expect_exit(&send(A, &["--final"])?, FAILED, "in use")?;
    drop(vm);
    send(A, &["--final"])?.ok("luna send --final")?;
    expect_exit(&send(A, &[])?, NEEDS_DECISION, "stale")?;
    set.try_restore(B, &[])?.ok("luna replica failover")?;
    fs::remove_file(set.image(B, "old.conf"))?;
    send(B, &[])?.ok("luna send")?;

    let vm = start_vm()?;
    vm.write_all_at(&[1; BLOCK], 0)?;
    set.expect_health_at(A, "split-brain")?;
    expect_exit(&send(B, &[])?, 0, "open for writing")?;
    set.expect_health_at(B, "split-brain")?;
    drop(vm);
    expect_exit(&set.try_restore(A, &["--replace"])?, 0, "old.conf is not in this recovery point")
}

#[test]
fn status_and_restore_judge_the_whole_vm() -> Result {
    let sites = Sites::new("whole-vms", 1)?;
    sites.run(linked_clones_are_restored_with_their_template)?;
    sites.run(another_file_at_the_path_of_a_template_does_not_count)?;
    sites.run(a_test_copy_that_would_write_to_the_original_is_an_error)?;
    sites.run(the_files_are_those_at_the_instant_of_the_snapshots)?;
    sites.run(a_vm_must_not_run_at_the_site_that_has_handed_over)?;
    sites.finish()
}

#[test]
fn a_clone_is_never_put_on_another_version_of_its_template() -> Result {
    let sites = Sites::new("rebuilt-template", 1)?;
    let mut template = Set::new(&sites, "9000", &[("base.raw", MIB)])?;
    template.send(A)?;
    template.remove(A, "base.raw")?;
    template.create(A, "base.raw", MIB)?;
    let original = fs::read(template.image(A, "base.raw"))?;
    let clone = Set::new(&sites, "101", &[])?;
    tool("qemu-img", &["create", "-f", "qcow2", "-F", "raw", "-b", "../9000/base.raw", &text(clone.image(A, "vm.qcow2"))])?;
    luna(&clone.send_args(A, &receiver(""), &[]))?.ok("luna send")?;
    let test_copies = ["replica", "test", &text(clone.path(B, "replica")), "--into", &text(clone.path(B, "test"))];
    expect_exit(&luna(&test_copies)?, FAILED, "only other versions")?;
    clone.expect_health("incomplete")?;
    template.send(A)?;
    clone.expect_health("ok")?;

    template.remove(A, "base.raw")?;
    template.create(A, "base.raw", MIB)?;
    template.send(A)?;
    clone.expect_health("incomplete")?;
    clone.try_restore(B, &[])?.ok("luna replica failover")?;
    ensure!(fs::read(template.image(B, "base.raw"))? == original, "the clone has got a later version of its template");
    sites.finish()
}

#[test]
fn a_test_copy_does_not_accept_another_file_at_an_absolute_backing_path() -> Result {
    let sites = Sites::new("absolute-backing", 1)?;
    let mut template = Set::new(&sites, "9000", &[("base.raw", MIB)])?;
    template.send(A)?;
    let clone = Set::new(&sites, "101", &[("own.raw", MIB)])?;
    let bases = [text(template.image(A, "base.raw")), text(clone.image(A, "own.raw"))];
    for (base, overlay) in bases.iter().zip(["first.qcow2", "second.qcow2"]) {
        tool("qemu-img", &["create", "-f", "qcow2", "-F", "raw", "-b", base, &text(clone.image(A, overlay))])?;
    }
    luna(&clone.send_args(A, &receiver(""), &[]))?.ok("luna send")?;
    let restore_flat = || clone.try_replica("test", B, &["--into", &text(clone.path(B, "flat"))]);
    let restore_tree = || luna(&["replica", "test", &text(clone.path(B, "replica")), "101", "--into", &text(clone.path(B, "tree"))]);
    restore_flat()?.ok("luna replica test")?;
    restore_tree()?.ok("luna replica test")?;
    for base in &bases {
        fs::write(base, vec![7; MIB])?;
        let reason = format!("{base}, which differs");
        expect_exit(&restore_flat()?, FAILED, &reason)?;
        expect_exit(&restore_tree()?, FAILED, &reason)?;
    }
    sites.finish()
}
