//! `luna man DIR`: writes man pages from the definitions in [`crate::cli`], as `--help` does.

use crate::cli::Cli;
use anyhow::{Context, Result};
use clap::CommandFactory;
use std::fmt::Write;
use std::path::Path;

/// Writes `luna.8` and one page per command.
pub fn run(dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let root = Cli::command();
    write(dir, root.clone(), "luna")?;
    for sub in root.get_subcommands().filter(|s| !s.is_hide_set()) {
        let name = format!("luna-{}", sub.get_name());
        let typed = format!("luna {}", sub.get_name());
        write(dir, sub.clone().display_name(name.clone()).bin_name(typed), &name)?;
    }
    // aliases for the helpers that mkfs(8), fsck(8), mount(8) and umount(8) run
    for (helper, name) in [
        ("mkfs.luna", "mkfs"),
        ("fsck.luna", "fsck"),
        ("mount.luna", "mount"),
        ("mount.fuse.luna", "mount"),
        ("umount.fuse.luna", "umount"),
    ] {
        let page = dir.join(format!("{helper}.8"));
        std::fs::write(&page, format!(".so man8/luna-{name}.8\n")).with_context(|| format!("cannot write {}", page.display()))?;
    }
    Ok(())
}

fn write(dir: &Path, command: clap::Command, name: &str) -> Result<()> {
    let path = dir.join(format!("{name}.8"));
    let mut page = Vec::new();
    let notes = command.get_after_help().map(ToString::to_string);
    // `luna help` has no page of its own to refer to.
    let command = command.disable_help_subcommand(true);
    // The text below the options is rendered here, because clap_mangen would join the lines of tables and examples.
    clap_mangen::Man::new(command.after_help(clap::builder::Resettable::Reset))
        .section("8")
        .source("luna")
        .manual("Luna")
        .render(&mut page)?;
    page.extend(notes.map_or_default(|text| sections(&text)).into_bytes());
    std::fs::write(&path, page).with_context(|| format!("cannot write {}", path.display()))
}

/// The text below the options as sections. A line that ends with a colon, and has an indented one behind it, is a heading. Indented lines keep their
/// form.
fn sections(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    let mut out = String::from(".SH NOTES\n");
    let mut is_table = false;
    for (n, line) in lines.iter().enumerate() {
        let is_indented = |line: &str| line.starts_with("  ");
        if is_indented(line) != is_table {
            is_table = !is_table;
            out.push_str(if is_table { ".PP\n.nf\n" } else { ".fi\n" });
        }
        match line.strip_suffix(':') {
            _ if line.is_empty() => out.push_str(".PP\n"),
            Some(heading) if lines.get(n + 1).is_some_and(|next| is_indented(next)) && heading.len() < 40 => {
                let _ = writeln!(out, ".SH {}", heading.to_uppercase());
            }
            _ => {
                let escaped = line.replace('\\', "\\e").replace('-', "\\-").replace('\'', "\\(aq");
                // a dot at the start would be a request
                let _ = writeln!(out, "{}{escaped}", if escaped.starts_with('.') { "\\&" } else { "" });
            }
        }
    }
    out.push_str(if is_table { ".fi\n" } else { "" });
    // the text may begin with a heading
    out.replace(".SH NOTES\n.SH", ".SH")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_page_has_an_example() {
        for command in Cli::command().get_subcommands().filter(|c| !c.is_hide_set()) {
            let page = command.get_after_help().map_or_default(|text| sections(&text.to_string()));
            assert!(page.contains(".SH EXAMPLES\n.PP\n.nf\n  luna "), "luna {}: {page}", command.get_name());
        }
    }
}
