//! Real file servers export a mount, and reach its files by handle after the kernel has dropped their inodes.
//!
//! The clients speak the protocols directly. A kernel client would hide a stale handle, because it looks up the path again after ESTALE.

mod ganesha;
mod virtiofsd;

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, net::Net, tool};
use rustix::io::Errno;
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

/// How long a server may take to start or to answer.
const SERVER_TIMEOUT: Duration = Duration::from_mins(1);
/// All files of these tests are shorter.
const MAX_READ_BYTES: u32 = 16384;

/// A client of a file server. If the server reports a stale handle, the error is [`Errno::STALE`].
trait Client {
    /// What the client remembers about a file or directory.
    type Handle;

    fn root(&mut self) -> Result<Self::Handle>;
    fn lookup(&mut self, directory: &Self::Handle, name: &str) -> Result<Self::Handle>;
    fn read(&mut self, file: &Self::Handle) -> Result<Vec<u8>>;

    fn resolve(&mut self, path: &str) -> Result<Self::Handle> {
        let root = self.root()?;
        path.split('/').try_fold(root, |directory, name| self.lookup(&directory, name)).with_context(|| format!("cannot look up {path}"))
    }
}

/// A server process, which is killed when this is dropped.
struct Daemon(Child);

impl Daemon {
    fn start(command: &mut Command, log: &Path) -> Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(Self(command.spawn().with_context(|| format!("cannot start {}", command.get_program().display()))?))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The directory into which `tests/exports/setup.sh` has unpacked `server`.
fn unpacked(server: &str) -> Option<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/exports").join(server).canonicalize().ok();
    if directory.is_none() {
        luna_prerequisite::missing(&format!("{server} in target/exports"), "run 'make setup-exports' as root");
    }
    directory
}

/// The content of the file that was created as `path`. It is too long to be stored in the inode.
fn content(path: &str) -> Vec<u8> {
    path.bytes().cycle().take(10_000).collect()
}

/// Two hosts, of which the first exports its mount. The second has created the files.
fn cluster_with_files(name: &str) -> Result<Cluster> {
    let cluster = Cluster::with(name, Setup { hosts: 2, ..Setup::default() })?;
    fs::create_dir_all(cluster.path(1, "iso/old/debian"))?;
    for path in ["iso/kept", "iso/moved", "iso/replaced", "iso/old/debian/nested"] {
        fs::write(cluster.path(1, path), content(path))?;
    }
    Ok(cluster)
}

/// Evicts the unused dentries and inodes of the exported mount, as memory pressure would. The kernel does that on every remount.
fn drop_inode_cache(cluster: &Cluster) -> Result {
    let mount_point = cluster.path(0, "");
    tool("mount", &["--internal-only", "-o", "remount", mount_point.to_str().context("the mount point is not UTF-8")?])?;
    Ok(())
}

fn check_content<C: Client>(client: &mut C, file: &C::Handle, path: &str) -> Result {
    let data = client.read(file).with_context(|| format!("cannot read {path} by its handle"))?;
    ensure!(data == content(path), "the handle of {path} leads to other data");
    Ok(())
}

/// Each step has its own file, because a server may keep a file open once it has read it, and so keep the inode in the cache.
fn check_that_handles_outlive_the_cache(cluster: &Cluster, client: &mut impl Client) -> Result {
    let kept = client.resolve("iso/kept")?;
    let moved = client.resolve("iso/moved")?;
    let replaced = client.resolve("iso/replaced")?;
    let directory = client.resolve("iso/old/debian")?;

    drop_inode_cache(cluster)?;
    check_content(client, &kept, "iso/kept")?;

    drop_inode_cache(cluster)?;
    let nested = client.lookup(&directory, "nested").context("cannot look up a name in a known directory")?;
    check_content(client, &nested, "iso/old/debian/nested")?;

    fs::rename(cluster.path(1, "iso/moved"), cluster.path(1, "elsewhere"))?;
    drop_inode_cache(cluster)?;
    check_content(client, &moved, "iso/moved")?;

    fs::remove_file(cluster.path(1, "iso/replaced"))?;
    fs::write(cluster.path(1, "iso/replaced"), "another file")?;
    drop_inode_cache(cluster)?;
    let outcome = client.read(&replaced).map(|data| data.len());
    let is_stale = outcome.as_ref().is_err_and(|error| error.downcast_ref() == Some(&Errno::STALE));
    ensure!(is_stale, "the handle of a deleted file is not stale: {outcome:?}");
    Ok(())
}

#[test]
#[ignore = "needs additional packages: make test-release"]
fn nfs_ganesha_serves_known_files_after_the_inode_cache_was_dropped() -> Result {
    let Some(packages) = unpacked("ganesha") else { return Ok(()) };
    let net = Net::new(1)?;
    let cluster = cluster_with_files("ganesha")?;
    let start = || ganesha::Session::start(&packages, &net.namespaces[0], &cluster.path(0, ""), &cluster.dir);

    let mut session = start()?;
    check_that_handles_outlive_the_cache(&cluster, &mut session)?;

    // An NFS client keeps its handles when the server restarts, and then neither the server nor the kernel knows the files.
    let file = session.resolve("iso/kept")?;
    let directory = session.resolve("iso/old/debian")?;
    let parent = session.resolve("iso/old")?;
    drop(session);
    let mut session = start()?;
    drop_inode_cache(&cluster)?;
    ensure!(session.parent(&directory)? == parent, "the parent of iso/old/debian is not iso/old");
    check_content(&mut session, &file, "iso/kept")?;
    drop(session);
    cluster.finish()
}

#[test]
#[ignore = "needs additional packages: make test-release"]
fn virtiofsd_serves_known_files_after_the_inode_cache_was_dropped() -> Result {
    let Some(packages) = unpacked("virtiofsd") else { return Ok(()) };
    let cluster = cluster_with_files("virtiofsd")?;
    let mut session = virtiofsd::Session::start(&packages, &cluster.path(0, ""), &cluster.dir)?;
    check_that_handles_outlive_the_cache(&cluster, &mut session)?;
    session.finish()?;
    cluster.finish()
}
