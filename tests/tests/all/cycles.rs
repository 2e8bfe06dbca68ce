//! Source files do not import each other in a cycle, so each one can be read after those that it uses.
//!
//! A file imports the files that define the names in its `use` lines and in the paths of its code, such as `crate::size::parse` or
//! `cmd::status::run`. A name that is only re-exported is no import, and unit tests do not count. Method calls are not seen.

use super::tidy::{Source, sources};
use anyhow::ensure;
use luna_tests::Result;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A module or a name in it, beginning with the folder of its crate.
type Path = Vec<String>;

/// A name that a file refers to.
struct Reference {
    path: Path,
    /// What the file calls it, if it is in a `use` line.
    local_name: Option<String>,
    is_reexport: bool,
}

type Modules = BTreeMap<Path, Vec<Reference>>;

/// The paths of one `use`, whose lists may be nested. Each keeps its `as NAME`.
fn expand(tree: &str) -> Vec<String> {
    let Some((prefix, list)) = tree.split_once('{') else { return vec![tree.trim().to_owned()] };
    let mut depth = 0;
    let parts = list.trim_end().strip_suffix('}').unwrap_or(list).split(|c| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        c == ',' && depth == 0
    });
    parts.filter(|part| !part.trim().is_empty()).flat_map(expand).map(|rest| format!("{}{rest}", prefix.trim())).collect()
}

/// The absolute form of a path in `module`, whose first word may be one of the `imported` names.
fn resolve(module: &Path, imported: &[Reference], text: &str) -> Path {
    let mut words = text.split("::").map(str::trim).peekable();
    let import = imported.iter().find(|import| import.local_name.as_deref() == words.peek().copied());
    let mut path = import.map_or(module, |import| &import.path).clone();
    for word in words.skip(usize::from(import.is_some())) {
        match word {
            "crate" => path.truncate(1),
            "super" => _ = path.pop(),
            "self" => {}
            _ => path.push(word.into()),
        }
    }
    path
}

fn references(module: &Path, source: &Source) -> Vec<Reference> {
    let mut found = Vec::new();
    let mut body = String::new();
    let mut lines = source.code.iter().map(|line| line.split("//").next().unwrap_or("").trim());
    while let Some(line) = lines.next() {
        let is_reexport = line.starts_with("pub");
        let is_visibility = |text: &str| text.is_empty() || text == "pub " || text.starts_with("pub(") && text.ends_with(") ");
        let Some((_, start)) = line.split_once("use ").filter(|(before, _)| is_visibility(before)) else {
            // `pub(in crate::file)` imports nothing
            body.extend([line.split_once(')').filter(|_| line.starts_with("pub(")).map_or(line, |(_, rest)| rest), "\n"]);
            continue;
        };
        let mut tree = start.to_owned();
        while !tree.ends_with(';') {
            tree += lines.next().unwrap_or(";");
        }
        for entry in expand(tree.trim_end_matches(';')) {
            let (name, alias) = entry.split_once(" as ").map_or((entry.as_str(), None), |(name, alias)| (name, Some(alias.to_owned())));
            let path = resolve(module, &[], name);
            found.push(Reference { local_name: alias.or_else(|| path.last().cloned()), path, is_reexport });
        }
    }
    let words = body.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':').map(|word| word.trim_end_matches(':'));
    let is_imported_type = |word: &str| word.starts_with(char::is_uppercase) && found.iter().any(|r| r.local_name.as_deref() == Some(word));
    let paths = words.filter(|word| word.contains("::") || is_imported_type(word));
    let paths: Vec<Path> = paths.map(|text| resolve(module, &found, text)).collect();
    found.extend(paths.into_iter().map(|path| Reference { path, local_name: None, is_reexport: false }));
    found
}

/// The module that defines a name. A name of another crate seems to be defined where it is used, and so is no import.
fn definition<'a>(modules: &'a Modules, path: &Path) -> Option<&'a Path> {
    let (module, references) = (1..=path.len()).rev().find_map(|n| modules.get_key_value(&path[..n]))?;
    let reexport =
        references.iter().find(|r| r.is_reexport && r.local_name.as_ref() == path.get(module.len()) && !path.starts_with(&r.path));
    reexport.map_or(Some(module), |reexport| definition(modules, &reexport.path))
}

fn modules(sources: &[Source]) -> Modules {
    let module = |source: &Source| -> Path {
        let file = source.path.trim_end_matches(".rs");
        let (package, inner) = file.split_once("/src/").unwrap_or((file, "lib"));
        let has_library = || sources.iter().any(|other| other.path == format!("{package}/src/lib.rs"));
        let is_root = inner == "lib" || inner == "main" && !has_library();
        [package].into_iter().chain(inner.split('/').filter(|word| !is_root && *word != "mod")).map(str::to_owned).collect()
    };
    sources.iter().map(|source| (module(source), references(&module(source), source))).collect()
}

/// For each module, the modules that it imports, with the names that it takes from them.
type Imports<'a> = BTreeMap<&'a Path, BTreeMap<&'a Path, BTreeSet<&'a str>>>;

fn imports(modules: &Modules) -> Imports<'_> {
    let mut all = Imports::new();
    for (from, references) in modules {
        let of_module = all.entry(from).or_default();
        // naming a module imports nothing yet: the paths that begin with it do
        for reference in references.iter().filter(|r| !r.is_reexport && !modules.contains_key(&r.path)) {
            if let Some(to) = definition(modules, &reference.path).filter(|to| *to != from) {
                of_module.entry(to).or_default().extend(reference.path.last().map(String::as_str));
            }
        }
    }
    all
}

/// The shortest chain of imports that leads from `start` back to it.
fn shortest_cycle<'a>(imports: &Imports<'a>, start: &'a Path) -> Option<Vec<&'a Path>> {
    let mut seen = BTreeSet::new();
    let mut chains = VecDeque::from([vec![start]]);
    while let Some(chain) = chains.pop_front() {
        for to in imports[chain.last()?].keys() {
            if *to == start {
                return Some(chain);
            }
            if seen.insert(*to) {
                chains.push_back([&chain[..], &[*to]].concat());
            }
        }
    }
    None
}

/// The shortest cycle through each module that is part of one, as a set of imports.
fn cycles(sources: &[Source]) -> BTreeSet<BTreeSet<String>> {
    let modules = modules(sources);
    let imports = imports(&modules);
    let describe = |(from, to): (&&Path, &&Path)| format!("{} uses {} {:?}", from.join("::"), to.join("::"), imports[from][to]);
    let chains = modules.keys().filter_map(|start| shortest_cycle(&imports, start));
    chains.map(|chain| chain.iter().zip(chain.iter().cycle().skip(1)).map(describe).collect()).collect()
}

#[test]
fn files_do_not_import_each_other() -> Result {
    let all: Vec<Source> = sources()?.into_iter().filter(|s| !s.is_test()).collect();
    let found = cycles(&all);
    ensure!(found.is_empty(), "these imports form cycles; move what both sides need into a file of its own: {found:#?}");
    Ok(())
}

#[test]
fn a_cycle_is_found_behind_lists_reexports_and_paths_in_code() {
    let with = |last: &str| {
        cycles(&[
            Source::new("x/src/lib.rs", "pub use a::A;\nuse std::fmt;"),
            Source::new("x/src/a.rs", "use crate::{\n    b::{self, c::C},\n};"),
            Source::new("x/src/b/mod.rs", "use std::io;"),
            Source::new("x/src/b/c.rs", last),
        ])
    };
    let found: Vec<String> = with("use crate::A;").into_iter().flatten().collect();
    assert_eq!(found, [r#"x::a uses x::b::c {"C"}"#, r#"x::b::c uses x::a {"A"}"#]);
    for import in [
        "use super::super::a::A as B;",
        "fn f() { crate::a::g() }",
        "#[arg(value_parser = super::super::a::parse)]",
        "use crate::a as alias;\nfn f() { alias::g() }",
        "pub use crate::a::A;\nstruct S(A);",
        "#[cfg(test)]\nmod tests;\nfn f() -> crate::A {}",
    ] {
        assert_eq!(with(import).len(), 1, "{import}");
    }
    assert!(with("// use crate::A;\npub(in crate::a) fn f() {}\n#[cfg(test)]\nmod tests {\n    use crate::A;\n}").is_empty());
}
