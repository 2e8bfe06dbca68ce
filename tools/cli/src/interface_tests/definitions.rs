//! Turns the definitions of clap into facts. Help texts, their order and what they hide are not promised.
//!
//! The unit tests of `luna-csi` include this file too.

use super::list::Facts;
use clap::{Arg, ArgAction, Command};

/// The command lines with these flags stay promised, although the flags have become optional.
const ONCE_REQUIRED: [(&str, &str); 1] = [("luna backup restore", "into")];

/// All spellings of a flag. The first one is the long name, if it has one.
fn spellings(flag: &Arg) -> Vec<String> {
    let long = flag.get_long().into_iter().chain(flag.get_all_aliases().unwrap_or_default()).map(|name| format!("--{name}"));
    let short = flag.get_short().into_iter().chain(flag.get_all_short_aliases().unwrap_or_default()).map(|letter| format!("-{letter}"));
    long.chain(short).collect()
}

/// What is promised about the value of a flag or of a positional argument.
fn value_properties(argument: &Arg) -> Vec<String> {
    let defaults = argument.get_default_values().iter().map(|value| format!("defaults to '{}'", value.to_string_lossy()));
    let choices = argument.get_possible_values().into_iter().map(|value| format!("accepts {}", value.get_name()));
    let delimiter = argument.get_value_delimiter().map(|delimiter| format!("splits its value at '{delimiter}'"));
    defaults.chain(choices).chain(delimiter).collect()
}

fn describe_flag(path: &str, flag: &Arg, facts: &mut Facts) {
    let spellings = spellings(flag);
    let Some((name, others)) = spellings.split_first() else { return };
    let takes_value = flag.get_action().takes_values();
    facts.insert(format!("flag {path}: {name}{}", if takes_value { " VALUE" } else { "" }));
    facts.extend(others.iter().map(|other| format!("flag {path}: {other} means {name}")));
    if matches!(flag.get_action(), ArgAction::Append | ArgAction::Count) {
        facts.insert(format!("flag {path}: {name} may be repeated"));
    }
    if takes_value {
        facts.extend(value_properties(flag).iter().map(|property| format!("flag {path}: {name} {property}")));
    }
}

/// Lists each accepted number of arguments. Making an argument optional then adds a line, and requiring a new one breaks a line.
fn describe_arguments(path: &str, command: &Command, facts: &mut Facts) {
    let mut fewest = 0;
    let mut most = 0_usize;
    for (index, argument) in command.get_positionals().enumerate() {
        let range = argument.get_num_args().unwrap_or_default();
        if argument.is_required_set() {
            fewest += range.min_values();
        }
        most = most.saturating_add(range.max_values());
        facts.extend(value_properties(argument).iter().map(|property| format!("arguments {path}: argument {} {property}", index + 1)));
    }
    let required_flags =
        command.get_arguments().filter(|flag| flag.is_required_set()).filter_map(|flag| spellings(flag).into_iter().next());
    let condition: String = required_flags.collect::<Facts>().iter().map(|flag| format!(", with {flag}")).collect();
    if most == usize::MAX {
        most = command.get_positionals().count();
        facts.insert(format!("arguments {path}: any larger number{condition}"));
    }
    facts.extend((fewest..=most).map(|count| format!("arguments {path}: {count}{condition}")));
    for flag in command.get_arguments().filter_map(Arg::get_long).filter(|flag| ONCE_REQUIRED.contains(&(path, flag))) {
        facts.extend((fewest..=most).map(|count| format!("arguments {path}: {count}{condition}, with --{flag}")));
    }
}

fn describe(path: &str, command: &Command, facts: &mut Facts) {
    facts.insert(format!("command {path}"));
    if !command.is_subcommand_required_set() {
        describe_arguments(path, command, facts);
    }
    // Every subcommand has `--help`, so it is listed only for the program.
    let is_subcommand = path.contains(' ');
    for flag in command.get_arguments().filter(|flag| !(is_subcommand && flag.get_long() == Some("help"))) {
        describe_flag(path, flag, facts);
    }
    // A `help` command is for people, and clap repeats the whole tree of commands below it.
    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        let subpath = format!("{path} {}", subcommand.get_name());
        facts.extend(subcommand.get_all_aliases().map(|alias| format!("alias {path} {alias}: {subpath}")));
        describe(&subpath, subcommand, facts);
    }
}

/// The commands, flags and positional arguments of a program.
pub(super) fn facts_of(mut program: Command) -> Facts {
    let mut facts = Facts::new();
    program.build();
    describe(program.get_name(), &program, &mut facts);
    facts
}
