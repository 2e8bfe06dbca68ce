//! Control sockets as earlier versions of Luna name them: by the mount point, with `-` instead of `/`.
//!
//! After an upgrade, the daemons of an earlier version run on until their volumes are mounted again, so [`connect`] finds them. Commands of an
//! earlier version, for example in a container, find a daemon of today by a symbolic link ([`Link`]).
//!
//! `/srv/vms-a` and `/srv/vms/a` have the same name. Invariant: no command is sent to the daemon of another mount because of that. So
//! [`connect`] first finds out which mount a daemon serves, and a name that two mounts have gets no link.

use crate::mounts::{self, Mount};
use crate::runtime_dir::{DIR, earlier_socket};
use luna_sys::peer::Peer;
use std::{
    fs::remove_file,
    io::{Error, ErrorKind, Result},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, symlink},
        net::UnixStream,
    },
    path::{Path, PathBuf},
};

/// Connects to the daemon of this mount, if it is an earlier version.
pub fn connect(mount: &Mount) -> Result<UnixStream> {
    let mut result = Err(ErrorKind::NotFound.into());
    // the socket has the name of the path that was mounted; others can lead there too
    for at in mounts::table().map_err(Error::other)?.iter().filter(|m| m.device == mount.device) {
        let path = earlier_socket(&at.dir);
        // a daemon of today has another socket
        if path.is_symlink() {
            continue;
        }
        match UnixStream::connect(&path) {
            Ok(stream) if serves(&stream, at) => return Ok(stream),
            Ok(_) => result = Err(Error::other(format!("{} belongs to another mount", path.display()))),
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            Err(e) => result = Err(e),
        }
    }
    result
}

fn serves(stream: &UnixStream, mount: &Mount) -> bool {
    let Ok(Peer { pid: Some(pid), .. }) = Peer::of(stream) else { return false };
    let read = |file: &str| std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    is_server_of(mount, &mounts::parse(&read("mountinfo")), &read("cmdline"))
}

/// Whether a daemon with this mount table and command line, which answers under the name of this mount, serves it.
fn is_server_of(mount: &Mount, table: &[Mount], command: &[u8]) -> bool {
    // in a container, another volume can be mounted on the same path
    let is_there = table.iter().rev().find(|m| m.dir == mount.dir).is_some_and(|m| m.device == mount.device);
    let is_only_one = !others(mount, table).any(|_| true);
    is_there && (is_only_one || command.split(|b| *b == 0).any(|word| word == mount.dir.as_os_str().as_bytes()))
}

/// Other mounts with the same name. The first version had the type `fuse`.
fn others<'t>(mount: &Mount, table: &'t [Mount]) -> impl Iterator<Item = &'t Mount> {
    let name = earlier_socket(&mount.dir);
    let device = mount.device.clone();
    table.iter().filter(move |m| matches!(&*m.kind, "fuse.luna" | "fuse") && m.device != device && earlier_socket(&m.dir) == name)
}

/// Removes the links to the sockets of daemons that were killed. The kernel gives their device numbers to other mounts, and then a link would
/// lead to another volume.
pub fn remove_dead_links(dir: &Path) {
    for link in dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).filter(|path| path.is_symlink()) {
        let ended = UnixStream::connect(&link).err().map(|e| e.kind());
        if matches!(ended, Some(ErrorKind::ConnectionRefused | ErrorKind::NotFound)) {
            let _ = remove_file(&link);
        }
    }
}

/// The symbolic link to the socket of a mount, under the name that commands of an earlier version look for. Dropping it removes it.
pub struct Link {
    path: PathBuf,
    target: PathBuf,
    /// Inode and time of the link, if this process has made it.
    made: Option<(u64, i64, i64)>,
}

impl Link {
    /// Makes the link for the mount on `dir`. `None`: another mount has this name too, or the link cannot be made.
    pub fn new(dir: &Path) -> Option<Self> {
        remove_dead_links(Path::new(DIR));
        let mount = mounts::at(dir).ok()??;
        let table = mounts::table().ok()?;
        let mut link = Self { path: earlier_socket(&mount.dir), target: luna_control::names::socket_path(&mount.device), made: None };
        link.place(others(&mount, &table).any(|_| true)).then_some(link)
    }

    fn found(&self) -> Option<(u64, i64, i64)> {
        self.path.symlink_metadata().ok().map(|meta| (meta.ino(), meta.ctime(), meta.ctime_nsec()))
    }

    /// `false`: there is no link.
    fn place(&mut self, is_shared: bool) -> bool {
        if !self.path.is_symlink() && UnixStream::connect(&self.path).is_ok() {
            // of a daemon of an earlier version, which has no other socket
            return false;
        }
        // Commands keep using the link while a new daemon replaces it.
        let next = self.path.with_extension("next");
        let _ = remove_file(&next);
        let is_placed = !is_shared && symlink(&self.target, &next).and_then(|()| std::fs::rename(&next, &self.path)).is_ok();
        if !is_placed {
            let _ = remove_file(&self.path);
        }
        self.made = self.found().filter(|_| is_placed);
        self.made.is_some()
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // after a lazy unmount, it can belong to a newer mount, perhaps with the same device number
        if self.made.is_some() && self.found() == self.made {
            let _ = remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{ffi::OsStr, fs::read_link, os::unix::net::UnixListener};

    fn mount(dir: &str, device: &str) -> Mount {
        Mount { dir: dir.into(), device: device.into(), kind: "fuse.luna".into(), source: "lun".into(), ..Mount::default() }
    }

    #[test]
    fn a_daemon_answers_only_for_its_own_mount() {
        let a = mount("/srv/vms-a", "0:50");
        let b = mount("/srv/vms/a", "0:51");
        assert_eq!(earlier_socket(&a.dir), earlier_socket(&b.dir));
        let table = || vec![mount("/srv/vms-a", "0:50"), mount("/srv/vms/a", "0:51"), mount("/srv/other", "0:52")];
        let command = b"/usr/sbin/luna\0mount\0--daemon\0/dev/dm-1\0/srv/vms/a\0";
        assert!(is_server_of(&b, &table(), command));
        assert!(!is_server_of(&a, &table(), command), "both have the same name");
        assert!(is_server_of(&a, &table()[..1], b"luna\0mount\0--foreground\0lun\0vms-a\0"), "the only one with this name");
        assert!(!is_server_of(&a, &[mount("/srv/vms-a", "0:60")], b""), "the same path in a container");
        assert!(!is_server_of(&a, &[], b""), "the process is in another container");
    }

    #[test]
    fn a_link_never_takes_the_place_of_a_live_socket() {
        let dir = std::env::temp_dir().join(format!("luna-links-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a directory");
        let link = |target: &str| Link { path: dir.join("name.sock"), target: dir.join(target), made: None };
        let mut own = link("0:50.sock");
        assert!(own.place(false) && read_link(&own.path).expect("a link") == own.target);
        let mut newer = link("0:51.sock");
        assert!(newer.place(false));
        drop(own);
        assert!(newer.path.is_symlink(), "it belongs to the newer mount");
        assert!(!link("0:52.sock").place(true) && !newer.path.is_symlink(), "a name of two mounts leads nowhere");
        let earlier = UnixListener::bind(&newer.path).expect("a socket");
        assert!(!newer.place(false) && !newer.path.is_symlink(), "the only socket of an earlier daemon");
        drop(earlier);
        assert!(newer.place(false), "the daemon has ended");
        let live = UnixListener::bind(dir.join("0:51.sock")).expect("a socket");
        remove_dead_links(&dir);
        assert!(newer.path.is_symlink(), "its daemon runs");
        drop(live);
        remove_dead_links(&dir);
        assert!(!newer.path.is_symlink(), "its daemon was killed");
        drop(newer);
        remove_file(dir.join("0:51.sock")).expect("a socket");
        assert_eq!(std::fs::read_dir(&dir).expect("a directory").count(), 0);
        std::fs::remove_dir_all(&dir).expect("the directory");
    }

    #[test]
    fn long_and_unusual_paths_have_names() {
        let long = format!("/srv/{}", "x".repeat(300));
        for dir in [OsStr::new(&long), OsStr::new("/srv/a b\nc"), OsStr::from_bytes(b"/srv/caf\xe9")] {
            let path = earlier_socket(Path::new(dir));
            assert!(path.as_os_str().len() < 108 && path.parent() == Some(Path::new(DIR)), "{}", path.display());
        }
    }
}
