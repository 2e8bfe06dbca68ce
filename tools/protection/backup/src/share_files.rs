//! Small files in a repository. Whoever can write to the share may have put a symbolic link, a FIFO or a huge file in their place.

use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::progress;
use luna_client::replacement::{Durability, LockCheck, Replacement};
use luna_client::rights::PRIVATE_MODE;
use serde::Serialize;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

const MAX_FILE_BYTES: u64 = 16 << 20;

pub(crate) fn read(path: &Path) -> Result<Vec<u8>> {
    ensure!(path.metadata()?.is_file(), "it is not a regular file");
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    progress::note_step();
    Ok(bytes)
}

/// Creates or replaces a private file, atomically and durably. The caller has a lock that keeps others from using the same `draft` name.
pub(crate) fn write_json(path: &Path, draft: &str, value: &impl Serialize) -> Result<()> {
    let hidden = path.with_file_name(format!(".{draft}.part"));
    let write = || -> io::Result<()> {
        let mut new = Replacement::named(hidden, PRIVATE_MODE)?;
        new.file().write_all(&serde_json::to_vec_pretty(value)?)?;
        new.commit(path, Durability::ContentAndName, LockCheck::RequireAll)
    };
    write().with_context(|| format!("cannot write {}", escaped(path)))
}
