//! Applications rely on more than the content of one file: on their locks, and on all their images together.

use super::kit::{Application, UNLIMITED, crash, hold_gap, output_of, resuming, survive, wait_for_recovery};
use crate::restart::kit::{LIMIT, restart, restart_with, two_hosts};
use crate::upgrade::previous_release;
use anyhow::ensure;
use libc::EIO;
use luna_client::held_locks::{self, HeldLock};
use luna_control::resume::Resume;
use luna_tests::{Cluster, Result, luna_bin, tool, wait_until};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::process::Command;

const LOCK: &str = "lock = open('lock', 'a'); fcntl.flock(lock, fcntl.LOCK_EX)";
const WORK: &str = "open('work', 'w').close()";

/// Runs Python on host 1 while host 0 has no daemon. It keeps its files.
fn rival_in_gap(cluster: &Cluster, statements: &str) -> Result<(Application, Resume)> {
    let mut rival = Application::python(cluster, 1, "pass")?;
    let state = survive(cluster, || hold_gap(cluster, || wait_for_recovery(cluster).and_then(|()| rival.expect(statements, 0))))?;
    Ok((rival, state))
}

fn expect_lost(cluster: &Cluster, state: &Resume, names: &[&str]) -> Result {
    let expected = names.iter().map(|name| Ok(fs::metadata(cluster.path(1, name))?.ino())).collect::<Result<BTreeSet<_>>>()?;
    let lost = state.lost_files.iter().filter(|lost| lost.is_open);
    ensure!(lost.map(|lost| lost.ino).collect::<BTreeSet<_>>() == expected, "expected {names:?}: {state:?}");
    Ok(())
}

#[test]
fn a_process_fails_with_its_lock_until_it_closes_that_file() -> Result {
    let cluster = resuming("re-lock", two_hosts(), &[UNLIMITED])?;
    fs::write(cluster.path(0, "data"), [1; 4096])?;
    let mut holder = Application::python(&cluster, 0, &format!("{LOCK}; data = os.open('data', os.O_RDWR); pages = mmap.mmap(data, 0)"))?;
    fs::write(cluster.path(0, "only-read"), [1; 4096])?;
    holder.expect("source = open('only-read')", 0)?;
    let mut bystander = Application::python(&cluster, 0, "lock = open('other', 'a'); fcntl.flock(lock, fcntl.LOCK_EX)")?;
    drop(rival_in_gap(&cluster, LOCK)?);
    let mut next_holder = Application::python(&cluster, 0, LOCK)?;
    let status = output_of(&cluster, "status");
    ensure!(status.contains("because it has lost its lock") && status.matches(" (python").count() == 1, "{status}");
    let changes =
        [WORK, "os.pwrite(data, b'x', 0)", "os.ftruncate(data, 0)", "os.unlink('data')", "os.mkdir('dir')", "pages[0] = 2; pages.flush()"];
    let interruptions: [&dyn Fn() -> Result; 3] = [&|| Ok(()), &|| crash(&cluster).map(drop), &|| restart(&cluster, 0).map(drop)];
    for interrupt in interruptions {
        interrupt()?;
        changes.iter().try_for_each(|change| holder.expect(change, EIO))?;
        holder.expect("assert os.system('touch by-child') != 0", 0)?;
        bystander.expect(WORK, 0)?;
        next_holder.expect(WORK, 0)?;
    }
    bystander.expect("own = mmap.mmap(os.open('only-read', os.O_RDWR), 0); own[0] = 2; own.flush()", 0)?;
    if let Some(previous) = previous_release() {
        for program in [previous, luna_bin()] {
            restart_with(&cluster, &program)?.ok("restart")?;
            changes.iter().try_for_each(|change| holder.expect(change, EIO))?;
            bystander.expect(WORK, 0)?;
        }
    }
    holder.ask("pages[0] = 3; lock.close()")?;
    wait_until("the process can work again", LIMIT, || holder.expect(WORK, 0).is_ok())?;
    drop((holder, bystander, next_holder));
    ensure!(fs::read(cluster.path(1, "data"))? == [1; 4096], "dirty pages have outlasted the lock");
    cluster.finish()
}

#[test]
fn a_script_fails_although_another_process_took_its_shared_lock() -> Result {
    let cluster = resuming("re-script", two_hosts(), &[])?;
    fs::write(cluster.path(0, "lock"), "")?;
    let mut shell = Application::start(&cluster, 0, &mut Command::new("bash"))?;
    shell.expect("exec 9>>lock; flock --shared 9 && touch before; echo $?", 0)?;
    drop(rival_in_gap(&cluster, &format!("{LOCK}; fcntl.flock(lock, fcntl.LOCK_UN)"))?);
    shell.expect("true >by-shell; echo $?", 1)?;
    shell.expect("touch by-child 9>&-; echo $?", 1)?;
    shell.expect("( (sleep 1; touch by-orphan; echo $?) & )", 1)?;
    drop(shell);
    cluster.finish()
}

#[test]
fn the_tools_notice_that_their_lock_is_lost() -> Result {
    let cluster = resuming("re-tools", two_hosts(), &[UNLIMITED])?;
    let lock = HeldLock::new(File::create(cluster.path(0, "lock"))?);
    lock.file().lock()?;
    crash(&cluster)?;
    held_locks::require_all()?;
    drop(rival_in_gap(&cluster, LOCK)?);
    ensure!(held_locks::require_all().is_err());
    drop(lock);
    held_locks::require_all()?;
    cluster.finish()
}

#[test]
fn a_vm_is_not_resumed_under_a_copy_of_one_of_its_images() -> Result {
    let cluster = resuming("re-copy", two_hosts(), &[])?;
    let copied = Application::vm(&cluster, &["system.raw", "data.raw", "base.raw,readonly=on"])?;
    let other = Application::vm(&cluster, &["other.raw", "base.raw,readonly=on", "install.iso,readonly=on"])?;
    let mut copies = Vec::new();
    let start_slow_copies = || {
        wait_for_recovery(&cluster)?;
        for name in ["system.raw", "base.raw"] {
            let target = cluster.dir.join(name);
            let mut convert = Command::new("qemu-img");
            copies.push(Application::start(&cluster, 1, convert.args(["convert", "-S", "0", "-m", "1", "-r", "1k", name]).arg(&target))?);
            wait_until("qemu-img has locked its source", LIMIT, || target.exists())?;
        }
        Ok(fs::write(cluster.path(1, "install.iso"), "newer")?)
    };
    let state = survive(&cluster, || hold_gap(&cluster, start_slow_copies))?;
    ensure!(!copies.iter_mut().any(Application::has_exited));
    expect_lost(&cluster, &state, &["system.raw", "data.raw", "install.iso"])?;
    let can_write = |name: &str| tool("qemu-io", &["-f", "raw", "-c", "write 0 4k", &cluster.path(1, name).to_string_lossy()]).is_ok();
    ensure!(can_write("data.raw") && !can_write("other.raw"));
    drop((copied, other, copies));
    cluster.finish()
}

/// With only QEMU's byte 100, a reader declares that others may write.
#[test]
fn only_an_unused_handle_survives_a_writer_on_another_host() -> Result {
    let cluster = resuming("re-unused", two_hosts(), &[UNLIMITED])?;
    let open = |name: &str, statement: &str| {
        fs::write(cluster.path(1, name), [1; 4096])?;
        Application::python(&cluster, 0, &format!("file = os.open('{name}', os.O_RDWR); {statement}"))
    };
    let mut destination = open("unused", "lock_byte(file, 100); os.pread(file, 512, 0)")?;
    let others = [
        open("unlocked", "os.pread(file, 512, 0)")?,
        open("written", "lock_byte(file, 100); os.pwrite(file, b'x', 0); os.fsync(file)")?,
        open("resized", "lock_byte(file, 100); os.ftruncate(file, 8192)")?,
        open("mapped", "lock_byte(file, 100); pages = mmap.mmap(file, 0); pages[0]")?,
        open("forbids-writes", "lock_byte(file, 201)")?,
    ];
    let write_all = "[open(name, 'r+b', buffering=0).write(b'new') for name in os.listdir() if os.path.isfile(name)]";
    let (_, state) = rival_in_gap(&cluster, write_all)?;
    expect_lost(&cluster, &state, &["unlocked", "written", "resized", "mapped", "forbids-writes"])?;
    destination.expect("assert os.pread(file, 3, 0) == b'new'; os.pwrite(file, b'own', 0)", 0)?;
    rival_in_gap(&cluster, write_all)?;
    destination.expect("os.pwrite(file, b'own', 0)", EIO)?;
    drop((destination, others));
    cluster.finish()
}

/// QEMU takes no lock while it awaits a migration, just like one whose locking is off.
#[test]
fn the_destination_of_a_migration_survives_only_beside_its_own_source() -> Result {
    let cluster = resuming("re-incoming", two_hosts(), &[UNLIMITED])?;
    let disks = ["migrating.raw", "restarted.raw"];
    let mut source =
        Application::python(&cluster, 1, "def lock(name): file = os.open(name, os.O_RDWR); lock_byte(file, 101); return file")?;
    for disk in disks {
        File::create(cluster.path(1, disk))?.set_len(64 << 20)?;
    }
    source.expect("files = [lock('migrating.raw'), lock('restarted.raw')]", 0)?;
    let mut successor = Application::python(&cluster, 1, "pass")?;
    let mut qemu = Command::new("qemu-system-x86_64");
    qemu.args(["-m", "16", "-nodefaults", "-display", "none", "-incoming", "defer", "-qmp", "stdio"]);
    qemu.args(disks.iter().flat_map(|disk| ["-drive".to_owned(), format!("if=virtio,format=raw,cache=none,file={disk}")]));
    let mut destination = Application::start(&cluster, 0, &mut qemu)?;
    destination.ask("")?;
    ensure!(destination.ask(r#"{"execute": "qmp_capabilities"}"#)?.contains("return"), "QEMU has not started");
    // The daemon looks for the source in the background.
    std::thread::sleep(std::time::Duration::from_secs(2));
    let mut write = || {
        wait_for_recovery(&cluster)?;
        source.expect("os.pwrite(files[0], b'new', 0); os.close(files[1])", 0)?;
        successor.expect("file = os.open('restarted.raw', os.O_RDWR); lock_byte(file, 101); os.pwrite(file, b'new', 0)", 0)
    };
    let state = survive(&cluster, || hold_gap(&cluster, &mut write))?;
    expect_lost(&cluster, &state, &["restarted.raw"])?;
    drop((source, successor, destination));
    cluster.finish()
}

#[test]
fn an_append_to_a_closed_file_is_kept_or_fails_the_next_fsync() -> Result {
    let cluster = resuming("re-closed", two_hosts(), &[])?;
    let mut rival = Application::python(&cluster, 1, "open('log', 'w').close()")?;
    let mut logger = Application::python(&cluster, 0, "open('log', 'a').write('one')")?;
    survive(&cluster, || hold_gap(&cluster, || rival.expect("open('log', 'a').write('two')", 0)))?;
    let is_kept = fs::read_to_string(cluster.path(1, "log"))? == "onetwo";
    logger.expect("os.fsync(os.open('log', os.O_RDONLY))", if is_kept { 0 } else { EIO })?;
    drop((rival, logger));
    cluster.finish()
}
