//! The options that the parser of `mount -o` accepts.
//!
//! The parser has no table of its options. So the words in its source file and in the list serve as candidates, and each one is tried.

use super::list::{self, Facts, Part};
use crate::mount_options::settings;
use anyhow::Result;
use std::collections::BTreeSet;

const PARSER_SOURCE: &str = include_str!("../mount_options.rs");

/// Valid as an address, as a name and as a path.
const ANY_VALUE: &str = "127.0.0.1:1";

fn is_accepted(option: &str) -> bool {
    settings(&[option.to_owned()]).is_ok()
}

/// The string literals in a line of code that could be the name or the value of an option.
fn words(line: &str) -> Vec<&str> {
    let is_word = |text: &&str| !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
    line.split('"').skip(1).step_by(2).filter(is_word).collect()
}

/// Options in the notation of the list: `name`, `name=word` and `name=VALUE`.
fn candidates() -> Result<BTreeSet<String>> {
    let (text, _) = list::read_locked()?;
    let mut candidates: BTreeSet<String> =
        list::facts_in(&text).filter_map(|line| line.strip_prefix("mount-option ")).map(str::to_owned).collect();
    let code = PARSER_SOURCE.split("#[cfg(test)]").next().unwrap_or_default();
    for words in code.lines().map(words) {
        for word in &words {
            let name = if word.ends_with('-') { format!("{word}*") } else { (*word).to_owned() };
            candidates.insert(format!("{name}=VALUE"));
            candidates.insert(name);
        }
        let with_fixed_value = words.windows(2).filter(|pair| !is_accepted(&format!("{}={ANY_VALUE}", pair[0])));
        candidates.extend(with_fixed_value.map(|pair| pair.join("=")));
    }
    Ok(candidates)
}

#[test]
fn mount_options_are_as_listed() -> Result<()> {
    let accepted = candidates()?.into_iter().filter(|option| is_accepted(&option.replace("VALUE", ANY_VALUE).replace('*', "anything")));
    let facts: Facts = accepted.map(|option| format!("mount-option {option}")).collect();
    list::check(Part::MountOptions, &facts)
}
