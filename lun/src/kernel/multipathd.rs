//! Asks multipathd how long its maps queue I/O while all paths are down.
//!
//! The kernel's table cannot tell: with `no_path_retry N`, it shows `queue_if_no_path` until multipathd has counted down and removed it. Nor can
//! `multipath.conf`, because the built-in settings for an array take precedence over its `defaults` section.

use luna_sys::mapper::{Number, split_number};
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// What to do about a map that does not queue I/O indefinitely.
pub const QUEUE_ADVICE: &str = "set 'no_path_retry queue' in the overrides section of multipath.conf, then run 'multipathd reconfigure'";

/// The abstract socket of libmpathcmd.
const SOCKET_NAME: &[u8] = b"/org/kernel/linux/storage/multipathd";
/// Prints the WWID and the queueing state of each map.
const COMMAND: &[u8] = b"show maps raw format \"%w %Q\"\0";
const REPLY_TIMEOUT: Duration = Duration::from_secs(4);
/// The limit of libmpathcmd.
const MAX_REPLY_BYTES: usize = 32 << 20;
/// How long [`last_known_to_give_up`] uses an answer before it asks again.
const MAX_ANSWER_AGE: Duration = Duration::from_secs(30);

/// The last answer of multipathd.
struct Answer {
    /// The WWIDs of the maps whose `no_path_retry` is a number.
    limited_maps: Vec<String>,
    asked_at: Option<Instant>,
}

static ANSWER: Mutex<Answer> = Mutex::new(Answer { limited_maps: Vec::new(), asked_at: None });

/// Whether multipathd will make this device fail its I/O some time after the loss of its last path. May wait some seconds for the answer.
pub fn gives_up(device: Number) -> bool {
    map_wwid(device).is_some_and(|wwid| {
        refresh();
        ANSWER.lock().limited_maps.contains(&wwid)
    })
}

/// [`gives_up`] for the device at `path`.
pub fn gives_up_at(path: &Path) -> bool {
    path.metadata().is_ok_and(|meta| gives_up(split_number(meta.rdev())))
}

/// Like [`gives_up`], but never waits. It uses the last answer, and renews an old one in the background.
pub fn last_known_to_give_up(device: Number) -> bool {
    let Some(wwid) = map_wwid(device) else { return false };
    let mut answer = ANSWER.lock();
    if answer.asked_at.is_none_or(|time| time.elapsed() > MAX_ANSWER_AGE) {
        answer.asked_at = Some(Instant::now());
        let _ = std::thread::Builder::new().name("luna-multipathd".into()).spawn(refresh);
    }
    answer.limited_maps.contains(&wwid)
}

fn map_wwid((major, minor): Number) -> Option<String> {
    let uuid = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/dm/uuid")).ok()?;
    uuid.trim_end().strip_prefix("mpath-").map(str::to_owned)
}

/// Keeps the last answer if multipathd is busy or restarting, because its settings rarely change with that.
fn refresh() {
    let limited = connect().and_then(|mut stream| ask(&mut stream)).ok().and_then(|reply| limited_maps(&reply));
    let mut answer = ANSWER.lock();
    answer.asked_at = Some(Instant::now());
    if let Some(limited) = limited {
        answer.limited_maps = limited;
    }
}

/// Connects without blocking, because the listen queue of a hung multipathd fills up.
fn connect() -> io::Result<UnixStream> {
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new_abstract_name(SOCKET_NAME)?)?;
    // Any user can bind an abstract socket while multipathd is not running.
    if luna_sys::peer::Peer::of(&socket)?.uid != 0 {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let stream = UnixStream::from(socket);
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    Ok(stream)
}

/// A message is its length as a `size_t`, followed by a string that ends with NUL.
fn ask(stream: &mut (impl Read + Write)) -> io::Result<String> {
    stream.write_all(&[&COMMAND.len().to_ne_bytes(), COMMAND].concat())?;
    let mut length = [0; size_of::<usize>()];
    stream.read_exact(&mut length)?;
    let length = usize::from_ne_bytes(length);
    if length > MAX_REPLY_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut reply = vec![0; length];
    stream.read_exact(&mut reply)?;
    Ok(String::from_utf8_lossy(&reply).trim_end_matches('\0').to_owned())
}

/// A limit is shown as `N chk` while the map has a path, and as `N sec` while multipathd counts down. Returns `None` for an error reply.
fn limited_maps(reply: &str) -> Option<Vec<String>> {
    if matches!(reply.lines().next(), Some("fail" | "timeout")) {
        return None;
    }
    let limited_wwid = |line: &str| {
        let (wwid, _count) = line.strip_suffix(" chk").or_else(|| line.strip_suffix(" sec"))?.rsplit_once(' ')?;
        Some(wwid.to_owned())
    };
    Some(reply.lines().map(str::trim_end).filter_map(limited_wwid).collect())
}

/// The link by which udev names a multipath map after its WWID, if `device` is in `/dev/mapper`; otherwise `device` itself. A map is renamed
/// when it gets an alias. Its old name then leads nowhere or to another LUN, and systemd unmounts what was mounted from it.
pub fn lasting_name(device: &Path) -> PathBuf {
    let link = || {
        let number = device.metadata().ok().filter(|_| device.starts_with("/dev/mapper"))?.rdev();
        let (major, minor) = split_number(number);
        let uuid = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/dm/uuid")).ok()?;
        let link = PathBuf::from(format!("/dev/disk/by-id/dm-uuid-{}", uuid.trim_end()));
        (uuid.starts_with("mpath-") && link.metadata().ok()?.rdev() == number).then_some(link)
    };
    link().unwrap_or_else(|| device.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_maps_with_a_number_of_retries_are_limited() {
        let reply = "3600a on\n368cc 3 chk\n3624a -\n36002 17 sec\n3600c off\n";
        assert_eq!(limited_maps(reply).unwrap(), ["368cc", "36002"]);
        assert_eq!(limited_maps("ok\n"), Some(Vec::new()));
        assert_eq!(limited_maps("timeout\n"), None);
    }

    #[test]
    fn an_oversized_or_truncated_reply_is_an_error() {
        for reply in [usize::MAX.to_ne_bytes().to_vec(), [&9_usize.to_ne_bytes()[..], b"36"].concat()] {
            let (mut client, mut server) = UnixStream::pair().unwrap();
            server.write_all(&reply).unwrap();
            server.shutdown(std::net::Shutdown::Write).unwrap();
            assert!(ask(&mut client).is_err());
        }
    }
}
