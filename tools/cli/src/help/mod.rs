//! `luna --help` and `luna help`: the commands in groups, and the topics that are not commands.
//!
//! clap prints subcommands as a single list, so the grouped list goes into its help template. Only the grouping is declared here; names,
//! aliases and summaries come from the command definitions.

#[cfg(test)]
mod advice;
#[cfg(test)]
mod examples;
pub mod layout;
#[cfg(test)]
mod manual;
pub mod topics;

use clap::Command;
use std::fmt::Write;

struct Group {
    heading: &'static str,
    commands: &'static [&'static str],
}

/// What most administrators need, by task.
const COMMON: [Group; 4] = [
    Group { heading: "Get started", commands: &["demo", "certify", "mkfs", "setup", "mount", "umount"] },
    Group { heading: "Watch the cluster", commands: &["status", "doctor", "web"] },
    Group { heading: "Manage VMs", commands: &["vm", "snapshot", "clone", "import", "ha"] },
    Group { heading: "Back up and replicate", commands: &["protect", "backup", "replica"] },
];

const ALL: [Group; 7] = [
    Group {
        heading: "Volumes",
        commands: &["mkfs", "setup", "mount", "umount", "restart", "grow", "trim", "freeze", "volume", "resignature", "tune"],
    },
    Group { heading: "Disk images", commands: &["import", "attach", "detach", "limit", "quota", "undelete"] },
    Group { heading: "Snapshots and clones", commands: &["snapshot", "clone", "rollback", "diff", "du", "split", "defrag"] },
    Group { heading: "High availability", commands: &["ha"] },
    Group { heading: "Backup and replication", commands: &["protect", "vm", "backup", "replica", "export", "send", "receive"] },
    Group {
        heading: "Monitoring and repair",
        commands: &["status", "disks", "top", "events", "web", "notify", "doctor", "fsck", "confirm-dead"],
    },
    Group { heading: "Testing and debugging", commands: &["certify", "serve", "demo", "dump"] },
];

/// Makes the help of the top-level command list the common subcommands.
pub fn with_groups(luna: Command) -> Command {
    listing(luna, &COMMON)
}

fn listing(luna: Command, groups: &[Group]) -> Command {
    let header = *luna.get_styles().get_header();
    let literal = *luna.get_styles().get_literal();
    let width = groups.iter().flat_map(|group| group.commands).map(|name| name.len()).max().unwrap_or(0);
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for group in groups {
        let _ = writeln!(template, "\n{header}{}:{header:#}", group.heading);
        for command in group.commands.iter().filter_map(|name| luna.find_subcommand(name)) {
            let _ = writeln!(template, "  {literal}{:<width$}{literal:#}  {}", command.get_name(), summary(command));
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    luna.help_template(template)
}

fn summary(command: &Command) -> String {
    let mut text = command.get_about().map_or_default(ToString::to_string);
    for alias in command.get_visible_aliases() {
        let _ = write!(text, " [alias: {alias}]");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;

    fn help_for(line: &str) -> String {
        let outcome = with_groups(Cli::command()).try_get_matches_from(line.split(' ')).expect_err(line);
        assert_eq!(outcome.exit_code(), 0, "{line}: {outcome}");
        outcome.to_string()
    }

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let luna = Cli::command();
        let mut visible: Vec<&str> = luna.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<&str> = ALL.iter().flat_map(|group| group.commands).copied().collect();
        assert!(COMMON.iter().flat_map(|group| group.commands).all(|name| grouped.contains(name)));
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn the_overview_shows_the_groups_and_fits_into_100_columns() {
        for line in ["luna help", "luna --help", "luna -h"] {
            let text = help_for(line);
            assert!(text.contains("\nManage VMs:\n  vm ") && text.contains("luna help --all") && !text.contains("resignature"), "{text}");
            assert!(text.contains("[alias: unmount]") && text.contains("--version"), "{text}");
            assert!(text.lines().all(|row| row.len() <= 100), "{text}");
        }
        let text = topics::text(&["help".into(), "--all".into()]).expect("a topic");
        assert!(
            text.contains("\nSnapshots and clones:\n  snapshot      Create read-only snapshots") && !text.contains("check-upgrade"),
            "{text}"
        );
        assert!(text.lines().all(|row| row.len() <= 100), "{text}");
    }

    #[test]
    fn the_help_command_is_the_same_as_the_flag() {
        for command in ["mount", "fsck", "volume replace"] {
            assert_eq!(help_for(&format!("luna help {command}")), help_for(&format!("luna {command} --help")));
        }
    }
}
