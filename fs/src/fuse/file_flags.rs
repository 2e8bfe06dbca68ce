//! The ioctls behind lsattr(1) and chattr(1). Luna supports the immutable and append-only flags.
//!
//! Linux has two interfaces for them, with different bits. The kernel uses both, whichever one the application called.

use super::attr_ttl::read_needs;
use super::convert::reply_with;
use super::killable::Killable;
use super::request::FuseRequest;
use crate::error::FsError;
use crate::metadata::inode;
use crate::op::Cred;
use fuser::{Errno, ReplyIoctl};
use linux_raw_sys::general::{FS_APPEND_FL, FS_IMMUTABLE_FL, FS_XFLAG_APPEND, FS_XFLAG_IMMUTABLE};
use linux_raw_sys::ioctl::{FS_IOC_FSGETXATTR, FS_IOC_FSSETXATTR, FS_IOC_GETFLAGS, FS_IOC_SETFLAGS};
use luna_format::Ino;
use luna_format::inode::{FLAG_APPEND_ONLY, FLAG_IMMUTABLE};

/// The bits of one interface. Its argument begins with them, as 32 bits.
#[derive(Clone, Copy)]
struct Interface {
    immutable: u32,
    append_only: u32,
}

const FLAGS: Interface = Interface { immutable: FS_IMMUTABLE_FL, append_only: FS_APPEND_FL };
const FSXATTR: Interface = Interface { immutable: FS_XFLAG_IMMUTABLE, append_only: FS_XFLAG_APPEND };

fn translate(bits: u32, from: u32, to: u32) -> u32 {
    if bits & from == 0 { 0 } else { to }
}

impl Interface {
    fn encode(self, inode_flags: u32, len: usize) -> Vec<u8> {
        let bits = translate(inode_flags, FLAG_IMMUTABLE, self.immutable) | translate(inode_flags, FLAG_APPEND_ONLY, self.append_only);
        let mut argument = bits.to_ne_bytes().to_vec();
        argument.resize(len, 0);
        argument
    }

    /// The inode flags that an argument asks for. The other fields of `struct fsxattr`, such as the project ID, must be zero.
    fn decode(self, argument: &[u8]) -> Result<u32, FsError> {
        let (bits, rest) = argument.split_first_chunk().ok_or(FsError::Invalid("file flags"))?;
        let bits = u32::from_ne_bytes(*bits);
        if bits & !(self.immutable | self.append_only) != 0 || rest.iter().any(|byte| *byte != 0) {
            return Err(FsError::NotSupported("file flags other than immutable and append-only"));
        }
        Ok(translate(bits, self.immutable, FLAG_IMMUTABLE) | translate(bits, self.append_only, FLAG_APPEND_ONLY))
    }
}

impl FuseRequest<'_> {
    /// Replies to an ioctl. `out_len` is the length of the result that the kernel expects.
    pub(super) fn ioctl(&self, ino: Ino, command: u32, argument: &[u8], out_len: usize, caller: Cred, reply: Killable<ReplyIoctl>) {
        match command {
            FS_IOC_GETFLAGS => self.get_flags(ino, FLAGS, out_len, reply),
            FS_IOC_FSGETXATTR => self.get_flags(ino, FSXATTR, out_len, reply),
            FS_IOC_SETFLAGS => self.set_flags(ino, FLAGS.decode(argument), caller, reply),
            FS_IOC_FSSETXATTR => self.set_flags(ino, FSXATTR.decode(argument), caller, reply),
            _ => reply.error(Errno::ENOTTY),
        }
    }

    fn get_flags(&self, ino: Ino, interface: Interface, len: usize, reply: Killable<ReplyIoctl>) {
        let read = self.checked([ino], move |tx| Ok(interface.encode(inode::get(tx, ino)?.flags, len)));
        self.run_op_with(read_needs(ino), read, move |_, got| send(got, reply));
    }

    fn set_flags(&self, ino: Ino, flags: Result<u32, FsError>, caller: Cred, reply: Killable<ReplyIoctl>) {
        match flags {
            Ok(flags) => self.run_on_file(
                ino,
                move |fs, file| fs.set_protection(file, flags, &caller),
                move |got| send(got.map(|()| Vec::new()), reply),
            ),
            Err(error) => send(Err(error), reply),
        }
    }
}

fn send(got: Result<Vec<u8>, FsError>, reply: Killable<ReplyIoctl>) {
    reply_with(got, reply, |result, reply| reply.ioctl(0, &result));
}
