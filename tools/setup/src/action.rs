//! The changes that close a gap.
//!
//! Invariant: a file has either its old or its new content, even after a power loss, and the old one stays in a copy.

use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::hidden_files;
use luna_client::paste::word;
use luna_client::replacement::{Durability, LockCheck, Replacement};
use rustix::fs::{FlockOperation, XattrFlags, flock, fsetxattr, getxattr};
use serde::ser::{Serialize, SerializeMap, Serializer};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const KEPT_ATTRIBUTES: [&str; 2] = ["security.selinux", "system.posix_acl_access"];
/// su and cron may leave out the directories for root.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const LOG_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_ATTRIBUTE_BYTES: usize = 65536;

/// One step of a remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Gives a file a new content.
    Write {
        /// It may be a symbolic link, which stays one.
        path: PathBuf,
        /// Empty if the file does not exist.
        before: Vec<u8>,
        /// The new content.
        after: Vec<u8>,
    },
    /// Runs a program with its arguments.
    Run(Vec<String>),
    /// Makes the directory below this mount point immutable.
    Seal(PathBuf),
}

/// A missing file counts as empty.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        content => content.with_context(|| format!("cannot read {}", escaped(path))),
    }
}

impl Action {
    pub(crate) fn run(words: &[&str]) -> Self {
        Self::Run(words.iter().map(ToString::to_string).collect())
    }

    /// The command as one would type it, or the file with its changed lines.
    pub fn lines(&self) -> Vec<String> {
        match self {
            Self::Run(words) => vec![words.iter().map(|text| word(text).to_string()).collect::<Vec<_>>().join(" ")],
            Self::Seal(dir) => vec![format!("chattr +i {}  # below the mount", luna_client::paste::path(dir))],
            Self::Write { path, before, after } => [vec![format!("{}:", escaped(path))], changed_lines(before, after)].concat(),
        }
    }

    /// Makes the change, and records it in the system log. The output of a program goes to stderr.
    pub fn apply_and_log(&self) -> Result<()> {
        let result = self.apply();
        let verdict = if result.is_ok() { "done" } else { "failed" };
        // The change does not depend on a log, which a container may lack.
        let _ = log(&format!("{verdict}: {}", self.lines().join(" ")));
        result
    }

    pub(crate) fn apply(&self) -> Result<()> {
        match self {
            Self::Write { path, before, after } => replace(path, before, after).with_context(|| format!("cannot change {}", escaped(path))),
            Self::Seal(dir) => {
                hidden_files::seal_below(dir).with_context(|| format!("cannot make the directory below {} immutable", escaped(dir)))
            }
            Self::Run(words) => {
                let shown = self.lines().concat();
                let (program, arguments) = words.split_first().context("the command is empty")?;
                let program = if program == "luna" { std::env::current_exe()? } else { program.into() };
                let status = Command::new(&program).args(arguments).env("PATH", PATH).stdin(Stdio::null()).stdout(io::stderr()).status();
                let status = status.with_context(|| format!("cannot run {}", program.display()))?;
                ensure!(status.success(), "this command has failed ({status}): {shown}");
                Ok(())
            }
        }
    }
}

impl Serialize for Action {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        match self {
            Self::Run(words) => map.serialize_entry("run", words)?,
            Self::Seal(dir) => map.serialize_entry("immutable", &dir.to_string_lossy())?,
            Self::Write { path, before, after } => {
                map.serialize_entry("write", &path.to_string_lossy())?;
                map.serialize_entry("diff", &changed_lines(before, after))?;
            }
        }
        map.end()
    }
}

/// Both journald and the syslog daemons listen on this socket. 13 stands for the facility `user` with the level `notice`.
fn log(message: &str) -> io::Result<usize> {
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(LOG_TIMEOUT))?;
    socket.send_to(format!("<13>luna-setup[{}]: {message}", std::process::id()).as_bytes(), "/dev/log")
}

/// Each edit changes only adjacent lines.
fn changed_lines(before: &[u8], after: &[u8]) -> Vec<String> {
    let lines = |content: &[u8]| Vec::from_iter(String::from_utf8_lossy(content).lines().map(|line| escaped(line.replace('\t', " "))));
    let mut old = lines(before);
    let mut new = lines(after);
    while !old.is_empty() && old.last() == new.last() {
        old.pop();
        new.pop();
    }
    let same = old.iter().zip(&new).take_while(|(one, other)| one == other).count();
    old[same..].iter().map(|line| format!("- {line}")).chain(new[same..].iter().map(|line| format!("+ {line}"))).collect()
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn replace(path: &Path, before: &[u8], after: &[u8]) -> Result<()> {
    let path = if path.is_symlink() { path.canonicalize()? } else { path.to_owned() };
    let parent = path.parent().context("it has no directory")?;
    fs::create_dir_all(parent)?;
    let directory = File::open(parent)?;
    flock(&directory, FlockOperation::NonBlockingLockExclusive).context("another luna setup is changing it")?;
    ensure!(read(&path)? == before, "somebody has just edited it; run the command again");
    if path.exists() {
        let copies = (1..).map(|number| with_suffix(&path, &format!(".before-luna.{number}")));
        let is_free_or_same = |copy: &PathBuf| fs::read(copy).map_or(true, |content| content == before);
        write_like(&path, &copies.into_iter().find(is_free_or_same).unwrap_or_default(), before)?;
        directory.sync_all()?;
    }
    write_like(&path, &path, after)?;
    Ok(directory.sync_all()?)
}

/// Writes `target` atomically, with the owner, permissions and label of `model` if that exists.
fn write_like(model: &Path, target: &Path, content: &[u8]) -> Result<()> {
    // The name is fixed, so that the next run removes what a killed one has left.
    let temporary = with_suffix(model, ".luna-new");
    let mut new = Replacement::named(temporary.clone(), 0o600)?;
    let written = new
        .file()
        .write_all(content)
        .and_then(|()| copy_attributes(model, new.file()))
        .and_then(|()| new.commit(target, Durability::Content, LockCheck::Skip));
    if written.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    Ok(written?)
}

/// Gives `file` the owner, permissions and label of `model`. If that does not exist, everyone may read `file`.
fn copy_attributes(model: &Path, file: &File) -> io::Result<()> {
    let Ok(metadata) = model.metadata() else {
        return file.set_permissions(Permissions::from_mode(0o644));
    };
    fchown(file, Some(metadata.uid()), Some(metadata.gid()))?;
    file.set_permissions(metadata.permissions())?;
    let mut value = vec![0; MAX_ATTRIBUTE_BYTES];
    for name in KEPT_ATTRIBUTES {
        if let Ok(length) = getxattr(model, name, &mut value[..]) {
            fsetxattr(file, name, &value[..length], XattrFlags::empty())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use luna_client::temporary::Scratch;

    #[test]
    fn an_edit_keeps_the_link_the_mode_and_each_former_content() {
        let scratch = Scratch::create().unwrap();
        let path = |name: &str| scratch.path().join(name);
        fs::write(path("real"), "a\n").unwrap();
        fs::set_permissions(path("real"), Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink("real", path("link")).unwrap();
        fs::write(path("real.luna-new"), "left by a killed run").unwrap();
        let edit = |before: &str, after: &str| Action::Write { path: path("link"), before: before.into(), after: after.into() };
        assert_eq!(edit("a\nb\nc", "a\nB\nc\n").lines()[1..], ["- b", "+ B"]);
        edit("a\n", "b\n").apply().unwrap();
        assert!(edit("a\n", "c\n").apply().is_err(), "the edit of somebody else is lost");
        edit("b\n", "c\n").apply().unwrap();
        let contents = ["real.before-luna.1", "real.before-luna.2", "link"].map(|name| fs::read_to_string(path(name)).unwrap());
        assert_eq!(contents, ["a\n", "b\n", "c\n"]);
        assert!(path("link").is_symlink() && !path("real.luna-new").exists());
        assert!(["real", "real.before-luna.1"].iter().all(|name| path(name).metadata().unwrap().mode() & 0o777 == 0o640));
    }
}
