//! Defragmentation shrinks the extent tree.

use super::image_for_tests::{Image, defragment, watched_mount};
use super::versions_tests::assert_no_errors;
use crate::metadata::inode;

#[test]
fn a_tree_shrinks_once_the_image_owns_its_blocks() {
    let (kit, _, fs) = watched_mount();
    let image = Image::fragmented(&fs, 8, 4);
    image.delete("first");
    image.snapshot("second");
    fs.volume.checkpoint().expect("checkpoint");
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
