//! Restores the symbolic links through which a VM reaches its files.

use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::progress;
use luna_client::temporary::hidden_name;
use std::path::{Path, PathBuf};

/// The content of a link in a copy below `root`, which has these relative paths. An absolute link would lead from a test copy to the real disk.
pub fn target_below<'a>(root: &Path, paths: impl Iterator<Item = &'a str>, target: &str) -> PathBuf {
    let known = paths.flat_map(|path| Path::new(path).ancestors()).filter(|path| path.parent().is_some());
    let own = known.filter(|path| target.starts_with('/') && Path::new(target).ends_with(path)).max_by_key(|path| path.as_os_str().len());
    own.map_or_else(|| target.into(), |path| root.join(path))
}

/// Whether a link can be written without replacing anything but, with `replaces`, another link.
pub fn require_free(link: &Path, target: &Path, replaces: bool) -> Result<()> {
    match link.read_link() {
        Ok(found) => ensure!(replaces || is_equivalent(&found, target), "{} leads to another file now; add --replace", escaped(link)),
        Err(_) => ensure!(!link.exists(), "{} exists, but is not a symbolic link; move it away", escaped(link)),
    }
    Ok(())
}

/// A platform may reach the volume through a link of its own.
fn is_equivalent(found: &Path, target: &Path) -> bool {
    found == target || found.is_absolute() && found.canonicalize().is_ok_and(|real| real == target)
}

/// Creates or replaces a link atomically. It is durable after the next fsync of its directory.
pub fn write(link: &Path, target: &Path, replaces: bool) -> Result<()> {
    require_free(link, target, replaces)?;
    match link.read_link() {
        Ok(found) if is_equivalent(&found, target) => return Ok(()),
        Ok(found) => progress::notice(format!("{} led to {} until now", escaped(link), escaped(found))),
        Err(_) => {}
    }
    let hidden = link.with_file_name(hidden_name());
    let linked = std::os::unix::fs::symlink(target, &hidden).and_then(|()| std::fs::rename(&hidden, link));
    linked.with_context(|| format!("cannot create {}", escaped(link)))
}
