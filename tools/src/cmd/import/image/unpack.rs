//! Joins chunks and decompresses gzip, into a temporary file on the volume. qemu-img needs random access to an image, so it can do neither.
//!
//! Invariant: the temporary file is sparse, and stops growing before it fills the volume.

use super::{
    super::{part, target::require_reserve},
    content,
    inspect::recognize,
    member::{Member, has_extension, without_gz},
};
use crate::cmd::bar_style;
use anyhow::{Context, Result, ensure};
use flate2::read::MultiGzDecoder;
use indicatif::ProgressBar;
use std::{
    fs::File,
    io::{Read, Take},
    os::unix::fs::FileExt,
    path::Path,
};

const BUFFER_BYTES: usize = 4 << 20;
/// Zeros are skipped in units of this size.
const HOLE_BYTES: usize = 64 << 10;
static ZEROS: [u8; HOLE_BYTES] = [0; HOLE_BYTES];

/// Reads the chunks of a file one after the other, with only one of them open at a time.
pub(super) struct Joined<'a> {
    rest: std::slice::Iter<'a, Member>,
    current: Option<Take<File>>,
}

impl<'a> Joined<'a> {
    pub(super) fn new(chunks: &'a [Member]) -> Self {
        Self { rest: chunks.iter(), current: None }
    }
}

impl Read for Joined<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        loop {
            if let Some(current) = self.current.as_mut().filter(|current| current.limit() > 0) {
                return match current.read(buffer)? {
                    0 if !buffer.is_empty() => Err(std::io::ErrorKind::UnexpectedEof.into()),
                    len => Ok(len),
                };
            }
            let Some(next) = self.rest.next() else { return Ok(0) };
            self.current = Some(next.open()?);
        }
    }
}

/// Writes `data` at `offset`, and leaves out the ranges that are all zeros.
pub(super) fn write_sparse(file: &File, data: &[u8], offset: u64) -> std::io::Result<()> {
    for (index, block) in data.chunks(HOLE_BYTES).enumerate().filter(|(_, block)| **block != ZEROS[..block.len()]) {
        file.write_all_at(block, offset + (index * HOLE_BYTES) as u64)?;
    }
    Ok(())
}

/// Returns the file `name`, which is stored in `chunks`, as one uncompressed member. Any temporary file is created next to `target`.
///
/// The content decides whether the file is compressed, because browsers decompress a download without renaming it.
pub(super) fn unpacked(name: &Path, chunks: &[Member], is_declared_gzip: bool, target: &Path) -> Result<Member> {
    let first = chunks.first().context("a file has no chunks")?;
    let shown = if first.name == name { first.shown.clone() } else { first.shown.replacen(".000000000", "", 1) };
    let stored_bytes: u64 = chunks.iter().map(|chunk| chunk.len).sum();
    let mut head = Vec::new();
    Joined::new(chunks).take(512).read_to_end(&mut head).with_context(|| format!("cannot read {shown}"))?;
    let is_gzip = content::is_gzip(&head);
    let is_announced = is_declared_gzip || has_extension(name, "gz");
    let has_header = recognize(&head).is_some() || content::is_tar(&head);
    ensure!(is_gzip || !is_announced || has_header, "{shown} should be compressed with gzip, but is not; copy it again");
    let may_be_raw = content::name_implies_raw(&name.to_string_lossy().to_lowercase()) && stored_bytes.is_multiple_of(512);
    ensure!(
        !is_gzip || is_announced || !may_be_raw,
        "{shown} is named like a raw image, but begins like a gzip file. If 'gzip -t' accepts it, add .gz to its name; if a guest wrote this \
         header, use --format raw"
    );
    let name = without_gz(name);
    if !is_gzip && chunks.len() == 1 {
        return Ok(Member { name, ..first.clone() });
    }
    let bar = ProgressBar::new(stored_bytes).with_style(bar_style("Unpacking"));
    let stored = bar.wrap_read(Joined::new(chunks));
    let mut input: Box<dyn Read> = if is_gzip { Box::new(MultiGzDecoder::new(stored)) } else { Box::new(stored) };
    let part = part::create(target)?;
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    let mut offset = 0;
    loop {
        buffer.clear();
        let read = input.by_ref().take(BUFFER_BYTES as u64).read_to_end(&mut buffer);
        if read.map_err(|error| anyhow::anyhow!("{shown} is damaged or incomplete ({error}); copy it again"))? == 0 {
            break;
        }
        require_reserve(target, BUFFER_BYTES as u64)
            .and_then(|()| Ok(write_sparse(&part.file, &buffer, offset)?))
            .with_context(|| format!("cannot unpack {shown}"))?;
        offset += buffer.len() as u64;
    }
    bar.finish_and_clear();
    part.file.set_len(offset)?;
    Member::temporary(&name, shown, part)
}
