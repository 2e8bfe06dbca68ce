//! A regular file or a block device as a LUN.
//!
//! Uses one descriptor, and `pread` and `pwrite` on the calling thread. O_DIRECT makes the writes of several hosts on one device
//! visible to each other. Without O_DIRECT the page cache is used, and a warning is logged; a shared mount refuses such a file.
//! Unaligned buffers are copied through a page-aligned buffer of the thread.
//!
//! Invariant: `Ok` for a FUA write or a flush means that the kernel reported the data as stored on the medium. Opening does not lock
//! the file (`Claim::take` does). A file that has grown is used in full only after `Disk::refresh_size`.

use std::fs::{File, OpenOptions as FsOptions};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use linux_raw_sys::ioctl::BLKDISCARD;
use rustix::io::Errno;

use super::failed_flushes::FailedFlushes;
use crate::chunks::{DISCARD_CHUNK, for_each_chunk};
use crate::gate::InFlight;
use crate::syscall::{is_unsupported, punch, retry, write_once, zero_range};
use crate::{AlignedBuf, BLOCK_BYTES, Disk, Durability, Geometry, LunError, OpenOptions, Result, check_range};

/// Memory alignment for O_DIRECT. Before Linux 6.0 this is the logical block size of the disk, even for a file: up to 4096 bytes (4Kn
/// disks). With a smaller alignment the call fails with EINVAL.
const MEMORY_ALIGN: usize = 4096;
/// The largest size of a thread's bounce buffer.
const MAX_BOUNCE_BYTES: usize = 1 << 20;
/// Bytes of zeroes written per call if the LUN cannot zero a range itself.
const ZERO_CHUNK_BYTES: u64 = 1 << 20;

/// An open file or block device.
pub struct FileDisk {
    file: File,
    path: PathBuf,
    /// The geometry at the time of opening. Its size is superseded by `size_bytes`.
    geometry: Geometry,
    size_bytes: AtomicU64,
    /// Size of the volume, see [`Disk::refresh_size`].
    needed: AtomicU64,
    direct: bool,
    device: bool,
    /// Writes, flushes and discards in flight.
    in_flight: AtomicU64,
    /// The failed flushes of a regular file. For a block device, `SanDisk` tracks them.
    failed_flushes: Option<FailedFlushes>,
    /// Writes need a lease, which means that this handle is not the one for the cluster area.
    has_gate: bool,
}

impl AsFd for FileDisk {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

thread_local! {
    static BOUNCE_BUFFER: std::cell::RefCell<AlignedBuf> = const { std::cell::RefCell::new(AlignedBuf::empty()) };
}

impl FileDisk {
    /// Opens `path`, which must exist and have at least 4096 bytes.
    pub fn open(path: &Path, options: &OpenOptions) -> Result<Self> {
        if !options.read_only {
            super::device::check_not_single_path(path)?;
        }
        Self::open_any(path, options)
    }

    /// Like [`Self::open`], but accepts a single path of a multipath device. The caller must have claimed the device, and may only test the path.
    pub fn open_any(path: &Path, options: &OpenOptions) -> Result<Self> {
        let (file, direct) = open_file(path, options)?;
        let failed = |source: io::Error| LunError::Refused(format!("{}: cannot be examined: {source}", path.display()));
        let meta = file.metadata().map_err(failed)?;
        let device = meta.file_type().is_block_device();
        if !device && !meta.file_type().is_file() {
            return Err(LunError::Refused(format!("{}: neither a file nor a block device", path.display())));
        }
        let (size, block_bytes) = if device {
            let size = device_size(&file).map_err(failed)?;
            (size, rustix::fs::ioctl_blksszget(&file).map_err(|e| failed(e.into()))?)
        } else {
            // The file may be on a 4Kn disk, which rejects smaller direct writes.
            (meta.len(), if direct { BLOCK_BYTES as u32 } else { 512 })
        };
        if u64::from(block_bytes) > BLOCK_BYTES {
            return Err(LunError::Refused(format!("{}: blocks of {block_bytes} bytes; at most 4096 can be used", path.display())));
        }
        let size_bytes = size - size % BLOCK_BYTES;
        if size_bytes == 0 {
            return Err(LunError::Refused(format!("{}: too small: {size} bytes; at least {BLOCK_BYTES} are needed", path.display())));
        }
        let read_only = device && super::device::is_read_only(meta.rdev());
        if read_only && options.need_multi_conn {
            return Err(LunError::Refused(format!("{}: read-only; a mount must write to the LUN, even with -o ro", path.display())));
        }
        let can_trim = !device || super::device::can_discard(meta.rdev());
        let can_fua = !device || !super::device::has_write_cache(meta.rdev());
        let geometry = Geometry { block_bytes, can_trim, can_fua, read_only: read_only || options.read_only, ..Geometry::able(size_bytes) };
        Ok(Self {
            file,
            path: path.to_owned(),
            geometry,
            size_bytes: AtomicU64::new(size_bytes),
            needed: AtomicU64::new(size_bytes),
            direct,
            device,
            in_flight: AtomicU64::new(0),
            failed_flushes: (!device).then(|| FailedFlushes::of(path)),
            has_gate: options.gate.is_some(),
        })
    }

    /// Whether this is a block device, not a regular file.
    pub fn is_device(&self) -> bool {
        self.device
    }

    /// Whether O_DIRECT is in use.
    pub fn is_direct(&self) -> bool {
        self.direct
    }

    fn check(&self, offset: u64, len: u64) -> Result<()> {
        check_range(|| self.describe(), self.size_bytes.load(Ordering::Acquire), offset, len)
    }

    fn must_bounce(&self, buf: &[u8]) -> bool {
        self.direct && !(buf.as_ptr() as usize).is_multiple_of(MEMORY_ALIGN)
    }

    fn read_raw(&self, mut buf: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !buf.is_empty() {
            match rustix::io::pread(&self.file, &mut *buf, offset) {
                Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "end of the LUN; it has shrunk since it was opened")),
                Ok(count) => {
                    buf = &mut buf[count..];
                    offset += count as u64;
                }
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn write_raw(&self, mut buf: &[u8], mut offset: u64, durability: Durability) -> io::Result<()> {
        while !buf.is_empty() {
            let count = write_once(&self.file, &[IoSlice::new(buf)], offset, durability)?;
            buf = &buf[count..];
            offset += count as u64;
        }
        Ok(())
    }

    /// Runs `write` with the durability that its system calls must have. A FUA write to a device is a plain write and one flush, so that
    /// a refused write, which can be repeated, is never confused with a refused flush, which ends the mount (`san.rs`).
    fn force(&self, durability: Durability, write: impl FnOnce(Durability) -> Result<()>) -> Result<()> {
        if durability == Durability::Plain {
            return write(durability);
        }
        if !self.device {
            return self.check_flush_result(write(durability));
        }
        write(Durability::Plain)?;
        self.flush()
    }

    /// Checks the result of a flush or a FUA write on a regular file. After one has failed, none succeeds until the file is reopened, because the
    /// underlying disk may have dropped data and reports that only once. The cluster area, which needs no lease, is exempt: each of its blocks
    /// is written together with its own flush.
    fn check_flush_result(&self, result: Result<()>) -> Result<()> {
        let Some(failed_flushes) = &self.failed_flushes else { return result };
        match &result {
            Err(error) if matches!(error, LunError::Io { op: "flush", .. }) || error.errno() == libc::EIO => {
                failed_flushes.record();
            }
            Ok(()) if self.has_gate && failed_flushes.any_since_open() => {
                return Err(LunError::Gone(format!("{}: the disk could not store all completed writes; mount again", self.describe())));
            }
            _ => {}
        }
        result
    }

    /// Writes through the bounce buffer. A vectored direct write needs each part aligned, and they rarely are.
    fn write_copied(&self, bufs: &[&[u8]], offset: u64, durability: Durability) -> Result<()> {
        BOUNCE_BUFFER.with_borrow_mut(|bounce| {
            bounce.grow(bufs.iter().map(|part| part.len()).sum::<usize>().min(MAX_BOUNCE_BYTES));
            let mut at = offset;
            let mut filled = 0;
            for part in bufs {
                let mut part = *part;
                while !part.is_empty() {
                    let count = part.len().min(MAX_BOUNCE_BYTES - filled);
                    bounce.bytes_mut()[filled..filled + count].copy_from_slice(&part[..count]);
                    filled += count;
                    part = &part[count..];
                    if filled == MAX_BOUNCE_BYTES {
                        self.write_raw(&bounce.bytes()[..filled], at, durability).map_err(|source| self.write_error(at, source))?;
                        at += filled as u64;
                        filled = 0;
                    }
                }
            }
            self.write_raw(&bounce.bytes()[..filled], at, durability).map_err(|source| self.write_error(at, source))
        })
    }

    /// Converts the error of a failed write. A block device returns `ENOSPC` for a write beyond its end, too.
    fn write_error(&self, offset: u64, source: io::Error) -> LunError {
        let size = || device_size(&self.file).unwrap_or(u64::MAX);
        if self.device && source.raw_os_error() == Some(libc::ENOSPC) && size() <= offset {
            return LunError::Refused(format!("{}: byte {offset} is beyond the end of the LUN; restore its size", self.describe()));
        }
        LunError::io("write", offset, source)
    }

    /// Makes a range read as zeroes by `clear`. Writes zeroes if the file does not support it.
    fn zero(&self, offset: u64, len: u64, clear: fn(&File, u64, u64) -> rustix::io::Result<()>) -> Result<()> {
        let _counted = InFlight::with(&self.in_flight);
        self.check(offset, len)?;
        for_each_chunk(offset, len, DISCARD_CHUNK, |at, count| match clear(&self.file, at, count) {
            Err(error) if is_unsupported(error) => {
                let zeroes = AlignedBuf::new(ZERO_CHUNK_BYTES.min(count) as usize);
                for_each_chunk(at, count, ZERO_CHUNK_BYTES, |at, count| {
                    self.write_raw(&zeroes.bytes()[..count as usize], at, Durability::Plain)
                        .map_err(|source| LunError::io("write zeroes", at, source))
                })
            }
            other => other.map_err(|source| LunError::io("write zeroes", at, source)),
        })
    }
}

fn open_file(path: &Path, options: &OpenOptions) -> Result<(File, bool)> {
    // O_EXCL without O_CREAT is defined only for block devices
    let claim = if options.exclusive && path.metadata().is_ok_and(|m| m.file_type().is_block_device()) { libc::O_EXCL } else { 0 };
    let attempt =
        |flags: i32| FsOptions::new().read(true).write(!options.read_only).custom_flags(flags | claim | libc::O_CLOEXEC).open(path);
    let failed = |source: io::Error| {
        let why = match source.raw_os_error() {
            Some(libc::EBUSY) => {
                "in use on this host (mounted, used as swap, or part of a device-mapper or RAID device); see lsblk".to_owned()
            }
            _ => format!("cannot be opened: {}", crate::explain_missing_path(source)),
        };
        LunError::Refused(format!("{}: {why}", path.display()))
    };
    if options.direct {
        match attempt(libc::O_DIRECT) {
            Ok(file) => return Ok((file, true)),
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) && options.need_multi_conn && path.is_file() => {
                let why = "no direct I/O on this file system, so hosts would not see each other's writes; use another one, or 'luna serve'";
                return Err(LunError::Refused(format!("{}: {why}", path.display())));
            }
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                tracing::warn!(path = %path.display(), "direct I/O is not supported; using the page cache");
            }
            Err(error) => return Err(failed(error)),
        }
    }
    attempt(0).map(|file| (file, false)).map_err(failed)
}

fn device_size(file: &File) -> io::Result<u64> {
    // same result as BLKGETSIZE64, without an ioctl
    Ok(rustix::fs::seek(file, rustix::fs::SeekFrom::End(0))?)
}

/// Discards a range of a block device. Fails if the device does not support it.
fn device_discard(file: &File, offset: u64, len: u64) -> io::Result<()> {
    let range: [u64; 2] = [offset, len];
    use std::os::fd::AsRawFd;
    // SAFETY: the descriptor is open for the whole call, and BLKDISCARD reads exactly two u64 from the pointer, which points
    // at a live array of two u64; it keeps no reference to it.
    let result = unsafe { libc::ioctl(file.as_fd().as_raw_fd(), BLKDISCARD as libc::Ioctl, range.as_ptr()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

impl Disk for FileDisk {
    fn geometry(&self) -> Geometry {
        Geometry { size_bytes: self.size_bytes.load(Ordering::Acquire), ..self.geometry }
    }

    fn refresh_size(&self, rescan: bool, needed: u64) -> Result<u64> {
        if self.device && rescan {
            super::device::rescan(&self.path);
        }
        let size = if self.device { device_size(&self.file) } else { self.file.metadata().map(|m| m.len()) };
        let size = size.map_err(|source| LunError::io("examine", 0, source))?;
        let size = size - size % BLOCK_BYTES;
        if needed > 0 {
            self.needed.store(needed, Ordering::Release);
        }
        // Never below the size of the volume: I/O beyond the end of a shrunken LUN must reach the kernel to get the right error.
        self.size_bytes.store(size.max(self.needed.load(Ordering::Acquire)), Ordering::Release);
        Ok(size)
    }

    fn describe(&self) -> String {
        self.path.display().to_string()
    }

    /// A system call returns only when its I/O has completed, so it is enough to count the calls.
    fn is_drained(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) == 0
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.check(offset, buf.len() as u64)?;
        if !self.must_bounce(buf) {
            return self.read_raw(buf, offset).map_err(|source| LunError::io("read", offset, source));
        }
        BOUNCE_BUFFER.with_borrow_mut(|bounce| {
            bounce.grow(buf.len().min(MAX_BOUNCE_BYTES));
            let mut at = offset;
            for part in buf.chunks_mut(MAX_BOUNCE_BYTES) {
                let through = &mut bounce.bytes_mut()[..part.len()];
                self.read_raw(through, at).map_err(|source| LunError::io("read", at, source))?;
                part.copy_from_slice(through);
                at += part.len() as u64;
            }
            Ok(())
        })
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        let _counted = InFlight::with(&self.in_flight);
        self.check(offset, buf.len() as u64)?;
        self.force(durability, |durability| {
            if self.must_bounce(buf) {
                return self.write_copied(&[buf], offset, durability);
            }
            self.write_raw(buf, offset, durability).map_err(|source| self.write_error(offset, source))
        })
    }

    fn write_vectored_at(&self, bufs: &[&[u8]], offset: u64, durability: Durability) -> Result<()> {
        let _counted = InFlight::with(&self.in_flight);
        self.check(offset, bufs.iter().map(|part| part.len() as u64).sum())?;
        self.force(durability, |durability| self.write_copied(bufs, offset, durability))
    }

    fn flush(&self) -> Result<()> {
        let _counted = InFlight::with(&self.in_flight);
        self.check_flush_result(retry(|| rustix::fs::fdatasync(&self.file)).map_err(|source| LunError::io("flush", 0, source)))
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        let _counted = InFlight::with(&self.in_flight);
        self.check(offset, len)?;
        for_each_chunk(offset, len, DISCARD_CHUNK, |at, count| {
            let result =
                if self.device { device_discard(&self.file, at, count) } else { punch(&self.file, at, count).map_err(io::Error::from) };
            match result {
                Err(error) if error.raw_os_error().is_some_and(|code| is_unsupported(Errno::from_raw_os_error(code))) => Ok(()),
                other => other.map_err(|source| LunError::io("discard", at, source)),
            }
        })
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.zero(offset, len, |file, at, count| {
            punch(file, at, count).or_else(|error| if is_unsupported(error) { zero_range(file, at, count) } else { Err(error) })
        })
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        self.zero(offset, len, |file, at, count| zero_range(file, at, count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::syscall::force_once;
    use std::os::unix::fs::MetadataExt;
    use std::sync::Arc;

    fn scratch(name: &str, len: u64) -> tempfile::TempPath {
        let path = tempfile::NamedTempFile::with_prefix(format!("luna-{name}-")).unwrap().into_temp_path();
        File::create(&path).unwrap().set_len(len).unwrap();
        path
    }

    #[test]
    fn aligned_unaligned_and_vectored_writes() {
        let path = scratch("file", 8 << 20);
        for direct in [true, false] {
            let disk = FileDisk::open(&path, &OpenOptions { direct, ..OpenOptions::default() }).unwrap();
            let mut data: Vec<u8> = (0..(3 << 20) + 4097u32).map(|i| (i * 7 % 253) as u8).collect();
            data.insert(0, 0);
            let odd = &data[1..(3 << 20) + 4096 + 1];
            disk.write_at(odd, 4096, Durability::Plain).unwrap();
            disk.flush().unwrap();
            let mut back = vec![0; odd.len() + 1];
            disk.read_at(&mut back[1..], 4096).unwrap();
            assert!(&back[1..] == odd);
            disk.write_vectored_at(&[&odd[..4096], &odd[8192..8192 + (2 << 20)]], 0, Durability::Fua).unwrap();
            let mut back = AlignedBuf::new((2 << 20) + 4096);
            disk.read_at(back.bytes_mut(), 0).unwrap();
            assert!(back.bytes()[..4096] == odd[..4096] && back.bytes()[4096..] == odd[8192..8192 + (2 << 20)]);
        }
    }

    /// A FUA write through one handle can receive an error that affects all other handles.
    #[test]
    fn after_a_failed_flush_none_succeeds() {
        let path = scratch("refused", 1 << 20);
        let gate = crate::LeaseGate::new();
        let open = |gate| FileDisk::open(&path, &OpenOptions { gate, ..OpenOptions::default() }).unwrap();
        let data = open(Some(Arc::clone(&gate)));
        let cluster = open(None);
        let forced = |disk: &FileDisk| disk.write_at(&[1; 4096], 0, Durability::Fua);
        let full = LunError::io("write", 0, io::Error::from_raw_os_error(libc::ENOSPC));
        assert!(data.check_flush_result(Err(full)).is_err() && data.flush().is_ok(), "a write without space loses nothing");
        let failed = force_once(
            |durability| if durability == Durability::Fua { Err(io::Error::from_raw_os_error(libc::ENOSPC)) } else { Ok(4096) },
            || Ok(()),
        );
        assert!(cluster.check_flush_result(failed.map(drop).map_err(|source| LunError::io("write", 0, source))).is_err());
        assert!(data.flush().is_err() && forced(&data).is_err() && data.write_at(&[1; 4096], 0, Durability::Plain).is_ok());
        assert!(cluster.flush().is_ok() && forced(&cluster).is_ok() && open(Some(gate)).flush().is_ok());
    }

    #[test]
    fn only_unaligned_memory_uses_the_bounce_buffer() {
        let path = scratch("align", 1 << 20);
        let disk = FileDisk::open(&path, &OpenOptions::default()).unwrap();
        let buffer = AlignedBuf::new(3 * 4096);
        for (from, bounces) in [(0, false), (4096, false), (512, true), (1, true)] {
            assert_eq!(disk.must_bounce(&buffer.bytes()[from..from + 4096]), bounces && disk.is_direct(), "at {from}");
        }
    }

    #[test]
    fn zeroes_and_discards_free_space() {
        let path = scratch("punch", 8 << 20);
        let disk = FileDisk::open(&path, &OpenOptions::default()).unwrap();
        disk.write_at(&vec![1; 8 << 20], 0, Durability::Fua).unwrap();
        let full = std::fs::metadata(&path).unwrap().blocks();
        disk.write_zeroes(1 << 20, 2 << 20).unwrap();
        disk.discard(4 << 20, 4 << 20).unwrap();
        disk.flush().unwrap();
        let left = std::fs::metadata(&path).unwrap().blocks();
        assert!(full >= (8 << 20) / 512 && left <= full - (6 << 20) / 512, "{full} {left}");
        let mut back = vec![9; 4 << 20];
        disk.read_at(&mut back, 0).unwrap();
        assert!(back[..1 << 20].iter().all(|b| *b == 1) && back[1 << 20..3 << 20].iter().all(|b| *b == 0) && back[3 << 20] == 1);
    }

    /// A LUN that has grown may shrink again, down to the size of the volume.
    #[test]
    fn the_size_follows_the_file_but_not_below_the_volume() {
        let path = scratch("grows", 8 << 20);
        let disk = FileDisk::open(&path, &OpenOptions::default()).unwrap();
        for (now, needed, found) in [(16, 0, 16), (4, 0, 8), (16, 6, 16), (7, 6, 7), (4, 0, 6)] {
            File::options().write(true).open(&path).unwrap().set_len(now << 20).unwrap();
            disk.refresh_size(true, needed << 20).unwrap();
            assert_eq!(disk.geometry().size_bytes, found << 20, "LUN {now} MiB, volume {needed} MiB");
        }
    }

    #[test]
    fn unusable_files_are_refused() {
        let options = OpenOptions::default();
        for path in ["/nonexistent/lun", "/", "/dev/null"] {
            assert!(matches!(FileDisk::open(Path::new(path), &options), Err(LunError::Refused(_))), "{path}");
        }
        let path = scratch("small", 4095);
        assert!(FileDisk::open(&path, &options).is_err());
        File::create(&path).unwrap().set_len(10_000).unwrap();
        let disk = FileDisk::open(&path, &OpenOptions { read_only: true, ..options }).unwrap();
        assert_eq!(disk.geometry().size_bytes, 8192);
        assert!(disk.write_at(&[0; 4096], 0, Durability::Plain).is_err());
        std::assert_matches!(disk.read_at(&mut [0; 4096], 8192), Err(LunError::Usage(_)));
    }
}
