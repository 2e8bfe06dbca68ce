//! Defragmentation shrinks the extent tree.

use crate::file::tests::image_for_tests::{Image, defragment, watched_mount};
use crate::file::tests::versions_tests::assert_no_errors;
use crate::metadata::inode;
use crate::mount::Fs;
use crate::testkit::kit_watched;
use crate::volume::refresh_hints;
use luna_dlm::PosixClient;
use std::sync::Arc;

#[test]
fn a_tree_shrinks_once_the_image_owns_its_blocks() {
    let (kit, _, fs) = watched_mount();
    let image = Image::fragmented(&fs, 8, 4);
    image.delete("first");
    image.snapshot("second");
    fs.volume.reclaim_all().expect("reclaim");
    let fields = || fs.run(|tx| inode::get(tx, image.ino())).expect("inode");
    assert_eq!(defragment(&fs, image.ino()), 2 << 20);
    assert!(fields().depth == 1 && fields().count > 5, "blocks that have moved home must stay apart from inherited ones");
    assert_no_errors(&fs, &kit.disk, 0, 0);
    image.delete("second");
    assert_eq!(defragment(&fs, image.ino()), 0);
    assert!(fields().depth == 0 && fields().count <= 8, "{:?}", fields());
    assert!(image.is_intact());
    assert_no_errors(&fs, &kit.disk, 0, 0);
}

/// The tree of this image has an extent for each block that has moved home, all of which the snapshot "third" owns.
fn image_with_history(fs: &Arc<Fs>) -> Image {
    let image = Image::fragmented(fs, 8, 4);
    image.delete("first");
    let fields = fs.run(|tx| inode::get(tx, image.ino())).expect("inode");
    assert!(fields.origin == 0 && fields.dropped_first == 0, "the snapshot is not freed: {fields:?}");
    image.snapshot("second");
    fs.volume.reclaim_all().expect("reclaim");
    defragment(fs, image.ino());
    image.snapshot("third");
    defragment(fs, image.ino());
    assert!(image.fragmentation().stored_extents > 1000, "blocks of two snapshots must stay apart: {:?}", image.fragmentation());
    image.delete("second");
    image
}

#[test]
fn extents_of_one_snapshot_are_merged_and_later_freed_exactly() {
    let (kit, _, fs) = watched_mount();
    let mut image = image_with_history(&fs);
    assert_eq!(defragment(&fs, image.ino()), 0);
    assert!(image.fragmentation().stored_extents <= 8);
    let mut rng = fastrand::Rng::with_seed(1);
    image.scatter(&mut rng, 300);
    image.snapshot("fourth");
    image.scatter(&mut rng, 300);
    for name in ["third", "fourth"] {
        assert_no_errors(&fs, &kit.disk, 0, 0);
        image.delete(name);
    }
    assert!(image.is_intact());
    assert_no_errors(&fs, &kit.disk, 0, 0);
}

#[test]
fn daily_passes_keep_the_tree_of_an_image_with_snapshots_small() {
    let (kit, _) = kit_watched(1 << 30, 2);
    refresh_hints(&kit.vol);
    let fs = Fs::new(Arc::clone(&kit.vol), PosixClient::local(), Arc::new(|_| ()));
    let mut image = Image::full(&fs, "image", 16);
    let mut rng = fastrand::Rng::with_seed(1);
    for day in 0..90 {
        image.snapshot(&day.to_string());
        if day >= 7 {
            image.delete(&(day - 7).to_string());
        }
        image.scatter(&mut rng, 82);
        fs.defragmenter().defragment_within_budget(image.ino(), 82 << 12).expect("pass");
    }
    let found = image.fragmentation();
    assert!(found.stored_extents < 2 * found.extents, "{found:?}");
    assert!(image.is_intact());
    assert_no_errors(&fs, &kit.disk, 0, 0);
}
