//! The commands of the control socket. `Display` gives the line that a client sends, and `FromStr` reads it in the daemon.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

/// The longest time limit of `luna freeze`.
pub const MAX_VOLUME_FREEZE_MS: u64 = 60_000;

/// Follows the slot in `confirm-dead`.
const ACCEPT_DATA_LOSS: &str = " accept-data-loss";

/// Follows the inode number in `image-users`.
const DETACH_HERE: &str = " detach-here";

/// The first option of `attach-with` if the path is in hexadecimal digits.
const HEX_PATH: &str = "hex-path";
/// Begins an option of `attach-with`. The name follows in hexadecimal digits.
const HOLDER: &str = "holder=";

/// Begins the error for a command that the daemon does not know.
pub const UNKNOWN: &str = "unknown command";

/// The error for `detach` with a file that is not attached.
pub const NOT_ATTACHED: &str = "this file is not attached on this host";

const KNOWN: &str = "status, contested, disks, grow, await-leave, confirm-dead SLOT, set KEY VALUE, label NAME, \
forget HOST, trim GROUP SEGMENT, defrag INODE OFFSET, attach-with OPTIONS INODE PATH, \
detach INODE, image-users INODE, openers INODE, freeze-volume MS, sync, retained, undelete INODE GENERATION [PATH], purge INODE GENERATION, \
defrag-in-place INODE OFFSET, defrag-pass INODE BYTES, volume COMMAND";

/// A request to the daemon. Instead of the reply that is named here, each can get a [`Failure`](crate::reply::Failure).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Reply: [`Status`](crate::Status).
    Status,
    /// The locks with the most waits. Reply: [`Contested`](crate::locks::Contested).
    Contested,
    /// The open disks of all hosts. Reply: [`Disks`](crate::disks::Disks).
    Disks,
    /// Grows the volume to the size of its LUN. Reply: [`Grown`](crate::reply::Grown).
    Grow,
    /// Replies: [`Leaving`](crate::reply::Leaving), one at once and one after the unmount.
    AwaitLeave,
    /// The operator confirms that a failed host is off. Reply: [`Confirmed`](crate::reply::Confirmed).
    ConfirmDead {
        /// Its slot, as the client has written it.
        slot: String,
        /// Also while a request of the host may run in the storage.
        accepts_data_loss: bool,
    },
    /// Flushes all hosts and stops their writes, until the client sends a byte or disconnects. Replies: [`Flushed`](crate::reply::Flushed) when
    /// the volume is frozen, [`VolumeThawed`](crate::reply::VolumeThawed) at the end.
    FreezeVolume {
        /// Time limit.
        ms: u64,
    },
    /// Makes everything durable that applications on any host have written. Reply: [`Flushed`](crate::reply::Flushed).
    Sync,
    /// Says that this host was evicted, which the daemon cannot find out without the LUN and the network.
    Dismiss,
    /// Replaces the daemon. Reply: [`Restarted`](crate::reply::Restarted).
    Restart {
        /// The path of the new executable.
        program: Vec<u8>,
        /// Mount options to add, separated by commas.
        options: Option<String>,
    },
    /// Changes a setting of the volume. Reply: [`Settings`](crate::status::Settings).
    Set {
        /// Name of the setting.
        key: String,
        /// Times are in milliseconds.
        value: u32,
    },
    /// Changes the label of the volume; an empty one removes it. Reply: [`Labeled`](crate::reply::Labeled).
    Label(String),
    /// Ends the note about the failed host with this name. Reply: [`Forgotten`](crate::reply::Forgotten).
    Forget(String),
    /// Stops expecting the paths to the LUNs that this host no longer has. The reply is empty.
    ForgetPaths,
    /// Records the [`HaEvent`](crate::ha::HaEvent) with this number, about this VM or host. The reply is empty.
    HaEvent(u64, String),
    /// Names the one thread whose requests do not count as waiting for a silent host. The reply is empty.
    Unattended(NonZeroU32),
    /// Records in the volume that discards destroy its data. The reply is empty.
    ForbidDiscards,
    /// Gives the space of free blocks back to the LUN, for a part of the volume. Reply: [`Trimmed`](crate::reply::Trimmed).
    Trim {
        /// The allocation group in which this part begins.
        group: u64,
        /// The segment in this group.
        segment: u64,
    },
    /// Defragments a part of an image. Reply: [`Defragmented`](crate::reply::Defragmented).
    Defrag {
        /// Inode number of the image.
        ino: u64,
        /// The byte at which this part begins.
        offset: u64,
    },
    /// Like [`Self::Defrag`], but copies only displaced blocks.
    DefragInPlace {
        /// Inode number of the image.
        ino: u64,
        /// The byte at which this part begins.
        offset: u64,
    },
    /// Runs a pass of automatic defragmentation now. Reply: [`Defragmented`](crate::reply::Defragmented).
    DefragPass {
        /// Inode number of the image.
        ino: u64,
        /// What has been written to the image since its last pass.
        changed_bytes: u64,
    },
    /// Makes a block device of a file. Reply: [`Attachment`](crate::disks::Attachment).
    Attach {
        /// Inode number of the file.
        ino: u64,
        /// Its path below the mount point.
        path: String,
        /// How to attach it.
        options: AttachOptions,
    },
    /// Removes the block device of the file with this inode number. Reply: [`Detached`](crate::disks::Detached).
    Detach(u64),
    /// Removes all block devices, or none if a program has one of them open. Reply: [`Detached`](crate::disks::Detached).
    DetachAll,
    /// Makes the other hosts drop their idle attachments of an image, and finds the hosts that still use it. Reply:
    /// [`ImageUsers`](crate::disks::ImageUsers).
    ImageUsers {
        /// Inode number of the image.
        ino: u64,
        /// This host drops its idle attachment too.
        detach_here: bool,
    },
    /// Finds the processes on all hosts that have this inode open, and changes nothing. Reply: [`Openers`](crate::disks::Openers).
    Openers(u64),
    /// Lists the deleted images that can be restored. Reply: [`Retained`](crate::retained::Retained).
    Retained,
    /// Restores a retained image. Reply: [`Handled`](crate::retained::Handled).
    Undelete {
        /// Its inode number.
        ino: u64,
        /// Its generation.
        generation: u64,
        /// A new path below the mount point. It is sent in hexadecimal digits, because it may hold any bytes.
        to: Option<Vec<u8>>,
    },
    /// Frees a retained image. Reply: [`Handled`](crate::retained::Handled).
    Purge {
        /// Its inode number.
        ino: u64,
        /// Its generation.
        generation: u64,
    },
    /// Shows or changes the LUNs of the volume.
    Volume(LunCommand),
}

/// The options of `luna attach`. They are sent as a comma-separated list after `attach-with`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttachOptions {
    /// Fail unless FUSE bypass is possible.
    pub direct: bool,
    /// Overwrites bypass the file system too. Only a new device can get this mode.
    pub bypass_writes: bool,
    /// Lock the image against other writers until it is detached.
    pub lock: Option<LockMode>,
    /// Who wants the lock. A request of the current holder succeeds.
    pub holder: Option<String>,
}

/// The value of `luna attach --lock`. Once granted, all kinds refuse the same writers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    /// Fail if the image is already locked.
    Exclusive,
    /// Join those who have locked the image.
    Shared,
    /// For an image that is only read. Fail if it is locked for writing.
    Read,
}

impl AttachOptions {
    fn words(&self) -> Vec<String> {
        let lock = self.lock.map(|mode| match mode {
            LockMode::Exclusive => "lock=exclusive",
            LockMode::Shared => "lock=shared",
            LockMode::Read => "lock=read",
        });
        let flags = [Some(HEX_PATH), self.direct.then_some("direct"), self.bypass_writes.then_some("bypass-writes"), lock];
        let holder = self.holder.as_ref().map(|holder| format!("{HOLDER}{}", hex(holder.as_bytes())));
        flags.into_iter().flatten().map(str::to_owned).chain(holder).collect()
    }

    /// An option of a later release is reported like an unknown command, so that the client advises a remount.
    fn parse(list: &str) -> Result<Self, ParseError> {
        let mut options = Self::default();
        for word in list.split(',') {
            match word {
                HEX_PATH => {}
                "direct" => options.direct = true,
                "bypass-writes" => options.bypass_writes = true,
                "lock=exclusive" => options.lock = Some(LockMode::Exclusive),
                "lock=shared" => options.lock = Some(LockMode::Shared),
                "lock=read" => options.lock = Some(LockMode::Read),
                _ => {
                    let holder = word.strip_prefix(HOLDER).and_then(parse_hex).and_then(|bytes| String::from_utf8(bytes).ok());
                    options.holder = Some(holder.ok_or_else(|| ParseError::UnknownAttachOption(word.into()))?);
                }
            }
        }
        Ok(options)
    }
}

/// What follows `volume`. Its words are separated by tabs. A LUN of the volume is given as `id=ID`, by its number, or by its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LunCommand {
    /// Reply: [`Luns`](crate::volume::Luns).
    Status,
    /// Finds a LUN of the volume. Reply: [`Lun`](crate::volume::Lun).
    Find(String),
    /// Reply: [`Luns`](crate::volume::Luns).
    Add {
        /// Addresses of the new LUNs.
        luns: Vec<String>,
        /// Files use them in turns.
        stripe: bool,
        /// Destroy other data on them.
        force: bool,
    },
    /// Reply: [`Luns`](crate::volume::Luns).
    Replace {
        /// A LUN of the volume.
        old: String,
        /// Address of the new LUN.
        new: String,
        /// Destroy other data on it.
        force: bool,
    },
    /// Reply: [`Removal`](crate::volume::Removal).
    Remove {
        /// A LUN of the volume.
        lun: String,
        /// Only say whether it can be removed.
        dry_run: bool,
    },
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status => f.write_str("status"),
            Self::Contested => f.write_str("contested"),
            Self::Disks => f.write_str("disks"),
            Self::Grow => f.write_str("grow"),
            Self::AwaitLeave => f.write_str("await-leave"),
            Self::ConfirmDead { slot, accepts_data_loss } => {
                write!(f, "confirm-dead {slot}{}", if *accepts_data_loss { ACCEPT_DATA_LOSS } else { "" })
            }
            Self::FreezeVolume { ms } => write!(f, "freeze-volume {ms}"),
            Self::Restart { program, options: None } => write!(f, "restart {}", hex(program)),
            Self::Restart { program, options: Some(options) } => write!(f, "restart-adding {} {}", hex(options.as_bytes()), hex(program)),
            Self::Sync => f.write_str("sync"),
            Self::Dismiss => f.write_str("dismiss"),
            Self::Set { key, value } => write!(f, "set {key} {value}"),
            Self::Label(label) => write!(f, "label {label}"),
            Self::Forget(host) => write!(f, "forget {host}"),
            Self::HaEvent(number, subject) => write!(f, "ha-event {number}:{}", hex(subject.as_bytes())),
            Self::Unattended(thread) => write!(f, "unattended {thread}"),
            Self::ForgetPaths => f.write_str("forget-paths"),
            Self::ForbidDiscards => f.write_str("forbid-discards"),
            Self::Trim { group, segment } => write!(f, "trim {group} {segment}"),
            Self::Defrag { ino, offset } => write!(f, "defrag {ino} {offset}"),
            Self::DefragInPlace { ino, offset } => write!(f, "defrag-in-place {ino} {offset}"),
            Self::DefragPass { ino, changed_bytes } => write!(f, "defrag-pass {ino} {changed_bytes}"),
            // A line break would end the request, and the daemon removes white space at its end.
            Self::Attach { ino, path, options } => write!(f, "attach-with {} {ino} {}", options.words().join(","), hex(path.as_bytes())),
            Self::Detach(ino) => write!(f, "detach {ino}"),
            Self::DetachAll => f.write_str("detach all"),
            Self::ImageUsers { ino, detach_here } => write!(f, "image-users {ino}{}", if *detach_here { DETACH_HERE } else { "" }),
            Self::Openers(ino) => write!(f, "openers {ino}"),
            Self::Retained => f.write_str("retained"),
            Self::Undelete { ino, generation, to } => {
                write!(f, "undelete {ino} {generation} ")?;
                f.write_str(&hex(to.as_deref().unwrap_or_default()))
            }
            Self::Purge { ino, generation } => write!(f, "purge {ino} {generation}"),
            Self::Volume(command) => write!(f, "volume {command}"),
        }
    }
}

/// Why a line is not a command. The daemon replies with this error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// This release has no such command.
    #[error("{UNKNOWN} '{0}'; the commands are {KNOWN}")]
    UnknownCommand(String),
    /// This release has no such option of `attach-with`.
    #[error("{UNKNOWN} 'attach-with {0}'")]
    UnknownAttachOption(String),
    /// This release has no such `volume` command.
    #[error("the commands are: status; find LUN; add FLAGS LUN...; replace FLAGS OLD NEW; remove FLAGS LUN")]
    UnknownLunCommand,
    /// The arguments of `set` are invalid.
    #[error("invalid setting '{0}'")]
    Setting(String),
    /// The arguments of `trim` are invalid.
    #[error("'{0}' is not GROUP SEGMENT")]
    TrimPosition(String),
    /// An inode number is invalid.
    #[error("'{0}' is not an inode number")]
    Inode(String),
    /// The arguments are not an inode number and the named number.
    #[error("'{0}' is not INODE {1}")]
    InodeAndNumber(String, &'static str),
    /// The arguments of `undelete` or `purge` are invalid.
    #[error("invalid request '{0}'")]
    Retained(String),
    /// The time limit is not a number up to [`MAX_VOLUME_FREEZE_MS`].
    #[error("a freeze lasts 1 to {MAX_VOLUME_FREEZE_MS} ms, not '{0}'")]
    FreezeLimit(String),
    /// The arguments of `attach` are invalid.
    #[error("attach needs an inode number and a path")]
    Attach,
    /// The argument of `detach` is not an inode number.
    #[error("{NOT_ATTACHED}")]
    Detach,
}

impl FromStr for Command {
    type Err = ParseError;

    fn from_str(line: &str) -> Result<Self, ParseError> {
        Ok(match line.split_once(' ').map_or((line, None), |(name, words)| (name, Some(words))) {
            ("status", None) => Self::Status,
            ("contested", None) => Self::Contested,
            ("disks", None) => Self::Disks,
            ("grow", None) => Self::Grow,
            ("await-leave", None) => Self::AwaitLeave,
            ("confirm-dead", Some(words)) => {
                let (slot, accepts_data_loss) = words.strip_suffix(ACCEPT_DATA_LOSS).map_or((words, false), |slot| (slot, true));
                Self::ConfirmDead { slot: slot.into(), accepts_data_loss }
            }
            ("freeze-volume", Some(ms)) => Self::FreezeVolume { ms: parse_freeze_limit(ms)? },
            ("sync", None) => Self::Sync,
            ("dismiss", None) => Self::Dismiss,
            (name @ ("restart" | "restart-with" | "restart-adding"), Some(words)) => {
                parse_restart(name, words).ok_or_else(|| ParseError::UnknownCommand(line.into()))?
            }
            ("set", Some(words)) => words
                .split_once(' ')
                .and_then(|(key, value)| Some(Self::Set { key: key.into(), value: value.trim().parse().ok()? }))
                .ok_or_else(|| ParseError::Setting(words.into()))?,
            ("label", label) => Self::Label(label.unwrap_or_default().into()),
            ("forget", Some(host)) => Self::Forget(host.into()),
            ("ha-event", Some(words)) => words
                .split_once(':')
                .and_then(|(number, hex)| Some(Self::HaEvent(number.parse().ok()?, String::from_utf8(parse_hex(hex)?).ok()?)))
                .ok_or_else(|| ParseError::UnknownCommand(line.into()))?,
            ("unattended", Some(thread)) => Self::Unattended(thread.parse().map_err(|_| ParseError::UnknownCommand(line.into()))?),
            ("forget-paths", None) => Self::ForgetPaths,
            ("forbid-discards", None) => Self::ForbidDiscards,
            ("trim", Some(place)) => {
                let numbers: Vec<u64> = place.split(' ').filter_map(|word| word.parse().ok()).collect();
                let [group, segment] = numbers[..] else { return Err(ParseError::TrimPosition(place.into())) };
                Self::Trim { group, segment }
            }
            ("defrag", Some(part)) => inode_and(part, "OFFSET").map(|(ino, offset)| Self::Defrag { ino, offset })?,
            ("defrag-in-place", Some(part)) => inode_and(part, "OFFSET").map(|(ino, offset)| Self::DefragInPlace { ino, offset })?,
            ("defrag-pass", Some(part)) => inode_and(part, "BYTES").map(|(ino, changed_bytes)| Self::DefragPass { ino, changed_bytes })?,
            // Only the commands and services of 0.7.0 send these two, and paths without hexadecimal digits.
            ("attach", Some(image)) => parse_attach(image, AttachOptions::default(), false)?,
            ("attach-direct", Some(image)) => parse_attach(image, AttachOptions { direct: true, ..AttachOptions::default() }, false)?,
            ("attach-with", Some(words)) => {
                let (options, image) = words.split_once(' ').unwrap_or((words, ""));
                parse_attach(image, AttachOptions::parse(options)?, options.split(',').any(|option| option == HEX_PATH))?
            }
            ("detach", Some("all")) => Self::DetachAll,
            ("detach", Some(ino)) => Self::Detach(ino.parse().map_err(|_| ParseError::Detach)?),
            ("image-users", Some(words)) => {
                let ino = words.trim_suffix(DETACH_HERE);
                let ino = ino.parse().map_err(|_| ParseError::Inode(ino.into()))?;
                Self::ImageUsers { ino, detach_here: words.ends_with(DETACH_HERE) }
            }
            ("openers", Some(ino)) => Self::Openers(ino.parse().map_err(|_| ParseError::Inode(ino.into()))?),
            ("retained", None) => Self::Retained,
            (name @ ("undelete" | "purge"), Some(words)) => parse_retained(name, words).ok_or_else(|| ParseError::Retained(line.into()))?,
            ("volume", Some(words)) => Self::Volume(words.parse()?),
            _ => return Err(ParseError::UnknownCommand(line.into())),
        })
    }
}

fn parse_freeze_limit(ms: &str) -> Result<u64, ParseError> {
    let limit = ms.trim().parse().ok().filter(|ms| (1..=MAX_VOLUME_FREEZE_MS).contains(ms));
    limit.ok_or_else(|| ParseError::FreezeLimit(ms.into()))
}

/// Only the commands of 0.7.0 send `restart-with`.
fn parse_restart(name: &str, words: &str) -> Option<Command> {
    let (options, program) = match (name, words.split_once(' ')) {
        ("restart", None) => (None, words),
        ("restart-with", Some((option, program))) => (Some(option.to_owned()), program),
        ("restart-adding", Some((options, program))) => (Some(String::from_utf8(parse_hex(options)?).ok()?), program),
        _ => return None,
    };
    Some(Command::Restart { program: parse_hex(program)?, options })
}

/// Parses what follows `undelete` or `purge`.
fn parse_retained(name: &str, words: &str) -> Option<Command> {
    let mut words = words.splitn(3, ' ');
    let ino = words.next()?.parse().ok()?;
    let generation = words.next()?.parse().ok()?;
    match (name, words.next()) {
        ("purge", None) => Some(Command::Purge { ino, generation }),
        ("undelete", None) => Some(Command::Undelete { ino, generation, to: None }),
        ("undelete", Some(hex)) => Some(Command::Undelete { ino, generation, to: Some(parse_hex(hex)?) }),
        _ => None,
    }
}

fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

fn parse_hex(hex: &str) -> Option<Vec<u8>> {
    hex::decode(hex).ok()
}

/// Parses `INODE PATH`.
fn parse_attach(image: &str, options: AttachOptions, is_hex: bool) -> Result<Command, ParseError> {
    let decode = |path: &str| if is_hex { String::from_utf8(parse_hex(path)?).ok() } else { Some(path.to_owned()) };
    let command =
        image.split_once(' ').and_then(|(ino, path)| Some(Command::Attach { ino: ino.parse().ok()?, path: decode(path)?, options }));
    command.ok_or(ParseError::Attach)
}

impl fmt::Display for LunCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flag = |is_set: bool, name| if is_set { name } else { "-" };
        match self {
            Self::Status => f.write_str("status"),
            Self::Find(lun) => write!(f, "find\t{lun}"),
            Self::Add { luns, stripe, force } => {
                write!(f, "add\t{}{}\t{}", if *stripe { "stripe," } else { "" }, flag(*force, "force"), luns.join("\t"))
            }
            Self::Replace { old, new, force } => write!(f, "replace\t{}\t{old}\t{new}", flag(*force, "force")),
            Self::Remove { lun, dry_run } => write!(f, "remove\t{}\t{lun}", flag(*dry_run, "dry-run")),
        }
    }
}

impl FromStr for LunCommand {
    type Err = ParseError;

    fn from_str(words: &str) -> Result<Self, ParseError> {
        let words: Vec<&str> = words.split('\t').collect();
        Ok(match words[..] {
            ["status"] => Self::Status,
            ["find", lun] => Self::Find(lun.into()),
            ["add", flags, ref luns @ ..] if !luns.is_empty() => Self::Add {
                luns: luns.iter().map(|lun| (*lun).into()).collect(),
                stripe: flags.contains("stripe"),
                force: flags.contains("force"),
            },
            ["replace", flags, old, new] => Self::Replace { old: old.into(), new: new.into(), force: flags.contains("force") },
            ["remove", flags, lun] => Self::Remove { lun: lun.into(), dry_run: flags.contains("dry-run") },
            _ => return Err(ParseError::UnknownLunCommand),
        })
    }
}

/// Parses an inode number and a second number, which the error calls `name`.
fn inode_and(words: &str, name: &'static str) -> Result<(u64, u64), ParseError> {
    let numbers = words.split_once(' ').and_then(|(ino, second)| ino.parse().ok().zip(second.parse().ok()));
    numbers.ok_or_else(|| ParseError::InodeAndNumber(words.into(), name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Commands and daemons of other releases use these lines.
    #[test]
    fn each_command_has_its_line() {
        let add = |stripe, force| Command::Volume(LunCommand::Add { luns: vec!["/dev/a b".into(), "nbd://c".into()], stripe, force });
        let replace = |force| Command::Volume(LunCommand::Replace { old: "id=0a".into(), new: "/dev/b".into(), force });
        let remove = |dry_run| Command::Volume(LunCommand::Remove { lun: "1".into(), dry_run });
        let attach = |options| Command::Attach { ino: 7, path: "a".into(), options };
        let plain = AttachOptions::default;
        let all = AttachOptions { direct: true, bypass_writes: true, lock: Some(LockMode::Exclusive), holder: None };
        for (command, line) in [
            (Command::Status, "status"),
            (Command::Contested, "contested"),
            (Command::Disks, "disks"),
            (Command::Grow, "grow"),
            (Command::AwaitLeave, "await-leave"),
            (Command::ConfirmDead { slot: "3".into(), accepts_data_loss: false }, "confirm-dead 3"),
            (Command::ConfirmDead { slot: "3".into(), accepts_data_loss: true }, "confirm-dead 3 accept-data-loss"),
            (Command::FreezeVolume { ms: 60_000 }, "freeze-volume 60000"),
            (Command::Sync, "sync"),
            (Command::Dismiss, "dismiss"),
            (Command::Restart { program: b"/l".to_vec(), options: None }, "restart 2f6c"),
            (Command::Restart { program: b"/l".to_vec(), options: Some("a,b".into()) }, "restart-adding 612c62 2f6c"),
            (Command::Set { key: "lease".into(), value: 12_000 }, "set lease 12000"),
            (Command::Label("my vms".into()), "label my vms"),
            (Command::Label(String::new()), "label "),
            (Command::Forget("kvm2".into()), "forget kvm2"),
            (Command::ForgetPaths, "forget-paths"),
            (Command::ForbidDiscards, "forbid-discards"),
            (Command::Trim { group: 4, segment: 9 }, "trim 4 9"),
            (Command::Defrag { ino: 7, offset: 1 << 20 }, "defrag 7 1048576"),
            (Command::DefragInPlace { ino: 7, offset: 0 }, "defrag-in-place 7 0"),
            (Command::DefragPass { ino: 7, changed_bytes: 4096 }, "defrag-pass 7 4096"),
            (attach(AttachOptions { lock: Some(LockMode::Shared), ..plain() }), "attach-with hex-path,lock=shared 7 61"),
            (attach(AttachOptions { holder: Some("a, b".into()), ..plain() }), "attach-with hex-path,holder=612c2062 7 61"),
            (Command::Attach { ino: 7, path: "a\nb".into(), options: plain() }, "attach-with hex-path 7 610a62"),
            (
                Command::Attach { ino: 7, path: "a ".into(), options: all },
                "attach-with hex-path,direct,bypass-writes,lock=exclusive 7 6120",
            ),
            (Command::Detach(7), "detach 7"),
            (Command::DetachAll, "detach all"),
            (Command::ImageUsers { ino: 7, detach_here: false }, "image-users 7"),
            (Command::ImageUsers { ino: 7, detach_here: true }, "image-users 7 detach-here"),
            (Command::Openers(7), "openers 7"),
            (Command::Retained, "retained"),
            (Command::Undelete { ino: 7, generation: 2, to: None }, "undelete 7 2 "),
            (Command::Undelete { ino: 7, generation: 2, to: Some(b"a/\n\xff".to_vec()) }, "undelete 7 2 612f0aff"),
            (Command::Purge { ino: 7, generation: 2 }, "purge 7 2"),
            (Command::Volume(LunCommand::Status), "volume status"),
            (Command::Volume(LunCommand::Find("/dev/a".into())), "volume find\t/dev/a"),
            (add(false, false), "volume add\t-\t/dev/a b\tnbd://c"),
            (add(false, true), "volume add\tforce\t/dev/a b\tnbd://c"),
            (add(true, false), "volume add\tstripe,-\t/dev/a b\tnbd://c"),
            (add(true, true), "volume add\tstripe,force\t/dev/a b\tnbd://c"),
            (replace(false), "volume replace\t-\tid=0a\t/dev/b"),
            (replace(true), "volume replace\tforce\tid=0a\t/dev/b"),
            (remove(false), "volume remove\t-\t1"),
            (remove(true), "volume remove\tdry-run\t1"),
        ] {
            assert_eq!(command.to_string(), line);
            // the daemon trims the line
            assert_eq!(line.trim().parse(), Ok(command));
        }
    }

    #[test]
    fn the_lines_of_the_previous_release_are_understood() {
        let attach = |direct, lock| {
            let options = AttachOptions { direct, lock, ..AttachOptions::default() };
            Command::Attach { ino: 7, path: "vms/a b.raw".into(), options }
        };
        for (line, command) in [
            ("restart-with resume 2f6c", Command::Restart { program: b"/l".to_vec(), options: Some("resume".into()) }),
            ("attach 7 vms/a b.raw", attach(false, None)),
            ("attach-direct 7 vms/a b.raw", attach(true, None)),
            ("attach-with direct,lock=shared 7 vms/a b.raw", attach(true, Some(LockMode::Shared))),
        ] {
            assert_eq!(line.parse(), Ok(command));
        }
    }

    #[test]
    fn a_wrong_line_gets_an_error_that_says_why() {
        for (line, error) in [
            ("", "unknown command ''; the commands are status, "),
            ("status now", "unknown command 'status now'"),
            ("freeze-volume 0", "a freeze lasts 1 to 60000 ms, not '0'"),
            ("freeze-volume 60001", "a freeze lasts 1 to 60000 ms, not '60001'"),
            ("set lease x", "invalid setting 'lease x'"),
            ("trim 4", "'4' is not GROUP SEGMENT"),
            ("defrag 7 -1", "'7 -1' is not INODE OFFSET"),
            ("attach a.raw", "attach needs an inode number and a path"),
            ("attach-with direct", "attach needs an inode number and a path"),
            ("attach-with direct,future 7 a.raw", "unknown command 'attach-with future'"),
            ("undelete 7 2 6", "invalid request"),
            ("detach a.raw", NOT_ATTACHED),
            ("volume add\t-", "the commands are: status; "),
        ] {
            let found = line.parse::<Command>().expect_err(line).to_string();
            assert!(found.starts_with(error), "{line}: {found}");
        }
    }
}
