//! `luna import`: copies a disk of VMware, Hyper-V or QEMU into a raw disk on a Luna mount; or all files of a volume of format 0 (`volume`); or
//! a whole machine from a datastore of VMware (`vmfs`).
//!
//! `qemu-img` reads the formats and copies the data. This command adds what it lacks: `image` finds files that qemu-img would copy without
//! an error although their content is incomplete, `vmdk` those that it misreads. `others` keeps files of this host out of the disk. `ova`
//! finds the disks in an OVA, `download` gets a URL, and the guests of the volume keep their space.
//!
//! Invariant: the disk appears under its name only when it is complete and durable (`part`).

mod args;
mod download;
mod image;
mod names;
mod others;
mod ova;
mod part;
mod program;
mod source;
mod target;
mod vmdk;
mod vmfs;
mod volume;

use crate::{lun_check::require_lun_of, size::human, unfinished::Unfinished};
use anyhow::{Context, Result, bail, ensure};
pub use args::ImportArgs;
use image::Image;
use indicatif::ProgressBar;
use program::{reason, with_parent};
use serde_json::json;
use source::{Source, require_utf8};
use std::{
    io::{BufRead, BufReader, Read},
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
    process::Stdio,
    time::Instant,
};
use target::require_free_name;
use target::{on_luna, require_space, space};

/// Runs the command.
pub fn run(args: &ImportArgs) -> Result<()> {
    if let Some(luns) = args.source.strip_prefix(vmfs::PREFIX).filter(|_| !Path::new(&args.source).exists()) {
        return vmfs::run(args, luns);
    }
    ensure!(args.vmfs == args::VmfsArgs::default(), "these options are for a datastore of VMware; write {}{}", vmfs::PREFIX, args.source);
    let Some(disk) = &args.disk else {
        let text = "the new disk is missing: luna import FILE DISK (for a datastore of VMware: luna import vmfs:LUN)\n";
        clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, text).exit()
    };
    let _lun = require_lun_of(disk, None)?;
    if args.format.is_none() && volume::import(&args.source, disk, args.force)? {
        return Ok(());
    }
    import_all(args, disk)?;
    println!("next: give it to a virtual machine as a raw disk with cache=none (import.md in the documentation has the commands)");
    Ok(())
}

fn import_all(args: &ImportArgs, disk: &Path) -> Result<()> {
    let is_url = args.source.starts_with("http://") || args.source.starts_with("https://");
    let name = if is_url { download::file_name(&args.source) } else { Path::new(&args.source).file_name().map(PathBuf::from) };
    let name = name.with_context(|| format!("{} names no file", args.source))?;
    let is_dir = disk.is_dir();
    let target = target(&if is_dir { disk.join(name.with_extension("raw")) } else { disk.to_owned() })?;
    if let Some(other) = image::promised(&target) {
        eprintln!("luna: warning: the new disk is raw, although its name ends with .{other}; programs that go by the name misread it");
    }
    let is_ova = name.extension().is_some_and(|e| e.eq_ignore_ascii_case("ova"));
    if !(is_ova && is_dir) {
        require_free_name(&target, args.force)?;
    }
    let (mut format, mut downloaded) = (args.format.clone(), None);
    let file = if is_url {
        part::remove_old(&target)?;
        let (part, is_flat) = download::get(&args.source, &target)?;
        format = format.or(is_flat.then(|| "raw".into()));
        downloaded.insert(part).path().to_owned()
    } else {
        Path::new(&args.source).canonicalize().with_context(|| format!("cannot read {}", args.source))?
    };
    // a virtual machine can have a tar archive on its disk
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
    import_ova(args, &file, contents, (&target, is_dir))
}

/// `file`: the OVA. `target`: the new disk, or any name in the directory for all disks.
fn import_ova(args: &ImportArgs, file: &Path, contents: ova::Contents, (target, is_dir): (&Path, bool)) -> Result<()> {
    require_utf8(file)?;
    let ova::Contents { mut disks, missing } = contents;
    let names: Vec<String> = disks.iter().map(|d| format!("{} ({})", d.name, human(d.len))).collect();
    let names = names.join(", ");
    ensure!(
        missing.is_empty() || !args.only.is_empty(),
        "{} is incomplete: its description names {}, and it has only {names}; copy it again, or choose a disk with --only",
        args.source,
        missing.join(", ")
    );
    disks.retain(|d| args.only.is_empty() || args.only.contains(&d.name));
    let has_all = !disks.is_empty() && args.only.iter().all(|only| disks.iter().any(|d| d.name == *only));
    ensure!(has_all, "{} has no such disk; it has: {names}", args.source);
    ensure!(disks.len() == 1 || is_dir, "{} has several disks: {names}; choose one with --only, or give a directory for all", args.source);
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
        "two disks of {} would get one name; import them one by one with --only",
        args.source
    );
    disks.iter().try_for_each(|disk| require_free_name(&target_of(disk), args.force))?;
    disks.iter().try_for_each(|disk| {
        import(&Source::in_ova(&args.source, file, &disk.name, (disk.offset, disk.len)), None, &target_of(disk), args.force)
    })
}

/// The path of the new disk, without symbolic links in its directory.
fn target(disk: &Path) -> Result<PathBuf> {
    let (dir, name) = (disk.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")), disk.file_name());
    let name = name.with_context(|| format!("{} names no file", disk.display()))?;
    let target = dir.canonicalize().with_context(|| format!("cannot write to {}", dir.display()))?.join(name);
    require_utf8(&target)?;
    on_luna(target)
}

/// Copies one disk.
fn import(source: &Source, format: Option<&str>, target: &Path, force: bool) -> Result<()> {
    let begun = Instant::now();
    let image = Image::inspect(source, format)?;
    part::remove_old(target)?;
    // another import may have made it meanwhile
    require_free_name(target, force)?;
    let part = part::create(target)?;
    require_space(&source.name, image.data_bytes, target)?;
    let context = || format!("cannot import {}", source.name);
    part.file.set_len(image.bytes).with_context(context)?;
    copy(&image, &part, target).with_context(context)?;
    // with blocks of 4 KiB, the last request may have written past the end
    part.file.set_len(image.bytes).with_context(context)?;
    let used = part::publish(&part, target, force).with_context(context)?;
    let (shown, size) = (target.display(), human(image.bytes));
    println!("{shown}: {size}, {} allocated, imported in {:.1} s", human(used), begun.elapsed().as_secs_f64());
    Ok(())
}

/// Runs `qemu-img convert`. Zeroes are not written, because the new file reads as zeroes. On a LUN that answers after 1 ms, writing in any
/// order (`-W`) takes three quarters of the time; the page cache, more requests and io_uring make no difference.
fn copy(image: &Image, part: &Unfinished, target: &Path) -> Result<()> {
    // the whole-file lock of `part` would stop the locks of QEMU
    let file = json!({ "driver": "file", "filename": part.path(), "locking": "off" });
    let new = format!("json:{}", json!({ "driver": "raw", "file": file }));
    let mut command = with_parent("qemu-img");
    command.args(["convert", "-p", "-n", "--target-is-zero", "-t", "none", "-W", "-O", "raw", &image.name(), &new]);
    let mut child = command.stdin(part.file.try_clone()?).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let bar = ProgressBar::new(10_000).with_style(super::bar_style("Importing"));
    let mut out = BufReader::new(child.stdout.take().context("no output of qemu-img")?);
    let mut word = Vec::new();
    // "    (12.34/100%)", and a carriage return
    while out.read_until(b'\r', &mut word)? > 0 {
        let percent = std::str::from_utf8(&word).ok().and_then(|t| t.split(['(', '/']).nth(1)?.parse::<f64>().ok());
        bar.set_position(percent.map_or(0, |p| (p * 100.0) as u64));
        word.clear();
        let (free, kept) = space(target)?;
        // the next report comes after a hundredth of the image
        let written = part.file.metadata()?.blocks() * 512;
        if free < kept.max(image.before_report(written)) {
            let _ = child.kill();
            let _ = child.wait();
            bail!("the volume has only {} left; make space, or let 'luna grow' add some", human(free));
        }
    }
    bar.finish_and_clear();
    let mut errors = String::new();
    child.stderr.take().context("no errors of qemu-img")?.read_to_string(&mut errors)?;
    ensure!(child.wait()?.success(), "{}", reason(&errors));
    Ok(())
}
