//! The driver's command line, which other charts and manifests may rely on, is as `tests/interface.txt` lists it.

#[path = "../../cli/src/interface_tests/definitions.rs"]
mod definitions;
#[path = "../../../tests/tests/all/interface/list.rs"]
mod list;

use crate::config::Config;
use clap::CommandFactory;

#[test]
fn flags_are_as_listed() -> anyhow::Result<()> {
    list::check(list::Part::CsiCommandLine, &definitions::facts_of(Config::command()))
}
