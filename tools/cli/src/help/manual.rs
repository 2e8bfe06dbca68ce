//! Generates the pages of the manual that repeat what the code knows, and tests that the committed ones are current.

use super::{examples, topics};
use crate::cli::Cli;
use crate::cmd::tune;
use crate::mount_options::table;
use clap::CommandFactory;
use luna_fsck::check::Code;
use luna_health::doctor::checks::{CHECKS, Group};
use luna_health::kinds::Kind;
use luna_health::metrics::catalog;
use std::fs;
use std::path::{Path, PathBuf};

const NOTICE: &str = "<!-- Generated from the source code by 'make manual'. Do not edit. -->";

/// The first letter of fsck's codes, in the order of its passes.
const CODE_GROUPS: [(char, &str); 14] = [
    ('B', "Blocks"),
    ('S', "Superblock"),
    ('C', "Slots"),
    ('J', "Journals"),
    ('G', "Groups"),
    ('I', "Inodes"),
    ('E', "Extents"),
    ('D', "Directories"),
    ('P', "Orphans"),
    ('L', "Links"),
    ('U', "Block ownership"),
    ('V', "Snapshots and clones"),
    ('Q', "Quotas"),
    ('F', "Errors of a mounted volume"),
];

fn path_of(page: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(page)
}

fn link_to(page: &str) -> String {
    let text = fs::read_to_string(path_of(page)).unwrap_or_else(|error| panic!("a problem refers to docs/{page}: {error}"));
    format!("[{}]({page})", text.lines().next().unwrap_or_default().trim_start_matches("# "))
}

fn row(cells: &[&str]) -> String {
    format!("| {} |\n", Vec::from_iter(cells.iter().map(|cell| cell.replace('|', "\\|"))).join(" | "))
}

fn table_head(cells: &[&str]) -> String {
    format!("\n{}{}|\n", row(cells), "|---".repeat(cells.len()))
}

fn code_spans(words: &[impl AsRef<str>]) -> String {
    Vec::from_iter(words.iter().map(|word| format!("`{}`", word.as_ref()))).join(", ")
}

fn problems() -> String {
    let mut text = String::from(
        "# Problems that `luna status` reports\n\n\
         The `more` line of `luna status` names the kind of each problem, and `luna help KIND` prints its entry. For other symptoms, see\n\
         [Troubleshooting](troubleshooting.md).\n",
    );
    text += &table_head(&["kind", "problem"]);
    text.extend(Kind::ALL.iter().map(|kind| row(&[&format!("[`{0}`](#{0})", kind.name()), kind.explanation().title])));
    for kind in Kind::ALL {
        let explanation = kind.explanation();
        text += &format!("\n## {}\n\n{}.\n", kind.name(), explanation.title);
        text.extend(topics::sections(&explanation).map(|(heading, body)| format!("\n**{heading}:** {body}\n")));
        text += "\n**What to do:**\n\n";
        text.extend(explanation.steps.iter().map(|step| format!("- {step}\n")));
        if !explanation.pages.is_empty() {
            text += &format!("\nSee also: {}.\n", Vec::from_iter(explanation.pages.iter().map(|page| link_to(page))).join(", "));
        }
    }
    text
}

fn commands() -> String {
    let mut text = String::from(
        "# Commands\n\n\
         This is what `luna help COMMAND` and `man luna-COMMAND` show. [Command-line conventions](commands.md) describes the values, signals and exit\n\
         statuses that the commands share.\n",
    );
    for group in &super::ALL {
        text += &table_head(&[group.heading, ""]);
        for name in group.commands {
            let summary = Cli::command().find_subcommand(name).map_or_default(super::summary);
            text += &row(&[&format!("[`{name}`](#luna-{name})"), &summary]);
        }
    }
    let mut commands = examples::commands("luna", &Cli::command());
    commands.sort_by(|(one, _), (other, _)| one.cmp(other));
    for (path, command) in commands {
        let help = command.bin_name(&path).term_width(100).render_long_help().to_string();
        let lines = Vec::from_iter(help.lines().map(str::trim_end));
        text += &format!("\n## {path}\n\n```text\n{}\n```\n", lines.join("\n"));
    }
    text
}

fn options() -> String {
    let mut text = String::from(
        "# Mount options and volume settings\n\n\
         A mount option applies to one host. A setting is stored on the LUN, and applies to all hosts.\n\n\
         ## Mount options\n\n\
         Use these with `luna mount -o`, with `luna setup -o` or in `/etc/fstab`. Put a value that contains commas in double quotes.\n",
    );
    text += &table_head(&["option", "effect"]);
    text.extend(table::OPTIONS.iter().map(|entry| row(&[&code_spans(&entry.spellings()), entry.help])));
    let ignored_keys = Vec::from_iter(table::IGNORED_KEYS.iter().map(|key| format!("{key}=")));
    text += &format!(
        "\nThese generic options are accepted and have no effect in Luna, where reads never update access times: {}, {}, and all others that begin with \
         `x-` or `X-`.\n",
        code_spans(table::IGNORED),
        code_spans(&ignored_keys)
    );
    text += "\n## Volume settings\n\n\
             `luna tune /srv/vms lease=30s` changes a setting on all hosts within a second. The value `default` resets any setting except `level` and `label`.\n";
    text += &table_head(&["setting, with its default", "effect"]);
    text.extend(tune::SETTINGS.map(|(setting, help)| row(&[&code_spans(&[setting]), help])));
    text
}

fn metrics() -> String {
    let mut text = String::from(
        "# Metrics\n\n\
         [Monitoring](../monitoring.md#metrics-for-prometheus) shows how to collect these. Every metric also has the label `volume`; see\n\
         [Labels](monitoring.md#labels-of-metrics).\n",
    );
    text += &table_head(&["metric", "type", "labels", "meaning"]);
    for metric in catalog::ALL {
        let kind = metric.kind.as_str();
        let name = format!("`{}{}`", metric.name, if kind == "counter" { "_total" } else { "" });
        text += &row(&[&name, kind, &code_spans(metric.labels), metric.help]);
    }
    text
}

fn fsck_codes() -> String {
    let mut text = String::from(
        "# fsck codes\n\n\
         [`luna fsck`](fsck.md) gives each finding a permanent code, and `luna help CODE` prints its entry. A repair loses nothing unless its entry says so.\n\n\
         The B codes say why the header of a metadata block was rejected. They can appear in any pass, and in the errors of a mounted volume. An *orphan* is a\n\
         file whose last name was removed while a process had it open, and a *version* is an image or one of its snapshots and clones.\n",
    );
    assert!(Code::ALL.iter().all(|code| CODE_GROUPS.iter().any(|(letter, _)| code.as_str().starts_with(*letter))), "a group is missing");
    for (letter, heading) in CODE_GROUPS {
        text += &format!("\n## {heading}\n");
        for code in Code::ALL.iter().filter(|code| code.as_str().starts_with(letter)) {
            let explanation = code.explanation();
            text += &format!("\n### {code} {} ({})\n", code.line(), code.severity().word());
            if !explanation.meaning.is_empty() {
                text += &format!("\n{}\n", explanation.meaning);
            }
            text += &format!("\n**Repair:** {}\n", explanation.repair);
        }
    }
    text
}

fn doctor_checks() -> String {
    let mut text = String::from(
        "# Checks of `luna doctor`\n\n\
         [`luna doctor`](cli.md#luna-doctor) finds misconfigurations and faults, and recommends a fix for each. Run it on every host after SAN changes, and\n\
         when performance is poor. It does not compare the clocks of the hosts, or check array settings, `multipath.conf` itself, or whether NVMe controller\n\
         settings persist across reboots.\n",
    );
    let parts: [(&str, &str, &[Group]); 4] = [
        ("This host", "The `proxmox-` checks apply to Proxmox VE nodes.", &[Group::Host]),
        (
            "A SAN LUN",
            "These checks apply to shared block devices, not to loop devices or NBD. `luna mount` runs them too, and prints up to three `bad` findings.\n\
             It reads only `/sys` for this, so it does not block when all paths are down.",
            &[Group::Lun],
        ),
        ("The volume", "These checks also apply to files and NBD exports.", &[Group::Given, Group::Volume]),
        ("The mount and its cluster", "The cluster is checked as this host sees it.", &[Group::Mount]),
    ];
    for (heading, introduction, groups) in parts {
        let checks = Vec::from_iter(CHECKS.iter().filter(|check| groups.contains(&check.group)));
        text += &format!("\n## {heading}\n\n{introduction}\n{}", table_head(&["check", "finding", "impact"]));
        text.extend(checks.iter().map(|check| row(&[&code_spans(&[check.name]), check.finding, check.impact])));
        let details = checks.iter().filter(|check| !check.details.is_empty());
        text.extend(details.map(|check| format!("\n**`{}`:** {}\n", check.name, check.details)));
    }
    text
}

#[test]
fn the_generated_pages_are_current() {
    let pages = [
        ("problems.md", problems()),
        ("reference/cli.md", commands()),
        ("reference/doctor.md", doctor_checks()),
        ("reference/fsck-codes.md", fsck_codes()),
        ("reference/metrics.md", metrics()),
        ("reference/options.md", options()),
    ];
    for (page, text) in pages {
        let text = text.replacen("\n\n", &format!("\n\n{NOTICE}\n\n"), 1);
        if std::env::var_os("LUNA_MANUAL_UPDATE").is_some() {
            fs::write(path_of(page), &text).expect(page);
        }
        assert!(fs::read_to_string(path_of(page)).is_ok_and(|committed| committed == text), "docs/{page} is outdated; run 'make manual'");
    }
}
