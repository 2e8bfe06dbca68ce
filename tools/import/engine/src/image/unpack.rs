//! Joins chunks and decompresses gzip, into a temporary file on the volume. qemu-img needs random access to an image, so it can do neither.
//!
//! Invariant: the temporary file is sparse, and stops growing before it fills the volume.

use super::{
    super::{part, target::require_reserve},
    content,
    gzip::{Decoder, Trailer},
    inspect::recognize,
    member::{Member, has_extension, without_gz},
};
use anyhow::{Context, Result, bail, ensure};

use luna_client::progress::{Progress, warn};
use std::{
    fs::File,
    io::{BufReader, Read, Take},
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
    if is_announced && !is_gzip && !has_header {
        if let Some(what) = content::other_than_image(&head) {
            bail!("{shown} is not a gzip file: {what}");
        }
        // Some browsers unpack a download and keep its name.
        ensure!(
            is_declared_gzip || !content::has_boot_signature(&head),
            "{shown} is a raw image that is already unpacked; remove .gz from its name"
        );
        bail!("{shown} should be compressed with gzip, but is not; copy it again");
    }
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
    let bar = Progress::begin("Unpacking", stored_bytes);
    let stored = bar.wrap_read(Joined::new(chunks));
    let part = part::create(target)?;
    if is_gzip {
        let mut decoder = Decoder::new(BufReader::with_capacity(HOLE_BYTES, stored));
        copy_sparse(&mut decoder, &part.file, &shown, target)?;
        match decoder.finish().with_context(|| format!("cannot read {shown}"))? {
            Trailer::Empty => {}
            Trailer::Signature(bytes) => {
                warn(format!("{shown} has {bytes} bytes of trailing data after its gzip stream, such as a signature; they are ignored"))
            }
            Trailer::Doubtful => bail!(
                "{shown} has trailing data after its gzip stream, which may be a part of the image; if the file matches its published \
                 checksum, unpack it with gunzip, and import the result"
            ),
        }
    } else {
        copy_sparse(stored, &part.file, &shown, target)?;
    }
    Member::temporary(&name, shown, part)
}

fn copy_sparse(mut input: impl Read, file: &File, shown: &str, target: &Path) -> Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    let mut offset = 0;
    loop {
        buffer.clear();
        match input.by_ref().take(BUFFER_BYTES as u64).read_to_end(&mut buffer) {
            Ok(0) => return Ok(file.set_len(offset)?),
            Ok(_) => {}
            Err(error) if error.raw_os_error().is_some() => return Err(error).with_context(|| format!("cannot read {shown}")),
            Err(error) => bail!("{shown} is damaged or incomplete ({error}); copy it again"),
        }
        require_reserve(target, BUFFER_BYTES as u64)
            .and_then(|()| Ok(write_sparse(file, &buffer, offset)?))
            .with_context(|| format!("cannot unpack {shown}"))?;
        offset += buffer.len() as u64;
    }
}
