//! Writes a raw image to a temporary file, and gives it its name.
//!
//! `qemu-img` reads the formats and copies the data. The copy stops before it fills the volume, which would pause the VMs on it.

use super::{
    super::{
        origin, part,
        program::{reason, start, with_parent},
        target::{require_free_name_for, require_reserve, require_space},
    },
    inspect::{Image, implied_format, recognize},
    unpack::write_sparse,
};
use crate::event::{Event, Report};
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::progress::{Progress, warn};
use luna_client::rights::Rights;
use luna_client::size::human;
use luna_client::temporary::Unfinished;
use rustix::fs::{FallocateFlags, fallocate};
use serde_json::json;
use std::{
    fs::File,
    io::{BufRead, BufReader, Read},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const MERGE_BUFFER_BYTES: u64 = 4 << 20;

/// A raw image that does not have its name yet.
pub(super) struct NewImage {
    part: Unfinished,
    target: PathBuf,
    force: bool,
    bytes: u64,
    /// The time that writing it has taken so far.
    elapsed: Duration,
    /// Whether the source had a format that the import has removed.
    is_converted: bool,
    /// Those of the files that its content comes from.
    sources: Vec<Rights>,
}

impl NewImage {
    /// Starts an empty image. `source` is recorded in it.
    pub(super) fn create(target: &Path, source: &str, force: bool) -> Result<Self> {
        part::remove_old(target)?;
        // Another import may have created the target in the meantime.
        require_free_name_for(source, target, force)?;
        let part = part::create(target)?;
        origin::write_or_warn(&part.file, source);
        Ok(Self { part, target: target.into(), force, bytes: 0, elapsed: Duration::ZERO, is_converted: false, sources: Vec::new() })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn resize(&mut self, bytes: u64) -> Result<()> {
        self.bytes = bytes;
        self.part.file.set_len(bytes).with_context(|| format!("cannot create {} with {}", escaped(&self.target), human(bytes)))
    }

    /// Fills the empty image with the content of `image`, whose name is `name`.
    pub(super) fn fill(&mut self, name: &str, image: &Image) -> Result<()> {
        let started = Instant::now();
        self.is_converted = !image.is_raw();
        require_fitting_name(&self.target, image)?;
        self.sources.extend(image.rights()?);
        require_space(name, image.data_bytes, &self.target)?;
        self.resize(image.bytes)?;
        copy(image, &self.part, &self.target).with_context(|| format!("cannot import {name}"))?;
        self.elapsed += started.elapsed();
        // With 4 KiB blocks, the last write may have extended the file.
        self.resize(image.bytes)
    }

    /// Applies the changes in `delta`. qemu-img merges only images that name each other, so the delta is converted by itself first.
    pub(super) fn apply(&mut self, name: &str, delta: &Image) -> Result<()> {
        let started = Instant::now();
        let context = || format!("cannot merge {name} with its parent");
        self.sources.extend(delta.rights()?);
        let ranges = delta.changed_ranges().with_context(context)?;
        let changes = part::create(&self.target)?;
        changes.file.set_len(delta.bytes).with_context(context)?;
        copy(delta, &changes, &self.target).with_context(context)?;
        self.resize(delta.bytes)?;
        let mut buffer = vec![0; MERGE_BUFFER_BYTES as usize];
        for range in ranges {
            // The delta may have overwritten data of its parent with zeros.
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&self.part.file, punch, range.start, range.length).with_context(context)?;
            let end = range.start + range.length;
            for offset in (range.start..end).step_by(MERGE_BUFFER_BYTES as usize) {
                let data = &mut buffer[..(end - offset).min(MERGE_BUFFER_BYTES) as usize];
                require_reserve(&self.target, MERGE_BUFFER_BYTES).with_context(context)?;
                changes
                    .file
                    .read_exact_at(data, offset)
                    .and_then(|()| write_sparse(&self.part.file, data, offset))
                    .with_context(context)?;
            }
        }
        self.elapsed += started.elapsed();
        Ok(())
    }

    /// The format of the image that the source contained in place of a raw disk. `luna export` wraps an image of any format in qcow2.
    ///
    /// This layer is never removed: a guest may have written the header, and it could name any file of this host.
    fn inner_format(&self) -> std::io::Result<Option<&'static str>> {
        let mut head = Vec::new();
        if self.is_converted {
            File::open(self.part.path())?.take(512).read_to_end(&mut head)?;
        }
        Ok(recognize(&head))
    }

    /// Makes the image durable, gives it its name, and reports it.
    pub(super) fn publish(self, report: Report<'_>) -> Result<()> {
        let started = Instant::now();
        let shown = escaped(&self.target);
        let inner_format = self.inner_format().with_context(|| format!("cannot create {shown}"))?;
        let used = part::publish(&self.part, &self.target, self.force, &self.sources).with_context(|| format!("cannot create {shown}"))?;
        warn_about_format(&self.target, inner_format);
        report(Event::ImageImported {
            inner_format,
            path: &self.target,
            bytes: self.bytes,
            allocated_bytes: used,
            elapsed: self.elapsed + started.elapsed(),
        });
        Ok(())
    }
}

/// Tools that go by the extension would misread a raw image, and would trust a header that its guest writes.
fn require_fitting_name(target: &Path, image: &Image) -> Result<()> {
    let Some(named) = implied_format(target) else { return Ok(()) };
    ensure!(
        recognize(&image.first_sector()?).is_some(),
        "the new image is raw, but its name ends with .{named}; call it {}",
        escaped(target.with_extension("raw"))
    );
    Ok(())
}

fn warn_about_format(target: &Path, inner_format: Option<&str>) {
    match (inner_format, implied_format(target)) {
        (Some(inner), named) if named.as_deref() != Some(inner) => warn(format!(
            "{} is in {inner} format: the source held such an image, as a backup by 'luna export' can; give it the extension \
             .{inner}, and import it again if you need a raw image. If a guest wrote this header to its disk, use it only as raw",
            escaped(target)
        )),
        (Some(inner), _) => warn(format!(
            "{} begins with a {inner} header; if the original disk was raw, its guest wrote that header, and you must use it only as raw",
            escaped(target)
        )),
        _ => {}
    }
}

/// Runs `qemu-img convert`, which skips zeros because the new file is sparse. At 1 ms of LUN latency, out-of-order writes (`-W`) save a
/// quarter of the time; the page cache, a higher queue depth and io_uring make no difference.
fn copy(image: &Image, part: &Unfinished, target: &Path) -> Result<()> {
    // QEMU's image locks would conflict with the whole-file lock of `part`. The file is passed as stdin, because its path need not be UTF-8.
    let file = json!({ "driver": "file", "filename": "/proc/self/fd/0", "locking": "off" });
    let new = format!("json:{}", json!({ "driver": "raw", "file": file }));
    let mut command = with_parent("qemu-img");
    command.args(["convert", "-p", "-n", "--target-is-zero", "-t", "none", "-W", "-O", "raw", &image.name(), &new]);
    let mut child = start(command.stdin(part.file.try_clone()?))?;
    let bar = Progress::begin("Importing", 10_000);
    let mut out = BufReader::new(child.stdout.take().context("cannot read the output of qemu-img")?);
    let mut word = Vec::new();
    // Each progress report looks like "    (12.34/100%)" and ends with a carriage return.
    while out.read_until(b'\r', &mut word)? > 0 {
        let percent = std::str::from_utf8(&word).ok().and_then(|t| t.split(['(', '/']).nth(1)?.parse::<f64>().ok());
        bar.set_position(percent.map_or(0, |p| (p * 100.0) as u64));
        word.clear();
        // Leave room for what qemu-img writes before its next report.
        let written = part.file.metadata()?.blocks() * 512;
        if let Err(error) = require_reserve(target, image.before_report(written)) {
            let _ = child.kill();
            let _ = child.wait();
            return Err(error);
        }
    }
    let mut errors = String::new();
    child.stderr.take().context("cannot read the error output of qemu-img")?.read_to_string(&mut errors)?;
    let advice = if errors.contains("error while reading") { "; the source is probably damaged: copy it again" } else { "" };
    ensure!(child.wait()?.success(), "{}{advice}", reason(&errors));
    Ok(())
}
