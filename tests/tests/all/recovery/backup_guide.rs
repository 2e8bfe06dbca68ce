//! `docs/backup.md`, from top to bottom. In a block with a prompt, the other lines are output that the command must print.

use super::losses::boot;
use super::site::{DELETE_GUEST, running_guest, sh, with_sites};
use anyhow::{Context, ensure};
use luna_tests::judge::Judge;
use luna_tests::machine::Machine;
use luna_tests::recipe::{self, Block};
use luna_tests::{Result, wait_until};
use std::time::Duration;

const PAGE: &str = "docs/backup.md";
/// `protect/long_term.rs` runs these.
const OFFSITE_RECIPES: [&str; 2] = ["Keep an offsite copy", "Replace a lost share"];
const PROMPT: &str = "$ ";
const OMISSION: &str = "...";
const FIRST_COPIES_TIMEOUT: Duration = Duration::from_mins(3);

/// A line without what differs from run to run: numbers, the unit of an age, and the width of columns.
fn pattern(line: &str) -> String {
    let without_digits = line.replace(|letter: char| letter.is_ascii_digit(), "");
    let words: Vec<&str> = without_digits.split_whitespace().map(|word| if word == "min" { "s" } else { word }).collect();
    words.join(" ")
}

struct Reader<'a> {
    host: &'a Machine,
    blocks: std::vec::IntoIter<Block>,
}

impl Reader<'_> {
    /// Runs the next block, which must be below this heading.
    fn follow(&mut self, heading: &str) -> Result {
        let block = self.blocks.next().with_context(|| format!("{PAGE} has no further block for '{heading}'"))?;
        let place = format!("{PAGE}:{}", block.line);
        ensure!(block.heading == heading, "{place} is not below '{heading}'");
        if !block.text.starts_with(PROMPT) {
            return sh(self.host, &block.text).map(drop).context(place);
        }
        let mut output = String::new();
        for line in block.text.lines().filter(|line| !["", OMISSION].contains(&line.trim())) {
            if let Some(command) = line.strip_prefix(PROMPT) {
                output = sh(self.host, &format!("{command} 2>&1")).with_context(|| place.clone())?;
            } else {
                ensure!(output.lines().any(|printed| pattern(printed) == pattern(line)), "{place}: '{line}' is not in\n{output}");
            }
        }
        Ok(())
    }
}

#[test]
fn a_reader_tests_a_backup_undoes_a_change_and_brings_back_a_vm() -> Result {
    with_sites(&[1], |machines| {
        let host = &machines.all[0];
        let web = running_guest(host)?;
        Judge { host, domain: "db" }.create(["/srv/vms/db.raw", "/srv/vms/db-data.raw"])?;
        let good = web.verdict()?.approved()?;
        let mut reader = Reader { host, blocks: recipe::blocks(PAGE)?.into_iter() };

        reader.follow("Set a policy")?;
        let service = sh(host, "setsid luna protect --serve </dev/null >service.log 2>&1 & echo $!")?;
        let is_protected = || host.sh("luna protect /srv/vms").is_ok_and(|report| report.out.contains(" 2 protected\n"));
        wait_until("both VMs are protected", FIRST_COPIES_TIMEOUT, is_protected)?;
        reader.follow("Set a policy")?;
        // At the next full hour, the service would take a snapshot of the bad change.
        sh(host, &format!("kill {}", service.trim()))?;

        reader.follow("Test a backup")?;
        reader.follow("Test a backup")?;
        reader.follow("Test a backup")?;
        boot(Judge { host, domain: "web-test" }, &good)?;
        reader.follow("Test a backup")?;

        web.change_secrets("bad")?;
        reader.follow("Undo a bad change")?;
        reader.follow("Undo a bad change")?;
        boot(web, &good)?;

        sh(host, DELETE_GUEST)?;
        reader.follow("Bring back a deleted VM")?;
        boot(web, &good)?;
        // The report exits with 1 if the test VM or the restored one has left anything that needs attention.
        sh(host, "luna protect /srv/vms --run; luna protect /srv/vms")?;
        let remaining = Vec::from_iter(reader.blocks.map(|block| block.heading));
        ensure!(remaining == OFFSITE_RECIPES, "{PAGE} has a block that no test runs: {remaining:?}");
        Ok(())
    })
}
