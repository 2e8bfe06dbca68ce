//! Finds the elements of a libvirt domain, and the paths that they name.

use crate::host::Host;
use crate::pools::pool_directory;
use roxmltree::Node;
use std::path::{Path, PathBuf};

/// Luna's hook makes `/dev/luna/PATH` the block device of the image `/PATH`.
pub(crate) const DEVICE_LINKS: &str = "/dev/luna";

/// Only direct children are searched, because `<backingStore>` and `<mirror>` have `<source>` elements of their own.
pub(crate) fn child<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    node.children().find(|child| child.has_tag_name(name))
}

pub(crate) fn path_of(host: &Host, source: Node<'_, '_>) -> Option<PathBuf> {
    match source.attribute("file").or(source.attribute("dev")).map(Path::new) {
        Some(path) => Some(Path::new("/").join(path.trim_prefix(DEVICE_LINKS))),
        None => Some(pool_directory(host, source.attribute("pool")?).unwrap_or_default().join(source.attribute("volume")?)),
    }
}
