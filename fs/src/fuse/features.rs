//! The FUSE features and limits that a mount requests from the kernel.

use super::kernel_gaps::KernelGaps;
use fuser::{InitFlags, KernelConfig};

/// Records in `gaps` what Luna must do in the kernel's place.
pub(super) fn negotiate(config: &mut KernelConfig, gaps: &mut KernelGaps) {
    let wanted = [
        InitFlags::FUSE_ASYNC_READ,
        InitFlags::FUSE_BIG_WRITES,
        InitFlags::FUSE_ASYNC_DIO,
        InitFlags::FUSE_MAX_PAGES,
        InitFlags::FUSE_PARALLEL_DIROPS,
        InitFlags::FUSE_AUTO_INVAL_DATA,
        InitFlags::FUSE_POSIX_LOCKS,
        InitFlags::FUSE_FLOCK_LOCKS,
        InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        InitFlags::FUSE_DONT_MASK,
        // This is requested at every feature level, because the level can be raised while the volume is mounted.
        InitFlags::FUSE_POSIX_ACL,
        InitFlags::FUSE_EXPORT_SUPPORT,
        // This allows MAP_SHARED on handles that bypass the page cache.
        InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
    ];
    for flag in wanted {
        if let Err(missing) = config.add_capabilities(flag) {
            tracing::info!(?missing, "the kernel does not support a FUSE feature");
            gaps.lacks_killpriv |= flag == InitFlags::FUSE_HANDLE_KILLPRIV_V2;
        }
    }
    // Only recent kernels offer this, and only to root. A successor cannot tell whether the mount has it (`handshake.rs`).
    let _ = config.add_capabilities(InitFlags::FUSE_HAS_SYNCFS);
    // This changes the layout of SETXATTR, so the previous release could not take over the mount in a restart.
    config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
    let _ = config.set_max_write(1 << 20);
    if let Err(max_bytes) = config.set_max_readahead(1 << 20) {
        let _ = config.set_max_readahead(max_bytes);
    }
    // Requests that wait for a lock count against this limit, and releasing that lock may need another request. So never reach it.
    let _ = config.set_max_background(u16::MAX);
    let _ = config.set_congestion_threshold(u16::MAX / 4 * 3);
}
