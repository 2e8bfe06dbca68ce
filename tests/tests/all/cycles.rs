//! Source files do not import each other in a circle, so each one can be read after those that it uses.
//!
//! A file imports the files that define the names in its `use` lines. `pub use` only passes a name on, and unit tests do not count.

use super::tidy::{Source, sources};
use anyhow::ensure;
use luna_tests::Result;
use std::collections::{BTreeMap, BTreeSet};

/// Groups of files that import each other. The number may fall and never rise.
const CYCLES: usize = 0;

/// A module or a name in it, beginning with the folder of its crate.
type Path = Vec<String>;

/// The paths of one `use`, whose lists may be nested.
fn expand(tree: &str) -> Vec<String> {
    let Some((prefix, list)) = tree.split_once('{') else { return tree.split(" as ").take(1).map(str::to_owned).collect() };
    let mut depth = 0;
    let parts = list.trim_end().strip_suffix('}').unwrap_or(list).split(|c| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        c == ',' && depth == 0
    });
    parts.filter(|part| !part.trim().is_empty()).flat_map(expand).map(|rest| format!("{prefix}{rest}")).collect()
}

/// What a module uses, and whether it passes that on.
fn uses(module: &Path, text: &str) -> Vec<(bool, Path)> {
    let code = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    let mut found = Vec::new();
    for (at, _) in code.match_indices("use ") {
        let before = code[..at].rsplit('\n').next().unwrap_or("").trim();
        let is_public = before == "pub" || before.starts_with("pub(") && before.ends_with(')');
        let Some((tree, _)) = code[at + 4..].split_once(';').filter(|_| is_public || before.is_empty()) else { continue };
        for name in expand(tree) {
            let mut path = module.clone();
            for word in name.split("::").map(str::trim) {
                match word {
                    "crate" => path.truncate(1),
                    "super" => _ = path.pop(),
                    "self" => {}
                    _ => path.push(word.into()),
                }
            }
            found.push((is_public, path));
        }
    }
    found
}

/// The module that defines a name. That of another crate seems to be defined where it is used, and so is no import.
fn home<'a>(modules: &'a BTreeMap<Path, Vec<(bool, Path)>>, path: &Path) -> Option<&'a Path> {
    let (module, uses) = (1..=path.len()).rev().find_map(|n| modules.get_key_value(&path[..n]))?;
    let is_passed_on = |(is_public, from): &&(bool, Path)| *is_public && from.last() == path.get(module.len()) && !path.starts_with(from);
    uses.iter().find(is_passed_on).map_or(Some(module), |(_, from)| home(modules, from))
}

fn cycles<'a>(files: impl Iterator<Item = (&'a str, &'a str)>) -> BTreeSet<Vec<String>> {
    let module = |file: &str| -> Path {
        let (package, inner) = file.trim_end_matches(".rs").split_once("/src/").unwrap_or((file, "lib"));
        [package].into_iter().chain(inner.split('/').filter(|word| !["mod", "lib"].contains(word))).map(str::to_owned).collect()
    };
    let mut modules: BTreeMap<Path, _> =
        files.map(|(file, text)| (module(file), text)).map(|(m, text)| (m.clone(), uses(&m, text))).collect();
    // the root of a program without a library
    let programs: Vec<Path> = modules.keys().filter(|m| m[1..] == ["main"] && !modules.contains_key(&m[..1])).cloned().collect();
    for main in programs {
        let mut uses = modules.remove(&main).unwrap_or_default();
        uses.iter_mut().filter(|(_, path)| path.starts_with(&main)).for_each(|(_, path)| _ = path.remove(1));
        modules.insert(main[..1].to_vec(), uses);
    }
    let reach = |from: &Path| {
        let (mut seen, mut todo) = (BTreeSet::new(), vec![from.clone()]);
        while let Some(next) = todo.pop() {
            let imports = modules[&next].iter().filter(|(is_public, _)| !is_public).filter_map(|(_, path)| home(&modules, path));
            todo.extend(imports.filter(|to| **to != next && seen.insert(*to)).cloned());
        }
        seen
    };
    let all: BTreeMap<&Path, _> = modules.keys().map(|m| (m, reach(m))).collect();
    let group = |m: &Path| all[m].iter().filter(|other| all[**other].contains(m)).map(|other| other.join("::")).collect::<Vec<_>>();
    all.keys().map(|m| group(m)).filter(|group| !group.is_empty()).collect()
}

#[test]
fn files_do_not_import_each_other() -> Result {
    let all: Vec<Source> = sources()?.into_iter().filter(|s| !s.is_test()).collect();
    let found = cycles(all.iter().map(|s| (s.path.as_str(), s.text.as_str())));
    ensure!(found.len() == CYCLES, "{} cycles, not {CYCLES}; move what both need to a file of its own: {found:#?}", found.len());
    Ok(())
}

#[test]
fn a_cycle_is_found_behind_lists_and_names_that_are_passed_on() {
    let files = |last| {
        [
            ("x/src/lib.rs", "pub use a::A;\nuse std::fmt;"),
            ("x/src/a.rs", "use crate::{\n    b::{self, c::C},\n};"),
            ("x/src/b/mod.rs", "use std::io;"),
            ("x/src/b/c.rs", last),
        ]
    };
    assert_eq!(cycles(files("use crate::A;").into_iter()), BTreeSet::from([vec!["x::a".to_owned(), "x::b::c".to_owned()]]));
    assert_eq!(cycles(files("use super::super::a::A as B;").into_iter()).len(), 1);
    assert!(cycles(files("// use crate::A;\n\n#[cfg(test)]\nmod tests {\n    use crate::A;\n}").into_iter()).is_empty());
}
