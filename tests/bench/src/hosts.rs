//! Two hosts that use the same file or the same directory, and the network between them.
//!
//! Both are mounts of this machine, so a round trip between them is one over the loopback interface.

use std::borrow::Cow;
use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use crate::calls::{create, in_folder, micros, rate};

/// The folder of the first host, and the same one as the second host sees it.
fn on_both<'a>(dirs: [&Path; 2], folder: &'a Path) -> [Cow<'a, Path>; 2] {
    [folder.into(), dirs[1].join(folder.file_name().unwrap_or_default()).into()]
}

/// One block, written by one host and read by the other, in turn. Returns the microseconds of one write and one read.
pub fn in_turn(dirs: [&Path; 2], time: Duration) -> anyhow::Result<f64> {
    in_folder(dirs[0], |folder| {
        create(&folder.join("block"))?.write_all(&[0; 4096])?;
        let open = |dir: &Path| OpenOptions::new().read(true).write(true).open(dir.join("block"));
        let [one, other] = on_both(dirs, folder);
        let files = [open(&one)?, open(&other)?];
        let turns = rate(time, u64::MAX, |n| {
            let (writer, reader) = (&files[(n % 2) as usize], &files[((n + 1) % 2) as usize]);
            let (written, mut read) = ([(n + 1) as u8; 4096], [0; 4096]);
            writer.write_all_at(&written, 0)?;
            reader.read_exact_at(&mut read, 0)?;
            if read == written { Ok(()) } else { Err(io::Error::other("the other host read old data")) }
        });
        turns.map(micros)
    })
}

/// Files per second that one host creates in a directory, and that both create in it together.
pub fn create_together(dirs: [&Path; 2], time: Duration) -> anyhow::Result<(f64, f64)> {
    let create_in = |dir: &Path, name: &str| rate(time, u64::MAX, |n| create(&dir.join(format!("{name}{n:06}"))).map(drop));
    in_folder(dirs[0], |folder| {
        let [one, other] = on_both(dirs, folder);
        let alone = create_in(&one, "alone")?;
        let together = std::thread::scope(|scope| {
            let second = scope.spawn(|| create_in(&other, "b"));
            let first = create_in(&one, "a")?;
            Ok::<_, io::Error>(first + second.join().unwrap_or_else(|_| Err(io::Error::other("thread panicked")))?)
        })?;
        Ok((alone, together))
    })
}

/// Microseconds of a small message over TCP and its answer.
pub fn tcp_round_trip(time: Duration) -> anyhow::Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut near = TcpStream::connect(listener.local_addr()?)?;
    let (mut far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let mut message = [0; 64];
    std::thread::spawn(move || {
        let mut message = [0; 64];
        // Ends when the other side closes the connection.
        while far.read_exact(&mut message).and_then(|()| far.write_all(&message)).is_ok() {}
    });
    let rate = rate(time, u64::MAX, |_| near.write_all(&message).and_then(|()| near.read_exact(&mut message)))?;
    Ok(micros(rate))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_names_of_one_directory_work_like_two_hosts() {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = temporary.path();
        let time = Duration::from_millis(5);
        assert!(in_turn([dir, dir], time).expect("a plain directory") > 0.0);
        assert!(create_together([dir, dir], time).expect("a plain directory").1 > 0.0);
        assert!(tcp_round_trip(time).expect("loopback") > 0.0);
        std::fs::remove_dir(dir).expect("empty");
    }
}
