//! What an incremental or differential export builds on, and which ranges it therefore needs.

use super::chain;
use super::header::Backing;
use super::ranges::{classified, union};
use super::reader::Reader;
use super::source::{Ranges, Snapshot};
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::snapshots::content_filter::BaseContent;
use luna_client::snapshots::names::dir_of;
use std::path::Path;

/// The earlier backup that a new one builds on.
#[derive(Clone, Copy, Debug)]
pub struct Increment<'a> {
    /// An older snapshot of the same image, or of a relative.
    pub since: &'a Path,
    /// The backing file of the new export.
    pub backing: &'a Path,
    /// How the two are related.
    pub relation: Relation<'a>,
}

/// How the backing file of an [`Increment`] is related to its snapshot.
#[derive(Clone, Copy, Debug)]
pub enum Relation<'a> {
    /// It is the export of that snapshot.
    Export,
    /// It is the export of another snapshot with the same content. The caller vouches for that.
    SameContent,
    /// It is further down in the chain of this file, which is the export of that snapshot. The new export is a differential one. The caller
    /// has verified the files in between, whose tables say what has changed.
    Below(&'a Path),
}

pub(super) struct Base<'a> {
    snapshot: Snapshot<'a>,
    pub backing: Backing,
    /// The number of files in the chain of the backing file.
    pub chain_files: usize,
    /// The chain whose upper files a differential export takes the place of.
    replaced: Option<Reader>,
}

impl<'a> Base<'a> {
    /// `file` is the new export.
    pub(super) fn open(Increment { since, backing, relation }: Increment<'a>, file: &Path) -> Result<Self> {
        let snapshot = Snapshot::as_base(since)?;
        let identity = match relation {
            Relation::Export => snapshot.identity,
            Relation::SameContent | Relation::Below(_) => chain::snapshot_of(backing)?,
        };
        let chain_files = chain::verify(backing, &identity, since)?;
        let mut replaced = None;
        match relation {
            Relation::Export => {}
            Relation::SameContent => ensure!(identity.size == snapshot.identity.size, "{} has another size", escaped(backing)),
            Relation::Below(top) => {
                chain::verify(top, &snapshot.identity, since)?;
                let reader = Reader::open(top)?;
                let lower = reader.paths().rev().nth(chain_files - 1).context("the chain is too short")?;
                ensure!(lower.canonicalize()? == backing.canonicalize()?, "{} is not below {}", escaped(backing), escaped(top));
                replaced = Some(reader);
            }
        }
        Ok(Self {
            snapshot,
            backing: Backing { name: chain::backing_name(dir_of(file), backing)?, snapshot: identity },
            chain_files,
            replaced,
        })
    }

    /// The content of the backing file, if a snapshot has it.
    pub(super) fn content(&self) -> Option<BaseContent<'_>> {
        self.replaced.is_none().then_some(BaseContent { file: &self.snapshot.file, size: self.snapshot.identity.size })
    }

    /// The ranges in which `new` may differ from the backing file.
    pub(super) fn ranges<'s>(&'s self, new: &'s Snapshot<'_>) -> Result<Ranges<'s>> {
        let changes = new.ranges(Some(&self.snapshot))?;
        let Some(replaced) = &self.replaced else { return Ok(changes) };
        // What a smaller file has cut off is in no table.
        let size = new.identity.size;
        ensure!(replaced.sizes().rev().skip(self.chain_files - 1).chain([size]).is_sorted(), "the image has shrunk since its full backup");
        let mut lists = Vec::from_iter(replaced.mapped_ranges(size).rev().skip(self.chain_files));
        lists.push(changes);
        Ok(classified(union(lists), new.ranges(None)?))
    }
}
