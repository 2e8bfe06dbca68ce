//! The two sites are upgraded one after the other, so each must replicate with the previous release.

use super::set::Set;
use super::sites::{A, B, BLOCK, MAX_OVERHEAD_BYTES, MIB, Sites, text};
use crate::upgrade::previous_release;
use anyhow::ensure;
use luna_tests::{Result, luna_bin, run};

#[test]
fn the_previous_release_sends_and_receives() -> Result {
    let Some(previous) = previous_release() else { return Ok(()) };
    let programs = [text(previous), text(luna_bin())];
    let sites = Sites::new("releases", 1)?;
    for (name, sender, receiver) in [("from-previous", 0, 1), ("to-previous", 1, 0)] {
        let mut set = Set::new(&sites, name, &[("vm.raw", 2 * MIB)])?;
        let via = format!("'{}' receive", programs[receiver]);
        let send = |set: &mut Set, options: &[&str]| {
            let output = run(&programs[sender], &set.send_args(A, &via, options))?;
            set.expect_round(A, output)
        };
        send(&mut set, &[])?;
        set.write(A, "vm.raw", 0, BLOCK)?;
        set.discard(A, "vm.raw", MIB, BLOCK)?;
        let round = send(&mut set, &[])?;
        ensure!(round.sent_bytes < BLOCK + MAX_OVERHEAD_BYTES, "{name}: one block was written: {round:?}");
        send(&mut set, &["--check"])?;
        send(&mut set, &["--final"])?;
        set.restore(B, &[])?;
    }
    sites.finish()
}
