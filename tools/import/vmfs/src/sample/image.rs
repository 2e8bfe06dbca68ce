//! A sparse LUN in memory. A clone shares its pages until one of them is written.

use crate::Lun;
use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt, path::Path, sync::Arc};

const PAGE: usize = 4096;
const ZEROES: [u8; PAGE] = [0; PAGE];

/// A LUN.
#[derive(Clone, Debug)]
pub struct Image {
    /// For errors.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    pages: BTreeMap<u64, Arc<[u8; PAGE]>>,
}

/// The parts of a request that lie in one page each: start of the page, offset in it, offset in the request, and length.
fn parts(at: u64, len: usize) -> impl Iterator<Item = (u64, usize, usize, usize)> {
    (at - at % PAGE as u64..at + len as u64).step_by(PAGE).map(move |page| {
        let from = at.max(page);
        let to = (at + len as u64).min(page + PAGE as u64);
        (page, (from - page) as usize, (from - at) as usize, (to - from) as usize)
    })
}

impl Image {
    /// All zeroes.
    pub fn new(name: &str, bytes: u64) -> Self {
        Self { name: name.into(), bytes, pages: BTreeMap::new() }
    }

    /// Panics past the end.
    pub fn read(&self, buffer: &mut [u8], at: u64) {
        assert!(at + buffer.len() as u64 <= self.bytes, "a read past the end of {}", self.name);
        for (page, inside, done, len) in parts(at, buffer.len()) {
            buffer[done..done + len].copy_from_slice(&self.pages.get(&page).map_or(&ZEROES, |page| page)[inside..inside + len]);
        }
    }

    /// Panics past the end.
    pub fn write(&mut self, at: u64, bytes: &[u8]) {
        assert!(at + bytes.len() as u64 <= self.bytes, "a write past the end of {}", self.name);
        for (page, inside, done, len) in parts(at, bytes.len()) {
            let part = &bytes[done..done + len];
            if part != &ZEROES[..len] || self.pages.contains_key(&page) {
                Arc::make_mut(self.pages.entry(page).or_insert_with(|| Arc::new(ZEROES)))[inside..inside + len].copy_from_slice(part);
            }
        }
    }

    /// Writes it to a new sparse file.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        let file = File::create(path)?;
        self.pages.iter().try_for_each(|(at, page)| file.write_all_at(&page[..], *at))?;
        file.set_len(self.bytes)
    }

    /// The writes that turn `before`, an earlier clone, into this: offset and bytes.
    pub fn changes_since(&self, before: &Self) -> Vec<(u64, Vec<u8>)> {
        let change = |(at, new): (&u64, &Arc<[u8; PAGE]>)| {
            let old = before.pages.get(at).map_or(&ZEROES, |page| page);
            if std::ptr::eq(old, &**new) {
                return None;
            }
            let differs = |n: &usize| old[*n] != new[*n];
            let first = (0..PAGE).find(differs)?;
            let last = (0..PAGE).rfind(differs)?;
            Some((at + first as u64, new[first..=last].to_vec()))
        };
        self.pages.iter().filter_map(change).collect()
    }
}

impl Lun for Image {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        self.read(buffer, at);
        Ok(())
    }
}
