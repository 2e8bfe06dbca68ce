//! The commands, flags and positional arguments of `luna` and `mkfs.luna`.

use super::definitions::facts_of;
use super::list::{self, Part};
use crate::cli::Cli;
use crate::helper::Mkfs;
use anyhow::Result;
use clap::CommandFactory;

#[test]
fn commands_and_flags_are_as_listed() -> Result<()> {
    let facts = [Cli::command(), Mkfs::command()].into_iter().flat_map(facts_of).collect();
    list::check(Part::CommandLine, &facts)
}
