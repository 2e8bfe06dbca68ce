//! Checks that the LVM of this host ignores attached images.
//!
//! Invariant: the verdict is that of `assert_hidden_from_lvm` in the Proxmox VE plugin, which attaches no image unless the filter passes.

use super::scene::{Finding, HOST, Scene, State, finding};
use luna_client::limited;
use regex_automata::{
    Input,
    dfa::{Automaton, dense::DFA},
    util::syntax,
};
use std::{process::Command, time::Duration};

const LVMCONFIG_TIMEOUT: Duration = Duration::from_secs(10);
const PATTERNS: &str = r#""r|^/dev/mapper/luna-|","r|^/dev/loop|""#;

/// One pattern of a filter, such as `r|^/dev/loop|`.
struct Pattern {
    accepts: bool,
    regex: DFA<Vec<u32>>,
}

impl Pattern {
    fn parse(text: &str) -> Option<Self> {
        let mut letters = text.chars();
        let accepts = letters.next().filter(|verdict| matches!(verdict, 'a' | 'r'))? == 'a';
        // the delimiters
        letters.next()?;
        letters.next_back()?;
        let bytes_only = syntax::Config::new().unicode(false).utf8(false);
        Some(Self { accepts, regex: DFA::builder().syntax(bytes_only).build(letters.as_str()).ok()? })
    }

    fn matches(&self, name: &str) -> bool {
        matches!(self.regex.try_search_fwd(&Input::new(name)), Ok(Some(_)))
    }
}

/// The quoted strings in the output of lvmconfig, which escapes `"` and `\` with a backslash.
fn strings(setting: &str) -> Vec<String> {
    let mut all = Vec::new();
    let mut letters = setting.chars().peekable();
    while letters.any(|letter| letter == '"') {
        let mut string = String::new();
        while let Some(letter) = letters.next().filter(|letter| *letter != '"') {
            string.push(letters.next_if(|next| letter == '\\' && matches!(next, '"' | '\\')).unwrap_or(letter));
        }
        all.push(string);
    }
    all
}

/// For each name of a device, the first pattern that matches counts. One accepted name is enough for LVM to use the device.
fn rejects(patterns: &[Pattern], names: &[String]) -> bool {
    let matched: Vec<&Pattern> = names.iter().filter_map(|name| patterns.iter().find(|pattern| pattern.matches(name))).collect();
    !matched.is_empty() && matched.iter().all(|pattern| !pattern.accepts)
}

fn hides_attached_images(patterns: &[Pattern]) -> bool {
    // two examples of each kind, so that a pattern for one particular device is not enough
    [10, 287].iter().all(|n| {
        let mapper = [
            format!("/dev/mapper/luna-3f9a01c7-{n}"),
            format!("/dev/dm-{n}"),
            format!("/dev/block/252:{n}"),
            format!("/dev/disk/by-id/dm-name-luna-3f9a01c7-{n}"),
        ];
        let loop_device = [
            format!("/dev/loop{n}"),
            format!("/dev/block/7:{n}"),
            format!("/dev/disk/by-diskseq/{n}"),
            format!("/dev/disk/by-id/lvm-pv-uuid-{n}"),
        ];
        rejects(patterns, &mapper) && rejects(patterns, &loop_device)
    })
}

/// LVM would take the volume groups inside an attached image for those of the host.
pub(super) fn filter(scene: &Scene) -> Vec<Finding> {
    let Some(program) = ["sbin/lvmconfig", "usr/sbin/lvmconfig"].iter().map(|path| scene.root.join(path)).find(|path| path.exists()) else {
        return Vec::new();
    };
    let why = "LVM can activate or change the volume groups of guests on attached images, so the Proxmox VE plugin attaches none";
    let output = limited::output(Command::new(program).args(["--typeconfig", "full", "devices/global_filter"]), LVMCONFIG_TIMEOUT);
    let setting = String::from_utf8_lossy_owned(output.unwrap_or_default());
    let patterns: Option<Vec<Pattern>> = strings(&setting).iter().map(|text| Pattern::parse(text)).collect();
    let Some(patterns) = patterns.filter(|_| setting.contains("global_filter")) else {
        let advice = "run 'lvmconfig --typeconfig full devices/global_filter', and correct /etc/lvm/lvm.conf";
        return vec![finding(State::Warn, HOST, "the global_filter of LVM cannot be read or has an invalid pattern", why, advice)];
    };
    if hides_attached_images(&patterns) {
        return Vec::new();
    }
    let advice = format!(
        "unless 'pvs' lists a loop device, put {PATTERNS} first in devices/global_filter in /etc/lvm/lvm.conf, and remove any \"a|.*|\""
    );
    vec![finding(State::Warn, HOST, "the global_filter of LVM does not reject /dev/mapper/luna-* and /dev/loop*", why, advice)]
}
