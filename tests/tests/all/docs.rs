//! The documents lead somewhere: links, their anchors, the files of this tree that they name, and the tests of the assumptions.

use super::tidy::sources;
use anyhow::ensure;
use luna_tests::{Result, copied_machine::tree};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Component, Path, PathBuf},
};

/// One document.
pub(crate) struct Page {
    /// Path below the root of the tree.
    pub(crate) path: String,
    /// Its lines.
    pub(crate) lines: Vec<String>,
}

/// The README and everything below `docs/`.
pub(crate) fn pages() -> Result<Vec<Page>> {
    let mut paths = ["README.md", "CONTRIBUTING.md", "tests/san/README.md"].map(PathBuf::from).to_vec();
    for dir in ["docs", "docs/use", "docs/reference", "docs/internals"] {
        paths.extend(fs::read_dir(tree().join(dir))?.flatten().map(|e| Path::new(dir).join(e.file_name())));
    }
    paths.retain(|p| p.extension().is_some_and(|e| e == "md"));
    ensure!(paths.len() > 20, "only {} pages found: the search is broken", paths.len());
    let page = |path: PathBuf| {
        let lines = fs::read_to_string(tree().join(&path))?.lines().map(str::to_owned).collect();
        Ok(Page { path: path.display().to_string(), lines })
    };
    paths.into_iter().map(page).collect()
}

/// The anchor that a heading gets on the usual web pages for Git.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().to_lowercase().replace(' ', "-");
    kept.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
}

/// `docs/use/../san.md` is `docs/san.md`.
fn joined(page: &str, link: &str) -> PathBuf {
    let mut whole = PathBuf::from(page);
    whole.pop();
    for part in Path::new(link).components() {
        match part {
            Component::ParentDir => drop(whole.pop()),
            part => whole.push(part),
        }
    }
    whole
}

#[test]
fn links_lead_somewhere() -> Result {
    let pages = pages()?;
    let headings = |page: &Page| -> BTreeSet<String> {
        page.lines.iter().filter(|l| l.starts_with('#')).map(|l| anchor(l.trim_start_matches('#'))).collect()
    };
    let anchors: BTreeMap<PathBuf, BTreeSet<String>> = pages.iter().map(|p| (PathBuf::from(&p.path), headings(p))).collect();
    let (mut broken, mut links) = (Vec::new(), 0);
    for page in &pages {
        for (n, line) in page.lines.iter().enumerate() {
            for target in line.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
                if target.contains("://") || target.contains(' ') {
                    continue;
                }
                links += 1;
                let (file, part) = target.split_once('#').unwrap_or((target, ""));
                let file = if file.is_empty() { PathBuf::from(&page.path) } else { joined(&page.path, file) };
                let is_there =
                    if part.is_empty() { tree().join(&file).exists() } else { anchors.get(&file).is_some_and(|a| a.contains(part)) };
                if !is_there {
                    broken.push(format!("{}:{}: {target}", page.path, n + 1));
                }
            }
        }
    }
    ensure!(links > 100, "only {links} links found: the search is broken");
    ensure!(broken.is_empty(), "links that lead nowhere:\n  {}", broken.join("\n  "));
    Ok(())
}

/// mdBook silently leaves out a page that the table of contents does not list.
#[test]
fn the_book_has_every_page() -> Result {
    for page in pages()? {
        let book = if page.path.starts_with("docs/internals/") { "docs/internals/" } else { "docs/" };
        let Some(name) = page.path.strip_prefix(book) else { continue };
        let summary = fs::read_to_string(tree().join(book).join("SUMMARY.md"))?;
        ensure!(name == "SUMMARY.md" || summary.contains(&format!("]({name})")), "{book}SUMMARY.md does not list {name}");
    }
    Ok(())
}

/// Comments and messages cite pages by their path, which must follow when a page is renamed.
#[test]
fn pages_that_the_code_cites_exist() -> Result {
    for source in sources()? {
        let words = source.text.split(|c: char| !c.is_ascii_alphanumeric() && !"/.-".contains(c));
        for name in words.map(|word| word.trim_end_matches('.')).filter(|word| word.starts_with("docs/") && word.ends_with(".md")) {
            ensure!(tree().join(name).exists(), "{} cites {name}, which does not exist", source.path);
        }
    }
    Ok(())
}

/// Names like `fs/src/volume/run.rs` in the text, from the root of the tree.
#[test]
fn named_files_exist() -> Result {
    let folders: BTreeSet<String> = fs::read_dir(tree())?.flatten().map(|e| e.file_name().to_string_lossy().into_owned()).collect();
    let (mut missing, mut names) = (Vec::new(), 0);
    for page in pages()? {
        for (n, line) in page.lines.iter().enumerate() {
            for name in line.split('`').skip(1).step_by(2) {
                let is_path = name.split_once('/').is_some_and(|(first, _)| first != "target" && folders.contains(first));
                let is_pattern = name.contains([' ', '*', '{', '<']) || name.contains("/TARGET/");
                if !is_path || is_pattern {
                    continue;
                }
                names += 1;
                if !tree().join(name).exists() {
                    missing.push(format!("{}:{}: {name}", page.path, n + 1));
                }
            }
        }
    }
    ensure!(names > 100, "only {names} names found: the search is broken");
    ensure!(missing.is_empty(), "files that do not exist:\n  {}", missing.join("\n  "));
    Ok(())
}

fn without_ignore(test: &str) -> &str {
    test.strip_prefix("#[ignore").and_then(|rest| rest.split_once('\n')).map_or(test, |(_, function)| function)
}

/// `assumptions.md` names the test that would notice a wrong assumption: `fencing::a_fenced_host_writes_nothing` is in
/// `tests/tests/all/fencing.rs`, `lun::delays_overlap` anywhere in the crate `lun`.
#[test]
fn assumptions_have_their_tests() -> Result {
    let page = fs::read_to_string(tree().join("docs/internals/assumptions.md"))?;
    let names: BTreeSet<&str> = page.split('`').skip(1).step_by(2).filter(|name| name.contains("::")).collect();
    ensure!(names.len() > 50, "only {} tests found: the search is broken", names.len());
    let sources = sources()?;
    let exists = |name: &&str| {
        let (place, test) = name.rsplit_once("::").unwrap_or((name, ""));
        let place = place.replace("::", "/");
        let (module, part) = (format!("tests/tests/all/{place}.rs"), format!("{place}/"));
        let is_in_crate = |path: &str| ["", "tools/", "tests/"].iter().any(|parent| path.starts_with(&format!("{parent}{part}")));
        let is_test = |after: &str| after.trim_start().trim_start_matches("async ").starts_with(&format!("fn {test}()"));
        let files = sources.iter().filter(|s| s.path == module || is_in_crate(&s.path));
        files.into_iter().any(|s| s.text.split("test]\n").skip(1).map(without_ignore).any(is_test))
    };
    let missing: Vec<&str> = names.into_iter().filter(|name| !exists(name)).collect();
    ensure!(missing.is_empty(), "tests that do not exist:\n  {}", missing.join("\n  "));
    Ok(())
}
