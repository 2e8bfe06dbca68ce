//! The public targets of the Makefile, read from the database that make prints.

use super::list::{self, Facts, Part};
use anyhow::Context;
use luna_prerequisite::{RUN_SETUP, missing};
use luna_tests::{Result, have, run};

/// Steps of other targets. They may change or disappear.
const INTERNAL_TARGETS: [&str; 5] = ["built", "clippy", "packages", "safety", "tests"];

/// Whether `target` does anything. A name that is only left in `.PHONY` has an entry too, but neither prerequisites nor a recipe.
fn has_rule(database: &str, target: &str) -> bool {
    database.split("\n\n").any(|entry| {
        let prerequisites = entry.lines().find_map(|line| line.strip_prefix(target)?.strip_prefix(':'));
        prerequisites.is_some_and(|names| !names.trim().is_empty() || entry.lines().any(|line| line.starts_with('\t')))
    })
}

#[test]
fn make_targets_are_as_listed() -> Result {
    if !have("make") {
        missing("make", RUN_SETUP);
        return Ok(());
    }
    let root = list::root().display().to_string();
    // The goal is a file that is up to date, so no recipe runs. The flags of a make that runs this test must not apply.
    let output =
        run("env", &["-u", "MAKEFLAGS", "make", "-C", &root, "--print-data-base", "--question", "--no-builtin-rules", "Makefile"])?;
    let database = output.ok("make")?.out;
    let phony = database.lines().find_map(|line| line.strip_prefix(".PHONY:")).context("the Makefile has no .PHONY targets")?;
    let public = phony.split_whitespace().filter(|target| !INTERNAL_TARGETS.contains(target) && has_rule(&database, target));
    let facts: Facts = public.map(|target| format!("make {target}")).collect();
    list::check(Part::Make, &facts)
}
