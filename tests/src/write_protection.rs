//! Makes the file behind a LUN refuse all writes, even of a server or a loop device that has it open.

use crate::Result;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use std::fs::File;
use std::io::Write;
use std::path::Path;

/// The file is immutable until this is dropped.
pub struct WriteProtection {
    file: File,
    former_flags: IFlags,
}

impl WriteProtection {
    /// Protects the file.
    pub fn begin(path: &Path) -> Result<Self> {
        let file = File::open(path)?;
        let former_flags = ioctl_getflags(&file)?;
        ioctl_setflags(&file, former_flags | IFlags::IMMUTABLE)?;
        Ok(Self { file, former_flags })
    }

    /// Whether it works for temporary files. Only some file systems, such as ext4, apply the flag to a file that is open already.
    pub fn is_available() -> bool {
        let Ok(mut probe) = tempfile::NamedTempFile::new() else { return false };
        Self::begin(probe.path()).is_ok_and(|_protection| probe.write_all(b"refused").is_err())
    }
}

impl Drop for WriteProtection {
    fn drop(&mut self) {
        let _ = ioctl_setflags(&self.file, self.former_flags);
    }
}
