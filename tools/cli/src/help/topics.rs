//! `luna help TOPIC` for whatever is not a command: all commands, the problems of `luna status`, and the codes of `luna fsck`.

use super::layout::paragraph;
use crate::cli::Cli;
use clap::CommandFactory;
use luna_client::manual::page;
use luna_fsck::check::Code;
use luna_health::kinds::{Explanation, Kind};
use std::ffi::OsString;

/// The headings and texts that come before the steps of a problem.
pub(super) fn sections(explanation: &Explanation) -> [(&'static str, &'static str); 3] {
    [
        ("What has happened", explanation.cause),
        ("What it means for the VMs", explanation.impact),
        ("What Luna does by itself", explanation.response),
    ]
}

/// The texts mark commands for Markdown, while Luna's messages quote them.
fn indented(lead: &str, text: &str) -> String {
    paragraph(lead, lead.len(), &text.replace('`', "'"))
}

fn problem(kind: Kind) -> String {
    let explanation = kind.explanation();
    let mut text = format!("{}: {}\n", kind.name(), explanation.title);
    for (heading, body) in sections(&explanation) {
        text += &format!("\n{heading}:\n{}", indented("  ", body));
    }
    text += "\nWhat to do:\n";
    text.extend(explanation.steps.iter().map(|step| indented("  - ", step)));
    if !explanation.pages.is_empty() {
        text += "\nSee also:\n";
        text.extend(explanation.pages.iter().map(|name| format!("  {}\n", page(name))));
    }
    text
}

fn all_problems() -> String {
    let width = Kind::ALL.iter().map(|kind| kind.name().len()).max().unwrap_or(0);
    let rows: String = Kind::ALL.iter().map(|kind| format!("  {:width$}  {}\n", kind.name(), kind.explanation().title)).collect();
    format!("'luna status' reports these problems, and 'luna help NAME' explains each:\n\n{rows}")
}

fn fsck_code(code: Code) -> String {
    let explanation = code.explanation();
    let mut text = format!("{code}: {} ({})\n", code.line(), code.severity().word());
    if !explanation.meaning.is_empty() {
        text += &format!("\n{}", indented("  ", explanation.meaning));
    }
    text + "\n" + &indented("  ", &format!("Repair: {}", explanation.repair))
}

fn topic(word: &str) -> Option<String> {
    match word {
        "--all" | "-a" => Some(super::listing(Cli::command(), &super::ALL).render_help().to_string()),
        "problems" => Some(all_problems()),
        _ => {
            let kind = Kind::ALL.iter().copied().find(|kind| kind.name() == word);
            let code = Code::ALL.iter().copied().find(|code| code.as_str().eq_ignore_ascii_case(word));
            kind.map(problem).or_else(|| code.map(fsck_code))
        }
    }
}

/// The output for a command line without the program's name, if it is `help` followed only by topics. The rest is left to clap.
pub fn text(args: &[OsString]) -> Option<String> {
    let [command, words @ ..] = args else { return None };
    if command != "help" || words.is_empty() {
        return None;
    }
    let texts: Option<Vec<String>> = words.iter().map(|word| topic(word.to_str()?)).collect();
    Some(texts?.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn help(line: &str) -> Option<String> {
        text(&Vec::from_iter(line.split(' ').map(OsString::from)))
    }

    #[test]
    fn each_problem_and_each_code_is_explained_within_100_columns() {
        let names = Kind::ALL.iter().map(|kind| kind.name()).chain(Code::ALL.iter().map(|code| code.as_str()));
        for name in names {
            let text = help(&format!("help {name}")).expect(name);
            assert!(text.starts_with(&format!("{name}: ")) && text.lines().all(|line| line.len() <= 100), "{text}");
            assert!(Cli::command().find_subcommand(name).is_none(), "the topic {name} hides a command");
        }
        assert!(
            help("help silent b01").is_some_and(|text| text.contains("Do not start its VMs elsewhere yet") && text.contains("\nB01: "))
        );
        assert_eq!(["help", "help mount", "help silent mount", "status silent"].map(help), [None, None, None, None]);
    }

    #[test]
    fn the_topics_that_an_explanation_names_exist() {
        for step in Kind::ALL.iter().flat_map(|kind| kind.explanation().steps) {
            let mut names = step.split("`luna help ").skip(1).filter_map(|rest| rest.split('`').next());
            assert!(names.all(|name| name == "CODE" || topic(name).is_some()), "{step}");
        }
    }
}
