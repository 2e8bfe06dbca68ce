//! A read-only FUSE file system that shows the files of a backup at their paths, without restoring them.

use super::holds;
use super::restore::choice::Choice;
use super::verify::Verified;
use anyhow::{Context, Result, ensure};
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, LockOwner, MountOption, OpenFlags, ReplyAttr,
    ReplyData, ReplyDirectory, ReplyEntry, Request, Session, SessionACL,
};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::images::vm::Role;
use luna_client::images::{HEAD_BYTES, rebased_header};
use luna_client::{progress, signals};
use luna_export::Reader;
use luna_guests::recovery::{Recovery, Site};
use luna_recovery::{Kind, Presence, Step};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Nothing in a backup changes.
const ATTRIBUTE_TIMEOUT: Duration = Duration::from_secs(3600);
const THREADS: usize = 4;

enum Content {
    Directory,
    Link(PathBuf),
    /// `header` hides the first bytes, so that an overlay finds its backing file in the view.
    File {
        reader: Reader,
        size: u64,
        header: Vec<u8>,
        is_image: bool,
    },
}

struct Node {
    path: PathBuf,
    content: Content,
}

struct View {
    /// Sorted by path, so the root is the first. The inode number is the index plus one.
    nodes: Vec<Node>,
    time: SystemTime,
    allows_others: bool,
}

/// Decides which headers the view must change.
pub fn plan(choice: &Choice, mount_point: &Path) -> Result<Recovery> {
    choice.backup.files.iter().try_for_each(|file| choice.set.check_chain(file))?;
    let site = Site::new(None, mount_point, luna_recovery::Request { kind: Kind::View, ..Default::default() })?;
    choice.plan(choice, &site.into(), mount_point, &vec![Presence::Absent; choice.backup.files.len()], false)
}

impl View {
    fn open(choice: &Choice, mount_point: &Path, allows_others: bool) -> Result<Self> {
        let Choice { set, backup } = choice;
        let plan = plan(choice, mount_point)?.plan;
        plan.notes.iter().for_each(|note| progress::warn(note.to_string()));
        if let Err(damage) = set.check(backup) {
            progress::warn(format!("{}, so some of the data is wrong", one_line(&damage)));
        } else if Verified::read(set).since_ms(backup).is_none() {
            progress::notice("this backup has not been verified yet; 'luna backup verify' would compare it with its checksums");
        }
        let mut contents = BTreeMap::new();
        for file in &backup.files {
            let reader = Reader::open(&set.top_of(file))?;
            let mut header = Vec::new();
            for step in &plan.steps {
                if let Step::Rebase { image, backing_file } = step
                    && *image == mount_point.join(&file.path)
                {
                    header = rebased_header(&reader.read(0..file.size.min(HEAD_BYTES))?, backing_file).context("a header has changed")?;
                }
            }
            contents
                .insert(PathBuf::from(&file.path), Content::File { reader, size: file.size, header, is_image: file.role != Role::Other });
        }
        contents
            .extend(backup.links.iter().map(|(path, target)| (path.into(), Content::Link(backup.link_target_below(target, mount_point)))));
        let directories: Vec<PathBuf> = contents.keys().flat_map(|path| path.ancestors().skip(1)).map(PathBuf::from).collect();
        contents.extend(directories.into_iter().map(|path| (path, Content::Directory)));
        let nodes = contents.into_iter().map(|(path, content)| Node { path, content }).collect();
        Ok(Self { nodes, allows_others, time: SystemTime::UNIX_EPOCH + Duration::from_millis(backup.time_ms.max(0).cast_unsigned()) })
    }

    /// The kernel asks only for the numbers that it was given.
    fn node(&self, inode: INodeNo) -> &Node {
        &self.nodes[inode.0 as usize - 1]
    }

    fn find(&self, path: &Path) -> Option<INodeNo> {
        self.nodes.binary_search_by_key(&path, |node| &node.path).ok().map(|index| INodeNo(index as u64 + 1))
    }

    fn attributes(&self, ino: INodeNo) -> FileAttr {
        let (kind, perm, size) = match &self.node(ino).content {
            Content::Directory if self.allows_others => (FileType::Directory, 0o555, 0),
            Content::Directory => (FileType::Directory, 0o500, 0),
            Content::Link(target) => (FileType::Symlink, 0o777, target.as_os_str().len() as u64),
            // The saved definition and firmware state have passwords and keys.
            Content::File { size, is_image: true, .. } if self.allows_others => (FileType::RegularFile, 0o444, *size),
            Content::File { size, .. } => (FileType::RegularFile, 0o400, *size),
        };
        FileAttr {
            ino,
            size,
            blocks: size.div_ceil(512),
            atime: self.time,
            mtime: self.time,
            ctime: self.time,
            crtime: self.time,
            kind,
            perm,
            nlink: 1,
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            rdev: 0,
            flags: 0,
            blksize: 4096,
        }
    }
}

impl Filesystem for View {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.find(&self.node(parent).path.join(name)) {
            Some(inode) => reply.entry(&ATTRIBUTE_TIMEOUT, &self.attributes(inode), Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&ATTRIBUTE_TIMEOUT, &self.attributes(inode));
    }

    fn readlink(&self, _: &Request, inode: INodeNo, reply: ReplyData) {
        match &self.node(inode).content {
            Content::Link(target) => reply.data(target.as_os_str().as_encoded_bytes()),
            _ => reply.error(Errno::EINVAL),
        }
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Content::File { reader, size, header, .. } = &self.node(inode).content else { return reply.error(Errno::EISDIR) };
        match reader.read(offset.min(*size)..(offset + u64::from(length)).min(*size)) {
            Ok(mut bytes) => {
                bytes.iter_mut().zip(header.iter().skip(offset as usize)).for_each(|(byte, new)| *byte = *new);
                reply.data(&bytes);
            }
            Err(error) => {
                reply.error(Errno::EIO);
                progress::warn(one_line(&error));
            }
        }
    }

    fn readdir(&self, _: &Request, inode: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let directory = self.node(inode).path.as_path();
        let dots = [(OsStr::new("."), directory), (OsStr::new(".."), directory.parent().unwrap_or(directory))];
        let children = self.nodes.iter().map(|node| node.path.as_path()).filter(|path| path.parent() == Some(directory));
        let entries = dots.into_iter().chain(children.map(|path| (path.file_name().unwrap_or_default(), path)));
        for (next_offset, (name, path)) in (1..).zip(entries).skip(offset as usize) {
            let child = self.find(path).unwrap_or(inode);
            if reply.add(child, next_offset, self.attributes(child).kind, name) {
                break;
            }
        }
        reply.ok();
    }
}

/// Serves a backup until it is unmounted, and holds it for that time. A signal unmounts it as soon as it is no longer in use.
pub fn serve(choice: &Choice, mount_point: &Path, allows_others: bool, on_mounted: impl FnOnce()) -> Result<()> {
    let context = || format!("cannot mount the backup on {}", escaped(mount_point));
    std::fs::create_dir_all(mount_point).with_context(context)?;
    let mount_point = mount_point.canonicalize()?;
    ensure!(mount_point.read_dir()?.next().is_none(), "{}: it is not empty; choose another directory", context());
    let mut config = Config::default();
    config.n_threads = Some(THREADS);
    config.mount_options = vec![MountOption::RO, MountOption::NoDev, MountOption::NoSuid, MountOption::FSName("luna-backup".into())];
    if allows_others {
        config.acl = SessionACL::All;
        config.mount_options.push(MountOption::DefaultPermissions);
    }
    holds::hold_for_restore(&choice.set, &choice.backup, &mount_point);
    let run = || -> Result<()> {
        let session = Session::new(View::open(choice, &mount_point, allows_others)?, &mount_point, &config).with_context(context)?;
        let mut mounted = Some(mount_point.clone());
        signals::on_signal(signals::ending_signals(), move |_| {
            if mounted.take().is_none_or(|path| rustix::mount::unmount(path, rustix::mount::UnmountFlags::DETACH).is_err()) {
                std::process::exit(1);
            }
        })?;
        std::env::set_current_dir("/")?;
        on_mounted();
        Ok(session.run()?)
    };
    let served = run();
    holds::end_restores(&choice.set, &mount_point, None);
    served
}
