//! What administrators do to a VM. Each operation checks its result, and returns whether the feature really had something to do.

use super::content::{self, MIB_SECTORS, offset_of};
use super::guest::{ACTIVE_SECTORS, Observed};
use super::history::tick;
use super::site::{Backup, HOSTS, IMAGE_SECTORS, Image, MIB, PATIENCE, Site, TENANT, Vm, luna, luna_json};
use crate::{Result, cluster::connect_to, io::direct, luna_bin, tool};
use anyhow::{Context, ensure};
use luna_control::{Command, ask, reply::Defragmented};
use luna_format::attribute::INHERITED;
use rustix::fs::{FallocateFlags, fallocate, getxattr};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;

const MAX_SNAPSHOTS: usize = 2;
const MAX_CLONES: usize = 1;

fn new_name() -> String {
    format!("{TENANT}/{}.raw", tick())
}

/// Reads a snapshot or clone that was made beside a guest. It must show one instant of the image.
fn adopt(site: &mut Site, name: String, observed: Observed<()>) -> Result<Image> {
    let content = content::load(site.any_path(&name).as_ref())?;
    observed.history.check_instant(&content, observed.period).context(name.clone())?;
    Ok(Image { name, content })
}

pub(super) fn take_snapshot(site: &mut Site, vm: &mut Vm) -> Result<Image> {
    let label = tick().to_string();
    let path = site.any_path(&vm.image.name);
    let observed = site.online(vm, || luna(&["snapshot", &path, "--name", &label]))?;
    adopt(site, format!("{}@{label}", vm.image.name), observed)
}

pub(super) fn delete(site: &mut Site, vm: &mut Vm, image: &Image) -> Result {
    site.verify(image)?;
    let path = site.any_path(&image.name);
    site.online(vm, || Ok(fs::remove_file(path)?)).map(drop)
}

pub(super) fn rotate_snapshots(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    let snapshot = take_snapshot(site, vm)?;
    vm.snapshots.push(snapshot);
    if vm.snapshots.len() > MAX_SNAPSHOTS {
        let expired = vm.snapshots.remove(site.rng.usize(..MAX_SNAPSHOTS));
        delete(site, vm, &expired)?;
    }
    Ok(true)
}

fn keep_clone(site: &mut Site, vm: &mut Vm, clone: Image) -> Result {
    vm.clones.push(clone);
    if vm.clones.len() > MAX_CLONES {
        let oldest = vm.clones.remove(0);
        delete(site, vm, &oldest)?;
    }
    Ok(())
}

fn make_clone(site: &mut Site, vm: &mut Vm) -> Result<Image> {
    let host = site.any_host();
    let name = new_name();
    let paths = [&vm.image.name, &name].map(|name| site.path(host, name));
    let observed = site.online(vm, || luna(&["clone", &paths[0], &paths[1]]))?;
    adopt(site, name, observed)
}

/// A second VM runs from a clone, whose sharing then ends.
pub(super) fn clone_and_split(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    let image = make_clone(site, vm)?;
    let path = site.any_path(&image.name);
    let mut second = Vm { host: site.any_host(), image, snapshots: Vec::new(), clones: Vec::new(), backup: None };
    let was_shared = shares_blocks(&path)?;
    site.online(&mut second, || luna(&["split", &path]))?;
    ensure!(!shares_blocks(&path)?, "{path} still shares blocks after the split");
    keep_clone(site, vm, second.image)?;
    Ok(was_shared)
}

fn shares_blocks(path: &str) -> Result<bool> {
    let mut answer = [0; 256];
    let len = getxattr(path, format!("{INHERITED}0"), &mut answer)?;
    Ok(!answer[..len].starts_with(b"end"))
}

/// `copy_file_range` of a whole image, as `cp` calls it, may create a clone.
pub(super) fn copy(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    let host = site.any_host();
    let source = vm.snapshots.last().unwrap_or(&vm.image);
    let copy = Image { name: new_name(), content: source.content.clone() };
    let path = site.path(host, &copy.name);
    fs::copy(site.path(host, &source.name), &path)?;
    site.verify(&copy)?;
    keep_clone(site, vm, copy)?;
    shares_blocks(&path)
}

pub(super) fn migrate(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    let destination = (vm.host + site.rng.usize(1..HOSTS)) % HOSTS;
    let path = site.path(destination, &vm.image.name);
    let _open_at_destination = site.online(vm, || direct(path.as_ref()))?;
    vm.host = destination;
    site.online(vm, || Ok(()))?;
    Ok(true)
}

pub(super) fn resize(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    for sectors in [site.rng.usize(ACTIVE_SECTORS - MIB_SECTORS..ACTIVE_SECTORS), IMAGE_SECTORS + site.rng.usize(..MIB_SECTORS)] {
        direct(site.any_path(&vm.image.name).as_ref())?.set_len(offset_of(sectors))?;
        vm.image.content.resize(sectors, 0);
    }
    site.verify(&vm.image)?;
    Ok(true)
}

pub(super) fn roll_back(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    let Some(snapshot) = site.rng.choice(&vm.snapshots) else { return Ok(false) };
    luna(&["rollback", "--discard", &site.path(vm.host, &vm.image.name), &site.path(vm.host, &snapshot.name)])?;
    vm.image.content.clone_from(&snapshot.content);
    site.verify(&vm.image)?;
    Ok(true)
}

/// A deleted clone survives a request for more space than the volume has, and is restored.
pub(super) fn undelete(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    let clone = make_clone(site, vm)?;
    let earlier = site.retained()?;
    delete(site, vm, &clone)?;
    let id = site.retained()?.into_iter().find(|id| !earlier.contains(id)).context("the deleted clone was not retained")?;

    let too_large = site.any_path("too-large");
    let refusal = fallocate(File::create(&too_large)?, FallocateFlags::empty(), 0, site.size_bytes()? - 64 * MIB);
    ensure!(refusal == Err(rustix::io::Errno::NOSPC), "an allocation that cannot fit has returned {refusal:?}");
    fs::remove_file(too_large)?;
    ensure!(site.retained()?.contains(&id), "a refused allocation has purged a retained image");

    let path = site.any_path(&clone.name);
    site.online(vm, || luna(&["undelete", &path]))?;
    site.verify(&clone)?;
    keep_clone(site, vm, clone)?;
    Ok(true)
}

pub(super) fn defragment(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    let snapshot = take_snapshot(site, vm)?;
    delete(site, vm, &snapshot)?;
    let path = site.any_path(&vm.image.name);
    let report = site.online(vm, || luna_json(&["defrag", &path]))?.result;
    site.verify(&vm.image)?;
    Ok(report[0]["moved_bytes"].as_u64() > Some(0))
}

/// Starts the pass that the daemon would run once a day.
pub(super) fn run_daily_pass(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    let snapshot = take_snapshot(site, vm)?;
    delete(site, vm, &snapshot)?;
    let ino = fs::metadata(site.path(vm.host, &vm.image.name))?.ino();
    let daemon = connect_to(&site.cluster.hosts[vm.host].dir, PATIENCE)?;
    let pass = site.online(vm, || Ok(ask::<Defragmented>(daemon, &Command::DefragPass { ino, changed_bytes: MIB })?))?.result;
    site.verify(&vm.image)?;
    Ok(pass.moved_bytes > 0)
}

/// Counts only if the export is incremental.
pub(super) fn export(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    let snapshot = take_snapshot(site, vm)?;
    let host = site.any_host();
    let source = site.path(host, &snapshot.name);
    let file = site.cluster.dir.join(format!("{}.qcow2", tick())).display().to_string();
    let previous = vm.backup.take();
    let mut arguments = vec!["export", &source, &file];
    // A full backup now and then keeps the chain short.
    let base = previous.as_ref().filter(|_| site.rng.u8(..10) > 0).map(|base| (site.path(host, &base.snapshot.name), &base.file));
    if let Some((since, backing)) = &base {
        arguments.extend(["--since", since, "--backing", backing]);
    }
    site.online(vm, || luna(&arguments))?;
    tool("qemu-img", &["compare", "-f", "qcow2", "-F", "raw", &file, &source])?;
    vm.backup = Some(Backup { file, snapshot });
    previous.iter().try_for_each(|previous| delete(site, vm, &previous.snapshot))?;
    Ok(base.is_some())
}

/// Counts only if the target already had a recovery point.
pub(super) fn replicate(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    let name = vm.image.name.rsplit('/').next().unwrap_or_default().to_owned();
    let set = format!("replica-{name}");
    let host = site.any_host();
    let paths = [&vm.image.name, &set].map(|name| site.path(host, name));
    let target = site.remote.path(0, &set).display().to_string();
    let is_incremental = fs::exists(&target)?;
    let receiver = format!("'{}' receive", luna_bin().display());
    let observed = site.online(vm, || luna_json(&["send", &paths[0], "--dir", &paths[1], "--via", &receiver, "--to", &target]))?;
    let point = observed.result["recovery_point"].as_str().context("no recovery point is named")?;
    let received = content::load(format!("{target}/{name}@{point}").as_ref())?;
    observed.history.check_instant(&received, observed.period).context("the recovery point")?;
    Ok(is_incremental)
}

/// Copies the LUN under `luna freeze`, and reads the copy through a standalone mount.
pub(super) fn freeze(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    let root = site.any_path("");
    let [lun, copy, mount] = ["lun.img", "copy.img", "copy"].map(|name| site.cluster.dir.join(name).display().to_string());
    let observed = site.online(vm, || Ok(luna(&["freeze", &root, "--timeout", "60s", "--", "cp", "--sparse=always", &lun, &copy])))?;
    match observed.result {
        // The command reports this correctly, and an administrator would try again.
        Err(error) if error.to_string().contains("an event was recorded") => return Ok(false),
        result => result?,
    }
    fs::create_dir_all(&mount)?;
    luna(&["mount", &copy, &mount, "-o", "standalone"])?;
    let frozen = content::load(format!("{mount}/{}", vm.image.name).as_ref());
    let others = vm.images().skip(1).try_for_each(|image| content::expect(format!("{mount}/{}", image.name).as_ref(), &image.content));
    luna(&["umount", &mount])?;
    others?;
    observed.history.check_instant(&frozen?, observed.period).context("the frozen copy")?;
    fs::remove_file(copy)?;
    Ok(true)
}
