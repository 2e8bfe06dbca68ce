//! The commands, one file each, and what several of them share.

pub mod attach;
pub mod backup;
pub mod certify;
pub mod check_upgrade;
pub mod clone;
pub mod completions;
pub mod confirm_dead;
pub mod defrag;
pub mod detach;
pub mod diff;
pub mod disks;
mod disks_users;
pub mod doctor;
pub mod du;
pub mod dump;
pub mod events;
pub mod export;
pub mod freeze;
pub mod fsck;
mod fsck_json;
mod fsck_overwrite;
mod fsck_rescue;
mod fstab_check;
pub mod grow;
pub mod ha;
pub mod import;
pub mod limit;
pub mod log_in;
pub mod man;
pub mod mkfs;
pub mod mount;
pub mod mount_args;
mod mount_checks;
pub mod notify;
mod overrides;
mod patience;
mod predecessor;
pub mod protect;
pub mod quota;
mod remount;
pub mod replication;
pub mod resignature;
pub mod restart;
pub mod rollback;
pub mod serve;
pub mod serve_metrics;
pub mod setup;
pub mod snapshot;
pub mod split;
pub mod status;
pub mod stop_vms;
pub mod top;
pub mod trim;
pub mod tune;
pub mod udev;
pub mod umount;
mod umount_sync;
pub mod undelete;
pub mod vm;
pub mod volume;
pub mod web;

const LUN_HELP: &str = "The LUN: a block device or file, LABEL=name, UUID=id, nbd://HOST[:PORT]/EXPORT or nbd+unix:///EXPORT?socket=PATH";

const LUN_WITH_DIR_HELP: &str = "The volume's mount point on this host, or its LUN: a block device or file, LABEL=name, UUID=id, \
nbd://HOST[:PORT]/EXPORT or nbd+unix:///EXPORT?socket=PATH";

/// Whether this answer to a question means yes.
pub fn is_yes(answer: &str) -> bool {
    matches!(answer.to_ascii_lowercase().as_str(), "y" | "yes")
}

/// Asks a question whose default answer is no, and returns whether the user agrees.
fn user_agrees(question: &str) -> std::io::Result<bool> {
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(is_yes(answer.trim()))
}
