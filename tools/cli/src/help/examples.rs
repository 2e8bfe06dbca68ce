//! Tests that each command has an example in its help, and that each example can be pasted into a shell.

use crate::cli::Cli;
use clap::{Command, CommandFactory, Parser};

/// The visible commands below this one, each with the words that call it.
pub(super) fn commands(path: &str, parent: &Command) -> Vec<(String, Command)> {
    let mut all = Vec::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let path = format!("{path} {}", command.get_name());
        all.push((path.clone(), command.clone()));
        all.extend(commands(&path, command));
    }
    all
}

/// The arguments that `luna` gets from an example, as bash splits them. Without a path, bash can run no other program of the example.
fn arguments(example: &str) -> Vec<String> {
    let without_redirection = example.split(" >").next().unwrap_or(example);
    let script = format!("PATH=; set -f; exec 3>&1; luna() {{ printf '%s\\0' luna \"$@\" >&3; }}; {without_redirection}");
    let output = std::process::Command::new("bash").args(["-c", &script]).output().expect("bash");
    String::from_utf8_lossy(&output.stdout).split_terminator('\0').map(String::from).collect()
}

#[test]
fn each_command_has_an_example_that_can_be_pasted() {
    let mut faults = Vec::new();
    for (path, command) in commands("luna", &Cli::command()) {
        let notes = command.get_after_help().map_or_default(ToString::to_string);
        let section = notes.split("Examples:\n").nth(1).and_then(|rest| rest.split("\n\n").next()).unwrap_or_default();
        if !section.contains(&path) {
            faults.push(format!("{path} has no example"));
        }
        faults.extend(section.lines().filter(|line| line.len() > 100).map(|line| format!("this is wrapped: {line}")));
        let joined = section.replace("\\\n", "");
        for example in joined.lines().filter(|line| line.starts_with("  luna ")) {
            if let Err(error) = Cli::try_parse_from(arguments(example)) {
                faults.push(format!("{example}: {}", error.to_string().lines().next().unwrap_or_default()));
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
