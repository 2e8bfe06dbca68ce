//! Parses the options of `mount -o`.

pub mod table;
mod values;

use anyhow::{Result, ensure};
use luna_client::{fstab, system};
use std::path::Path;
use table::{Form, IGNORED, IGNORED_KEYS};
pub use values::{Settings, UnknownOption};

/// 0.7.0 puts this before some options on the command line of a daemon, which a restart passes on.
const HIDING_PREFIX: &str = "x-luna.";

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
    value.strip_circumfix('"', '"').unwrap_or(value)
}

/// An option of a daemon as the user would write it.
pub fn for_user(option: &str) -> &str {
    let is_hidden = |plain: &&str| ["resume=auto", "resume_within=", "discard="].iter().any(|start| plain.starts_with(start));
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
        let word = for_user(word);
        let (key, value) = word.split_once('=').map_or((word, None), |(key, value)| (key, Some(unquoted(value))));
        let plain = value.map_or_else(|| key.to_owned(), |value| format!("{key}={value}"));
        for form in table::forms() {
            match (form, value) {
                (Form::Fixed(text, set), _) if *text == plain => {
                    set(self);
                    return Ok(());
                }
                (Form::Value(name, _, set), Some(value)) if *name == key => return set(self, value),
                _ => {}
            }
        }
        ensure!(
            !["noacl", "nouser_xattr"].contains(&word),
            "the mount option '{word}' is not supported, because all hosts must treat a file alike; remove it"
        );
        let ignored = if value.is_some() { IGNORED_KEYS } else { IGNORED };
        ensure!(ignored.contains(&key) || is_for_other_programs(key), UnknownOption(word.into()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_node::options::DiscardMode;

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
