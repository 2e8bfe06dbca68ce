//! Passes each command of the control socket to the file that executes it. The crate `luna_control` declares the commands and their replies.

use crate::commands::administration::{confirm_dead, forget, set, trim};
use crate::commands::status::{contested, status};
use crate::commands::undelete;
use crate::disks::error::AttachError;
use crate::reports::history::tell;
use crate::state::MountState;
use luna_control::command::Command;
use luna_control::disks::Disks;
use luna_control::reply;
use luna_format::cluster::EVENT_HA;
use serde_json::json;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Executes one request and returns the reply. `client` is the connection, for commands that last.
pub(crate) fn answer(mount: &Arc<MountState>, line: &str, client: &UnixStream) -> String {
    // A client outside of this PID namespace has the ID 0.
    let thread =
        nix::sys::socket::getsockopt(client, nix::sys::socket::sockopt::PeerCredentials).map_or(0, |peer| peer.pid().unsigned_abs());
    luna_dlm::Originator::Client { thread, is_unattended: luna_sys::priority::is_batch }.apply(|| execute(mount, line, client))
}

fn execute(mount: &Arc<MountState>, line: &str, client: &UnixStream) -> String {
    let command = match line.parse() {
        Ok(command) => command,
        Err(error) => return reply::failure(error),
    };
    match command {
        Command::Status => reply::success(status(mount).json_of_daemon()),
        Command::Contested => reply::success(contested(mount)),
        Command::Disks => reply::success(Disks { disks: mount.activity.disks() }),
        Command::Grow => reply::line(crate::commands::grow::grow(mount)),
        Command::AwaitLeave => {
            // its answers come later
            mount.departure.ask(client, mount.volume().is_none_or(|v| v.check_active().is_err()));
            String::new()
        }
        Command::ConfirmDead { slot, accepts_data_loss } => reply::line(confirm_dead(mount, &slot, accepts_data_loss)),
        Command::FreezeVolume { ms } => reply::line(crate::commands::freeze::freeze(mount, Duration::from_millis(ms), client)),
        Command::Restart { program, options } => restart(mount, program, options, client),
        Command::Sync => reply::line(crate::commands::freeze::sync(mount, client)),
        Command::Set { key, value } => reply::line(set(mount, &key, value)),
        Command::Label(label) => reply::line(crate::commands::label::set(mount, &label)),
        Command::Forget(host) => reply::line(forget(mount, &host)),
        Command::HaEvent(number, subject) => {
            tell(mount, EVENT_HA, number, &subject, "an event of luna ha");
            reply::success(json!({}))
        }
        Command::Dismiss => {
            super::dismissal::act_on(mount, "luna ha".into());
            reply::success(json!({}))
        }
        Command::Unattended(thread) => {
            mount.fs().inspect(|fs| fs.unattended_thread.store(thread.get(), Ordering::Relaxed));
            reply::success(json!({}))
        }
        Command::ForgetPaths => reply::line(mount.activity.path_watch.forget().map(|()| json!({}))),
        Command::ForbidDiscards => reply::line(crate::commands::label::forbid_discards(mount).map(|()| json!({}))),
        Command::Trim { group, segment } => reply::line(trim(mount, group, segment)),
        Command::Defrag { ino, offset } => {
            reply::line(crate::commands::defrag::step(mount, |fs| fs.defragmenter().defragment(ino, offset)))
        }
        Command::DefragInPlace { ino, offset } => {
            reply::line(crate::commands::defrag::step(mount, |fs| fs.defragmenter().defragment_in_place(ino, offset)))
        }
        Command::DefragPass { ino, changed_bytes } => {
            reply::line(crate::commands::defrag::step(mount, |fs| fs.defragmenter().defragment_within_budget(ino, changed_bytes)))
        }
        Command::Attach { ino, path, options } => {
            crate::commands::attach::attach(mount, ino, &path, &options).map_or_else(AttachError::line, reply::success)
        }
        Command::Detach(ino) => crate::commands::attach::detach(mount, Some(ino)).map_or_else(AttachError::line, reply::success),
        Command::DetachAll => crate::commands::attach::detach(mount, None).map_or_else(AttachError::line, reply::success),
        Command::ImageUsers { ino, detach_here } => reply::line(crate::commands::image_users::find(mount, ino, detach_here)),
        Command::Openers(ino) => reply::line(crate::commands::open_files::openers(mount, ino)),
        Command::Retained => reply::line(undelete::list(mount)),
        Command::Undelete { ino, generation, to } => reply::line(undelete::restore(mount, ino, generation, to.as_deref())),
        Command::Purge { ino, generation } => reply::line(undelete::purge(mount, ino, generation)),
        Command::Volume(command) => crate::luns::changes::answer(mount, &command),
    }
}

/// Unless the request is refused here, the reply comes later.
fn restart(mount: &MountState, program: Vec<u8>, options: Option<String>, client: &UnixStream) -> String {
    mount.restarts.request(OsString::from_vec(program).into(), options, client).err().map_or_default(reply::failure)
}
