//! The command line of `luna mount`, which is also that of its daemon.

use crate::mount_options::{self, Settings};
use anyhow::Result;
use clap::Parser;
use luna_control::resume::ResumeMode;
use std::ffi::{OsStr, OsString};
use std::os::unix::{ffi::OsStrExt, fs::MetadataExt};
use std::path::{Path, PathBuf};

const MOUNT_HELP: &str = "Put a value that contains commas in double quotes. Generic mount(8) and fstab options, such as noatime and \
_netdev, are accepted and ignored.

Fencing on block devices:
The kernel of a failed host can hold a write for minutes, for example while all paths are down, and send it after the host has been \
recovered. Such a late write would overwrite newer data, and fsck could not detect it. Luna therefore uses persistent reservations, with \
which the array rejects writes from a failed host. If a LUN does not support them and may be shared with other hosts, you must choose one \
of fence_cmd (on every host), fence=watchdog and fence=lease. The last two are stored as volume settings (see 'luna tune --help'). Loop devices and NBD exports need none of these options.

Examples:
  luna mount LABEL=vms /srv/vms
  mount -t luna -o discard /dev/mapper/WWID /srv/vms
  luna mount /dev/mapper/snapshot /mnt/restore -o standalone

To mount the volume at boot, run 'luna setup LUN DIR', or add a line like this to /etc/fstab:
  LABEL=vms /srv/vms luna _netdev,noauto,x-luna.wait,x-systemd.mount-timeout=10min,on_evict";

fn help() -> String {
    let options = mount_options::table::OPTIONS.iter().map(|entry| (entry.spellings().join(", "), entry.help));
    format!("Mount options:\n{}{MOUNT_HELP}", crate::help::layout::definitions(options))
}

/// Arguments of `luna mount`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = help())]
pub struct MountArgs {
    #[arg(value_name = "LUN", help = super::LUN_HELP)]
    pub lun: String,
    /// The mount point
    pub dir: PathBuf,
    /// Name of this host in the cluster [default: the system's host name]
    #[arg(long, value_name = "HOST")]
    pub name: Option<String>,
    /// Address to listen on for connections from other hosts [default: all addresses, a port from 7450 to 7469]
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<String>,
    /// Comma-separated mount options; see below
    #[arg(short = 'o', value_name = "OPTS", value_delimiter = ',')]
    pub options: Vec<String>,
    /// Stay in the foreground
    #[arg(long)]
    pub foreground: bool,
    /// Log file [default: the systemd journal; without systemd, a file in /run/luna]
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Run as the daemon that `luna mount` starts: report readiness on stdout
    #[arg(long, hide = true)]
    pub daemon: bool,
    /// Take over the mount from the supervisor of a restart
    #[arg(long, hide = true, requires = "daemon")]
    pub successor: bool,
}

#[derive(Parser)]
struct DaemonCommand {
    #[command(flatten)]
    args: MountArgs,
}

impl MountArgs {
    /// The arguments of a process, if it is the daemon of a mount and belongs to root.
    pub fn of_daemon(pid: u32) -> Option<Self> {
        let file = format!("/proc/{pid}/cmdline");
        if std::fs::metadata(&file).ok()?.uid() != 0 {
            return None;
        }
        let line = std::fs::read(file).ok()?;
        let mut words = line.strip_suffix(b"\0")?.split(|byte| *byte == 0).map(OsStr::from_bytes).skip(1).peekable();
        words.peek().filter(|command| **command == "mount")?;
        DaemonCommand::try_parse_from(words).ok().map(|command| command.args).filter(|args| args.daemon || args.foreground)
    }

    /// The arguments of the daemon that serves this mount point now.
    pub fn of_mount(dir: &Path) -> Option<Self> {
        Self::of_daemon(luna_client::daemon::daemon(dir)?.pid().cast_unsigned())
    }

    /// The options of a daemon that a line in fstab would need in order to repeat its mount.
    pub fn options_for_fstab(&self) -> Result<Vec<String>> {
        let default_name = format!("name={}", luna_lun::host::host_name());
        let all = Vec::from_iter(self.all_options()?.iter().map(|option| mount_options::for_user(option).to_owned()));
        let mut options = Settings::default().lacking(&all)?;
        options.retain(|option| *option != default_name);
        options.dedup();
        Ok(options)
    }

    /// The command line of a daemon with these arguments and their settings.
    pub fn for_daemon(&self, settings: &Settings) -> Result<Vec<OsString>> {
        let mut words: Vec<OsString> = vec!["mount".into(), "--daemon".into(), (&self.lun).into(), (&self.dir).into()];
        let given = mount_options::split(&self.options)?;
        let others =
            given.iter().map(String::as_str).filter(|option| ResumeMode::of_option(option).is_none() && !option.starts_with("listen="));
        // As a flag, the address would take precedence over one that a restart adds.
        let listen = settings.listen.as_ref().map(|address| format!("listen={address}"));
        let options: Vec<&str> = others.chain(listen.as_deref()).chain(settings.resume.daemon_option()).collect();
        let flags = [
            ("--name", settings.name.as_ref().map(OsString::from)),
            // A remount compares its options with the command line of the daemon.
            ("--log", self.log.as_deref().map(luna_client::mounts::absolute).transpose()?.map(OsString::from)),
            ("-o", (!options.is_empty()).then(|| options.join(",").into())),
        ];
        words.extend(flags.into_iter().filter_map(|(flag, value)| Some([flag.into(), value?])).flatten());
        Ok(words)
    }

    /// The single options of `-o`, followed by those that the flags stand for.
    pub fn all_options(&self) -> Result<Vec<String>> {
        let log = self.log.as_ref().map(|file| file.display().to_string());
        let flags = [("name", &self.name), ("listen", &self.listen), ("log", &log)];
        let mut options = mount_options::split(&self.options)?;
        options.extend(flags.into_iter().filter_map(|(key, value)| Some(format!("{key}={}", value.as_ref()?))));
        Ok(options)
    }

    /// The settings of `-o` and of the flags, which take precedence.
    pub fn settings(&self) -> Result<Settings> {
        let mut settings = mount_options::settings(&self.options)?;
        settings.name = self.name.clone().or(settings.name).or_else(|| Some(luna_lun::host::host_name()));
        settings.listen = self.listen.clone().or(settings.listen);
        settings.log = self.log.clone().or(settings.log);
        Ok(settings)
    }
}
