//! Runs the commands of the pages in `docs/use` and `tests/recipes` on simulated hosts, so that a page cannot be wrong for long.
//!
//! The words after the three backquotes of a block say what it is. GitHub shows only the first one as the language:
//!
//! | block | meaning |
//! |---|---|
//! | `sh hosta`, `sh all` | commands for this host, or for each |
//! | `sh hosta fails` | the last command must fail |
//! | `text`, after commands | each line must be in their output; `...` stands for anything |
//! | `xml vm1.xml`, `ini /etc/x.conf` | a file; it is written on all hosts |
//! | `ini + /etc/x.conf` | lines that are added to a file |
//! | `sh untested`, `ini untested` | not run. The status line of the page must then contain "not run" |

use crate::{
    Output, Result,
    machine::{Machine, Machines},
};
use anyhow::{Context, bail, ensure};
use std::{fs, path::Path};

/// One block of a page.
#[derive(Debug)]
pub struct Block {
    /// Number of its first line in the page.
    pub line: usize,
    /// The heading above.
    pub heading: String,
    /// The words after the backquotes.
    pub words: Vec<String>,
    /// Its lines.
    pub text: String,
}

/// The word that marks a block which no test runs.
pub const UNTESTED: &str = "untested";

/// Reads a page. `page` is its path from the root of the source tree.
pub fn read(page: &str) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page);
    fs::read_to_string(path).with_context(|| format!("cannot read {page}"))
}

/// Reads the blocks of a page.
pub fn blocks(page: &str) -> Result<Vec<Block>> {
    let mut found = Vec::new();
    let mut heading = String::new();
    let text = read(page)?;
    let mut lines = text.lines().enumerate();
    while let Some((n, line)) = lines.next() {
        if let Some(words) = line.trim_start().strip_prefix("```") {
            let indent = line.len() - line.trim_start().len();
            let inside = lines.by_ref().map(|(_, l)| l).take_while(|l| !l.trim_start().starts_with("```"));
            let text: String = inside.map(|l| format!("{}\n", l.get(indent..).unwrap_or_default())).collect();
            let words = words.split_whitespace().map(str::to_owned).collect();
            found.push(Block { line: n + 1, heading: heading.clone(), words, text });
        } else if line.starts_with('#') {
            heading = line.trim_start_matches('#').trim().into();
        }
    }
    ensure!(!found.is_empty(), "{page} has no blocks");
    Ok(found)
}

impl Block {
    /// What the tests do with it.
    pub fn kind(&self) -> Kind<'_> {
        let words: Vec<&str> = self.words.iter().map(String::as_str).collect();
        match words[..] {
            [_, UNTESTED] => Kind::NotRun,
            ["sh", host] => Kind::Commands { host, fails: false },
            ["sh", host, "fails"] => Kind::Commands { host, fails: true },
            ["text"] => Kind::Output,
            [_, file] => Kind::File { file, add: false },
            [_, "+", file] => Kind::File { file, add: true },
            _ => Kind::NotRun,
        }
    }
}

/// See the table at the top of this file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind<'a> {
    /// Commands.
    Commands {
        /// A machine, or `all`.
        host: &'a str,
        /// Whether they must fail.
        fails: bool,
    },
    /// Output of the commands before.
    Output,
    /// A file.
    File {
        /// Its path, absolute or below the home directory.
        file: &'a str,
        /// Whether the lines are added to the file.
        add: bool,
    },
    /// For the reader only.
    NotRun,
}

/// A page that is being run.
#[derive(Debug)]
pub struct Recipe<'a> {
    page: &'a str,
    blocks: Vec<Block>,
    is_done: Vec<bool>,
    machines: &'a Machines,
    last: String,
}

impl<'a> Recipe<'a> {
    /// Reads a page for these machines.
    pub fn new(page: &'a str, machines: &'a Machines) -> Result<Self> {
        let blocks = blocks(page)?;
        Ok(Self { page, is_done: vec![false; blocks.len()], blocks, machines, last: String::new() })
    }

    /// Runs all blocks below `heading`, up to the next heading.
    pub fn run(&mut self, heading: &str) -> Result {
        let chosen: Vec<usize> = (0..self.blocks.len()).filter(|n| self.blocks[*n].heading == heading).collect();
        ensure!(!chosen.is_empty(), "{} has no blocks below the heading {heading:?}", self.page);
        for n in chosen {
            self.is_done[n] = true;
            self.step(n).with_context(|| format!("{}:{}", self.page, self.blocks[n].line))?;
        }
        Ok(())
    }

    /// Marks the blocks below `heading` as run by another test.
    pub fn skip(&mut self, heading: &str) {
        for (n, block) in self.blocks.iter().enumerate() {
            self.is_done[n] |= block.heading == heading;
        }
    }

    /// Fails if a part of the page was forgotten.
    pub fn finish(self) -> Result {
        let left = self.blocks.iter().zip(&self.is_done).find(|(b, done)| !**done && b.kind() != Kind::NotRun);
        ensure!(left.is_none(), "{}: no test has run {left:?}", self.page);
        Ok(())
    }

    fn step(&mut self, n: usize) -> Result {
        let block = &self.blocks[n];
        // The tests must not depend on hardware virtualization.
        let text = block.text.replace("type='kvm'", "type='qemu'");
        match block.kind() {
            Kind::NotRun => {}
            Kind::Output => expect(&self.last, &text)?,
            Kind::File { file, add } => {
                for machine in &self.machines.all {
                    write(&machine.path(file), &text, add)?;
                }
            }
            Kind::Commands { host, fails } => {
                let on: Vec<&Machine> = if host == "all" { self.machines.all.iter().collect() } else { vec![self.machines.named(host)?] };
                self.last.clear();
                for machine in on {
                    let out = machine.sh(&text)?;
                    self.last += &format!("{}{}", out.out, out.err);
                    check(machine, out, fails)?;
                }
            }
        }
        Ok(())
    }
}

fn check(machine: &Machine, out: Output, fails: bool) -> Result {
    match (out.code, fails) {
        (0, false) => Ok(()),
        (0, true) => bail!("{}: the command should fail, and has not: {}", machine.name, out.out),
        (_, true) => Ok(()),
        (code, false) => bail!("{}: status {code}: {}{}", machine.name, out.err, out.out),
    }
}

fn write(path: &Path, text: &str, add: bool) -> Result {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    let old = if add { fs::read_to_string(path).unwrap_or_default() } else { String::new() };
    fs::write(path, old + text).with_context(|| format!("cannot write {}", path.display()))
}

/// Checks that each line of `wanted` is in `output`. Spaces count as one; `...` stands for anything.
fn expect(output: &str, wanted: &str) -> Result {
    let simple = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let lines: Vec<String> = output.lines().map(simple).collect();
    for want in wanted.lines().map(simple).filter(|l| !l.is_empty()) {
        ensure!(lines.iter().any(|line| matches(line, &want)), "no line of the output is {want:?}:\n{output}");
    }
    Ok(())
}

fn matches(line: &str, want: &str) -> bool {
    let Some((first, rest)) = want.split_once("...") else { return line == want };
    let Some(mut line) = line.strip_prefix(first) else { return false };
    let parts: Vec<&str> = rest.split("...").collect();
    let (last, middle) = parts.split_last().expect("split returns at least one part");
    for part in middle {
        let Some((_, after)) = line.split_once(part) else { return false };
        line = after;
    }
    line.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_compared_with_gaps() {
        for (line, want, is_equal) in [
            ("a b", "a b", true),
            ("a b c", "a b", false),
            ("a b c", "a ...", true),
            ("a b c", "a ... c", true),
            ("a b c", "... c", true),
            ("a b c", "... b", false),
            ("x a b", "a ...", false),
        ] {
            assert_eq!(matches(line, want), is_equal, "{line:?} {want:?}");
        }
        assert!(expect("Id   Name\n 1    vm1 \n", "1 vm1").is_ok());
        assert!(expect("one\n", "two").is_err());
    }
}
