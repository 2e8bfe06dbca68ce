//! The structure of the code: allowed dependencies between crates and layers, maximum lengths, and where `unsafe` and `async` may appear.
//!
//! Each rule is a table, a constant or the diagram in the manual. A violation is reported with its file and line.

use anyhow::{Context, ensure};
use luna_tests::Result;
use std::{
    fs,
    path::{Path, PathBuf},
};

const MAX_FILE_LINES: usize = 800;
const MAX_FUNCTION_LINES: usize = 100;

/// The first code block on this page is the diagram of the crates.
const ARCHITECTURE: &str = "docs/internals/architecture.md";

/// Crates that may use less than the diagram allows, each with all that it may use.
const SELF_CONTAINED: &[(&str, &[&str])] = &[
    // These do no I/O on a LUN.
    ("cluster", &["format"]),
    ("dlm", &["format"]),
    ("control", &[]),
    ("sys", &[]),
    ("tools/platform/ha-core", &[]),
    ("tools/import/descriptors", &[]),
    ("tools/import/vmfs", &[]),
    // A model must not borrow the code that it is to judge.
    ("tests/model", &[]),
];

/// The crates of the daemon. Only `tools/cli` and the tests link them, so `tools/fsck` cannot repeat a mistake of `fs`.
const DAEMON: &[&str] = &["supervisor", "node", "fs"];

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
const NODE_LAYERS: &[&str] =
    &["mount", "commands", "luns", "reports", "state", "disks", "devices", "takeover", "fencing", "cluster", "links", "options", "error"];

/// Crates whose name in code may appear only below these paths.
const ROOMS: &[(&str, &[&str])] = &[
    ("fuser", &["fs/src/fuse", "tests/bench/", "tests/src/failing_device.rs", "tools/protection/backup/src/view.rs"]),
    ("raft", &["cluster/src", "tests/sim/src"]),
    ("tokio", &["node/src", "tools/monitoring/web/src/http.rs", "tools/csi/src/server.rs", "tools/csi/src/workers.rs"]),
    (
        "clap",
        &[
            "supervisor/src",
            "tools/cli/src",
            "tools/csi/src/config.rs",
            "tools/csi/src/interface_tests.rs",
            "tools/csi/src/main.rs",
            "tests/",
        ],
    ),
    ("indicatif", &["tools/cli/src"]),
    ("hyper", &["tools/cli/src", "tools/monitoring/web/src", "tools/csi/src/server.rs"]),
    ("maud", &["tools/monitoring/web/src/pages"]),
    ("stateright", &["tests/model/src"]),
    ("postcard", &["node/src", "dlm/src", "cluster/src", "tests/sim/src"]),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().map_or_default(Path::to_path_buf)
}

/// A member of the workspace.
struct Crate {
    /// Its directory below the root.
    dir: String,
    /// The directories of the members that it depends on. Development dependencies do not count.
    uses: Vec<String>,
}

impl Crate {
    fn is_test(&self) -> bool {
        Path::new(&self.dir).starts_with("tests")
    }
}

/// The directories of the workspace's members, with each `DIRECTORY/*` expanded.
fn member_dirs(workspace: &str) -> Result<Vec<String>> {
    let (_, rest) = workspace.split_once("\nmembers = [").context("Cargo.toml lists no members")?;
    let (list, _) = rest.split_once(']').context("the list of members in Cargo.toml has no end")?;
    let mut dirs = Vec::new();
    for member in list.split('"').skip(1).step_by(2) {
        let Some(parent) = member.strip_suffix("/*") else {
            dirs.push(member.to_owned());
            continue;
        };
        for entry in fs::read_dir(root().join(parent))? {
            dirs.push(format!("{parent}/{}", entry?.file_name().display()));
        }
    }
    dirs.sort();
    Ok(dirs)
}

/// The names of Luna's crates among the dependencies and build dependencies in a manifest.
fn luna_dependencies(manifest: &str) -> Vec<&str> {
    let mut names = Vec::new();
    let mut is_in_dependencies = false;
    for line in manifest.lines() {
        if line.starts_with('[') {
            is_in_dependencies = line.ends_with("dependencies]") && !line.ends_with("dev-dependencies]");
        } else if is_in_dependencies && line.starts_with("luna-") {
            names.extend(line.split(['.', ' ', '=']).next());
        }
    }
    names
}

/// The directory that the manifest of the workspace gives for the crate `name`.
fn dir_of_crate<'a>(workspace: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = workspace.split_once(&format!("\n{name} = {{ path = \""))?;
    rest.split('"').next()
}

fn crates() -> Result<Vec<Crate>> {
    let workspace = fs::read_to_string(root().join("Cargo.toml"))?;
    let mut crates = Vec::new();
    for dir in member_dirs(&workspace)? {
        let manifest = fs::read_to_string(root().join(&dir).join("Cargo.toml")).with_context(|| format!("{dir} has no manifest"))?;
        let mut uses = Vec::new();
        for name in luna_dependencies(&manifest) {
            let used = dir_of_crate(&workspace, name).with_context(|| format!("{dir} uses {name}, which Cargo.toml does not list"))?;
            uses.push(used.to_owned());
        }
        crates.push(Crate { dir, uses });
    }
    let dependencies: usize = crates.iter().map(|member| member.uses.len()).sum();
    ensure!(dependencies > 100, "only {dependencies} dependencies found: the search is broken");
    Ok(crates)
}

/// One source file.
pub(crate) struct Source {
    /// Path below the root, with `/`.
    pub(crate) path: String,
    /// Everything in it.
    pub(crate) text: String,
    /// Its lines, with those of inline test modules left empty.
    pub(crate) code: Vec<String>,
    /// The number of lines in inline test modules.
    test_lines: usize,
}

impl Source {
    pub(crate) fn new(path: &str, text: &str) -> Self {
        let mut code: Vec<String> = Vec::new();
        let mut test_lines = 0;
        let mut is_in_tests = false;
        let mut previous = "";
        for line in text.lines() {
            is_in_tests |= previous == "#[cfg(test)]" && line.contains("mod ") && line.ends_with('{');
            code.push(if is_in_tests { String::new() } else { line.to_owned() });
            test_lines += usize::from(is_in_tests);
            // rustfmt puts only the closing brace of the module at the start of a line
            is_in_tests &= line != "}";
            previous = line;
        }
        Self { path: path.to_owned(), text: text.to_owned(), code, test_lines }
    }

    pub(crate) fn is_test(&self) -> bool {
        self.path.starts_with("tests/src/")
            || self.path.contains("/tests/")
            || self.path.contains("_tests/")
            || self.path.ends_with("tests.rs")
            || self.path.contains("/examples/")
    }
}

/// All source files in Rust.
pub(crate) fn sources() -> Result<Vec<Source>> {
    let root = root();
    let mut found = Vec::new();
    for member in crates()? {
        let mut todo = vec![root.join(member.dir)];
        while let Some(dir) = todo.pop() {
            for entry in fs::read_dir(&dir).with_context(|| format!("cannot list {}", dir.display()))? {
                let path = entry?.path();
                if path.is_dir() && !path.join("Cargo.toml").exists() {
                    todo.push(path);
                } else if path.extension().is_some_and(|e| e == "rs") {
                    found.push(Source::new(&path.strip_prefix(&root)?.display().to_string(), &fs::read_to_string(&path)?));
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
fn code_after_a_test_module_is_checked() {
    let source = Source::new("x/src/lib.rs", "#[cfg(test)]\nmod tests;\nfn a() {}\n#[cfg(test)]\nmod more {\n    fn b() {}\n}\nfn c() {}");
    let functions: Vec<&String> = source.code.iter().filter(|line| line.contains("fn ")).collect();
    assert_eq!(functions, ["fn a() {}", "fn c() {}"]);
}

/// Where a diagram contradicts the crates. Each word of the diagram is a crate or a directory of crates, and may use only the words after it.
fn diagram_errors(diagram: &str, crates: &[Crate]) -> Vec<String> {
    let entries: Vec<&str> = diagram.split_whitespace().collect();
    let mut errors = Vec::new();
    for entry in &entries {
        if !crates.iter().any(|member| Path::new(&member.dir).starts_with(entry)) {
            errors.push(format!("{entry} has no crate"));
        }
    }
    for member in crates.iter().filter(|member| !member.is_test()) {
        let Some(own) = entries.iter().position(|entry| Path::new(&member.dir).starts_with(entry)) else {
            errors.push(format!("{} is missing", member.dir));
            continue;
        };
        for used in &member.uses {
            if !entries[own..].iter().any(|entry| Path::new(used).starts_with(entry)) {
                errors.push(format!("{} uses {used}", member.dir));
            }
        }
    }
    errors
}

#[test]
fn the_diagram_of_the_crates_is_true() -> Result {
    let page = fs::read_to_string(root().join(ARCHITECTURE))?;
    let diagram = page.split("```").nth(1).with_context(|| format!("{ARCHITECTURE} has no diagram"))?;
    none(&format!("the diagram in {ARCHITECTURE} is wrong"), diagram_errors(diagram, &crates()?))
}

#[test]
fn a_wrong_diagram_is_noticed() {
    let crates = [
        Crate { dir: "tools/a".into(), uses: vec!["tools/b".into(), "fs".into()] },
        Crate { dir: "tools/b".into(), uses: Vec::new() },
        Crate { dir: "fs".into(), uses: Vec::new() },
        Crate { dir: "tests".into(), uses: vec!["fs".into()] },
    ];
    let cases: [(&str, &[&str]); 6] = [
        ("tools\nfs", &[]),
        ("tools/a tools/b\nfs", &[]),
        ("tools/b tools/a\nfs", &["tools/a uses tools/b"]),
        ("fs\ntools", &["tools/a uses fs"]),
        ("tools/b\nfs", &["tools/a is missing"]),
        ("tools\nfs f", &["f has no crate"]),
    ];
    for (diagram, expected) in cases {
        assert_eq!(diagram_errors(diagram, &crates), expected, "{diagram}");
    }
}

#[test]
fn self_contained_crates_stay_so() -> Result {
    let crates = crates()?;
    let mut found = Vec::new();
    for (dir, allowed) in SELF_CONTAINED {
        let member = crates.iter().find(|member| member.dir == *dir).with_context(|| format!("{dir} is not a crate"))?;
        for used in &member.uses {
            if !allowed.contains(&used.as_str()) {
                found.push(format!("{dir} uses {used}"));
            }
        }
    }
    none("dependencies of crates that must be self-contained", found)
}

#[test]
fn only_the_command_links_the_daemon() -> Result {
    let mut found = Vec::new();
    for member in crates()? {
        if member.is_test() || member.dir == "tools/cli" || DAEMON.contains(&member.dir.as_str()) {
            continue;
        }
        for used in &member.uses {
            if DAEMON.contains(&used.as_str()) {
                found.push(format!("{} uses {used}", member.dir));
            }
        }
    }
    none("crates that link the daemon", found)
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
                let is_named = code.match_indices(&format!("{name}::")).any(|(at, _)| !code[..at].ends_with(char::is_alphabetic));
                if is_named || code.trim_start().starts_with(&format!("use {name}")) {
                    found.push(format!("{}:{}: {name}", source.path, n + 1));
                }
            }
        }
    }
    none("crates outside of their rooms", found)
}

/// A service that links these libraries has no terminal. They report through `luna_client::progress`.
#[test]
fn the_libraries_of_the_commands_do_not_print() -> Result {
    let dirs = ["client/", "tools/exclusive/", "tools/import/", "tools/monitoring/", "tools/platform/", "tools/protection/"];
    let is_library = |source: &Source| !source.is_test() && dirs.iter().any(|dir| source.path.starts_with(dir));
    let prints = |source: &Source| source.code.iter().any(|line| line.contains("println!(") || line.contains("print!("));
    none("libraries that print", sources()?.into_iter().filter(is_library).filter(prints).map(|source| source.path).collect())
}

#[test]
fn file_lengths() -> Result {
    let sources = sources()?;
    let lengths = sources.iter().filter(|s| !s.is_test()).map(|s| (&s.path, s.text.lines().count() - s.test_lines));
    let too_long = lengths.filter(|(_, lines)| *lines > MAX_FILE_LINES).map(|(path, lines)| format!("{path}: {lines}"));
    none(&format!("files over {MAX_FILE_LINES} lines, without their tests"), too_long.collect())
}

#[test]
fn function_lengths() -> Result {
    let mut found = Vec::new();
    let mut functions = 0;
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
                functions += 1;
                if len > MAX_FUNCTION_LINES {
                    found.push(format!("{}:{}: {len} lines: {}", source.path, start + 1, name.chars().take(60).collect::<String>()));
                }
            }
            // a declaration without a body, or a type with `fn` in it
            if open.as_ref().is_some_and(|(start, at, _)| n > *start && indent == *at && words.ends_with(';')) {
                open = None;
            }
        }
    }
    ensure!(functions > 300, "only {functions} functions found: the search is broken");
    none(&format!("functions over {MAX_FUNCTION_LINES} lines"), found)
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
        let shell = [
            "node/",
            "tools/monitoring/web/src/http.rs",
            "tools/csi/src/server.rs",
            "tools/csi/src/workers.rs",
            "tests/sim/",
            "tests/bench/",
        ]
        .iter()
        .any(|d| source.path.starts_with(d));
        let may_be_unsafe = source.path.starts_with("lun/") || source.path.starts_with("sys/");
        for (n, line) in source.code.iter().enumerate() {
            let code = line.split("//").next().unwrap_or("");
            let mut bad = |what: &str| found.push(format!("{}:{}: {what}", source.path, n + 1));
            if code.contains(".unwrap()") {
                bad("unwrap");
            }
            if (code.contains("unsafe {") || code.contains("unsafe fn") || code.contains("unsafe impl")) && !may_be_unsafe {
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
    // written in chunks, so that this file does not find itself
    let words = [format!("/{}/main", "work"), format!("/{}/", "root"), format!("/home{}", "/"), format!("{}.cargo/registry", "/")];
    let mut found = Vec::new();
    let root = root();
    let mut files: Vec<(String, String)> = sources()?.into_iter().map(|s| (s.path, s.text)).collect();
    for name in ["README.md", "Makefile", "Cargo.toml", "deny.toml", "tests/setup.sh"] {
        files.push((name.into(), fs::read_to_string(root.join(name)).unwrap_or_default()));
    }
    for entry in
        fs::read_dir(root.join("docs")).into_iter().flatten().flatten().filter(|e| e.path().extension().is_some_and(|end| end == "md"))
    {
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
