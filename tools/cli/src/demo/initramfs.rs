//! Builds the initramfs of the demo's guest from files of this machine: busybox, a few kernel modules and one script.
//!
//! The guest writes the records of [`super::counter`] to its virtio disk with O_DIRECT, flushes each one, and prints its number on the
//! serial console only after that. So every number on the console must be on the disk later.

use super::counter;
use anyhow::{Context, Result, bail};
use cpio::NewcBuilder;
use std::{
    collections::BTreeSet,
    fs,
    io::Cursor,
    path::{Path, PathBuf},
};

/// Kernel parameter with the number of the last record on the disk.
pub const LAST: &str = "luna.last";

/// A kernel image and the directory with its modules.
#[derive(Debug, PartialEq, Eq)]
pub struct Kernel {
    /// The bzImage.
    pub image: PathBuf,
    /// `lib/modules/VERSION`.
    pub modules: PathBuf,
}

/// Finds a kernel: in `$LUNA_GUEST_DIR`, in `target/guest` (where `make demo` puts one), or in `/boot`.
pub fn find_kernel() -> Option<Kernel> {
    let exe = std::env::current_exe().ok();
    let beside = exe.as_deref().and_then(Path::parent).and_then(Path::parent).map(|t| t.join("guest"));
    let named = std::env::var_os("LUNA_GUEST_DIR").map(PathBuf::from);
    for dir in named.into_iter().chain(beside) {
        if let Some(kernel) = kernels_in(&dir, &dir.join("modules")).pop() {
            return Some(kernel);
        }
    }
    kernels_in(Path::new("/boot"), Path::new("/lib/modules")).pop()
}

/// The kernels in `boot` that have their modules in `modules`, sorted by name.
fn kernels_in(boot: &Path, modules: &Path) -> Vec<Kernel> {
    let mut found: Vec<Kernel> = fs::read_dir(boot)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|e| {
            let version = e.file_name().to_string_lossy().strip_prefix("vmlinuz-")?.to_owned();
            let modules = modules.join(version);
            modules.is_dir().then(|| Kernel { image: e.path(), modules })
        })
        .collect();
    found.sort_by(|a, b| a.image.cmp(&b.image));
    found
}

/// Writes the initramfs for `kernel` to `out`.
pub fn build(kernel: &Kernel, out: &Path) -> Result<()> {
    let busybox = ["/bin/busybox", "/usr/bin/busybox"].map(Path::new).into_iter().find(|p| is_static(p));
    let busybox = busybox.context("no statically linked busybox found; install the busybox-static package")?;
    let mut entries = Vec::from(["bin", "dev", "proc", "lib", "tmp"].map(|dir| entry(dir, libc::S_IFDIR | 0o755, Vec::new())));
    entries.push(entry("bin/busybox", libc::S_IFREG | 0o755, fs::read(busybox).context("cannot read busybox")?));
    let mut order = Vec::new();
    for name in ["virtio_pci", "virtio_blk"] {
        with_dependencies(&kernel.modules, name, &mut BTreeSet::new(), &mut order)?;
    }
    let mut insmods = String::new();
    for (name, bytes) in order {
        entries.push(entry(&format!("lib/{name}.ko"), libc::S_IFREG | 0o644, bytes));
        insmods += &format!("$b insmod /lib/{name}.ko\n");
    }
    entries.push(entry("init", libc::S_IFREG | 0o755, script(&insmods).into_bytes()));
    let archive = cpio::write_cpio(entries.into_iter(), Vec::new())?;
    fs::write(out, archive).with_context(|| format!("cannot write {}", out.display()))
}

fn entry(name: &str, mode: u32, content: Vec<u8>) -> (NewcBuilder, Cursor<Vec<u8>>) {
    (NewcBuilder::new(name).mode(mode), Cursor::new(content))
}

/// The `init` script of the guest.
fn script(insmods: &str) -> String {
    format!(
        "#!/bin/busybox sh\n\
         b=/bin/busybox\n\
         $b mount -t devtmpfs dev /dev\n\
         {insmods}\
         while [ ! -b /dev/vda ]; do $b usleep 20000; done\n\
         $b mount -t proc proc /proc\n\
         n=$($b sed -n 's/.*{LAST}=\\([0-9]*\\).*/\\1/p' /proc/cmdline)\n\
         while [ $n -lt {max} ]; do\n\
         n=$((n+1))\n\
         printf '%-{block}s' \"{tag} $n\" > /tmp/r\n\
         $b dd if=/tmp/r of=/dev/vda bs={block} seek=$n count=1 oflag=direct conv=notrunc,fsync 2>/tmp/e ||\n\
         {{ $b cat /tmp/e; echo \"{tag} failed $n\"; $b poweroff -f; }}\n\
         echo \"{tag} $n\"\n\
         done\n",
        max = counter::MAX,
        block = counter::BLOCK,
        tag = counter::TAG,
    )
}

/// Appends the module `name` to `order`, after all modules that it depends on. If there is no such file, the module is built into the
/// kernel.
fn with_dependencies(modules: &Path, name: &str, seen: &mut BTreeSet<String>, order: &mut Vec<(String, Vec<u8>)>) -> Result<()> {
    if !seen.insert(name.to_owned()) || order.iter().any(|(n, _)| n == name) {
        return Ok(());
    }
    let Some(path) = find_module(&modules.join("kernel/drivers"), name) else { return Ok(()) };
    let bytes = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    if !bytes.starts_with(b"\x7fELF") {
        bail!("{} is compressed; the demo's guest cannot load it", path.display());
    }
    for dependency in depends(&bytes) {
        with_dependencies(modules, &dependency, seen, order)?;
    }
    order.push((name.to_owned(), bytes));
    Ok(())
}

fn find_module(dir: &Path, name: &str) -> Option<PathBuf> {
    ["virtio", "block"].iter().flat_map(|sub| fs::read_dir(dir.join(sub)).into_iter().flatten().flatten()).map(|e| e.path()).find(|p| {
        let file = p.file_name().map_or_default(|f| f.to_string_lossy().replace('-', "_"));
        file.split_once(".ko").is_some_and(|(stem, _)| stem == name)
    })
}

/// The `depends=` line of a module's `.modinfo`.
fn depends(module: &[u8]) -> Vec<String> {
    let key = b"\0depends=";
    let Some(start) = module.windows(key.len()).position(|w| w == key).map(|p| p + key.len()) else { return Vec::new() };
    let end = module[start..].iter().position(|b| *b == 0).map_or(module.len(), |n| start + n);
    String::from_utf8_lossy(&module[start..end]).split(',').filter(|n| !n.is_empty()).map(|n| n.replace('-', "_")).collect()
}

/// Whether `path` is an ELF program that needs no interpreter.
fn is_static(path: &Path) -> bool {
    const PT_INTERP: u32 = 3;
    let Ok(elf) = fs::read(path) else { return false };
    let u16_at = |o: usize| elf.get(o..o + 2).map_or(0, |b| usize::from(u16::from_le_bytes([b[0], b[1]])));
    let u32_at = |o: usize| elf.get(o..o + 4).map_or(0, |b| u32::from_le_bytes([b[0], b[1], b[2], b[3]]));
    // 64-bit little-endian: program headers at e_phoff (offset 32), e_phentsize (54), e_phnum (56)
    if !elf.starts_with(b"\x7fELF\x02\x01") {
        return false;
    }
    (0..u16_at(56)).all(|n| u32_at(u32_at(32) as usize + n * u16_at(54)) != PT_INTERP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_dependencies() {
        assert_eq!(depends(b"x\0license=GPL\0depends=virtio,virtio-ring\0y"), ["virtio", "virtio_ring"]);
        assert!(depends(b"\0depends=\0").is_empty());
        assert!(depends(b"nothing").is_empty());
    }

    #[test]
    fn the_script_names_what_the_checker_expects() {
        let s = script("");
        assert!(s.contains(counter::TAG) && s.contains("oflag=direct") && s.contains("fsync"));
    }
}
