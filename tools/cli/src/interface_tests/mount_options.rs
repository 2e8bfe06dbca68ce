//! The options that the parser of `mount -o` accepts.

use super::list::{self, Facts, Part};
use crate::mount_options::settings;
use crate::mount_options::table::{self, Form, IGNORED, IGNORED_KEYS};
use anyhow::Result;
use std::collections::BTreeSet;

/// Valid as an address, as a name and as a path.
const ANY_VALUE: &str = "127.0.0.1:1";

fn is_accepted(option: &str) -> bool {
    settings(&[option.to_owned()]).is_ok()
}

/// Options in the notation of the list: `name`, `name=word` and `name=VALUE`.
fn candidates() -> Result<BTreeSet<String>> {
    let (text, _) = list::read_locked()?;
    let mut candidates: BTreeSet<String> =
        list::facts_in(&text).filter_map(|line| line.strip_prefix("mount-option ")).map(str::to_owned).collect();
    candidates.extend(table::forms().map(|form| match form {
        Form::Fixed(text, _) => (*text).to_owned(),
        Form::Value(name, ..) => format!("{name}=VALUE"),
    }));
    candidates.extend(IGNORED.iter().map(ToString::to_string));
    candidates.extend(IGNORED_KEYS.iter().map(|key| format!("{key}=VALUE")));
    Ok(candidates)
}

#[test]
fn mount_options_are_as_listed() -> Result<()> {
    let accepted = candidates()?.into_iter().filter(|option| is_accepted(&option.replace("VALUE", ANY_VALUE).replace('*', "anything")));
    let facts: Facts = accepted.map(|option| format!("mount-option {option}")).collect();
    list::check(Part::MountOptions, &facts)
}
