//! Syncs every file of a mount. Without the control socket, only this shows that no data waits for space: not every kernel passes syncfs(2) on.
//!
//! Invariant: after a failure, a thread may keep the mount busy until this process exits.

use anyhow::{Context, Result, bail};
use luna_client::escape::escaped;
use luna_client::images::lost_writes;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

/// Time limit for one file. On a full LUN, its sync waits for space indefinitely.
const FILE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns once all data that was written below `root` is on the LUN.
pub(super) fn sync_files(root: &Path) -> Result<()> {
    let (progress, begun) = mpsc::sync_channel(0);
    let mut current = root.to_owned();
    let root = root.to_owned();
    let walker = std::thread::spawn(move || walk(root, &progress));
    loop {
        match begun.recv_timeout(FILE_TIMEOUT) {
            Ok(path) => current = path,
            Err(RecvTimeoutError::Timeout) => bail!("{} was not synced within {} s", escaped(current), FILE_TIMEOUT.as_secs()),
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    walker.join().ok().context("the sync was interrupted")?.with_context(|| format!("cannot sync {}", escaped(current)))
}

/// Reports each path before it touches it.
fn walk(root: PathBuf, progress: &SyncSender<PathBuf>) -> io::Result<()> {
    let device = root.metadata()?.dev();
    let mut pending = vec![root];
    while let Some(path) = pending.pop() {
        progress.send(path.clone()).map_err(io::Error::other)?;
        match visit(&path, device, &mut pending) {
            // The data of a deleted file does not matter.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle) => {}
            visited => visited?,
        }
    }
    Ok(())
}

fn visit(path: &Path, device: u64, pending: &mut Vec<PathBuf>) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    if metadata.dev() != device {
        return Ok(());
    }
    if metadata.is_dir() {
        for entry in path.read_dir()? {
            pending.push(entry?.path());
        }
    } else if metadata.is_file() && !lost_writes::is_marked(path) {
        // A file with lost writes cannot be opened, and has no buffered data.
        File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?.sync_all()?;
    }
    Ok(())
}
