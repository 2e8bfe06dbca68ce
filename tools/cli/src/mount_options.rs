//! Parses the options of `mount -o`.

use anyhow::{Context, Result, bail, ensure};
use luna_client::{fstab, system};
use luna_control::resume::ResumeMode;
use luna_node::options::{CacheBudget, DiscardMode};
use luna_sys::lane::MAX_LANES;
use std::{net::SocketAddr, path::Path, path::PathBuf, time::Duration};

/// Options that fstab, systemd and mount(8) use themselves, or that change nothing here.
const IGNORED: &[&str] = &[
    "defaults",
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "nousers",
    "owner",
    "noowner",
    "group",
    "nogroup",
    "_netdev",
    "nofail",
    "_rnetdev",
    // These are always in effect. A remount gets some of them from the mount table.
    "acl",
    "user_xattr",
    "allow_other",
    "default_permissions",
    "seclabel",
    // access times: reading never changes them
    "atime",
    "noatime",
    "diratime",
    "nodiratime",
    "relatime",
    "norelatime",
    "strictatime",
    "nostrictatime",
    "lazytime",
    "nolazytime",
    "iversion",
    "noiversion",
    "mand",
    "nomand",
    "silent",
    "loud",
    "sub",
    "nosub",
];

/// The same for options with a value. The last two come from the mount table.
const IGNORED_KEYS: &[&str] = &["comment", "user", "helper", "uhelper", "user_id", "group_id"];

/// Earlier releases ignore an option with this prefix.
const HIDING_PREFIX: &str = "x-luna.";
const RESUME_LIMITS: std::ops::RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(86_400);

/// The error for an option that Luna does not know.
#[derive(Debug, thiserror::Error)]
#[error("unknown mount option '{0}'; see 'luna mount --help'")]
pub struct UnknownOption(String);

/// The options of the daemon, from the command-line flags and `-o`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// `ro`.
    pub read_only: bool,
    /// `remount`: change an existing mount.
    pub remount: bool,
    /// `bind`, with `remount`: change only this mount point, not the file system.
    pub bind: bool,
    /// `context=`, `fscontext=`, `defcontext=` and `rootcontext=`, quoted for the kernel.
    pub security_options: Vec<String>,
    /// `standalone`: never write to the LUN, and join no cluster.
    pub standalone: bool,
    /// `discard`, `discard=force`, `nodiscard`: whether to discard freed blocks on the LUN.
    pub discard: DiscardMode,
    /// `sync`: every change is durable when the call returns.
    pub sync: bool,
    /// `dirsync`: changes of directories are durable when the call returns.
    pub dirsync: bool,
    /// `noautodefrag`: images are not defragmented in the background.
    pub noautodefrag: bool,
    /// `cache=SIZE`: the memory for caches.
    pub cache: CacheBudget,
    /// `lanes=N`: how many threads may serve requests in parallel; `None` is `auto`.
    pub lanes: Option<usize>,
    /// `suid`: honor set-user-id bits (off by default).
    pub suid: bool,
    /// `dev`: honor device nodes (off by default).
    pub dev: bool,
    /// `noexec`: processes on the volume cannot be started.
    pub noexec: bool,
    /// `nosymfollow`: symbolic links are not followed.
    pub nosymfollow: bool,
    /// `lun=`: further LUNs of the volume.
    pub more_luns: Vec<String>,
    /// `name=`.
    pub name: Option<String>,
    /// `listen=`.
    pub listen: Option<String>,
    /// `log=`.
    pub log: Option<PathBuf>,
    /// `metrics=`: where to serve metrics.
    pub metrics: Option<SocketAddr>,
    /// `on_evict=`: a program that runs when this host has lost the volume.
    pub on_evict: Option<PathBuf>,
    /// `fence_cmd=`: a program that powers off a failed host.
    pub fence_cmd: Option<PathBuf>,
    /// `fence=lease`: accept fencing by time alone, on any device.
    pub fence_lease: bool,
    /// `fence=watchdog`: the watchdog resets this host when its lease has expired.
    pub fence_watchdog: bool,
    /// `trust_lun`: the LUN is no copy, although its device does not show that.
    pub trust_lun: bool,
    /// `quick_evict`: recover this host quickly after a power loss, at the price of not surviving short outages.
    pub quick_evict: bool,
    /// `resume`, `resume=auto`, `noresume`: whether open files survive a crash of the daemon and an eviction.
    pub resume: ResumeMode,
    /// `resume_within=`: for how long after the last heartbeat.
    pub resume_within: Option<Duration>,
    /// `preempt_abort=`: whether to fence with PREEMPT AND ABORT; `None` is `auto`.
    pub preempt_abort: Option<bool>,
    /// `fence_qmp=`: the control socket of the `qemu-storage-daemon` that serves the LUN.
    pub fence_qmp: Option<PathBuf>,
}

/// Parses the options of `-o`.
pub fn settings(options: &[String]) -> Result<Settings> {
    Settings::default().with(options)
}

/// The single options in these lists, even if the caller has split them between quotes. `on_evict` gets its default program.
pub fn split(lists: &[String]) -> Result<Vec<String>> {
    let complete = |option: String| if option == "on_evict" { format!("on_evict={}", system::stop_vms().display()) } else { option };
    Ok(fstab::split_options(&lists.join(","))?.into_iter().map(complete).collect())
}

fn unquoted(value: &str) -> &str {
    value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(value)
}

fn is_unknown_to_earlier_releases(option: &str) -> bool {
    option.starts_with("resume_within=") || option.starts_with("discard=")
}

/// An option as the command line of a daemon has it, which an earlier release must accept after a downgrade.
pub fn for_daemon(option: &str) -> String {
    if is_unknown_to_earlier_releases(option) { format!("{HIDING_PREFIX}{option}") } else { option.to_owned() }
}

/// An option of a daemon as the user would write it.
pub fn for_user(option: &str) -> &str {
    let is_hidden = |plain: &&str| is_unknown_to_earlier_releases(plain) || ResumeMode::of_option(plain).is_some();
    option.strip_prefix(HIDING_PREFIX).filter(is_hidden).unwrap_or(option)
}

fn is_for_other_programs(option: &str) -> bool {
    option.starts_with("x-") || option.starts_with("X-")
}

/// The SELinux options for the kernel. Without SELinux it would refuse them, so they are dropped, as mount(8) does.
pub fn supported_security_options(settings: &Settings, warn: fn(&str)) -> Vec<String> {
    if settings.security_options.is_empty() || Path::new("/sys/fs/selinux/enforce").exists() {
        return settings.security_options.clone();
    }
    warn(&format!("SELinux is not enabled, so this is ignored: {}", settings.security_options.join(",")));
    Vec::new()
}

impl Settings {
    /// The settings without those that the kernel enforces.
    pub fn of_daemon(&self) -> Self {
        Self {
            read_only: false,
            suid: false,
            dev: false,
            noexec: false,
            nosymfollow: false,
            remount: false,
            bind: false,
            security_options: Vec::new(),
            ..self.clone()
        }
    }

    /// Those of `options` that a daemon with these settings does not have. Of several for one setting, the last counts.
    pub fn lacking(&self, options: &[String]) -> Result<Vec<String>> {
        let wanted = self.with(options)?.of_daemon();
        let mut lacking = Vec::new();
        for option in split(options)? {
            let single = std::slice::from_ref(&option);
            if self.with(single)?.of_daemon() != self.of_daemon() && wanted.with(single)?.of_daemon() == wanted {
                lacking.push(option);
            }
        }
        Ok(lacking)
    }

    fn with(&self, options: &[String]) -> Result<Self> {
        let mut settings = self.clone();
        split(options)?.iter().try_for_each(|option| settings.apply(option))?;
        Ok(settings)
    }

    /// Applies a single option.
    pub fn apply(&mut self, word: &str) -> Result<()> {
        if let Some(mode) = ResumeMode::of_option(word) {
            self.resume = mode;
            return Ok(());
        }
        let word = for_user(word);
        match word.split_once('=').map(|(key, value)| (key, unquoted(value))) {
            Some(("lun", v)) if self.more_luns.iter().any(|known| known == v) => {}
            Some(("lun", v)) => self.more_luns.push(v.into()),
            Some((key @ ("context" | "fscontext" | "defcontext" | "rootcontext"), v)) => {
                ensure!(
                    !v.is_empty() && !v.contains('"'),
                    "{word}: expected an SELinux context, such as system_u:object_r:virt_image_t:s0"
                );
                self.security_options.retain(|known| !known.starts_with(key));
                self.security_options.push(format!("{key}=\"{v}\""));
            }
            Some(("name", v)) => self.name = Some(v.into()),
            Some(("listen", v)) => self.listen = Some(v.into()),
            Some(("log", v)) => self.log = Some(v.into()),
            Some(("metrics", v)) => self.metrics = Some(crate::values::metrics_address(v).with_context(|| format!("metrics={v}"))?),
            Some(("cache", v)) => self.cache = cache_budget(v)?,
            Some(("lanes", v)) => self.lanes = lane_count(v)?,
            Some(("on_evict", v)) => self.on_evict = Some(v.into()),
            Some(("fence_qmp", v)) => self.fence_qmp = Some(v.into()),
            Some(("fence_cmd", v)) => self.fence_cmd = Some(v.into()),
            Some(("discard", "force")) => self.discard = DiscardMode::Forced,
            Some(("resume_within", v)) => self.resume_within = Some(resume_limit(v)?),
            Some(("fence", "lease")) => self.fence_lease = true,
            Some(("fence", "watchdog")) => self.fence_watchdog = true,
            Some(("preempt_abort", v)) if v.eq_ignore_ascii_case("auto") => self.preempt_abort = None,
            Some(("preempt_abort", v)) => {
                self.preempt_abort = Some(luna_client::switch::parse(v).ok_or_else(|| UnknownOption(word.into()))?)
            }
            Some((key, _)) if is_for_other_programs(key) || IGNORED_KEYS.contains(&key) => {}
            None => match word {
                "ro" => self.read_only = true,
                "standalone" => self.standalone = true,
                "quick_evict" => self.quick_evict = true,
                "trust_lun" => self.trust_lun = true,
                "discard" => self.discard = DiscardMode::On,
                "nodiscard" => self.discard = DiscardMode::Off,
                "sync" => self.sync = true,
                "async" => self.sync = false,
                "suid" => self.suid = true,
                "nosuid" => self.suid = false,
                "dev" => self.dev = true,
                "nodev" => self.dev = false,
                "noexec" => self.noexec = true,
                "exec" => self.noexec = false,
                "nosymfollow" => self.nosymfollow = true,
                "symfollow" => self.nosymfollow = false,
                "dirsync" => self.dirsync = true,
                "autodefrag" => self.noautodefrag = false,
                "noautodefrag" => self.noautodefrag = true,
                "rw" => self.read_only = false,
                "remount" => self.remount = true,
                "bind" => self.bind = true,
                "noacl" | "nouser_xattr" => {
                    bail!("the mount option '{word}' is not supported, because all hosts must treat a file alike; remove it")
                }
                _ if IGNORED.contains(&word) || is_for_other_programs(word) => {}
                _ => return Err(UnknownOption(word.into()).into()),
            },
            Some(_) => return Err(UnknownOption(word.into()).into()),
        }
        Ok(())
    }
}

fn lane_count(text: &str) -> Result<Option<usize>> {
    let count = text.parse().ok().filter(|count| (1..=MAX_LANES).contains(count));
    ensure!(count.is_some() || text.eq_ignore_ascii_case("auto"), "lanes={text}: expected 'auto' or a number from 1 to {MAX_LANES}");
    Ok(count)
}

fn resume_limit(text: &str) -> Result<Duration> {
    let limit = luna_client::duration::parse(text).ok().filter(|limit| RESUME_LIMITS.contains(limit));
    let limit = limit.with_context(|| format!("resume_within={text}: expected a time from 5s to 24h, such as 90s or 5min"))?;
    Ok(Duration::from_secs(limit.as_secs()))
}

fn cache_budget(text: &str) -> Result<CacheBudget> {
    let bytes = luna_client::size::parse(text).map_err(|error| anyhow::anyhow!("cache={text}: {error}"))?;
    CacheBudget::new(bytes)
        .with_context(|| format!("cache={text} is too small; the minimum is {}", luna_client::size::human(CacheBudget::MIN_BYTES)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(',').map(str::to_owned).collect()
    }

    #[test]
    fn fstab_options_are_parsed() {
        let s = settings(&words("rw,discard,_netdev,nofail,x-systemd.automount,name=kvm1,listen=10.0.0.1:7000")).expect("all known");
        assert!(s.discard == DiscardMode::On && !s.read_only && !s.suid);
        assert_eq!((s.name.as_deref(), s.listen.as_deref()), (Some("kvm1"), Some("10.0.0.1:7000")));
        assert!(settings(&words("ro,suid,dev")).expect("all known").read_only);
        assert_eq!(settings(&words("dirsync")).expect("all known"), Settings { dirsync: true, ..Settings::default() });
        let tuned = settings(&words("noautodefrag,cache=1G")).expect("all known");
        assert_eq!((tuned.noautodefrag, tuned.cache.bytes()), (true, 1 << 30));
        assert!(settings(&words("cache=1M")).is_err_and(|error| error.to_string().contains("the minimum is 64")));
        let lanes = |value: &str| settings(&words(&format!("lanes={value}"))).ok().map(|settings| settings.lanes);
        assert_eq!(["4", "auto", "0", "17", ""].map(lanes), [Some(Some(4)), Some(None), None, None, None]);
        // what mount(8) passes on, whatever the file system
        let general = "defaults,atime,noatime,diratime,nodiratime,relatime,norelatime,strictatime,nostrictatime,lazytime,nolazytime,iversion,noiversion,\
            mand,nomand,silent,loud,sub,nosub,sync,async,user=root,nouser,users,nousers,owner,noowner,group,nogroup,uhelper=x,helper=y,comment=a b";
        assert_eq!(settings(&words(general)).expect("all known"), Settings::default());
        let hardened = settings(&words("dev,suid,exec,symfollow,nodev,nosuid,noexec,nosymfollow")).expect("all known");
        assert_eq!(hardened, Settings { noexec: true, nosymfollow: true, ..Settings::default() }, "the last one counts");
        assert!(settings(&words("fence=lease")).expect("all known").fence_lease);
        for bad in ["disc", "name", "size=3", "fence=none", "preempt_abort=2", "noacl", "context=", "comment=\"a"] {
            assert!(settings(&words(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_options_that_change_the_daemon_are_lacking() {
        let running = settings(&words("discard,name=a,on_evict")).expect("all known");
        let lacking = |line: &str| running.lacking(&words(line)).expect("all known").join(",");
        assert_eq!(lacking("_netdev,noexec,nodiscard,discard,on_evict=/usr/libexec/luna/stop-vms"), "");
        assert_eq!(lacking("cache=1G,name=a,cache=2G,nodiscard"), "cache=2G,nodiscard");
    }

    #[test]
    fn a_quoted_value_may_contain_commas() {
        let text =
            r#"context="system_u:object_r:svirt_image_t:s0:c1,c2",rootcontext=a:b:c,comment="x,ro",X-a="y,ro",log="/a,b",acl,user_xattr"#;
        let security_options = vec![r#"context="system_u:object_r:svirt_image_t:s0:c1,c2""#.into(), r#"rootcontext="a:b:c""#.into()];
        assert_eq!(
            settings(&words(text)).expect("all known"),
            Settings { security_options, log: Some("/a,b".into()), ..Settings::default() }
        );
    }
}
