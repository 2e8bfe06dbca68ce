//! Tests that each `luna` command in a message is one that the parser accepts.
//!
//! A command counts if a string of the source code has it in quotes, or after a colon. Its placeholders may stand for any of [`SAMPLES`].

use crate::cli::Cli;
use clap::CommandFactory;
use clap::error::ErrorKind;
use std::path::Path;

const SAMPLES: [&str; 7] = ["/srv/vms", "1", "1h", "hourly=1", "/srv/a /srv/b", "resume", "status"];
/// A command after one of these is meant to be typed. Any other may be only a name, as in "see 'luna backup list'".
const INSTRUCTIONS: [&str; 4] = [": ", "run '", "Run '", "use '"];

struct Advice {
    command: String,
    is_instruction: bool,
}

fn advice_in(source: &str) -> Vec<Advice> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code = String::from_iter(code.lines().map(str::trim_start).filter(|line| !line.starts_with("//")).flat_map(|line| [line, "\n"]));
    let code = code.replace("\\\n", "");
    let mut found = Vec::new();
    for (start, _) in code.match_indices("luna ") {
        let (before, rest) = code.split_at(start);
        let ends: &[&str] = match before.chars().next_back() {
            Some('\'') => &["'", "\"", " |", " >"],
            Some(' ') if before.ends_with(": ") => &["\"", "\\n", "\n", "; ", ", ", ". ", " (", " &&", " |", " >"],
            // The whole string is a command, which another one includes.
            Some('"') if before.ends_with("format!(\"") => &["\"", "; ", " &&", " |", " >", ": ", "  #"],
            _ => continue,
        };
        let end = ends.iter().filter_map(|end| rest.find(end)).min().unwrap_or(rest.len());
        // A sentence may begin with the name of a command.
        if rest.starts_with("luna certify has ") {
            continue;
        }
        let is_instruction = before.ends_with('"') || INSTRUCTIONS.iter().any(|words| before.ends_with(words));
        found.push(Advice { command: rest[..end].to_owned(), is_instruction });
    }
    found
}

/// All ways to fill in the placeholders, such as `{dir}` and `DIR`.
fn variants(command: &str) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in command.split_whitespace() {
        let is_capitals = word.len() > 1 && word.chars().all(|letter| letter.is_ascii_uppercase() || "_:/.".contains(letter));
        let choices = match word.split_once('{') {
            Some(("", _)) => SAMPLES.map(String::from).to_vec(),
            // It stands for a value, or for further options.
            Some((start, _)) => vec![start.to_owned(), format!("{start}1"), format!("{start}weekly")],
            None if is_capitals => SAMPLES.map(String::from).to_vec(),
            None => vec![word.to_owned()],
        };
        lines = lines.iter().flat_map(|line| choices.iter().map(move |choice| format!("{line} {choice}"))).collect();
    }
    lines
}

/// Why the command does not work, if it does not.
fn fault_of(luna: &mut clap::Command, advice: &Advice) -> Option<String> {
    let is_only_a_name = !advice.is_instruction;
    let mut fault = None;
    for line in variants(&advice.command) {
        let words = Vec::from_iter(line.split_whitespace().map(std::ffi::OsString::from));
        if super::topics::text(&words[1..]).is_some() {
            return None;
        }
        let error = luna.try_get_matches_from_mut(words).err()?;
        let lacks_arguments = matches!(
            error.kind(),
            ErrorKind::MissingRequiredArgument | ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        );
        let lacks_value = error.to_string().contains("a value is required");
        let is_incomplete_name = is_only_a_name && (lacks_arguments || lacks_value);
        if error.exit_code() == 0 || is_incomplete_name {
            return None;
        }
        fault.get_or_insert_with(|| error.to_string().lines().take(2).collect());
    }
    fault
}

#[test]
fn a_command_that_lacks_its_argument_is_a_fault_only_as_an_instruction() {
    let faults = |source| advice_in(source).iter().filter_map(|advice| fault_of(&mut Cli::command(), advice)).count();
    assert_eq!(faults(r#""if that was intended, use 'luna protect --forget'""#), 1);
    assert_eq!(faults(r#""run: luna protect {path} --forgot", "see 'luna backup lists'""#), 2);
    assert_eq!(faults(r#""run: luna protect {} --forget", "see 'luna backup list'""#), 0);
}

#[test]
fn each_command_in_a_message_can_be_parsed() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut pending =
        Vec::from_iter(["client", "control", "fs", "label", "lun", "node", "supervisor", "tools"].map(|name| root.join(name)));
    let mut luna = Cli::command();
    let mut faults = Vec::new();
    let mut count = 0;
    while let Some(path) = pending.pop() {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if name.contains("tests") || name == "advice.rs" {
            continue;
        }
        pending.extend(path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()));
        if path.extension().is_some_and(|extension| extension == "rs") {
            for advice in advice_in(&std::fs::read_to_string(&path).expect("a source file")) {
                count += 1;
                faults.extend(fault_of(&mut luna, &advice).map(|fault| format!("{}: {}: {fault}", path.display(), advice.command)));
            }
        }
    }
    assert!(count > 300, "only {count} commands were found");
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
