//! Tests of the reader, on datastores that `sample` makes.
#![allow(clippy::unwrap_used)]

mod damaged;
mod flipped;
mod intact;

use crate::sample::Image;
use crate::{Datastore, Extent, File, Result};

const MIB: u64 = 1 << 20;

/// `None`: a name is missing.
fn find(store: &Datastore<'_, Image>, path: &str) -> Result<Option<File>> {
    let mut file = store.root()?;
    for name in path.split('/') {
        let Some(entry) = store.entries(&file)?.into_iter().find(|entry| entry.name == name) else { return Ok(None) };
        file = store.file(&entry)?;
    }
    Ok(Some(file))
}

fn file(store: &Datastore<'_, Image>, path: &str) -> File {
    find(store, path).unwrap().unwrap()
}

fn open(luns: &[Image]) -> Datastore<'_, Image> {
    Datastore::open_all(luns).unwrap().remove(0)
}

fn extents(luns: &[Image], path: &str) -> Vec<Extent> {
    let store = open(luns);
    store.extents(&file(&store, path)).unwrap()
}
