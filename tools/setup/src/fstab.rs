//! The line of a volume in `/etc/fstab`.
//!
//! Invariant: an edit appends a line, or appends options to the volume's line. All other bytes of the file stay.

use crate::gap::Goal;
use anyhow::{Result, bail, ensure};
use luna_client::fstab::{self, fields, split_options};
use luna_client::mounts;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// With these, the boot mounts a volume after the network and before the VMs, however late its LUN appears.
pub const BOOT_OPTIONS: [&str; 4] = ["_netdev", "noauto", "x-luna.wait", "x-systemd.mount-timeout=10min"];
/// These keep the VMs from having a writable volume at boot.
const CONFLICTING_OPTIONS: [&str; 5] = ["ro", "standalone", "nofail", "auto", "x-systemd.automount"];

/// The table as it should be.
#[derive(Debug)]
pub(crate) struct Edit {
    pub(crate) text: Vec<u8>,
    /// Those of the volume's line.
    pub(crate) source: String,
    pub(crate) options: Vec<String>,
}

/// What an option decides. `discard` and `nodiscard` have the same subject, for example.
pub fn subject(option: &str) -> &str {
    match option.split('=').next().unwrap_or_default() {
        "nodiscard" => "discard",
        "noresume" => "resume",
        key => key,
    }
}

/// A line of the table, without its line break.
pub fn line(source: &str, dir: &Path, options: &[String]) -> String {
    format!("{} {} luna {} 0 0", escape(source), escape(&dir.to_string_lossy()), escape(&options.join(",")))
}

fn escape(field: &str) -> String {
    field.replace('\\', "\\134").replace(' ', "\\040").replace('\t', "\\011").replace('\n', "\\012").replace('\r', "\\015")
}

/// Adds each option whose subject is still undecided.
fn complete(options: &mut Vec<String>, defaults: &[String]) {
    for option in defaults {
        if options.iter().all(|known| subject(known) != subject(option)) {
            options.push(option.clone());
        }
    }
}

/// A mount point without symbolic links, as the mount table has it. It need not exist yet, and is not accessed if it is mounted.
pub fn resolved(dir: &Path) -> Result<PathBuf> {
    if let Some(mount) = mounts::at(dir)? {
        return Ok(mount.dir);
    }
    let dir = mounts::absolute(dir)?;
    let real = dir.ancestors().find_map(|ancestor| Some(ancestor.canonicalize().ok()?.join(dir.strip_prefix(ancestor).ok()?)));
    mounts::absolute(&real.unwrap_or(dir))
}

fn has_mount_point(line: &[u8], dir: &Path) -> bool {
    let Some(named) = fields(line).get(1).map(|field| mounts::unescape(field)) else { return false };
    let named = Path::new(OsStr::from_bytes(&named));
    // The mount points of other file systems are not resolved, because those may hang.
    let is_luna = !fstab::parse(line).is_empty();
    if is_luna { resolved(named).is_ok_and(|real| real == dir) } else { named == dir }
}

/// `needed` are the options that each line must have. `is_volume` tells whether a source leads to the goal's volume.
pub(crate) fn edit(text: &[u8], goal: &Goal, needed: &[String], is_volume: &dyn Fn(&str) -> bool) -> Result<Edit> {
    let shown = luna_client::escape::escaped(&goal.dir);
    let mut lines = Vec::from_iter(text.split_inclusive(|byte| *byte == b'\n').map(<[u8]>::to_vec));
    let own = Vec::from_iter((0..lines.len()).filter(|index| has_mount_point(&lines[*index], &goal.dir)));
    match own[..] {
        [] => append(text, goal, needed, is_volume),
        [index] => {
            let place = format!("line {} of /etc/fstab", index + 1);
            if let Some(error) = fstab::syntax_error(&lines[index]) {
                bail!("{place} is for {shown}, but {error}");
            }
            let entry = fstab::parse(&lines[index]).pop().filter(|entry| is_volume(&entry.source.to_string_lossy()));
            let Some(entry) = entry else {
                bail!("{place} mounts something else on {shown}; remove that line, or choose another directory")
            };
            let mut options = split_options(&entry.options.to_string_lossy())?;
            require_agreement(&options, goal, &place)?;
            let known = options.len();
            complete(&mut options, &[&goal.options, needed].concat());
            if options.len() > known {
                lines[index] = with_options(&lines[index], &escape(&options[known..].join(",")));
            }
            Ok(Edit { text: lines.concat(), source: entry.source.to_string_lossy().into_owned(), options })
        }
        [first, second, ..] => bail!("lines {} and {} of /etc/fstab are both for {shown}; remove one of them", first + 1, second + 1),
    }
}

fn require_agreement(options: &[String], goal: &Goal, place: &str) -> Result<()> {
    let has = |name: &str| options.iter().any(|option| option == name);
    if let Some(option) = CONFLICTING_OPTIONS.into_iter().find(|option| has(option)) {
        bail!("{place} has the option {option}, with which VMs cannot rely on the volume; remove that option");
    }
    ensure!(
        !has("noauto") || has("x-luna.wait"),
        "{place} has noauto, so the volume is not mounted at boot; remove it, or add x-luna.wait"
    );
    for wanted in goal.options.iter().filter(|wanted| !has(wanted) && !["lun", "fence"].contains(&subject(wanted))) {
        if let Some(other) = options.iter().find(|option| subject(option) == subject(wanted)) {
            bail!("{place} has {other} instead of {wanted}; change it there");
        }
    }
    Ok(())
}

fn with_options(line: &[u8], added: &str) -> Vec<u8> {
    let fields = fields(line);
    let has_options = fields.get(3).is_some_and(|field| !field.starts_with(b"#"));
    let (last, separator) = if has_options { (fields[3], ",") } else { (fields[2], " ") };
    let end = last.as_ptr_range().end.addr() - line.as_ptr().addr();
    [&line[..end], separator.as_bytes(), added.as_bytes(), &line[end..]].concat()
}

fn append(text: &[u8], goal: &Goal, needed: &[String], is_volume: &dyn Fn(&str) -> bool) -> Result<Edit> {
    if let Some(other) = fstab::parse(text).iter().find(|entry| is_volume(&entry.source.to_string_lossy())) {
        bail!("/etc/fstab already mounts this volume on {}; specify that directory", luna_client::escape::escaped(&other.dir));
    }
    // The next boot must mount the volume as it is mounted now.
    let running = goal.running_options().iter();
    let is_kept = |option: &&String| goal.options.iter().all(|wanted| subject(wanted) != subject(option));
    let mut options = Vec::from_iter(goal.options.iter().chain(running.filter(is_kept)).cloned());
    require_agreement(&options, goal, "the new line of /etc/fstab")?;
    complete(&mut options, needed);
    let separator = if text.is_empty() || text.ends_with(b"\n") { "" } else { "\n" };
    let added = format!("{separator}{}\n", line(&goal.source, &goal.dir, &options));
    Ok(Edit { text: [text, added.as_bytes()].concat(), source: goal.source.clone(), options })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::gap::Mounted;

    fn goal(options: &str) -> Goal {
        Goal { source: "LABEL=my vms".into(), dir: "/srv/a b\\c".into(), options: split_options(options).unwrap(), ..Goal::default() }
    }

    fn edited(text: &[u8], goal: &Goal) -> Result<Vec<u8>> {
        let once = |text: &[u8]| edit(text, goal, &["_netdev".into(), "on_evict=/s".into()], &|source| source == "LABEL=my vms");
        let text = once(text)?.text;
        assert_eq!(once(&text)?.text, text, "a second run changes the file");
        Ok(text)
    }

    const START: &str = r"LABEL=my\040vms /srv/a\040b\134c";

    #[test]
    fn a_new_line_follows_whatever_the_file_has() {
        let line = format!("{START} luna _netdev,on_evict=/s 0 0\n");
        let commented = format!("  #{line}");
        for (text, separator) in [(&b""[..], ""), (b"# Gr\xf6\xdfe\r\n/dev/a / ext4", "\n"), (commented.as_bytes(), "")] {
            assert_eq!(edited(text, &goal("")).unwrap(), [text, separator.as_bytes(), line.as_bytes()].concat());
        }
        let mounted = Some(Mounted { options: vec!["name=a".into(), "nodiscard".into(), "cache=1G".into()], ..Mounted::default() });
        let text = edited(b"", &Goal { mounted, ..goal("cache=2G") }).unwrap();
        assert_eq!(text, format!("{START} luna cache=2G,name=a,nodiscard,_netdev,on_evict=/s 0 0\n").as_bytes());
    }

    #[test]
    fn an_existing_line_only_gains_options() {
        for (before, after) in [
            ("\tluna\tdefaults\t0 0 # ours\r\n# end", "\tluna\tdefaults,_netdev,on_evict=/s\t0 0 # ours\r\n# end"),
            ("/ fuse.luna\r\n", "/ fuse.luna _netdev,on_evict=/s\r\n"),
            (" luna on_evict=/mine,comment=\"a,ro\"", " luna on_evict=/mine,comment=\"a,ro\",_netdev"),
        ] {
            let text = edited(format!("{START}{before}").as_bytes(), &goal("")).unwrap();
            assert_eq!(String::from_utf8(text).unwrap(), format!("{START}{after}"));
        }
    }

    #[test]
    fn a_setting_of_somebody_else_is_reported() {
        for (text, options, error) in [
            (format!("{START} ext4 defaults"), "", "something else"),
            (r"LABEL=other /srv/a\040b\134c luna".into(), "", "something else"),
            (format!("{START} luna\n{START} luna"), "", "lines 1 and 2"),
            (r"LABEL=my\040vms /mnt luna".into(), "", "on /mnt"),
            (format!("{START} luna noauto"), "", "noauto"),
            (format!("{START} luna nofail"), "", "nofail"),
            (format!("{START} luna discard, _netdev 0 0"), "", "a number"),
            (format!("{START} luna discard"), "nodiscard", "discard instead of nodiscard"),
            (format!("{START} luna nodiscard"), "discard", "nodiscard instead of discard"),
            (String::new(), "ro", "option ro"),
        ] {
            let found = edited(text.as_bytes(), &goal(options)).expect_err(&text).to_string();
            assert!(found.contains(error), "{text}: {found}");
        }
    }
}
