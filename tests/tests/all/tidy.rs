//! The house rules that a program can check: arrows between crates, sizes, essays, unwrap, unsafe, async, paths.
//!
//! Each rule is a table or a number at the top of its test. A file that breaks one is named with its line. The list of
//! exceptions is empty on purpose; it may only shrink.

use super::docs::{Page, pages};
use anyhow::{Context, ensure};
use luna_tests::Result;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// Which crates a crate may name among its dependencies (development dependencies are not arrows).
const ARROWS: &[(&str, &[&str])] = &[
    ("format", &[]),
    ("lun", &["format"]),
    ("tools/serve", &["lun"]),
    ("dlm", &["format"]),
    ("journal", &["lun", "format"]),
    ("cluster", &["format"]),
    ("label", &["lun", "format"]),
    ("tools/vmfs", &[]),
    ("tools/fsck", &["label", "journal", "lun", "format"]),
    ("tools/certify", &["lun"]),
    ("fs", &["dlm", "journal", "lun", "format"]),
    ("control", &[]),
    ("node", &["control", "cluster", "label", "fs", "dlm", "journal", "lun", "format"]),
    ("tools", &["node", "control", "certify", "fsck", "label", "vmfs", "journal", "serve", "lun", "format"]),
    ("tests/sim", &["node", "cluster", "fsck", "fs", "dlm", "journal", "lun", "format"]),
    ("tests", &["node", "control", "vmfs", "fs", "journal", "lun", "format", "prerequisite"]),
    ("tests/prerequisite", &[]),
    ("tests/bench", &["tests", "node", "control", "fsck", "label", "fs", "dlm", "journal", "serve", "lun", "format"]),
    ("tests/fuzz", &["node", "cluster", "fsck", "label", "vmfs", "fs", "dlm", "journal", "serve", "lun", "format"]),
    // beside the program: it must not borrow what it is to judge
    ("tests/model", &[]),
];

/// The layers of `fs/src`, each a folder (or a file), from the top down; and which others each may import. Unit tests may import all.
const FS_LAYERS: &[(&str, &[&str])] = &[
    ("fuse", &["mount", "file", "volume", "op", "metadata", "error"]),
    ("mount", &["file", "volume", "op", "metadata", "error"]),
    ("file", &["volume", "metadata", "error"]),
    ("volume", &["metadata", "error"]),
    ("op", &["metadata", "error"]),
    ("metadata", &["error"]),
    ("error", &[]),
];

/// The layers of `node/src`, from the top down. Each may import all below it.
const NODE_LAYERS: &[&str] = &[
    "mount", "commands", "luns", "reports", "state", "disks", "devices", "takeover", "fencing", "cluster", "links", "options", "paste",
    "error",
];

/// Crates whose name in code may appear only below these paths.
const ROOMS: &[(&str, &[&str])] = &[
    ("fuser", &["fs/src/fuse", "tests/bench/"]),
    ("raft", &["cluster/src", "tests/sim/src"]),
    ("tokio", &["node/src", "tools/src"]),
    ("stateright", &["tests/model/src"]),
    ("postcard", &["node/src", "dlm/src", "cluster/src", "tests/sim/src"]),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().map(Path::to_path_buf).unwrap_or_default()
}

/// One source file.
pub(crate) struct Source {
    /// Path below the root, with `/`.
    pub(crate) path: String,
    /// Everything in it.
    pub(crate) text: String,
    /// Its lines up to the unit tests.
    code: Vec<String>,
}

impl Source {
    pub(crate) fn is_test(&self) -> bool {
        self.path.starts_with("tests/src/")
            || self.path.contains("/tests/")
            || self.path.ends_with("tests.rs")
            || self.path.contains("/examples/")
    }
}

/// All source files in Rust.
pub(crate) fn sources() -> Result<Vec<Source>> {
    let root = root();
    let mut found = Vec::new();
    for (dir, _) in ARROWS {
        let mut todo = vec![root.join(dir)];
        while let Some(dir) = todo.pop() {
            for entry in fs::read_dir(&dir).with_context(|| format!("cannot list {}", dir.display()))? {
                let path = entry?.path();
                if path.is_dir() && !path.join("Cargo.toml").exists() {
                    todo.push(path);
                } else if path.extension().is_some_and(|e| e == "rs") {
                    let text = fs::read_to_string(&path)?;
                    let end = text.find("\n#[cfg(test)]\nmod ").unwrap_or(text.len());
                    let code = text[..end].lines().map(str::to_owned).collect();
                    let path = path.strip_prefix(&root)?.display().to_string();
                    found.push(Source { path, text, code });
                }
            }
        }
    }
    ensure!(found.len() > 50, "only {} sources found: the search is broken", found.len());
    Ok(found)
}

fn none(rule: &str, found: Vec<String>) -> Result {
    ensure!(found.is_empty(), "{rule}:\n  {}", found.join("\n  "));
    Ok(())
}

#[test]
fn arrows() -> Result {
    let mut found = Vec::new();
    for (dir, may) in ARROWS {
        let manifest = fs::read_to_string(root().join(dir).join("Cargo.toml"))?;
        let mut section = "";
        for line in manifest.lines() {
            if line.starts_with('[') {
                section = line;
            } else if section == "[dependencies]"
                && let Some(rest) = line.strip_prefix("luna-")
            {
                let name = rest.split(['.', ' ', '=']).next().unwrap_or(rest);
                if !may.contains(&name) {
                    found.push(format!("{dir} -> {name}"));
                }
            }
        }
    }
    none("arrows that house rules do not allow", found)
}

#[test]
fn layers() -> Result {
    check_layers("fs/src/", FS_LAYERS, 200)
}

#[test]
fn layers_of_node() -> Result {
    let layers: Vec<_> = NODE_LAYERS.iter().enumerate().map(|(n, layer)| (*layer, &NODE_LAYERS[n + 1..])).collect();
    check_layers("node/src/", &layers, 100)
}

/// `least`: with fewer imports below `dir`, the search is broken.
fn check_layers(dir: &str, layers: &[(&str, &[&str])], least: usize) -> Result {
    let (mut found, mut imports) = (Vec::new(), 0);
    for source in sources()?.iter().filter(|s| !s.is_test()) {
        let Some(path) = source.path.strip_prefix(dir).filter(|p| *p != "lib.rs" && !p.starts_with("testkit")) else { continue };
        let layer = path.split(['/', '.']).next().unwrap_or(path);
        let Some((_, may)) = layers.iter().find(|(name, _)| *name == layer) else {
            found.push(format!("{}: in no layer", source.path));
            continue;
        };
        for (n, line) in source.code.iter().enumerate() {
            for import in line.split("//").next().unwrap_or("").split("crate::").skip(1) {
                imports += 1;
                // what the crate exports at its top counts as above all layers, and so does a list
                let name = import.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or("");
                if name != layer && !may.contains(&name) {
                    found.push(format!("{}:{}: crate::{name}", source.path, n + 1));
                }
            }
        }
    }
    ensure!(imports > least, "only {imports} imports found: the search is broken");
    none("imports that point up", found)
}

#[test]
fn rooms() -> Result {
    let mut found = Vec::new();
    for source in sources()?.iter().filter(|s| !s.is_test()) {
        for (name, places) in ROOMS {
            if places.iter().any(|p| source.path.starts_with(p)) {
                continue;
            }
            for (n, line) in source.code.iter().enumerate() {
                let code = line.split("//").next().unwrap_or("");
                if code.contains(&format!("{name}::")) || code.trim_start().starts_with(&format!("use {name}")) {
                    found.push(format!("{}:{}: {name}", source.path, n + 1));
                }
            }
        }
    }
    none("crates outside of their rooms", found)
}

#[test]
fn file_lengths() -> Result {
    let mut lengths: Vec<(usize, String)> = sources()?.into_iter().filter(|s| !s.is_test()).map(|s| (s.code.len(), s.path)).collect();
    lengths.sort();
    let at = |percent: usize| &lengths[lengths.len() * percent / 100];
    none("files over 800 lines without tests", lengths.iter().filter(|(n, _)| *n > 800).map(|(n, p)| format!("{p}: {n}")).collect())?;
    // the plan says 150 and 400; the middle may drift a little before somebody must act
    ensure!(at(50).0 <= 220, "half of the files are longer than {} lines ({})", at(50).0, at(50).1);
    ensure!(at(90).0 <= 450, "a tenth of the files is longer than {} lines ({})", at(90).0, at(90).1);
    Ok(())
}

#[test]
fn function_lengths() -> Result {
    let mut found = Vec::new();
    let mut lengths = Vec::new();
    for source in sources()?.iter().filter(|s| !s.is_test()) {
        let mut open: Option<(usize, usize, String)> = None;
        for (n, line) in source.code.iter().enumerate() {
            let indent = line.len() - line.trim_start().len();
            let words = line.trim_start();
            // rustfmt puts a function's closing brace under its first letter
            if open.is_none() && (words.starts_with("fn ") || words.contains(" fn ")) && !words.starts_with("//") && !words.ends_with(';') {
                open = Some((n, indent, words.to_owned()));
            }
            let one_line = open.as_ref().is_some_and(|(start, ..)| *start == n) && words.ends_with('}');
            let end = open.as_ref().is_some_and(|(start, at, _)| n > *start && indent == *at && words.starts_with('}'));
            if (one_line || end)
                && let Some((start, _, name)) = open.take()
            {
                let len = n - start + 1;
                lengths.push(len);
                if len > 70 {
                    found.push(format!("{}:{}: {len} lines: {}", source.path, start + 1, name.chars().take(60).collect::<String>()));
                }
            }
            // a declaration without a body, or a type with `fn` in it
            if open.as_ref().is_some_and(|(start, at, _)| n > *start && indent == *at && words.ends_with(';')) {
                open = None;
            }
        }
    }
    lengths.sort_unstable();
    let p90 = lengths.get(lengths.len() * 9 / 10).copied().unwrap_or(0);
    ensure!(lengths.len() > 300, "only {} functions found: the search is broken", lengths.len());
    ensure!(p90 <= 40, "a tenth of the functions is longer than {p90} lines");
    none("functions over 70 lines", found)
}

/// Calls that take as long as the LUN does.
const REQUESTS: &[&str] = &[
    ".read_at(",
    ".write_at(",
    ".write_vectored_at(",
    ".write_and_flush(",
    ".write_zeroes(",
    ".discard(",
    "disk.flush(",
    ".flush_data(",
    ".flush_to(",
    ".flush_with_data(",
    ".flush_data_of(",
    ".sync_to(",
    ".sync_file_to(",
    ".sync_records_to(",
    ".sync_all(",
    ".write_back(",
    ".checkpoint(",
    ".reclaim(",
    ".write_back_blocks(",
];

/// A mutex held while a request is under way stops threads that need not wait, and the simulator for good: it has one thread. What must be
/// held so long is a `luna_lun::Turn`.
#[test]
fn no_mutex_is_held_across_a_request() -> Result {
    let (mut found, mut guards) = (Vec::new(), 0);
    let on_line = |s: &&Source| s.path.starts_with("journal/src") || s.path.starts_with("fs/src");
    for source in sources()?.iter().filter(on_line).filter(|s| !s.is_test()) {
        for (n, line) in source.code.iter().enumerate() {
            let Some((name, value)) = line.trim_start().strip_prefix("let ").and_then(|l| l.split_once(" = ")) else { continue };
            if ![".lock();", ".read();", ".write();"].iter().any(|end| value.ends_with(end)) {
                continue;
            }
            guards += 1;
            let (name, indent) = (name.trim_start_matches("mut "), line.len() - line.trim_start().len());
            // rustfmt indents all that the guard outlives at least as far
            let inside = |l: &&String| l.trim().is_empty() || l.len() - l.trim_start().len() >= indent;
            let held = source.code[n + 1..].iter().take_while(inside).take_while(|l| !l.contains(&format!("drop({name})")));
            if let Some(request) = held.into_iter().find(|l| REQUESTS.iter().any(|r| l.contains(r))) {
                found.push(format!("{}:{}: {name} at {}", source.path, n + 1, request.trim()));
            }
        }
    }
    ensure!(guards > 30, "only {guards} guards found: the search is broken");
    none("mutexes held across requests to the LUN", found)
}

#[test]
fn every_file_opens_with_an_essay() -> Result {
    let bare = sources()?.into_iter().filter(|s| !s.text.starts_with("//! ")).map(|s| s.path).collect();
    none("files that do not open with what they are for", bare)
}

#[test]
fn no_unwrap_no_unsafe_no_async() -> Result {
    let mut found = Vec::new();
    for source in sources()?.iter().filter(|s| !s.is_test()) {
        let shell = ["node/", "tools/src/", "tests/sim/", "tests/bench/"].iter().any(|d| source.path.starts_with(d));
        for (n, line) in source.code.iter().enumerate() {
            let code = line.split("//").next().unwrap_or("");
            let mut bad = |what: &str| found.push(format!("{}:{}: {what}", source.path, n + 1));
            if code.contains(".unwrap()") {
                bad("unwrap");
            }
            if (code.contains("unsafe {") || code.contains("unsafe fn") || code.contains("unsafe impl")) && !source.path.starts_with("lun/")
            {
                bad("unsafe");
            }
            if code.contains("async fn") && !shell {
                bad("async fn");
            }
            if code.contains("todo!(") || code.contains("unimplemented!(") {
                bad("a stub");
            }
        }
    }
    none("outside of where they belong", found)
}

#[test]
fn unsafe_says_why() -> Result {
    let mut found = Vec::new();
    for source in sources()? {
        for (n, line) in source.code.iter().enumerate() {
            let code = line.split("//").next().unwrap_or("");
            let before = source.code[n.saturating_sub(4)..n].iter().any(|l| l.contains("SAFETY:"));
            if (code.contains("unsafe {") || code.contains("unsafe impl")) && !before && !source.is_test() {
                found.push(format!("{}:{}", source.path, n + 1));
            }
        }
    }
    none("unsafe without SAFETY", found)
}

#[test]
fn pure_crates_are_guarded_by_the_linter() -> Result {
    let mut found = Vec::new();
    for dir in ["dlm", "cluster"] {
        let path = root().join(dir).join("clippy.toml");
        let text = fs::read_to_string(&path).unwrap_or_default();
        for word in ["Instant", "SystemTime", "HashMap"] {
            if !text.contains(word) {
                found.push(format!("{dir}/clippy.toml does not mention {word}"));
            }
        }
    }
    none("purity is not enforced", found)
}

#[test]
fn no_machine_is_named() -> Result {
    // written in pieces, so that this file does not find itself
    let words = [format!("/{}/main", "work"), format!("/{}/", "root"), format!("/home{}", "/"), format!("{}.cargo/registry", "/")];
    let mut found = Vec::new();
    let root = root();
    let mut files: Vec<(String, String)> = sources()?.into_iter().map(|s| (s.path, s.text)).collect();
    for name in ["README.md", "Makefile", "Cargo.toml", "deny.toml", "tests/setup.sh"] {
        files.push((name.into(), fs::read_to_string(root.join(name)).unwrap_or_default()));
    }
    for entry in fs::read_dir(root.join("docs")).into_iter().flatten().flatten().filter(|e| e.path().is_file()) {
        files.push((entry.path().display().to_string(), fs::read_to_string(entry.path())?));
    }
    for (path, text) in files {
        for (n, line) in text.lines().enumerate() {
            if words.iter().any(|w| line.contains(w.as_str())) {
                found.push(format!("{path}:{}: {}", n + 1, line.trim()));
            }
        }
    }
    none("paths of somebody's machine", found)
}

/// Words that name no thing, or mean something only here. The number of lines may fall and never rise: lower a limit when it falls.
const PRIVATE_WORDS: &[(&[&str], usize)] = &[
    (&["whoever", "Whoever"], 0),
    (&["somebody", "Somebody", "nobody", "Nobody", "everybody", "Everybody", "anybody", "Anybody"], 17),
    (&["go home", "goes home", "went home", "at home", "brought home", "bring home", "brings home"], 0),
    (&["come down", "comes down", "came down", "coming down"], 0),
    (&["Not here:"], 0),
    (&["that is none", "that are none", "in vain", "as good as", "for want of"], 4),
];

#[test]
fn private_words_do_not_come_back() -> Result {
    let mut lines: Vec<String> = Vec::new();
    for source in sources()?.into_iter().filter(|s| !s.path.ends_with("tidy.rs")) {
        lines.extend(source.text.lines().map(str::to_owned));
    }
    for dir in ["", "docs", "docs/use"] {
        for entry in fs::read_dir(root().join(dir))?.flatten().filter(|e| e.path().extension().is_some_and(|e| e == "md")) {
            lines.extend(fs::read_to_string(entry.path())?.lines().map(str::to_owned));
        }
    }
    let count = |words: &[&str]| lines.iter().filter(|l| words.iter().any(|w| l.contains(w))).count();
    let found: Vec<String> = PRIVATE_WORDS
        .iter()
        .map(|(words, limit)| (words, count(words), limit))
        .filter(|(_, n, limit)| n > *limit)
        .map(|(words, n, limit)| format!("{n} lines with {}, the limit is {limit}", words.join(", ")))
        .collect();
    none("write plain technical English: name the thing, use the standard term", found)
}

/// Phrases of a diary. The docs describe the product as it is; how it came to be is in the commits.
const DIARY: &[&str] =
    &["found by", "until now", "used to", "one round later", "an earlier run", "this first version", "was a bug", "these days"];

/// Dates stand in `numbers.md`, and in examples of what a command prints.
#[test]
fn the_docs_are_no_diary() -> Result {
    let is_date = |word: &str| {
        let parts: Vec<&str> = word.trim_matches(|c: char| !c.is_ascii_digit()).split('-').collect();
        parts.len() == 3 && parts.iter().map(|p| p.len()).eq([4, 2, 2]) && parts.iter().all(|p| p.parse::<u16>().is_ok())
    };
    let mut found = Vec::new();
    for Page { path, lines } in pages()? {
        let mut is_example = false;
        for (n, line) in lines.iter().enumerate() {
            is_example ^= line.trim_start().starts_with("```");
            let words = line.to_lowercase();
            let phrase = DIARY.iter().find(|d| words.contains(**d)).copied();
            let date = line.split_whitespace().find(|w| is_date(w) && !is_example && path != "docs/numbers.md");
            found.extend(phrase.or(date).map(|what| format!("{path}:{}: {what}", n + 1)));
        }
    }
    none("a diary: write what holds today, and leave the story to the commits", found)
}

#[test]
fn the_lock_file_stays_small() -> Result {
    let lock = fs::read_to_string(root().join("Cargo.lock"))?;
    let mut count = BTreeMap::new();
    for line in lock.lines() {
        if let Some(name) = line.strip_prefix("name = ") {
            *count.entry(name.to_owned()).or_insert(0) += 1;
        }
    }
    let packages: usize = count.values().sum();
    // ratatui brings 45 of them, half of which are never built here
    ensure!(packages <= 270, "{packages} packages in the lock file; about 260 are allowed");
    Ok(())
}
