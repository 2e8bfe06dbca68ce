//! A read-only FUSE file system that shows the files of a backup at their paths, without restoring them.

use super::holds;
use super::manifest::Manifest;
use super::pending_marks;
use super::restore::choice::Choice;
use super::set::Placement;
use super::verify::Verified;
use anyhow::{Context, Result, ensure};
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, InitFlags, KernelConfig, LockOwner, MountOption,
    OpenFlags, ReplyAttr, ReplyData, ReplyDirectory, ReplyEntry, ReplyXattr, Request, Session, SessionACL,
};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::images::{HEAD_BYTES, rebased_header};
use luna_client::rights::{Rights, gates_of, qemu_user};
use luna_client::snapshots::names::dir_of;
use luna_client::{progress, signals};
use luna_export::Reader;
use luna_guests::recovery::{Recovery, Site};
use luna_inventory::vm_files::Role;
use luna_recovery::{Kind, Presence, Step};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Nothing in a backup changes.
const ATTRIBUTE_TIMEOUT: Duration = Duration::from_hours(1);
const THREADS: usize = 4;

enum Content {
    Directory,
    Link(PathBuf),
    /// `header` hides the first bytes, so that an overlay finds its backing file in the view.
    File {
        reader: Reader,
        size: u64,
        header: Vec<u8>,
    },
}

struct Node {
    path: PathBuf,
    content: Content,
    rights: Rights,
}

struct View {
    /// Sorted by path, so the root is the first. The inode number is the index plus one.
    nodes: Vec<Node>,
    time: SystemTime,
}

/// How a backup is mounted.
#[derive(Clone, Copy, Debug)]
pub struct ViewOptions {
    /// Those who could read an image can read it in the view, and so can the QEMU of libvirt.
    pub allows_others: bool,
    /// A backup that is known to be damaged is served too.
    pub accepts_damage: bool,
}

/// Who may read an entry of the view, which lies behind `gates`. `None` stands for the user who has mounted it.
fn rights_in_view(backup: &Manifest, path: &Path, content: &Content, gates: &[Rights], qemu: Option<u32>) -> Option<Rights> {
    let is_directory = matches!(content, Content::Directory);
    let rights = if is_directory {
        backup.directories.get(path.to_str()?).cloned().unwrap_or_else(|| Rights::of_root(0o555)).within_mode(0o555)
    } else {
        // The saved definition and firmware state have passwords and keys.
        let image = backup.files.iter().find(|file| Path::new(&file.path) == path && file.role != Role::Other)?;
        let present = Vec::from_iter(backup.directories_above(path).chain(gates.iter().cloned()));
        backup.rights_of(image).for_copy_behind(&present).within_mode(0o444)
    };
    // libvirt hands an image to QEMU by changing its owner, which a read-only file system cannot allow.
    Some(match qemu {
        Some(uid) => rights.with_reader(uid, is_directory),
        None => rights,
    })
}

/// Decides which headers the view must change. Refuses a backup that is known to be damaged.
pub fn plan(choice: &Choice, mount_point: &Path, options: ViewOptions) -> Result<Recovery> {
    choice.backup.files.iter().try_for_each(|file| choice.set.check_chain(file))?;
    let mut set = choice.set.clone();
    // Damage is recorded on the volume if the share was read-only. That volume may be lost by now.
    if set.placement != Placement::Copy {
        set.damaged.extend(pending_marks::Finder::default().find(&choice.backup).unwrap_or_default());
    }
    if let Err(damage) = set.check(&choice.backup) {
        let damage = one_line(&damage);
        ensure!(options.accepts_damage, "{damage}; choose another backup with --at, or accept damaged data with --ignore-checksums");
        progress::warn(format!("{damage}, so some of the data is wrong"));
    }
    let site = Site::new(None, mount_point, luna_recovery::Request { kind: Kind::View, ..Default::default() })?;
    choice.plan(choice, &site.into(), mount_point, &vec![Presence::Absent; choice.backup.files.len()], false)
}

impl View {
    fn open(choice: &Choice, mount_point: &Path, options: ViewOptions) -> Result<Self> {
        let Choice { set, backup } = choice;
        let plan = plan(choice, mount_point, options)?.plan;
        plan.notes.iter().for_each(|note| progress::warn(note.to_string()));
        if Verified::read(set).since_ms(backup).is_none() {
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
            contents.insert(PathBuf::from(&file.path), Content::File { reader, size: file.size, header });
        }
        contents
            .extend(backup.links.iter().map(|(path, target)| (path.into(), Content::Link(backup.link_target_below(target, mount_point)))));
        let directories: Vec<PathBuf> = contents.keys().flat_map(|path| path.ancestors().skip(1)).map(PathBuf::from).collect();
        contents.extend(directories.into_iter().map(|path| (path, Content::Directory)));
        let gates = gates_of(dir_of(mount_point))?;
        let qemu = options.allows_others.then(qemu_user).flatten();
        let mut nodes = Vec::new();
        for (path, content) in contents {
            let shared = options.allows_others.then(|| rights_in_view(backup, &path, &content, &gates, qemu)).flatten();
            let rights = shared.unwrap_or_else(|| Rights::of_caller(if matches!(content, Content::Directory) { 0o500 } else { 0o400 }));
            nodes.push(Node { path, content, rights });
        }
        Ok(Self { nodes, time: SystemTime::UNIX_EPOCH + Duration::from_millis(backup.time_ms.max(0).cast_unsigned()) })
    }

    /// The kernel asks only for the numbers that it was given.
    fn node(&self, inode: INodeNo) -> &Node {
        &self.nodes[inode.0 as usize - 1]
    }

    fn find(&self, path: &Path) -> Option<INodeNo> {
        self.nodes.binary_search_by_key(&path, |node| &node.path).ok().map(|index| INodeNo(index as u64 + 1))
    }

    fn attributes(&self, ino: INodeNo) -> FileAttr {
        let Node { content, rights, .. } = self.node(ino);
        let (kind, perm, size) = match content {
            Content::Directory => (FileType::Directory, rights.mode() as u16, 0),
            Content::Link(target) => (FileType::Symlink, 0o777, target.as_os_str().len() as u64),
            Content::File { size, .. } => (FileType::RegularFile, rights.mode() as u16, *size),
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
            uid: rights.uid(),
            gid: rights.gid(),
            rdev: 0,
            flags: 0,
            blksize: 4096,
        }
    }
}

impl Filesystem for View {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        // The kernel would otherwise give the mask of an ACL to the group.
        config.add_capabilities(InitFlags::FUSE_POSIX_ACL).map_err(|_| std::io::Error::other("the kernel's FUSE lacks ACLs"))
    }

    fn getxattr(&self, _: &Request, inode: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let acl = self.node(inode).rights.acl_attribute();
        match acl.filter(|_| name.as_encoded_bytes() == luna_format::acl::ACCESS) {
            None => reply.error(Errno::ENODATA),
            Some(acl) if size == 0 => reply.size(acl.len() as u32),
            Some(acl) if acl.len() > size as usize => reply.error(Errno::ERANGE),
            Some(acl) => reply.data(&acl),
        }
    }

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
pub fn serve(choice: &Choice, mount_point: &Path, options: ViewOptions, on_mounted: impl FnOnce()) -> Result<()> {
    let context = || format!("cannot mount the backup on {}", escaped(mount_point));
    std::fs::create_dir_all(mount_point).with_context(context)?;
    let mount_point = mount_point.canonicalize()?;
    ensure!(mount_point.read_dir()?.next().is_none(), "{}: it is not empty; choose another directory", context());
    let mut config = Config::default();
    config.n_threads = Some(THREADS);
    config.mount_options = vec![MountOption::RO, MountOption::NoDev, MountOption::NoSuid, MountOption::FSName("luna-backup".into())];
    if options.allows_others {
        config.acl = SessionACL::All;
        config.mount_options.push(MountOption::DefaultPermissions);
    }
    holds::hold_for_restore(&choice.set, &choice.backup, &mount_point);
    let run = || -> Result<()> {
        let session = Session::new(View::open(choice, &mount_point, options)?, &mount_point, &config).with_context(context)?;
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
