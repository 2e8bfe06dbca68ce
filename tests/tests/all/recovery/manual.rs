//! Runs the code blocks of `docs/restore.md` as they are printed. Only the values of `--at` are replaced.

use super::site::sh;
use anyhow::{Context, bail, ensure};
use luna_tests::machine::Machine;
use luna_tests::{Result, recipe};

const PAGE: &str = "docs/restore.md";

/// The only block below a heading that contains these words.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    page: &'static str,
    heading: &'static str,
    words: &'static str,
}

pub(super) const MOUNT_BACKUP: Step = step("Files inside a guest", "backup mount");
pub(super) const UNMOUNT_BACKUP: Step = step("Files inside a guest", "umount");
pub(super) const ROLL_BACK: Step = step("The content of a disk", "vm rollback");
pub(super) const RESTORE_DISK: Step = step("The content of a disk", "vm restore");
pub(super) const UNDELETE: Step = step("A deleted image", "undelete");
pub(super) const RESTORE_VM: Step = step("A VM", "--replace");
pub(super) const RESTORE_BESIDE: Step = step("A VM", "--as");
pub(super) const REGISTER: Step = step("A host", "vm register");
pub(super) const RESTORE_VOLUME: Step = step("The volume", "vm restore");
pub(super) const TEST_FAILOVER: Step = step("The site", "replica test");
pub(super) const FAIL_OVER: Step = step("The site", "replica --register");
pub(super) const FAIL_BACK: Step = Step { page: "docs/disaster-recovery.md", heading: "Planned failover", words: "replica failover" };

const fn step(heading: &'static str, words: &'static str) -> Step {
    Step { page: PAGE, heading, words }
}

impl Step {
    fn text(self) -> Result<String> {
        let mut blocks = recipe::blocks(self.page)?;
        blocks.retain(|block| block.heading == self.heading && block.text.contains(self.words));
        let [block] = &blocks[..] else { bail!("the page has {} blocks for {self:?}", blocks.len()) };
        Ok(block.text.clone())
    }

    /// Its commands, for the copy that was the newest at `time`.
    pub(super) fn script(self, time: &str) -> Result<String> {
        let text = self.text()?;
        let mut parts = text.split("--at ");
        let mut script = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let rest = match part.strip_prefix('\'') {
                Some(quoted) => quoted.split_once('\'').context("a quote is not closed")?.1,
                None => part.trim_start_matches(|letter: char| !letter.is_whitespace()),
            };
            script += &format!("--at '{time}'{rest}");
        }
        Ok(script)
    }

    /// The word that follows an option.
    pub(super) fn value_of(self, option: &str) -> Result<String> {
        let value = self.text()?.split_whitespace().skip_while(|word| *word != option).nth(1).map(str::to_owned);
        value.with_context(|| format!("{self:?} has no {option}"))
    }

    /// Runs it, after checking that a dry run of its recovery changes nothing.
    pub(super) fn run(self, host: &Machine, time: &str) -> Result {
        let script = self.script(time)?;
        if let Some(recovery) = script.lines().rfind(|line| RECOVERIES.iter().any(|command| line.starts_with(command))) {
            let command = recovery.split(" #").next().unwrap_or(recovery);
            leaves_all_unchanged(host, || sh(host, &format!("{command} --dry-run")).map(drop))?;
        }
        sh(host, &script).map(drop)
    }

    /// It must fail without any effect, and name this way out.
    pub(super) fn is_refused(self, host: &Machine, time: &str, way_out: &str) -> Result {
        leaves_all_unchanged(host, || {
            let output = host.sh(&self.script(time)?)?;
            let names_way_out = output.err.contains(way_out) || output.out.contains(way_out);
            ensure!(output.code != 0 && names_way_out, "{self:?} was not refused with '{way_out}': {output:?}");
            Ok(())
        })
    }
}

const RECOVERIES: [&str; 6] =
    ["luna replica failover", "luna replica test", "luna undelete", "luna vm register", "luna vm restore", "luna vm rollback"];

/// A running guest changes its disks, so their content counts only if there is none.
const FINGERPRINT: &str = r#"find /srv/vms -name .luna-protect -prune -o -print | sort
find /etc/libvirt /var/lib/libvirt -type f \( -name '*.xml' -o -name '*.fd' -o -name '*.permall' \) -exec cksum {} + | sort
[ -n "$(virsh list --name)" ] || find /srv/vms -name '*.raw' -exec cksum {} + | sort"#;

fn leaves_all_unchanged(host: &Machine, action: impl FnOnce() -> Result) -> Result {
    let before = host.sh(FINGERPRINT)?.ok("listing the files")?.out;
    action()?;
    let after = host.sh(FINGERPRINT)?.ok("listing the files")?.out;
    ensure!(before == after, "the files have changed from\n{before}to\n{after}");
    Ok(())
}

/// The compiler reports a step that no test uses, so counting the declarations is enough.
#[test]
fn every_block_of_the_page_is_a_step() -> Result {
    let steps = include_str!("manual.rs").lines().filter(|line| line.starts_with("pub(super) const ") && line.contains("= step(")).count();
    let blocks = recipe::blocks(PAGE)?.iter().filter(|block| block.words.is_empty()).count();
    ensure!(steps == blocks, "{PAGE} has {blocks} blocks of commands, but {steps} are tested; tag any others as 'sh untested'");
    Ok(())
}
