//! `luna import FILE DISK`: converts a VMware, Hyper-V or QEMU disk image to a raw image.
//!
//! `qemu-img` reads the formats and copies the data. This module adds the checks that it lacks: `inspect` rejects incomplete images that
//! qemu-img would copy without an error, and `references` keeps unrelated files of this host out of the result. `ova` finds the images in an
//! OVA, and `download` fetches a URL. The copy stops before it fills the volume, which would pause the VMs on it.

mod download;
mod file_names;
mod inspect;
mod ova;
mod ovf;
mod references;
mod source;

use super::{
    args::ImportArgs,
    part,
    program::{reason, with_parent},
    target::{on_luna, require_free_name, require_space, space},
};
use crate::{size::human, unfinished::Unfinished};
use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use inspect::Image;
use serde_json::json;
use source::{Source, require_utf8};
use std::{
    io::{BufRead, BufReader, Read},
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
    process::Stdio,
    time::Instant,
};

/// Imports the image, or the images of the OVA, to the file or directory `disk`.
pub(super) fn run(args: &ImportArgs, disk: &Path) -> Result<()> {
    let is_url = args.source.starts_with("http://") || args.source.starts_with("https://");
    let name = if is_url { download::file_name(&args.source) } else { Path::new(&args.source).file_name().map(PathBuf::from) };
    let name = name.with_context(|| format!("{} has no file name", args.source))?;
    let is_dir = disk.is_dir();
    let target = target(&if is_dir { disk.join(name.with_extension("raw")) } else { disk.to_owned() })?;
    if let Some(other) = inspect::implied_format(&target) {
        eprintln!(
            "luna: warning: the new image is raw, although its name ends with .{other}; tools that rely on the extension will misread it"
        );
    }
    let is_ova = name.extension().is_some_and(|e| e.eq_ignore_ascii_case("ova"));
    if !(is_ova && is_dir) {
        require_free_name(&target, args.force)?;
    }
    let mut format = args.format.clone();
    let mut downloaded = None;
    let file = if is_url {
        part::remove_old(&target)?;
        let (part, is_flat) = download::get(&args.source, &target)?;
        format = format.or(is_flat.then(|| "raw".into()));
        downloaded.insert(part).path().to_owned()
    } else {
        Path::new(&args.source).canonicalize().with_context(|| format!("cannot read {}", args.source))?
    };
    // A raw image can start with a tar archive that its guest wrote.
    let is_disk = file.metadata().is_ok_and(|m| m.file_type().is_block_device())
        || name.extension().is_some_and(|e| e.eq_ignore_ascii_case("raw") || e.eq_ignore_ascii_case("img"));
    let may_be_ova = format.is_none() && !is_disk;
    let disks = if may_be_ova { ova::disks(&file).with_context(|| format!("cannot read {}", args.source))? } else { None };
    ensure!(disks.is_some() || !is_ova, "{} is not an OVA, or it is damaged", args.source);
    ensure!(disks.is_some() || args.only.is_empty(), "--only selects a disk of an OVA; {} is not one", args.source);
    let Some(contents) = disks else {
        let source = Source { allowed: args.allow.clone(), ..Source::file(&args.source, &file, is_url)? };
        return import(&source, format.as_deref(), &target, args.force);
    };
    import_ova(args, &file, contents, &target, is_dir)
}

/// Imports the selected images of the OVA `file`. If `is_dir`, only the directory of `target` is used.
fn import_ova(args: &ImportArgs, file: &Path, contents: ova::Contents, target: &Path, is_dir: bool) -> Result<()> {
    require_utf8(file)?;
    let ova::Contents { mut disks, missing } = contents;
    let names: Vec<String> = disks.iter().map(|d| format!("{} ({})", d.name, human(d.len))).collect();
    let names = names.join(", ");
    ensure!(
        missing.is_empty() || !args.only.is_empty(),
        "{} is incomplete: its OVF descriptor names {}, but it contains only {names}; copy it again, or choose a disk with --only",
        args.source,
        missing.join(", ")
    );
    disks.retain(|d| args.only.is_empty() || args.only.contains(&d.name));
    let has_all = !disks.is_empty() && args.only.iter().all(|only| disks.iter().any(|d| d.name == *only));
    ensure!(has_all, "{} has no such disk; it contains: {names}", args.source);
    ensure!(
        disks.len() == 1 || is_dir,
        "{} has several disks: {names}; choose one with --only, or specify a directory to import all of them",
        args.source
    );
    if let Some(disk) = disks.iter().find(|disk| disk.is_split) {
        bail!(
            "{} in {} is stored in parts; unpack them with tar, join them with cat in the order of their numbers, and import the result",
            disk.name,
            args.source
        );
    }
    let dir = target.parent().map(Path::to_path_buf).unwrap_or_default();
    let target_of = |disk: &ova::Disk| if is_dir { dir.join(Path::new(&disk.name).with_extension("raw")) } else { target.to_owned() };
    let mut targets: Vec<PathBuf> = disks.iter().map(target_of).collect();
    targets.sort();
    ensure!(
        targets.windows(2).all(|two| two[0] != two[1]),
        "two disks of {} would get the same name; import them separately with --only",
        args.source
    );
    disks.iter().try_for_each(|disk| require_free_name(&target_of(disk), args.force))?;
    disks.iter().try_for_each(|disk| {
        import(&Source::in_ova(&args.source, file, &disk.name, disk.offset, disk.len), None, &target_of(disk), args.force)
    })
}

/// The path of the new image, with symbolic links in its directory resolved.
fn target(disk: &Path) -> Result<PathBuf> {
    let dir = disk.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let name = disk.file_name();
    let name = name.with_context(|| format!("{} has no file name", disk.display()))?;
    let target = dir.canonicalize().with_context(|| format!("cannot write to {}", dir.display()))?.join(name);
    require_utf8(&target)?;
    on_luna(target)
}

/// Imports one image.
fn import(source: &Source, format: Option<&str>, target: &Path, force: bool) -> Result<()> {
    let started = Instant::now();
    let image = Image::inspect(source, format)?;
    part::remove_old(target)?;
    // Another import may have created the target in the meantime.
    require_free_name(target, force)?;
    let part = part::create(target)?;
    require_space(&source.name, image.data_bytes, target)?;
    let context = || format!("cannot import {}", source.name);
    part.file.set_len(image.bytes).with_context(context)?;
    copy(&image, &part, target).with_context(context)?;
    // With 4 KiB blocks, the last write may have extended the file.
    part.file.set_len(image.bytes).with_context(context)?;
    let used = part::publish(&part, target, force).with_context(context)?;
    let shown = target.display();
    let size = human(image.bytes);
    println!("{shown}: {size}, {} allocated, imported in {:.1} s", human(used), started.elapsed().as_secs_f64());
    Ok(())
}

/// Runs `qemu-img convert`, which skips zeros because the new file is sparse. At 1 ms of LUN latency, out-of-order writes (`-W`) save a
/// quarter of the time; the page cache, a higher queue depth and io_uring make no difference.
fn copy(image: &Image, part: &Unfinished, target: &Path) -> Result<()> {
    // QEMU's image locks would conflict with the whole-file lock of `part`.
    let file = json!({ "driver": "file", "filename": part.path(), "locking": "off" });
    let new = format!("json:{}", json!({ "driver": "raw", "file": file }));
    let mut command = with_parent("qemu-img");
    command.args(["convert", "-p", "-n", "--target-is-zero", "-t", "none", "-W", "-O", "raw", &image.name(), &new]);
    let mut child = command.stdin(part.file.try_clone()?).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let bar = ProgressBar::new(10_000).with_style(crate::cmd::bar_style("Importing"));
    let mut out = BufReader::new(child.stdout.take().context("cannot read the output of qemu-img")?);
    let mut word = Vec::new();
    // Each progress report looks like "    (12.34/100%)" and ends with a carriage return.
    while out.read_until(b'\r', &mut word)? > 0 {
        let percent = std::str::from_utf8(&word).ok().and_then(|t| t.split(['(', '/']).nth(1)?.parse::<f64>().ok());
        bar.set_position(percent.map_or(0, |p| (p * 100.0) as u64));
        word.clear();
        let space = space(target)?;
        // Leave room for what qemu-img writes before its next report.
        let written = part.file.metadata()?.blocks() * 512;
        if space.free_bytes < space.reserved_bytes.max(image.before_report(written)) {
            let _ = child.kill();
            let _ = child.wait();
            bail!("the volume has only {} left; free some space, or add space with 'luna grow'", human(space.free_bytes));
        }
    }
    bar.finish_and_clear();
    let mut errors = String::new();
    child.stderr.take().context("cannot read the error output of qemu-img")?.read_to_string(&mut errors)?;
    ensure!(child.wait()?.success(), "{}", reason(&errors));
    Ok(())
}
