//! `luna import` from every format, from an OVA and from a URL; from damaged files; and after an import was killed.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, Setup, io, luna_bin, tool, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    os::unix::fs::{FileExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// Chunks of data in an image.
const CHUNKS: u64 = 24;

/// An image with data, holes and a size that is not a multiple of the block size.
fn make_source(dir: &Path) -> Result<String> {
    let path = dir.join("source.raw");
    let file = io::buffered(&path)?;
    for n in 0..CHUNKS {
        file.write_all_at(io::Aligned::pattern(128 << 10, n).bytes(), n * (3 << 20))?;
    }
    file.set_len((100 << 20) + 512)?;
    Ok(path.display().to_string())
}

pub(super) fn img(args: &[&str]) -> Result<String> {
    tool("qemu-img", args)
}

/// Makes an image of `source`. `options`: those of `qemu-img convert`.
fn convert(source: &str, name: &str, options: &[&str]) -> Result<String> {
    let path = Path::new(source).with_file_name(name).display().to_string();
    img(&[&["convert", "-f", "raw"], options, &[source, &path]].concat())?;
    Ok(path)
}

pub(super) fn import(c: &Cluster, words: &[&str]) -> Result<Output> {
    c.luna(&[&["import"], words].concat())
}

/// The import must fail with one line on stderr that contains `wanted`.
pub(super) fn refused(c: &Cluster, words: &[&str], wanted: &str) -> Result {
    let out = import(c, words)?;
    let (is_line, err) = (out.err.lines().count() == 1, &out.err);
    ensure!(out.code == 1 && is_line && err.contains(wanted), "{words:?} ended with {}, not with '{wanted}': {err}", out.code);
    Ok(())
}

/// Names in a directory, hidden ones too.
pub(super) fn names(dir: &Path) -> Result<Vec<String>> {
    let mut names: Vec<String> = fs::read_dir(dir)?.map(|e| Ok(e?.file_name().to_string_lossy().into_owned())).collect::<Result<_>>()?;
    names.sort();
    Ok(names)
}

/// The new disk has the content of the source on another host, and is thin.
fn check(c: &Cluster, host: usize, source: &str, name: &str) -> Result {
    let at = |host: usize| c.path(host % 3, name).display().to_string();
    img(&["compare", "-T", "none", "-f", "raw", "-F", "raw", source, &at(host + 1)]).with_context(|| name.to_owned())?;
    ensure!(img(&["info", "-f", "raw", &at(host + 2)])?.contains("100 MiB"), "{name}: info on another host");
    let used = fs::metadata(at(host + 1))?.blocks() * 512;
    // a first write allocates up to 1 MiB around it, and extended attributes can have a block
    ensure!(used <= (CHUNKS << 20) + 4096, "{name} is not thin: {used} bytes for {CHUNKS} pieces of data");
    Ok(())
}

#[test]
fn every_format_becomes_a_thin_disk_that_all_hosts_see() -> Result {
    let c = Cluster::new("import")?;
    let source = make_source(&c.dir)?;
    for (n, (name, options)) in [
        ("sparse.vmdk", &["-O", "vmdk"][..]),
        ("stream.vmdk", &["-O", "vmdk", "-o", "subformat=streamOptimized"]),
        ("flat.vmdk", &["-O", "vmdk", "-o", "subformat=monolithicFlat"]),
        ("parts.vmdk", &["-O", "vmdk", "-o", "subformat=twoGbMaxExtentSparse"]),
        ("dynamic.vhd", &["-O", "vpc"]),
        ("fixed.vhd", &["-O", "vpc", "-o", "subformat=fixed"]),
        ("hyperv.vhdx", &["-O", "vhdx"]),
        ("qemu.qcow2", &["-O", "qcow2", "-c"]),
        ("with: odd, name.img", &["-O", "raw"]),
    ]
    .into_iter()
    .enumerate()
    {
        let image = convert(&source, name, options)?;
        // a directory as the target: the disk gets the name of the image
        let dir = format!("{}/", c.path(n % 3, "").display());
        let out = import(&c, &[&image, &dir])?.ok(name)?;
        let disk = Path::new(name).with_extension("raw").display().to_string();
        ensure!(out.out.contains(&disk) && out.out.contains("allocated") && out.err.is_empty(), "{name}: {out:?}");
        check(&c, n % 3, &source, &disk)?;
    }
    ensure!(names(&c.path(0, ""))?.len() == 9, "more than the disks: {:?}", names(&c.path(0, ""))?);

    // VMware on Windows writes the names in the encoding of that system
    let image = convert(&source, "Büro.vmdk", &["-O", "vmdk", "-o", "subformat=twoGbMaxExtentSparse"])?;
    let text = fs::read_to_string(&image)?.replacen("version=1", "version=1\nencoding=\"windows-1252\"", 1);
    fs::write(&image, &text)?;
    refused(&c, &[&image, &c.path(0, "").display().to_string()], "declares the encoding windows-1252, but contains UTF-8 at line ")?;
    fs::write(&image, text.chars().map(|c| Ok(u8::try_from(u32::from(c))?)).collect::<Result<Vec<u8>>>()?)?;
    import(&c, &[&image, &c.path(0, "").display().to_string()])?.ok("a text in another encoding")?;
    check(&c, 0, &source, "Büro.raw")?;
    c.finish()
}

#[test]
fn the_disks_of_an_ova_are_imported_without_unpacking_it() -> Result {
    let c = Cluster::new("ova")?;
    let source = make_source(&c.dir)?;
    convert(&source, "web-disk1.vmdk", &["-O", "vmdk", "-o", "subformat=streamOptimized"])?;
    convert(&source, "web-disk2.vmdk", &["-O", "vmdk", "-o", "subformat=streamOptimized"])?;
    fs::write(c.dir.join("web.ovf"), "<Envelope/>")?;
    let dir = c.dir.display().to_string();
    tool("tar", &["--format=ustar", "-C", &dir, "-cf", &format!("{dir}/web.ova"), "web.ovf", "web-disk1.vmdk", "web-disk2.vmdk"])?;
    let (ova, one) = (format!("{dir}/web.ova"), c.path(0, "one.raw").display().to_string());
    refused(&c, &[&ova, &one], "web-disk1.vmdk")?;
    refused(&c, &[&ova, &one, "--only", "web-disk3.vmdk"], "it contains: web-disk1.vmdk")?;
    import(&c, &[&ova, &one, "--only", "web-disk2.vmdk"])?.ok("one disk")?;
    check(&c, 0, &source, "one.raw")?;
    import(&c, &[&ova, &c.path(1, "").display().to_string()])?.ok("all disks")?;
    check(&c, 1, &source, "web-disk1.raw")?;
    check(&c, 1, &source, "web-disk2.raw")?;

    // Chunks are recognized even if the descriptor does not mention them.
    fs::rename(c.dir.join("web-disk1.vmdk"), c.dir.join("web-disk1.vmdk.000000000"))?;
    let parts = format!("{dir}/parts.ova");
    tool("tar", &["-C", &dir, "-cf", &parts, "web.ovf", "web-disk1.vmdk.000000000", "web-disk2.vmdk"])?;
    fs::remove_file(c.path(1, "web-disk1.raw"))?;
    import(&c, &[&parts, &c.path(2, "").display().to_string(), "--only", "web-disk1.vmdk"])?.ok("a disk in chunks")?;
    check(&c, 2, &source, "web-disk1.raw")?;

    // the description names the disks: a CD does not stand in for one, and the disks of oVirt have no ending
    let ovf = r#"<File ovf:href="web-disk2.vmdk" ovf:id="a"/><File ovf:href="3f0c7c1e-5a0e" ovf:id="b"/><Disk ovf:fileRef="a"/><Disk ovf:fileRef="b"/>"#;
    fs::write(c.dir.join("web.ovf"), format!("<Envelope xmlns:ovf='urn:ovf'>{ovf}</Envelope>"))?;
    fs::write(c.dir.join("tools.iso"), "cd")?;
    convert(&source, "3f0c7c1e-5a0e", &["-O", "qcow2"])?;
    tool("tar", &["-C", &dir, "-cf", &parts, "web.ovf", "web-disk2.vmdk", "tools.iso"])?;
    refused(&c, &[&parts, &c.path(2, "").display().to_string(), "--force"], "names 3f0c7c1e-5a0e")?;
    tool("tar", &["-C", &dir, "-cf", &parts, "web.ovf", "3f0c7c1e-5a0e"])?;
    import(&c, &[&parts, &c.path(2, "ovirt.raw").display().to_string(), "--only", "3f0c7c1e-5a0e"])?.ok("a disk of oVirt")?;
    check(&c, 2, &source, "ovirt.raw")?;

    // the disk in an OVA must not bring in files of this machine
    fs::write(c.dir.join("secret"), vec![7; 1 << 20])?;
    let evil = format!(
        "# Disk DescriptorFile\nversion=1\nCID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\nRW 2048 FLAT \"{dir}/secret\" 0\n"
    );
    fs::write(c.dir.join("evil.vmdk"), evil)?;
    tool("tar", &["--format=ustar", "-C", &dir, "-cf", &format!("{dir}/evil.ova"), "evil.vmdk"])?;
    refused(&c, &[&format!("{dir}/evil.ova"), &c.path(0, "evil.raw").display().to_string()], "in other files")?;
    let cut = fs::File::options().write(true).open(&ova)?;
    cut.set_len(cut.metadata()?.len() / 2)?;
    refused(&c, &[&ova, &c.path(0, "cut.raw").display().to_string()], "is truncated")?;
    c.finish()
}

#[test]
fn a_file_that_cannot_be_copied_completely_is_refused_with_one_line() -> Result {
    let c = Cluster::new("badimg")?;
    // the name that Hyper-V gives this directory
    let dir = c.dir.join("Virtual Hard Disks");
    fs::create_dir(&dir)?;
    let source = make_source(&dir)?;
    let cut = |name: &str, options: &[&str], part: &str| -> Result<String> {
        let path = convert(&source, name, options)?;
        let file = fs::File::options().write(true).open(Path::new(&path).with_file_name(part))?;
        file.set_len(file.metadata()?.len() / 2)?;
        Ok(path)
    };
    let disk = c.path(0, "disk.raw").display().to_string();
    for (path, wanted) in [
        (cut("a.vmdk", &["-O", "vmdk"], "a.vmdk")?, "damaged or incomplete"),
        (cut("b.qcow2", &["-O", "qcow2"], "b.qcow2")?, "damaged or incomplete"),
        (cut("c.vmdk", &["-O", "vmdk", "-o", "subformat=monolithicFlat"], "c-flat.vmdk")?, "is incomplete"),
        (cut("d.vhdx", &["-O", "vhdx"], "d.vhdx")?, "cannot read"),
        (cut("e.vhd", &["-O", "vpc"], "e.vhd")?, "truncated"),
        (cut("f.vhd", &["-O", "vpc", "-o", "subformat=fixed"], "f.vhd")?, "not a disk image"),
        (cut("v.vdi", &["-O", "vdi"], "v.vdi")?, "is incomplete"),
        (dir.join("c-flat.vmdk").display().to_string(), "is incomplete"),
        (dir.join("missing.vmdk").display().to_string(), "cannot read"),
        (dir.display().to_string(), "is a directory"),
    ] {
        refused(&c, &[&path, &disk], wanted)?;
    }
    for (name, wanted) in [("web server.vmdk", "not a disk image"), ("web.raw", "whole sectors"), ("web.raw.gz", "compressed")] {
        let junk = dir.join(name).display().to_string();
        fs::write(&junk, "<html>please log in</html>")?;
        refused(&c, &[&junk, &disk], wanted)?;
    }

    // a pipe would wait for ever
    let pipe = dir.join("pipe").display().to_string();
    tool("mkfifo", &[&pipe])?;
    refused(&c, &[&pipe, &disk], "neither a file")?;
    let names_pipe = dir.join("pipe.vmdk").display().to_string();
    fs::write(&names_pipe, "# Disk DescriptorFile\nversion=1\nCID=1\ncreateType=\"monolithicFlat\"\nRW 8 FLAT \"pipe\" 0\n")?;
    refused(&c, &[&names_pipe, &disk], "--allow")?;

    // qemu-img reads only sectors of 512 bytes
    let vhdx = convert(&source, "s.vhdx", &["-O", "vhdx"])?;
    let mut bytes = fs::read(&vhdx)?;
    let find = |bytes: &[u8], id: &[u8]| bytes.windows(id.len()).position(|b| b == id).context("no such part");
    let metadata = find(&bytes, b"metadata")?;
    let item = metadata + find(&bytes[metadata..], &[0x1d, 0xbf, 0x41, 0x81, 0x6f, 0xa9, 0x09, 0x47])?;
    let at = metadata + u32::from_le_bytes(bytes[item + 16..item + 20].try_into()?) as usize;
    bytes[at..at + 4].copy_from_slice(&4096u32.to_le_bytes());
    fs::write(&vhdx, bytes)?;
    refused(&c, &[&vhdx, &disk], "sectors of 4096 bytes")?;

    // one of several parts is not the disk; and qemu-img reads an extent behind an empty line twice
    let parts = convert(&source, "h.vmdk", &["-O", "vmdk", "-o", "subformat=twoGbMaxExtentFlat"])?;
    refused(&c, &[&parts.replace("h.vmdk", "h-f001.vmdk"), &disk], "one extent")?;
    convert(&source, "i.vmdk", &["-O", "vmdk", "-o", "subformat=twoGbMaxExtentSparse"])?;
    refused(&c, &[&parts.replace("h.vmdk", "i-s001.vmdk"), &disk], "one extent")?;
    let text = fs::read_to_string(&parts)?;
    fs::write(&parts, text.replace("# Extent description\n", ""))?;
    refused(&c, &[&parts, &disk], "but qemu-img reads")?;

    // a VHD of a checkpoint has type 4; qemu-img reads it as a whole disk
    let vhd = convert(&source, "g.vhd", &["-O", "vpc"])?;
    let mut bytes = fs::read(&vhd)?;
    let end = bytes.len() - 512;
    for at in [0, end] {
        bytes[at + 60..at + 64].copy_from_slice(&[0, 0, 0, 4]);
        bytes[at + 64..at + 68].fill(0);
        let sum = !bytes[at..at + 512].iter().map(|b| u32::from(*b)).sum::<u32>();
        bytes[at + 64..at + 68].copy_from_slice(&sum.to_be_bytes());
    }
    fs::write(&vhd, bytes)?;
    refused(&c, &[&vhd, &disk], "checkpoint")?;
    ensure!(names(&c.path(0, ""))?.is_empty(), "left: {:?}", names(&c.path(0, ""))?);

    refused(&c, &[&source, &c.dir.join("x.raw").display().to_string()], "not on a Luna mount")?;
    c.finish()
}

/// A virtual machine can write the header of another format to its raw disk, and a stranger can send any image. Both can name files of this host.
#[test]
fn files_of_this_host_stay_out_of_the_new_disk() -> Result {
    let c = Cluster::with("foreign", Setup { hosts: 1, ..Setup::default() })?;
    let path = |name: &str| c.dir.join(name).display().to_string();
    let (disk, secret) = (c.path(0, "disk.raw").display().to_string(), path("secret"));
    fs::create_dir(c.dir.join("vm"))?;
    let content = vec![7; 1 << 20];
    let data = format!("data_file={secret},data_file_raw=on");
    for (name, options) in [("vm/guest.raw", &["-o", &data][..]), ("vm/guest", &["-b", &secret, "-F", "raw"])] {
        fs::write(&secret, &content)?;
        img(&[&["create", "-q", "-f", "qcow2"], options, &[path(name).as_str(), "1M"]].concat())?;
        fs::write(&secret, &content)?;
        refused(&c, &[&path(name), &disk], "--format raw")?;
        // the names of such files are no promise either
        refused(&c, &[&path(name), &disk, "--format", "qcow2"], "--allow")?;
        import(&c, &[&path(name), &disk, "--format", "raw"])?.ok("a raw disk that begins like another format")?;
        ensure!(fs::read(&disk)?.starts_with(&fs::read(path(name))?), "{name} was not copied as it is");
        fs::remove_file(&disk)?;
    }
    let clone = path("vm/clone.qcow2");
    img(&["create", "-q", "-f", "qcow2", "-b", &secret, "-F", "raw", &clone])?;
    refused(&c, &[&clone, &disk], "--allow")?;
    import(&c, &[&clone, &disk, "--allow", &secret])?.ok("a template that the caller names")?;
    ensure!(fs::read(&disk)? == content, "the disk does not have the content of its template");
    c.finish()
}

/// A delta disk contains only the changes since a snapshot.
#[test]
fn a_snapshot_of_vmware_is_merged_with_its_parent_or_refused() -> Result {
    let c = Cluster::new("delta")?;
    let source = make_source(&c.dir)?;
    let base = convert(&source, "web.vmdk", &["-O", "vmdk"])?;
    let delta = c.dir.join("web-000001.vmdk").display().to_string();
    img(&["create", "-q", "-f", "vmdk", "-b", &base, "-F", "vmdk", &delta])?;
    let out = import(&c, &[&delta, &c.path(0, "web.raw").display().to_string()])?.ok("a delta with its parent")?;
    ensure!(out.err.contains("snapshots") && out.err.contains("web.vmdk"), "no warning: {}", out.err);
    check(&c, 0, &source, "web.raw")?;
    let old = c.path(0, "old.raw").display().to_string();
    refused(&c, &[&base, &old], "web-000001.vmdk is based on")?;
    import(&c, &[&base, &old, "--ignore-overlays"])?.ok("the parent alone")?;
    let cut = fs::File::options().write(true).open(&base)?;
    cut.set_len(cut.metadata()?.len() / 2)?;
    refused(&c, &[&delta, &c.path(0, "cut.raw").display().to_string()], "damaged or incomplete")?;
    fs::remove_file(&base)?;
    refused(&c, &[&delta, &c.path(0, "lost.raw").display().to_string()], "its parent")?;
    c.finish()
}

#[test]
fn an_existing_disk_is_replaced_only_if_asked_and_if_no_host_uses_it() -> Result {
    let c = Cluster::new("force")?;
    let source = make_source(&c.dir)?;
    let disk = c.path(0, "web.raw").display().to_string();
    fs::write(&disk, "old")?;
    fs::set_permissions(&disk, fs::Permissions::from_mode(0o640))?;
    c.luna(&["limit", &disk, "--iops", "500000"])?.ok("a limit")?;
    tool("setfattr", &["-n", "user.luna.shared", "-v", "1", &disk])?;
    refused(&c, &[&source, &disk], "--force")?;
    // as QEMU does on another host
    let user = fs::File::open(c.path(1, "web.raw"))?;
    rustix::fs::flock(&user, rustix::fs::FlockOperation::LockShared)?;
    refused(&c, &[&source, &disk, "--force"], "in use")?;
    drop(user);
    ensure!(fs::read_to_string(c.path(2, "web.raw"))? == "old", "the old disk has changed");
    import(&c, &[&source, &disk, "--force"])?.ok("--force")?;
    check(&c, 0, &source, "web.raw")?;
    ensure!(fs::metadata(&disk)?.mode() & 0o777 == 0o640, "the permissions have changed");
    ensure!(c.luna(&["limit", &disk])?.out.contains("500000"), "the limit is lost");
    tool("getfattr", &["-n", "user.luna.shared", &disk])?;
    c.finish()
}

#[test]
fn an_import_needs_space_and_says_how_much() -> Result {
    let c = Cluster::with("full", Setup { bytes: 4 << 30, hosts: 1, ..Setup::default() })?;
    let volume = rustix::fs::statvfs(c.path(0, ""))?;
    let other = fs::File::create(c.path(0, "other.raw"))?;
    // 200 MiB remain
    rustix::fs::fallocate(&other, rustix::fs::FallocateFlags::empty(), 0, volume.f_bavail * volume.f_frsize - (200 << 20))?;
    drop(other);
    let source = c.dir.join("big.raw").display().to_string();
    let file = fs::File::create(&source)?;
    for n in 0..300u64 {
        file.write_all_at(&vec![n as u8 | 1; 1 << 20], n << 20)?;
    }
    file.set_len(600 << 20)?;
    let disk = c.path(0, "big.raw").display().to_string();
    refused(&c, &[&source, &disk], "300.")?;
    // a thin disk can be larger than the volume
    let thin = c.dir.join("thin.raw").display().to_string();
    fs::File::create(&thin)?.set_len(200 << 30)?;
    fs::File::options().write(true).open(&thin)?.write_all_at(&[1; 4096], 100 << 30)?;
    let new = c.path(0, "thin.raw");
    import(&c, &[&thin, &new.display().to_string()])?.ok("a thin disk")?;
    fs::remove_file(new)?;
    // without holes, only the copy shows how much is zero; it stops before the guests have no space
    file.set_len(300 << 20)?;
    refused(&c, &[&source, &disk], "the volume has only")?;
    ensure!(names(&c.path(0, ""))? == ["other.raw"], "left: {:?}", names(&c.path(0, ""))?);
    c.finish()
}

/// Starts an import that copies 4 MiB per second.
fn slow_import(c: &Cluster, source: &str, disk: &Path) -> Result<Child> {
    let bin = c.dir.join("bin");
    fs::create_dir_all(&bin)?;
    let real = tool("sh", &["-c", "command -v qemu-img"])?;
    let (real, script) = (real.trim(), bin.join("qemu-img"));
    fs::write(&script, format!("#!/bin/sh\n[ \"$1\" = convert ] || exec {real} \"$@\"\nshift\nexec {real} convert -r 4M \"$@\"\n"))?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    let path = format!("{}:{}", bin.display(), std::env::var("PATH")?);
    let mut command = Command::new(luna_bin());
    Ok(command.arg("import").arg(source).arg(disk).env("PATH", path).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?)
}

#[test]
fn a_killed_import_leaves_a_hidden_file_that_the_next_one_removes() -> Result {
    let c = Cluster::new("killed")?;
    let source = c.dir.join("source.raw").display().to_string();
    let file = io::buffered(Path::new(&source))?;
    for n in 0..512u64 {
        file.write_all_at(io::Aligned::pattern(128 << 10, n).bytes(), n * (128 << 10))?;
    }
    let disk = c.path(0, "web.raw");
    for (signal, left) in [(Signal::TERM, 0), (Signal::KILL, 1)] {
        let mut running = slow_import(&c, &source, &disk)?;
        let has_data =
            || fs::read_dir(c.path(0, "")).is_ok_and(|mut d| d.any(|e| e.is_ok_and(|e| e.metadata().is_ok_and(|m| m.blocks() > 0))));
        wait_until("the first data", Duration::from_mins(1), has_data)?;
        ensure!(running.try_wait()?.is_none(), "the import was too fast");
        refused(&c, &[&source, &c.path(1, "web.raw").display().to_string()], "another import")?;
        kill_process(Pid::from_child(&running), signal)?;
        running.wait()?;
        let names = names(&c.path(1, ""))?;
        ensure!(names.len() == left && names.iter().all(|n| n.starts_with(".web.raw.import-")), "after {signal:?}: {names:?}");
    }
    // one file of a killed import, whose host is gone by now
    fs::write(c.path(0, ".web.raw.import-0"), "old")?;
    import(&c, &[&source, &c.path(1, "web.raw").display().to_string()])?.ok("the import after a killed one")?;
    ensure!(names(&c.path(0, ""))? == ["web.raw"], "left: {:?}", names(&c.path(0, ""))?);
    img(&["compare", "-f", "raw", "-F", "raw", &source, &c.path(2, "web.raw").display().to_string()])?;
    c.finish()
}

/// A small web server for one directory. It breaks the connection once, in the middle of the first large file.
pub(super) struct Web {
    address: String,
    stop: Arc<AtomicBool>,
}

impl Web {
    fn start(dir: PathBuf, has_ranges: bool) -> Result<Self> {
        Self::serve(dir, has_ranges, true)
    }

    /// A server that never breaks a connection.
    pub(super) fn start_reliable(dir: PathBuf) -> Result<Self> {
        Self::serve(dir, true, false)
    }

    pub(super) fn url(&self, name: &str) -> String {
        format!("http://{}/{name}", self.address)
    }

    fn serve(dir: PathBuf, has_ranges: bool, mut breaks: bool) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let (address, stop) = (listener.local_addr()?.to_string(), Arc::<AtomicBool>::default());
        let stopped = Arc::clone(&stop);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| !stopped.load(Ordering::Relaxed)) {
                let _ = Self::reply(&stream, &dir, has_ranges, &mut breaks);
            }
        });
        Ok(Self { address, stop })
    }

    fn reply(mut stream: &TcpStream, dir: &Path, has_ranges: bool, breaks: &mut bool) -> Result {
        let mut lines = BufReader::new(stream).lines();
        let request = lines.next().context("a request")??;
        let headers: Vec<String> = lines.map_while(std::result::Result::ok).take_while(|l| !l.is_empty()).collect();
        let name = request.split([' ', '?']).nth(1).context("a path")?.trim_start_matches('/').to_owned();
        let path = dir.join(name);
        let list = || names(&path).ok().filter(|_| path.is_dir()).map(|names| names.join("\n").into_bytes());
        let Some(body) = fs::read(&path).ok().or_else(list) else {
            return Ok(stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")?);
        };
        let range =
            headers.iter().find_map(|h| h.to_lowercase().strip_prefix("range: bytes=")?.trim_end_matches('-').parse::<usize>().ok());
        let (from, all) = (range.filter(|_| has_ranges).unwrap_or(0), body.len());
        let status = if from > 0 { format!("206 Partial\r\nContent-Range: bytes {from}-{}/{all}", all - 1) } else { "200 OK".into() };
        write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", all - from)?;
        let end = if all > 4096 && std::mem::take(breaks) { all / 2 } else { all };
        Ok(stream.write_all(&body[from..end])?)
    }
}

impl Drop for Web {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = TcpStream::connect(&self.address);
    }
}

#[test]
fn a_url_is_downloaded_also_over_a_connection_that_breaks() -> Result {
    let c = Cluster::new("web")?;
    let source = make_source(&c.dir)?;
    convert(&source, "stream.vmdk", &["-O", "vmdk", "-o", "subformat=streamOptimized"])?;
    convert(&source, "esx.vmdk", &["-O", "vmdk", "-o", "subformat=monolithicFlat"])?;
    for (n, has_ranges) in [true, false].into_iter().enumerate() {
        let web = Web::start(c.dir.clone(), has_ranges)?;
        let url = |name: &str| web.url(name);
        let disk = |name: &str| c.path(n, format!("{n}-{name}.raw")).display().to_string();
        import(&c, &[&url("stream.vmdk"), &disk("stream")])?.ok("a URL")?;
        check(&c, n, &source, &format!("{n}-stream.raw"))?;
        // the descriptor of a datastore leads to the file with the data
        import(&c, &[&url("esx.vmdk?dsName=a/b"), &disk("esx")])?.ok("a descriptor")?;
        check(&c, n, &source, &format!("{n}-esx.raw"))?;
        refused(&c, &[&url("none.vmdk"), &disk("none")], "404")?;
        // the datastore has a newer disk
        let delta = c.dir.join("esx-000001.vmdk");
        fs::write(&delta, "")?;
        for base in ["esx.vmdk", "esx-flat.vmdk"] {
            refused(&c, &[&url(base), &disk("old")], "esx-000001.vmdk")?;
        }
        import(&c, &[&url("esx.vmdk"), &disk("old"), "--ignore-overlays"])?.ok("a base disk")?;
        fs::remove_file(delta)?;
    }
    ensure!(names(&c.path(0, ""))?.len() == 6, "left: {:?}", names(&c.path(0, ""))?);
    c.finish()
}

/// A server that answers one request after the other with these bytes, and closes the connection.
fn scripted(replies: Vec<Vec<u8>>) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    std::thread::spawn(move || {
        for (stream, reply) in listener.incoming().flatten().zip(replies.iter().cycle()) {
            BufReader::new(&stream).lines().map_while(std::result::Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
            let _ = (&stream).write_all(reply);
        }
    });
    Ok(format!("http://{address}/web.raw"))
}

#[test]
fn a_download_ends_and_has_one_version_of_the_file() -> Result {
    let c = Cluster::with("versions", Setup { hosts: 1, ..Setup::default() })?;
    let reply =
        |head: &str, length: usize, body: &[u8]| [format!("HTTP/1.1 {head}\r\nContent-Length: {length}\r\n\r\n").as_bytes(), body].concat();
    let (old, new) = (vec![1; 64 << 10], vec![2; 64 << 10]);
    // the rest is from a newer file, which the server says only in its tag
    let url = scripted(vec![
        reply("200 OK\r\nETag: \"a\"", old.len(), &old[..9000]),
        reply("206 Partial\r\nContent-Range: bytes 9000-65535/65536\r\nETag: \"b\"", new.len() - 9000, &new[9000..]),
        reply("200 OK\r\nETag: \"b\"", new.len(), &new),
    ])?;
    let disk = c.path(0, "web.raw");
    import(&c, &[&url, &disk.display().to_string()])?.ok("a file that changes")?;
    ensure!(fs::read(&disk)? == new, "two versions were mixed");
    // always the same first half
    let url = scripted(vec![reply("200 OK", old.len(), &old[..9000])])?;
    refused(&c, &[&url, &c.path(0, "never.raw").display().to_string()], "cannot download")?;
    c.finish()
}

#[test]
fn a_misleading_name_is_refused() -> Result {
    let c = Cluster::with("names", Setup { hosts: 1, ..Setup::default() })?;
    let source = make_source(&c.dir)?;
    refused(&c, &[&source, &c.path(0, "old.qcow2").display().to_string()], "the new image is raw")?;
    c.finish()
}
