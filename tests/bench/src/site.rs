//! LUNs of one latency and everything that is mounted on them: the subjects of one table.
//!
//! Every subject has a LUN of its own, a sparse file in memory behind a server that delays its replies. An NBD LUN is served by our server.
//! A block device is a loop device; for a delay, it is one over a FUSE mount with one file ([`crate::bare_fuse`]). So both doors of a kind
//! cost the same below a bare LUN, below ext4 and below Luna. Loop devices send one flush at a time and hold back the requests behind it.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;

use crate::fio::{SPAN_BYTES, Target};
use crate::world::{self, World};
use crate::{bare_fuse, product};

/// Size of a LUN. The file is sparse: only written blocks use space.
const LUN_BYTES: u64 = 256 << 30;
/// Size of the LUN of ext4: large enough for the sparse file of the first writes.
const EXT4_BYTES: u64 = 16 << 30;

/// How hosts reach a LUN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// As a block device.
    Device,
    /// Over NBD, through a Unix socket.
    Nbd,
}

impl Kind {
    /// Name in the table.
    pub fn title(self) -> &'static str {
        match self {
            Self::Device => "device",
            Self::Nbd => "NBD",
        }
    }
}

/// A Luna volume: one binary on one kind of LUN.
pub struct Subject {
    /// The kind of its LUN.
    pub kind: Kind,
    /// Index of the binary.
    pub build: usize,
    /// The first host.
    pub mount: product::Mount,
    /// An allocated file for fio.
    pub disk: PathBuf,
    /// Mount point of the second host, once it is mounted.
    pub second: Option<PathBuf>,
    /// Duration of `luna mkfs`.
    pub mkfs_seconds: f64,
    lun: String,
}

/// The subjects of one table.
pub struct Site {
    /// Latency of every request and flush.
    pub latency_ms: u64,
    /// Bare LUNs.
    pub bare: BTreeMap<Kind, Target>,
    /// A directory in ext4 on a block device.
    pub ext4: Option<PathBuf>,
    /// Luna volumes.
    pub volumes: Vec<Subject>,
}

impl Site {
    /// Starts bare LUNs, and mounts a volume for each kind and binary. A volume that cannot be mounted is missing.
    /// The last binary mounts with `newest_options`.
    pub fn start(
        world: &mut World,
        latency_ms: u64,
        kinds: &[Kind],
        binaries: &[PathBuf],
        newest_options: Option<&str>,
        missing: &mut Vec<String>,
    ) -> anyhow::Result<Self> {
        let mut site = Self { latency_ms, bare: BTreeMap::new(), ext4: None, volumes: Vec::new() };
        for kind in kinds {
            let image = new_image(world, &format!("bare-{}", kind.title()), LUN_BYTES)?;
            fill(&File::options().write(true).open(&image)?)?;
            let lun = serve(world, *kind, &image, latency_ms)?;
            site.bare.insert(*kind, if *kind == Kind::Nbd { Target::Nbd(lun) } else { Target::Path(lun.into()) });
        }
        for (build, binary) in binaries.iter().enumerate() {
            let options = newest_options.filter(|_| build + 1 == binaries.len());
            for kind in kinds {
                match volume(world, *kind, build, binary, options, latency_ms) {
                    Ok(subject) => site.volumes.push(subject),
                    Err(error) => missing.push(format!("{} on a {} of {latency_ms} ms: {error:#}", binary.display(), kind.title())),
                }
            }
        }
        Ok(site)
    }

    /// Mounts ext4 on a block device. If that fails, it is missing.
    pub fn mount_ext4(&mut self, world: &mut World, missing: &mut Vec<String>) {
        match ext4(world, self.latency_ms) {
            Ok(dir) => self.ext4 = Some(dir),
            Err(error) => missing.push(format!("ext4, LUN of {} ms: {error:#}", self.latency_ms)),
        }
    }

    /// Mounts every volume on a second host. A host that cannot join is missing.
    pub fn mount_second_hosts(&mut self, world: &mut World, missing: &mut Vec<String>) {
        for subject in &mut self.volumes {
            let (kind, latency_ms) = (subject.kind.title(), self.latency_ms);
            match product::mount(world, &subject.mount.binary, &subject.lun, &format!("{kind}-{}-second", subject.build)) {
                Ok(mount) => subject.second = Some(mount.dir),
                Err(error) => missing.push(format!("second host on a {kind} of {latency_ms} ms: {error:#}")),
            }
        }
    }
}

fn volume(world: &mut World, kind: Kind, build: usize, binary: &Path, options: Option<&str>, latency_ms: u64) -> anyhow::Result<Subject> {
    let name = format!("{}-{build}", kind.title());
    let image = new_image(world, &name, LUN_BYTES)?;
    let lun = serve(world, kind, &image, latency_ms)?;
    let mkfs_seconds = product::mkfs(binary, &lun)?;
    let mount = product::mount_with_options(world, binary, &lun, &name, options)?;
    let disk = mount.dir.join("bench-disk");
    let file = File::create_new(&disk)?;
    fill(&file)?;
    file.sync_all()?;
    Ok(Subject { kind, build, mount, disk, second: None, mkfs_seconds, lun })
}

pub(crate) fn new_image(world: &World, name: &str, bytes: u64) -> anyhow::Result<PathBuf> {
    let image = world.dir.join(format!("{name}.img"));
    File::create_new(&image)?.set_len(bytes)?;
    Ok(image)
}

/// Writes the range of the jobs once. Otherwise the first figures would include the allocation of blocks.
pub(crate) fn fill(file: &File) -> anyhow::Result<()> {
    let chunk: Vec<u8> = (0..1u32 << 20).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    (0..SPAN_BYTES >> 20).try_for_each(|index| file.write_all_at(&chunk, index << 20)).context("cannot fill a file for the load")
}

/// Makes a LUN of `image`. Returns its address for `luna mount`.
fn serve(world: &mut World, kind: Kind, image: &Path, latency_ms: u64) -> anyhow::Result<String> {
    if kind == Kind::Device {
        if latency_ms == 0 {
            return Ok(world.attach(image)?.display().to_string());
        }
        let file = start_door(
            world,
            &image.with_extension("door"),
            Command::new(std::env::current_exe()?).args(["door", "--delay-us", &(latency_ms * 1000).to_string()]).arg("--file").arg(image),
        )?;
        return Ok(world.attach(&file)?.display().to_string());
    }
    Ok(serve_nbd(world, image, latency_ms)?.address)
}

/// A running NBD server.
pub(crate) struct NbdServer {
    /// The LUN, for `luna mount`.
    pub(crate) address: String,
    pub(crate) pid: u32,
}

/// Serves `image` on a Unix socket beside it.
pub(crate) fn serve_nbd(world: &mut World, image: &Path, latency_ms: u64) -> anyhow::Result<NbdServer> {
    let delay = ["--delay-ms".to_owned(), latency_ms.to_string()];
    let socket = image.with_extension("sock");
    let mut command = Command::new(std::env::current_exe()?);
    let id = world.start(command.arg("serve").arg(image).arg("--socket").arg(&socket).args(delay).stdout(Stdio::null()))?;
    world.wait(id, "the NBD server", || std::os::unix::net::UnixStream::connect(&socket).is_ok())?;
    Ok(NbdServer { address: format!("nbd+unix:///?socket={}", socket.display()), pid: id })
}

/// Starts a bare FUSE mount on the new directory `dir`. Returns its file.
pub fn start_door(world: &mut World, dir: &Path, command: &mut Command) -> anyhow::Result<PathBuf> {
    std::fs::create_dir(dir)?;
    let id = world.start(command.arg(dir))?;
    world.mounted(dir);
    let file = dir.join(bare_fuse::FILE);
    world.wait(id, "the bare FUSE mount", || world::is_fuse(dir) && file.exists())?;
    Ok(file)
}

fn ext4(world: &mut World, latency_ms: u64) -> anyhow::Result<PathBuf> {
    let image = new_image(world, "ext4", EXT4_BYTES)?;
    // Without lazy initialisation, which would run in the background during the measurement. In the file, because that is faster.
    world::run(Command::new("mkfs.ext4").args(["-q", "-E", "lazy_itable_init=0,lazy_journal_init=0"]).arg(&image))?;
    let device = serve(world, Kind::Device, &image, latency_ms)?;
    let dir = world.folder("ext4")?;
    world::run(Command::new("mount").arg(&device).arg(&dir))?;
    world.mounted(&dir);
    Ok(dir)
}
