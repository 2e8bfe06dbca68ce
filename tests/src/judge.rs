//! A Linux guest with UEFI, a TPM and two ext4 disks, which says whether it has survived a recovery or a failure.
//!
//! The guest (`tests/hosts/judge`) flushes a counter to both disks five times a second, and keeps one secret on its disks, in its TPM and
//! in a UEFI variable. It reports on its serial console, which is a pty, so a copy with another name and no network is judged alike.
//!
//! Invariant: a [`Verdict`] answers a request of this process, so it is never older than the call that returns it.

use crate::machine::{Machine, Machines};
use crate::{Result, tool};
use anyhow::{Context, bail, ensure};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/hosts/judge");
const INSTALLED: &str = "/usr/local/share/judge";
/// An emulated boot on a host that runs many other tests.
const MAX_WAIT: Duration = Duration::from_secs(400);

/// A reason for which the guest disapproves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// It has fewer than two disks.
    MissingDisk,
    /// A disk cannot be mounted, or `e2fsck` finds errors after the replay of its journal.
    DamagedFileSystem,
    /// Its disks were created for different guests.
    ForeignDisk,
    /// Its disks show different instants.
    MixedInstants,
    /// A disk lacks one of the 510 records before its newest, as does an overlay whose base was rolled back.
    LostRecord,
    /// A disk lacks what the guest has just flushed, as after saved memory was resumed on an older disk.
    DiskDiffersFromMemory,
    /// A read, write or flush has failed.
    IoError,
    /// Its TPM has no secret.
    BlankTpm,
    /// Its TPM has another secret than its disks.
    WrongTpm,
    /// Its UEFI variables have no secret.
    BlankVariables,
    /// Its UEFI variables have another secret than its disks.
    WrongVariables,
}

impl Fault {
    fn parse(word: &str) -> Option<Self> {
        match word {
            "missing-disk" => Some(Self::MissingDisk),
            "damaged-file-system" => Some(Self::DamagedFileSystem),
            "foreign-disk" => Some(Self::ForeignDisk),
            "mixed-instants" => Some(Self::MixedInstants),
            "lost-record" => Some(Self::LostRecord),
            "disk-differs-from-memory" => Some(Self::DiskDiffersFromMemory),
            "io-error" => Some(Self::IoError),
            _ => None,
        }
    }
}

/// What the guest reports.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The name with which its disks were created.
    pub name: String,
    /// The UUID of its domain.
    pub uuid: String,
    /// Changes with each boot, but not with a migration or a managed save.
    pub boot_id: String,
    /// The newest record that both disks had at this boot.
    pub counter_at_boot: u64,
    /// The newest record that it has flushed to both disks.
    pub counter: u64,
    /// The secret on its first disk.
    pub secret: String,
    /// Empty if it approves.
    pub faults: BTreeSet<Fault>,
    attached_secret: String,
    request: String,
}

impl Verdict {
    /// `None` for any other line of the console, or an incomplete one.
    fn parse(line: &str) -> Option<Self> {
        let (_, fields) = line.trim_end().strip_suffix(" end")?.rsplit_once("judge: ")?;
        let field = |key: &str| fields.split(' ').find_map(|field| field.strip_prefix(key)?.strip_prefix('='));
        let secret = field("secret")?;
        let mut faults: BTreeSet<Fault> = field("faults")?.split_terminator(',').map(Fault::parse).collect::<Option<_>>()?;
        for (key, blank, wrong) in [("tpm", Fault::BlankTpm, Fault::WrongTpm), ("uefi", Fault::BlankVariables, Fault::WrongVariables)] {
            faults.extend(match field(key)? {
                "" => Some(blank),
                stored => (stored != secret).then_some(wrong),
            });
        }
        Some(Self {
            name: field("name")?.into(),
            uuid: field("uuid")?.into(),
            boot_id: field("boot")?.into(),
            counter_at_boot: field("found")?.parse().ok()?,
            counter: field("counter")?.parse().ok()?,
            secret: secret.into(),
            faults,
            attached_secret: field("attached")?.into(),
            request: field("request")?.into(),
        })
    }

    /// Fails if the guest disapproves.
    pub fn approved(self) -> Result<Self> {
        ensure!(self.faults.is_empty(), "the guest disapproves: {self:?}");
        Ok(self)
    }

    /// Fails unless the guest approves, and has the disks, the secret and every flushed write of an earlier verdict.
    pub fn continues(self, earlier: &Self) -> Result<Self> {
        let kept = if self.boot_id == earlier.boot_id { self.counter } else { self.counter_at_boot };
        ensure!(self.name == earlier.name && self.secret == earlier.secret, "another guest or instant: {self:?} after {earlier:?}");
        ensure!(kept >= earlier.counter, "flushed writes are lost: {self:?} after {earlier:?}");
        self.approved()
    }
}

/// Gives all hosts the kernel and the initramfs of the guest.
pub fn install(machines: &Machines) -> Result {
    let built = tempfile::tempdir()?;
    tool(&format!("{SOURCES}/build.sh"), &[built.path()])?;
    fs::copy(format!("{SOURCES}/create.sh"), built.path().join("create.sh"))?;
    for directory in machines.all.iter().filter(|host| host.is_running()).map(|host| host.path(INSTALLED)) {
        fs::create_dir_all(&directory)?;
        for name in ["vmlinuz", "initrd", "create.sh"] {
            fs::copy(built.path().join(name), directory.join(name))?;
        }
    }
    Ok(())
}

/// The guest as one host knows it.
#[derive(Clone, Copy, Debug)]
pub struct Judge<'a> {
    /// It runs libvirt, and has had [`install`].
    pub host: &'a Machine,
    /// The name of the libvirt domain.
    pub domain: &'a str,
}

impl Judge<'_> {
    /// Creates these raw images and defines the domain. The guest disapproves until it has had [`Self::change_secrets`].
    pub fn create(&self, [first, second]: [&str; 2]) -> Result {
        self.host.sh(&format!("{INSTALLED}/create.sh '{}' '{first}' '{second}'", self.domain))?.ok("creating the guest").map(drop)
    }

    /// Runs `virsh COMMAND` on the domain, and returns its output.
    pub fn virsh(&self, command: &str) -> Result<String> {
        let line = format!("virsh {command} --domain '{}'", self.domain);
        Ok(self.host.sh(&line)?.ok(&format!("{}: {line}", self.host.name))?.out.trim().to_owned())
    }

    /// Starts the domain, and waits for its verdict.
    pub fn start(&self) -> Result<Verdict> {
        self.virsh("start")?;
        self.verdict()
    }

    /// Asks the guest, which may still be booting. Unless its disks have a fault, it writes another record before it answers.
    pub fn verdict(&self) -> Result<Verdict> {
        self.ask("report")
    }

    /// Has the guest store a new secret in its TPM, in its UEFI variable and on its disks. That is not atomic, so copy nothing meanwhile.
    pub fn change_secrets(&self, secret: &str) -> Result<Verdict> {
        let verdict = self.ask(&format!("change-secrets {secret}"))?.approved()?;
        ensure!(verdict.secret == secret, "the secret must be one word of up to 63 bytes: {verdict:?}");
        Ok(verdict)
    }

    /// Has the guest wait for a third virtio disk, which is a copy of a disk of any such guest, and read the secret from it.
    pub fn secret_on_attached_disk(&self) -> Result<String> {
        Ok(self.ask("read-attached-disk")?.approved()?.attached_secret)
    }

    fn ask(&self, command: &str) -> Result<Verdict> {
        let pty = self.host.path(&self.virsh("ttyconsole")?);
        let pty = File::options().read(true).write(true).custom_flags(libc::O_NOCTTY | libc::O_NONBLOCK).open(pty)?;
        let mut transcript = Vec::new();
        converse(&pty, command, &mut transcript).with_context(|| {
            let end = String::from_utf8_lossy(&transcript[transcript.len().saturating_sub(3000)..]).replace('\x1b', "^[");
            format!("guest {} on {} has not answered '{command}'; its console ends with:\n{end}", self.domain, self.host.name)
        })
    }
}

fn converse(mut pty: &File, command: &str, transcript: &mut Vec<u8>) -> Result<Verdict> {
    let deadline = Instant::now() + MAX_WAIT;
    let mut console = BufReader::new(pty);
    // The firmware would take an earlier request for keystrokes.
    next_verdict(&mut console, transcript, deadline)?;
    let request = fastrand::u32(..).to_string();
    pty.write_all(format!("{request} {command}\n").as_bytes())?;
    loop {
        let verdict = next_verdict(&mut console, transcript, deadline)?;
        if verdict.request == request {
            return Ok(verdict);
        }
    }
}

fn next_verdict(console: &mut impl BufRead, transcript: &mut Vec<u8>, deadline: Instant) -> Result<Verdict> {
    let mut line_start = transcript.len();
    while Instant::now() < deadline {
        match console.read_until(b'\n', transcript) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(Duration::from_millis(20)),
            Ok(0) | Err(_) => bail!("QEMU has closed the console"),
            Ok(_) => match Verdict::parse(&String::from_utf8_lossy(&transcript[line_start..])) {
                Some(verdict) => return Ok(verdict),
                None => line_start = transcript.len(),
            },
        }
    }
    bail!("no verdict within {} s", MAX_WAIT.as_secs())
}
