//! Retained images: restoring them, giving them up when space is short, power failures, and repairs.

use crate::error::FsError;
use crate::file::tests::image_for_tests::Image;
use crate::file::tests::{fresh, make, mounted, open, power_cut, recorded, replayed, write};
use crate::metadata::{dir, inode, lock_names, xattr};
use crate::mount::{Fs, MIN_IMAGE_BYTES, OpenDisks, RetainedImage, UndeleteError, open_disks};
use crate::op::{self, Cred, SetAttr};
use crate::testkit::hosts::hosts;
use crate::testkit::{audit, checkpointed_copy};
use crate::volume::{ImageEvent, Needs, reaper, statfs};
use luna_dlm::Mode;
use luna_format::dir::retained_entry_name;
use luna_format::inode::{FLAG_RETAINED, Layout};
use luna_format::retained::{Cause, NOTE};
use luna_format::{BLOCK_U64, Ino};
use luna_fsck::check::{self, CheckOptions};
use luna_fsck::repair::{self, Level, RepairOptions};
use luna_lun::Disk;
use luna_lun::memory::MemoryDisk;
use luna_lun::recording::Event;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const DAY: Duration = Duration::from_hours(24);
/// More extents than an inode holds.
const TREE_EXTENTS: u64 = 170;

/// A mount on which only requests free retained images. The background round would free them as soon as a test fills the volume.
fn retaining() -> (Arc<MemoryDisk>, Arc<Fs>) {
    let disk = fresh();
    let fs = mounted(&(Arc::clone(&disk) as Arc<dyn Disk>), 1);
    fs.volume.retention().configure(DAY, "kvm1");
    while !fs.volume.retention().claim_round() {
        std::thread::yield_now();
    }
    (disk, fs)
}

fn root(fs: &Fs) -> Ino {
    fs.volume.sb().root_ino
}

fn create_in(fs: &Fs, parent: Ino, name: &str) -> Ino {
    fs.run(|tx| op::create(tx, parent, name.as_bytes(), 0o640, 0, &Cred::default())).expect("create").ino
}

fn mkdir(fs: &Fs, parent: Ino, name: &str, mode: u32, uid: u32) -> Ino {
    fs.run(|tx| op::mkdir(tx, parent, name.as_bytes(), mode, &Cred { uid, gid: uid, ..Cred::default() })).expect("mkdir").ino
}

fn lookup(fs: &Fs, path: &str) -> Option<op::Attr> {
    let start = fs.attributes(root(fs));
    path.split('/').fold(start, |parent, name| fs.run(|tx| op::lookup(tx, parent.ok_or(FsError::NotFound)?.ino, name.as_bytes())).ok())
}

fn unlink(fs: &Fs, parent: Ino, name: &str) {
    fs.run(|tx| op::unlink(tx, parent, name.as_bytes())).expect("unlink");
}

fn close(fs: &Arc<Fs>, file: Arc<crate::file::OpenFile>) {
    fs.close(file);
    assert!(fs.pool.drain(Duration::from_mins(1)));
}

fn allocate(fs: &Arc<Fs>, ino: Ino, bytes: u64) -> Result<(), FsError> {
    let file = open(fs, ino, libc::O_RDWR);
    let result = fs.fallocate_wait(&file, 0, 0, bytes);
    close(fs, file);
    result
}

/// Makes a sparse image of a file, with `extents` separate blocks of the byte `fill`.
fn scatter(fs: &Arc<Fs>, ino: Ino, extents: u64, fill: u8) {
    let file = open(fs, ino, libc::O_RDWR);
    fs.ftruncate(&file, MIN_IMAGE_BYTES).expect("truncate");
    for n in 0..extents {
        write(fs, &file, n * 16 * BLOCK_U64, &[fill; 4096]).expect("write");
    }
    close(fs, file);
}

fn has_content(fs: &Arc<Fs>, ino: Ino, extents: u64, fill: u8) -> bool {
    let file = open(fs, ino, libc::O_RDONLY);
    let is_intact = (0..extents).all(|n| fs.io.read_wait(&file, n * 16 * BLOCK_U64, 4096).expect("read") == [fill; 4096]);
    fs.close(file);
    is_intact
}

fn truncate(fs: &Arc<Fs>, ino: Ino) {
    let file = open(fs, ino, libc::O_RDWR);
    fs.ftruncate(&file, 0).expect("truncate");
    close(fs, file);
}

/// Creates and deletes an image that occupies `bytes`.
fn delete_allocated(fs: &Arc<Fs>, parent: Ino, name: &str, bytes: u64) {
    allocate(fs, create_in(fs, parent, name), bytes).expect("fallocate");
    unlink(fs, parent, name);
}

fn path_of(image: &RetainedImage) -> String {
    String::from_utf8(image.note.as_ref().map_or_default(|note| note.path())).expect("text")
}

fn retained(fs: &Arc<Fs>) -> Vec<RetainedImage> {
    let mut images = fs.undelete().list().expect("list");
    images.sort_by_key(|image| image.attr.ctime_ns);
    images
}

fn paths(fs: &Arc<Fs>) -> Vec<String> {
    retained(fs).iter().map(path_of).collect()
}

fn restore(fs: &Arc<Fs>, image: &RetainedImage, to: Option<&str>) -> Result<(), UndeleteError> {
    let result = fs.undelete().restore(image.attr.ino, image.attr.generation, to.map(str::as_bytes));
    assert!(fs.pool.drain(Duration::from_mins(1)));
    result
}

fn sweep(fs: &Arc<Fs>) {
    assert_eq!(reaper::sweep(&fs.volume, fs.volume.slot).expect("sweep").failed, 0);
    assert!(fs.pool.drain(Duration::from_mins(1)));
}

fn free_bytes(fs: &Fs) -> u64 {
    let totals = statfs(&fs.volume);
    (totals.free - totals.free_meta) * BLOCK_U64
}

/// The findings of fsck, except those about the journal and the slots of a mounted volume.
fn findings(fs: &Fs, disk: &MemoryDisk) -> Vec<String> {
    let copy = checkpointed_copy(&fs.volume, disk);
    let mut found = Vec::new();
    let options = CheckOptions { overlay_journals: false, ..CheckOptions::default() };
    check::run(&copy, &options, &mut |finding| found.push(finding.to_string())).expect("check");
    found.retain(|finding| !finding.starts_with(['J', 'C']));
    found
}

fn assert_clean(fs: &Fs, disk: &MemoryDisk) {
    assert_eq!(findings(fs, disk), [""; 0]);
}

/// Cuts the power after each event from `first` on, recovers the volume, and runs `check` and fsck on it.
fn after_each_power_cut(base: &MemoryDisk, log: &[Event], first: usize, check: impl Fn(usize, &Arc<Fs>)) {
    let mut rng = fastrand::Rng::with_seed(1);
    for cut in first..=log.len() {
        let disk = power_cut(base, &log[..cut], &mut rng);
        let (_, then) = replayed(disk.clone());
        sweep(&then);
        check(cut, &then);
        assert_eq!(findings(&then, &disk), [""; 0], "cut {cut}");
        then.stopping.store(true, Ordering::Release);
    }
}

#[test]
fn without_retention_a_deleted_image_is_reported_and_freed() {
    let (disk, fs) = retaining();
    fs.volume.retention().configure(Duration::ZERO, "kvm1");
    let vms = mkdir(&fs, root(&fs), "vms", 0o755, 0);
    let image = create_in(&fs, vms, "web.raw");
    scatter(&fs, image, 2, 1);
    fs.snapshots().create(&[(image, create_in(&fs, vms, "web.raw@1"))]).expect("snapshot");
    create_in(&fs, vms, "small");
    fs.run(|tx| op::link(tx, image, vms, b"second name")).expect("link");
    for name in ["web.raw@1", "small", "second name", "web.raw"] {
        unlink(&fs, vms, name);
    }
    let event = ImageEvent::Deleted { path: "vms/web.raw".into(), bytes: MIN_IMAGE_BYTES, cause: Cause::Deleted };
    assert_eq!(fs.volume.take_image_events(false), [event]);
    (0..3).for_each(|_| sweep(&fs));
    assert_clean(&fs, &disk);
    assert!(audit(&checkpointed_copy(&fs.volume, &disk)).data.is_empty());
}

#[test]
fn an_image_returns_with_its_attributes_and_its_directories() {
    let (disk, fs) = retaining();
    let tenant = mkdir(&fs, root(&fs), "tenant", 0o750, 7);
    let vm = mkdir(&fs, tenant, "100", 0o700, 7);
    let ino = create_in(&fs, vm, "disk.raw");
    scatter(&fs, ino, 3, 1);
    fs.run(|tx| op::setattr(tx, ino, &SetAttr { uid: Some(7), gid: Some(8), ..SetAttr::default() }, &Cred::default())).expect("chown");
    fs.run(|tx| xattr::set(tx, ino, b"user.note", b"kept", 0)).expect("setxattr");
    let before = lookup(&fs, "tenant/100/disk.raw").expect("exists");
    unlink(&fs, vm, "disk.raw");
    fs.run(|tx| op::rmdir(tx, tenant, b"100").and_then(|()| op::rmdir(tx, tx.sb.root_ino, b"tenant"))).expect("rmdir");
    sweep(&fs);
    assert_eq!(fs.run(|tx| xattr::list(tx, ino)).expect("listxattr"), b"user.note\0");
    assert!(fs.run(|tx| xattr::remove(tx, ino, NOTE)).is_err(), "an application can remove the note");
    assert_clean(&fs, &disk);

    let [image] = &retained(&fs)[..] else { panic!("not one image") };
    assert_eq!(image.note.as_ref().map(|note| note.host.as_str()), Some("kvm1"));
    mkdir(&fs, root(&fs), "tenant", 0o777, 9);
    std::assert_matches!(restore(&fs, image, None), Err(UndeleteError::OtherOwner(_)));
    fs.run(|tx| op::rmdir(tx, tx.sb.root_ino, b"tenant")).expect("rmdir");
    fs.run(|tx| op::symlink(tx, tx.sb.root_ino, b"tenant", b".", &Cred::default())).expect("symlink");
    std::assert_matches!(restore(&fs, image, None), Err(UndeleteError::NotDirectory(_)));
    std::assert_matches!(restore(&fs, image, Some("tenant")), Err(UndeleteError::Exists));
    unlink(&fs, root(&fs), "tenant");
    restore(&fs, image, None).expect("restore");
    std::assert_matches!(restore(&fs, image, Some("twice")), Err(UndeleteError::NotRetained));

    let after = lookup(&fs, "tenant/100/disk.raw").expect("restored");
    assert_eq!(after, op::Attr { ctime_ns: after.ctime_ns, ..before });
    assert_eq!(lookup(&fs, "tenant/100").map(|dir| (dir.mode & 0o7777, dir.uid, dir.gid)), Some((0o700, 7, 7)));
    assert_eq!(fs.run(|tx| xattr::get(tx, ino, b"user.note")).expect("getxattr"), b"kept");
    assert!(has_content(&fs, ino, 3, 1));
    assert_clean(&fs, &disk);
}

#[test]
fn an_image_without_room_for_a_note_is_retained_too() {
    let (_, fs) = retaining();
    let ino = make(&fs, "crowded.raw");
    scatter(&fs, ino, 1, 1);
    fs.run(|tx| xattr::set(tx, ino, b"user.a", &[0; 4000], 0)).expect("setxattr");
    unlink(&fs, root(&fs), "crowded.raw");
    let [image] = &retained(&fs)[..] else { panic!("not one image") };
    std::assert_matches!(restore(&fs, image, None), Err(UndeleteError::UnknownPath));
    restore(&fs, image, Some("new.raw")).expect("restore");
    assert!(has_content(&fs, ino, 1, 1));
}

#[test]
fn truncated_content_is_retained_beside_snapshots_and_clones() {
    let (disk, fs) = retaining();
    let ino = make(&fs, "vm.raw");
    let snapshot = make(&fs, "vm.raw@1");
    let clone = make(&fs, "clone.raw");
    for fill in 1..=3 {
        scatter(&fs, ino, TREE_EXTENTS, fill);
        if fill == 2 {
            fs.snapshots().create(&[(ino, snapshot)]).expect("snapshot");
            fs.snapshots().clone_image(ino, clone).expect("clone");
            scatter(&fs, ino, 5, 2);
        }
        lookup(&fs, "vm.raw").expect("exists");
        assert_eq!(fs.run(|tx| inode::get(tx, ino)).expect("inode").layout, Layout::ExtentTree as u8);
        truncate(&fs, ino);
        assert_eq!(fs.attributes(ino).map(|attr| (attr.size, attr.blocks512)), Some((0, 0)));
        assert_clean(&fs, &disk);
    }
    assert_eq!(paths(&fs), ["vm.raw"; 3]);
    assert!(has_content(&fs, snapshot, TREE_EXTENTS, 2));
    unlink(&fs, root(&fs), "vm.raw@1");
    sweep(&fs);
    for (fill, image) in (1..).zip(retained(&fs)) {
        let name = format!("restored{fill}");
        restore(&fs, &image, Some(&name)).expect("restore");
        assert!(has_content(&fs, image.attr.ino, TREE_EXTENTS, fill));
        scatter(&fs, image.attr.ino, TREE_EXTENTS + 5, 9);
        assert_clean(&fs, &disk);
        unlink(&fs, root(&fs), &name);
    }
    assert!(has_content(&fs, clone, TREE_EXTENTS, 2));
    unlink(&fs, root(&fs), "clone.raw");
    fs.volume.retention().configure(Duration::ZERO, "kvm1");
    (0..3).for_each(|_| sweep(&fs));
    assert_clean(&fs, &disk);
    assert!(audit(&checkpointed_copy(&fs.volume, &disk)).data.is_empty(), "turning retention off has not freed everything");
}

#[test]
fn only_as_many_images_as_needed_are_given_up_and_never_an_open_one() {
    let (disk, fs) = retaining();
    let in_use = make(&fs, "in use");
    allocate(&fs, in_use, 20 * MIB).expect("fallocate");
    let file = open(&fs, in_use, libc::O_RDWR);
    unlink(&fs, root(&fs), "in use");
    for name in ["first", "second", "third"] {
        delete_allocated(&fs, root(&fs), name, 30 * MIB);
    }
    fs.volume.retention().refresh().expect("refresh");
    assert_eq!(((fs.volume.available().free - statfs(&fs.volume).free) * BLOCK_U64) / MIB, 90);
    let free = free_bytes(&fs);
    std::assert_matches!(allocate(&fs, make(&fs, "too large"), free + 100 * MIB), Err(FsError::NoSpace));
    assert_eq!(paths(&fs).len(), 4, "a request that cannot succeed has cost an image");
    allocate(&fs, make(&fs, "large"), free + 10 * MIB).expect("fallocate");
    assert_eq!(paths(&fs), ["in use", "second", "third"]);

    let writer = open(&fs, make(&fs, "written"), libc::O_RDWR | libc::O_DIRECT);
    let data = vec![7; MIB as usize];
    let written_mib = (0..).take_while(|n| write(&fs, &writer, n * MIB, &data).is_ok()).count();
    assert!(written_mib >= 77, "only {written_mib} MiB were written");
    assert_eq!(paths(&fs), ["in use"]);
    std::assert_matches!(fs.undelete().purge(in_use, retained(&fs)[0].attr.generation), Err(UndeleteError::InUse));
    fs.close(writer);
    close(&fs, file);
    assert_clean(&fs, &disk);
}

#[test]
fn a_volume_without_a_free_block_can_delete_an_image_and_then_create_directories() {
    let (disk, fs) = retaining();
    let ino = make(&fs, "all.raw");
    allocate(&fs, ino, free_bytes(&fs) - 2 * MIB).expect("fallocate");
    let create = |n: u32| fs.run(|tx| op::mkdir(tx, tx.sb.root_ino, n.to_string().as_bytes(), 0o755, &Cred::default()));
    let created = (0..).take_while(|n| create(*n).is_ok()).count() as u32;
    unlink(&fs, root(&fs), "all.raw");
    assert_eq!(retained(&fs).len(), 1);
    (created..created + 10).for_each(|n| assert!(create(n).is_ok()));
    assert!(retained(&fs).is_empty());
    assert_clean(&fs, &disk);
}

#[test]
fn blocks_that_only_retained_clones_share_count_as_free_and_come_back() {
    let (disk, fs) = retaining();
    let source = make(&fs, "source.raw");
    allocate(&fs, source, 40 * MIB).expect("fallocate");
    fs.snapshots().clone_image(source, make(&fs, "clone.raw")).expect("clone");
    let retained_mib = || fs.volume.retention().count_retained_blocks().expect("count") * BLOCK_U64 / MIB;
    unlink(&fs, root(&fs), "source.raw");
    assert_eq!(retained_mib(), 0);
    unlink(&fs, root(&fs), "clone.raw");
    assert_eq!(retained_mib(), 40);
    allocate(&fs, make(&fs, "large"), free_bytes(&fs) + 30 * MIB).expect("fallocate");
    assert_eq!(retained_mib(), 0);
    assert_clean(&fs, &disk);
}

/// The blocks of the source come back only through a hand-over to the very image that is waiting for them.
#[test]
fn copy_on_write_gets_the_space_of_a_deleted_source() {
    let (disk, fs) = retaining();
    let source = make(&fs, "source.raw");
    let data = vec![7; MIB as usize];
    let overwrite = |ino| {
        let file = open(&fs, ino, libc::O_RDWR | libc::O_DIRECT);
        (0..20).for_each(|n| assert_eq!(write(&fs, &file, n * MIB, &data).expect("write"), 1 << 20));
        close(&fs, file);
    };
    overwrite(source);
    let clone = make(&fs, "clone.raw");
    fs.snapshots().clone_image(source, clone).expect("clone");
    allocate(&fs, make(&fs, "filler"), free_bytes(&fs) - 2 * MIB).expect("fallocate");
    unlink(&fs, root(&fs), "source.raw");
    overwrite(clone);
    assert!(retained(&fs).is_empty());
    assert_clean(&fs, &disk);
}

#[test]
fn writing_zeroes_gets_the_space_of_a_deleted_copy() {
    let (_, fs) = retaining();
    let image = Image::full(&fs, "image", 16);
    fs.snapshots().clone_image(image.ino(), make(&fs, "copy")).expect("clone");
    (0..8).for_each(|n| _ = write(&fs, &image.file, n * MIB, &vec![7; MIB as usize]).expect("write"));
    allocate(&fs, make(&fs, "filler"), free_bytes(&fs) - 2 * MIB).expect("fallocate");
    unlink(&fs, root(&fs), "copy");
    let other = open(&fs, make(&fs, "other"), libc::O_RDWR);
    fs.fallocate_wait(&other, libc::FALLOC_FL_ZERO_RANGE, 0, 5 * MIB).expect("write zeroes");
}

#[test]
fn a_request_gets_the_space_of_clones_that_were_made_at_different_times() {
    for sources in [["image", "image", "image"], ["image", "image", "a"]] {
        let (disk, fs) = retaining();
        close(&fs, Image::full(&fs, "image", 16).file);
        for (source, name) in sources.into_iter().zip(["a", "b", "c"]) {
            let source = lookup(&fs, source).expect("exists").ino;
            scatter(&fs, source, 2, 9);
            fs.snapshots().clone_image(source, make(&fs, name)).expect("clone");
        }
        allocate(&fs, make(&fs, "filler"), free_bytes(&fs) - 2 * MIB).expect("fallocate");
        ["image", "b", "c"].into_iter().for_each(|name| unlink(&fs, root(&fs), name));
        let new = make(&fs, "new");
        std::assert_matches!(allocate(&fs, new, 12 * MIB), Err(FsError::NoSpace));
        assert_eq!(paths(&fs).len(), 3, "a live clone still needs the blocks");
        unlink(&fs, root(&fs), "a");
        std::assert_matches!(allocate(&fs, new, 24 * MIB), Err(FsError::NoSpace));
        assert_eq!(fs.volume.retention().retained_blocks() * BLOCK_U64 / MIB, 16);
        allocate(&fs, new, 12 * MIB).expect("fallocate");
        assert_clean(&fs, &disk);
    }
}

#[test]
fn a_sparse_copy_that_cannot_fit_costs_no_retained_image() {
    let (_, fs) = retaining();
    let image = Image::full(&fs, "image", 26);
    [0, 2 * MIB].into_iter().for_each(|offset| fs.fallocate_wait(&image.file, 3, offset, MIB).expect("punch"));
    delete_allocated(&fs, root(&fs), "deleted", 16 * MIB);
    allocate(&fs, make(&fs, "filler"), free_bytes(&fs) - 2 * MIB).expect("fallocate");
    let copy = open(&fs, make(&fs, "copy"), libc::O_RDWR);
    std::assert_matches!(fs.copy_range((&image.file, MIB), (&copy, MIB), MIB, false), Err(FsError::NoSpace));
    assert_eq!(paths(&fs), ["deleted"]);
}

#[test]
fn a_copy_that_cannot_fit_costs_no_retained_image() {
    let (_, fs) = retaining();
    let image = Image::full(&fs, "image", 24);
    delete_allocated(&fs, root(&fs), "deleted", 16 * MIB);
    allocate(&fs, make(&fs, "filler"), free_bytes(&fs) - 2 * MIB).expect("fallocate");
    let copy = open(&fs, make(&fs, "copy"), libc::O_RDWR);
    std::assert_matches!(fs.copy_range((&image.file, 0), (&copy, 0), 24 * MIB, false), Err(FsError::NoSpace));
    assert_eq!(paths(&fs), ["deleted"]);
}

#[test]
fn defragmentation_costs_no_retained_image() {
    let (_, fs) = retaining();
    let image = Image::fragmented(&fs, 2, 4);
    image.delete("first");
    let tenant = mkdir(&fs, root(&fs), "tenant", 0o755, 0);
    let set_limit =
        |mib: u64| fs.change_quota(tenant, format!("limit {} none", mib * MIB / BLOCK_U64).as_bytes(), &|| true).expect("limit");
    set_limit(40);
    fs.run(|tx| op::rename(tx, tx.sb.root_ino, b"image", tenant, b"image", 0)).expect("rename");
    delete_allocated(&fs, tenant, "deleted", 20 * MIB);
    set_limit(21);
    std::assert_matches!(fs.defragmenter().defragment_in_place(image.ino(), 0), Err(FsError::NoSpace));
    assert_eq!(paths(&fs), ["tenant/deleted"]);
    assert!(image.is_intact());
}

#[test]
fn a_quota_takes_back_its_own_images_whichever_host_has_deleted_them() {
    let all = hosts(2, |_| None);
    all.iter().for_each(|host| host.fs.volume.retention().configure(DAY, "kvm"));
    let deleter = &all[0].fs;
    let writer = &all[1].fs;
    delete_allocated(deleter, root(deleter), "outside", 20 * MIB);
    let tenant = mkdir(deleter, root(deleter), "tenant", 0o755, 0);
    deleter.change_quota(tenant, format!("limit {} 5", 70 * MIB / BLOCK_U64).as_bytes(), &|| true).expect("limit");
    for name in ["a", "b", "c"] {
        delete_allocated(deleter, tenant, name, 20 * MIB);
    }
    writer.volume.retention().refresh().expect("refresh");
    assert_eq!(writer.free_below(tenant).expect("statfs") * BLOCK_U64, 70 * MIB);
    let new = create_in(writer, tenant, "new");
    std::assert_matches!(allocate(writer, new, 100 * MIB), Err(FsError::NoSpace));
    assert_eq!(paths(writer).len(), 4, "a request that cannot succeed has cost an image");
    allocate(writer, new, 25 * MIB).expect("fallocate");
    assert_eq!(paths(writer), ["outside", "tenant/b", "tenant/c"]);
    create_in(writer, tenant, "fifth file");
    create_in(writer, tenant, "sixth file");
    assert_eq!(paths(deleter), ["outside", "tenant/c"]);
}

#[test]
fn a_refused_request_costs_no_linked_clone() {
    let (_, fs) = retaining();
    let tenant = mkdir(&fs, root(&fs), "tenant", 0o755, 0);
    fs.change_quota(tenant, format!("limit {} none", 40 * MIB / BLOCK_U64).as_bytes(), &|| true).expect("limit");
    let template = create_in(&fs, tenant, "template");
    allocate(&fs, template, 30 * MIB).expect("fallocate");
    for name in ["a", "b", "c"] {
        let clone = create_in(&fs, tenant, name);
        fs.snapshots().clone_image(template, clone).expect("clone");
        allocate(&fs, clone, MIB).expect("fallocate");
        unlink(&fs, tenant, name);
    }
    let outside = make(&fs, "outside");
    allocate(&fs, outside, 20 * MIB).expect("fallocate");
    let expect_refusal = |request: &str, result: Result<(), FsError>| {
        assert!(matches!(result, Err(FsError::NoSpace)), "{request}: {result:?}");
        assert_eq!(paths(&fs).len(), 3, "{request} has cost an image");
    };
    expect_refusal("fallocate", allocate(&fs, make(&fs, "huge"), free_bytes(&fs) + 20 * MIB));
    expect_refusal("fallocate in the quota", allocate(&fs, create_in(&fs, tenant, "large"), 20 * MIB));
    expect_refusal("a small fallocate in the quota", allocate(&fs, create_in(&fs, tenant, "small"), 12 * MIB));
    expect_refusal("rename", fs.run(|tx| op::rename(tx, tx.sb.root_ino, b"outside", tenant, b"moved", 0)));
    expect_refusal("snapshot", fs.snapshots().create(&[(outside, create_in(&fs, tenant, "snapshot"))]));
}

/// Each of these copies would cost a hand-over, for which the write would have to wait.
#[test]
fn a_write_spares_older_images_that_share_all_their_blocks() {
    let (disk, fs) = retaining();
    for name in ["a", "b"] {
        let source = make(&fs, &format!("source of {name}"));
        scatter(&fs, source, 2, 1);
        fs.snapshots().clone_image(source, make(&fs, name)).expect("clone");
        unlink(&fs, root(&fs), name);
    }
    delete_allocated(&fs, root(&fs), "large", free_bytes(&fs) - 2 * MIB);
    let writer = open(&fs, make(&fs, "written"), libc::O_RDWR | libc::O_DIRECT);
    let data = vec![7; MIB as usize];
    (0..5).for_each(|n| assert_eq!(write(&fs, &writer, n * MIB, &data).expect("write"), 1 << 20));
    close(&fs, writer);
    assert_eq!(paths(&fs), ["a", "b"]);
    assert_clean(&fs, &disk);
}

/// The write could be waiting for another host that frees a retained image, and has to read the orphan directory for that.
#[test]
fn a_change_that_waits_for_a_write_does_not_keep_the_orphan_directory() {
    let all = hosts(2, |_| None);
    let fs = &all[0].fs;
    fs.volume.retention().configure(DAY, "kvm");
    let image = [fs.inodes.get_or_insert(make(fs, "image"), &fs.volume.locks)];
    let orphans = lock_names::inode(fs.volume.sb().orphan_dir(0));
    std::thread::scope(|scope| {
        let _write = fs.io.lock_shared(&image[0]);
        scope.spawn(|| fs.io.with_all_ex(&image, &Needs::from([(orphans, Mode::Ex)]), |_| Ok(Some(()))).expect("change"));
        let is_released = |_| {
            std::thread::sleep(Duration::from_millis(10));
            image[0].io_lock.is_wanted() && all[1].fs.volume.locks.try_want(&orphans, Mode::Ex).is_ok()
        };
        assert!((0..3000).any(is_released));
    });
}

#[test]
fn buffered_appends_count_toward_the_size_of_a_deleted_image() {
    let (_, fs) = retaining();
    let ino = make(&fs, "fresh.raw");
    let file = open(&fs, ino, libc::O_WRONLY);
    fs.ftruncate(&file, MIN_IMAGE_BYTES - 3 * BLOCK_U64).expect("truncate");
    for blocks_left in [3, 2, 1] {
        write(&fs, &file, MIN_IMAGE_BYTES - blocks_left * BLOCK_U64, &[7; 4096]).expect("append");
    }
    unlink(&fs, root(&fs), "fresh.raw");
    close(&fs, file);
    assert_eq!(retained(&fs).iter().map(|image| image.attr.size).collect::<Vec<_>>(), [MIN_IMAGE_BYTES]);
}

/// At every point, the old content is either still under its name or retained, until it is purged.
#[test]
fn no_power_failure_loses_an_image() {
    let (base, recording, fs) = recorded(false);
    fs.volume.retention().configure(DAY, "kvm1");
    let names = ["deleted", "replaced", "truncated"];
    for (fill, name) in (1..).zip(names) {
        scatter(&fs, make(&fs, name), TREE_EXTENTS, fill);
    }
    allocate(&fs, make(&fs, "purged"), MIN_IMAGE_BYTES).expect("fallocate");
    make(&fs, "new");
    fs.sync_all().expect("sync");
    let first = recording.events();
    let steps: [&dyn Fn(); 6] = [
        &|| unlink(&fs, root(&fs), "deleted"),
        &|| fs.run(|tx| op::rename(tx, tx.sb.root_ino, b"new", tx.sb.root_ino, b"replaced", 0)).expect("rename"),
        &|| truncate(&fs, lookup(&fs, "truncated").expect("exists").ino),
        &|| restore(&fs, &retained(&fs)[0], None).expect("restore"),
        &|| unlink(&fs, root(&fs), "purged"),
        &|| retained(&fs).last().map(|image| fs.undelete().purge(image.attr.ino, image.attr.generation)).expect("retained").expect("purge"),
    ];
    for step in steps {
        step();
        fs.sync_all().expect("sync");
    }
    assert_eq!(paths(&fs), ["replaced", "truncated"]);
    let log = recording.log();
    fs.shutdown().expect("shutdown");
    after_each_power_cut(&base, &log, first, |cut, then| {
        let images = retained(then);
        for (fill, name) in (1..).zip(names) {
            let named = lookup(then, name).filter(|attr| attr.size > 0);
            let kept = images.iter().filter(|image| path_of(image) == name).map(|image| image.attr);
            let [attr] = named.into_iter().chain(kept).collect::<Vec<_>>()[..] else { panic!("cut {cut}: {name} does not exist once") };
            assert!(has_content(then, attr.ino, TREE_EXTENTS, fill), "cut {cut}: {name}");
        }
    });
}

#[test]
fn a_repair_keeps_retained_images_and_rescues_an_unlisted_one() {
    let (disk, fs) = retaining();
    let [kept, unlisted, named] = ["kept", "unlisted", "named"].map(|name| make(&fs, name));
    [kept, unlisted, named].into_iter().for_each(|ino| scatter(&fs, ino, 2, 1));
    unlink(&fs, root(&fs), "kept");
    unlink(&fs, root(&fs), "unlisted");
    fs.run(|tx| dir::remove(tx, tx.sb.orphan_dir(0), &retained_entry_name(unlisted))).expect("remove");
    fs.run(|tx| inode::update(tx, named, |i| i.flags |= FLAG_RETAINED)).expect("update");
    let codes: Vec<String> = findings(&fs, &disk).iter().map(|finding| finding[..3].to_owned()).collect();
    assert_eq!(codes, ["P01", "U07"]);
    fs.shutdown().expect("shutdown");
    fs.volume.journal.close().expect("close");
    let outcome = repair::run(&*disk, &RepairOptions { is_clustered: false, level: Level::All, now_ns: 1, progress: None }, &mut |_| ())
        .expect("repair");
    assert!(outcome.refused.is_none() && outcome.after.is_clean(), "{outcome:?}");
    let (_, fs) = replayed(disk);
    assert_eq!(paths(&fs), ["kept"]);
    assert_eq!(lookup(&fs, &format!("lost+found/#{unlisted}")).map(|attr| attr.ino), Some(unlisted));
    assert!([kept, unlisted, named].into_iter().all(|ino| has_content(&fs, ino, 2, 1)));
}

/// Creates an image, and opens and locks it as QEMU does. Returns the inode and the number of the handle.
fn start_vm(fs: &Arc<Fs>, name: &str) -> (Ino, u64) {
    let ino = make(fs, name);
    scatter(fs, ino, TREE_EXTENTS, 1);
    lookup(fs, name).expect("exists");
    let file = open(fs, ino, libc::O_RDWR | libc::O_DIRECT);
    open_disks::note_lock(&file, 100, 100, 1);
    (ino, fs.files.insert(file))
}

#[test]
fn an_open_disk_returns_whole_or_not_at_all_while_another_host_closes_it() {
    let all = hosts(2, |_| None);
    let runner = &all[0].fs;
    let rescuer = &all[1].fs;
    for round in 0..20 {
        let name = format!("{round}.raw");
        let (ino, handle) = start_vm(runner, &name);
        unlink(rescuer, root(rescuer), &name);
        let disk = OpenDisks::default().deleted_now(runner).pop().expect("noticed");
        let rescue = || rescuer.undelete().restore_open(&disk, None);
        let stop_vm = || {
            close(runner, runner.files.remove(handle).expect("open"));
            reaper::reap(&runner.volume, ino).expect("reap");
        };
        let outcome = match round {
            0 => rescue().inspect(|()| stop_vm()),
            1 => {
                stop_vm();
                rescue()
            }
            _ => std::thread::scope(|scope| {
                scope.spawn(stop_vm);
                std::thread::sleep(Duration::from_micros(round * round * 20));
                rescue()
            }),
        };
        sweep(rescuer);
        match outcome {
            Ok(()) => assert!(round != 1 && has_content(runner, lookup(runner, &name).expect("named").ino, TREE_EXTENTS, 1)),
            Err(error) => assert!(round != 0 && matches!(error, UndeleteError::NotRetained) && lookup(runner, &name).is_none(), "{error}"),
        }
    }
}

#[test]
fn a_power_failure_leaves_a_rescued_disk_named_or_freed() {
    let (base, recording, fs) = recorded(false);
    let (_, handle) = start_vm(&fs, "web.raw");
    unlink(&fs, root(&fs), "web.raw");
    fs.sync_all().expect("sync");
    let first = recording.events();
    fs.undelete().restore_open(&OpenDisks::default().deleted_now(&fs)[0], None).expect("restore");
    let acknowledged = recording.events();
    close(&fs, fs.files.remove(handle).expect("open"));
    fs.sync_all().expect("sync");
    let log = recording.log();
    fs.shutdown().expect("shutdown");
    after_each_power_cut(&base, &log, first, |cut, then| {
        assert!(lookup(then, "web.raw").map_or(cut < acknowledged, |attr| has_content(then, attr.ino, TREE_EXTENTS, 1)), "cut {cut}");
    });
}
