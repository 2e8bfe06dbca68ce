//! Checks the dependencies on each run: banned packages, licences and sources, as listed in `deny.toml`. This needs neither a network
//! nor cargo-deny, whose build takes minutes. `make deny` runs cargo-deny itself, which also checks security advisories.

use anyhow::{Context, ensure};
use luna_tests::{Result, run_in};
use std::{collections::BTreeSet, fs, path::Path};

/// The only allowed source of packages.
const REGISTRY: &str = "registry+https://github.com/rust-lang/crates.io-index";

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("."))
}

/// Reads the quoted words of the list `key` in section `[section]` of `deny.toml`.
fn listed(section: &str, key: &str) -> Result<BTreeSet<String>> {
    let text = fs::read_to_string(root().join("deny.toml"))?;
    let (_, rest) = text.split_once(&format!("\n[{section}]\n")).with_context(|| format!("no [{section}] in deny.toml"))?;
    let (_, rest) = rest.split_once(&format!("\n{key} = [")).with_context(|| format!("no {key} in [{section}]"))?;
    let (list, _) = rest.split_once("]\n").context("a list without an end")?;
    Ok(list.split('"').skip(1).step_by(2).map(str::to_owned).collect())
}

/// Whether the licences in `allowed` satisfy an SPDX expression. AND binds stronger than OR. A slash is an old form of OR.
fn is_met(expression: &str, allowed: &BTreeSet<String>) -> bool {
    let text = expression.replace('/', " OR ").replace('(', " ( ").replace(')', " ) ");
    let mut words = text.split_whitespace().peekable();
    either(&mut words, allowed)
}

type Words<'a> = std::iter::Peekable<std::str::SplitWhitespace<'a>>;

fn either(words: &mut Words<'_>, allowed: &BTreeSet<String>) -> bool {
    let mut met = both(words, allowed);
    while words.next_if_eq(&"OR").is_some() {
        met |= both(words, allowed);
    }
    met
}

fn both(words: &mut Words<'_>, allowed: &BTreeSet<String>) -> bool {
    let mut met = one(words, allowed);
    while words.next_if_eq(&"AND").is_some() {
        met &= one(words, allowed);
    }
    met
}

fn one(words: &mut Words<'_>, allowed: &BTreeSet<String>) -> bool {
    match words.next() {
        Some("(") => {
            let met = either(words, allowed);
            words.next_if_eq(&")").is_some() && met
        }
        Some(licence) => match words.next_if_eq(&"WITH").and_then(|_| words.next()) {
            Some(exception) => allowed.contains(&format!("{licence} WITH {exception}")),
            None => allowed.contains(licence),
        },
        None => false,
    }
}

#[test]
fn expressions_are_understood() {
    let allowed: BTreeSet<String> = ["MIT", "Zlib", "Apache-2.0 WITH LLVM-exception"].map(str::to_owned).into();
    for (expression, met) in [
        ("MIT", true),
        ("GPL-3.0", false),
        ("GPL-3.0 OR MIT", true),
        ("GPL-3.0/MIT", true),
        ("MIT AND GPL-3.0", false),
        ("GPL-3.0 AND GPL-2.0 OR MIT", true),
        ("(MIT OR GPL-3.0) AND Zlib", true),
        ("(MIT OR GPL-3.0) AND (GPL-2.0 OR BSD-3-Clause)", false),
        ("Apache-2.0 WITH LLVM-exception", true),
        ("Apache-2.0", false),
        ("", false),
    ] {
        assert_eq!(is_met(expression, &allowed), met, "{expression}");
    }
}

#[test]
fn licences() -> Result {
    let allowed = listed("licenses", "allow")?;
    // All these packages are part of the build, so they were downloaded before.
    let tree = run_in(root(), env!("CARGO"), &["tree", "--workspace", "--locked", "--edges=all", "--prefix=none", "--format={p}|{l}"])?;
    let packages: BTreeSet<(&str, &str)> = tree.lines().filter_map(|line| line.trim_end_matches(" (*)").split_once('|')).collect();
    ensure!(packages.len() > 100, "only {} packages found: the search is broken", packages.len());
    let bad: Vec<_> = packages.iter().filter(|(_, licence)| !is_met(licence, &allowed)).collect();
    ensure!(bad.is_empty(), "licences that are not in deny.toml: {bad:?}");
    Ok(())
}

#[test]
fn sources_and_bans() -> Result {
    let banned = listed("bans", "deny")?;
    ensure!(!banned.is_empty(), "no package is banned: the search is broken");
    let lock = fs::read_to_string(root().join("Cargo.lock"))?;
    let value = |line: &str, key: &str| line.strip_prefix(key).map(|rest| rest.trim_matches(['"', ' ', '=']).to_owned());
    for line in lock.lines() {
        if let Some(source) = value(line, "source ") {
            ensure!(source == REGISTRY, "a package from {source}");
        }
        if let Some(name) = value(line, "name ") {
            ensure!(!banned.contains(&name), "deny.toml bans {name}");
        }
    }
    Ok(())
}

/// The simulator and the model checker bring these into a build of the whole workspace.
#[test]
fn the_product_has_no_fault_injection_and_no_unmaintained_http_server() -> Result {
    let dependencies = |package: &str| {
        run_in(root(), env!("CARGO"), &["tree", "--package", package, "--locked", "--edges=normal", "--prefix=none", "--format={p} {f}"])
    };
    let product = dependencies("luna")?;
    for (name, user) in [("fault-injection", "luna-sim"), ("tiny_http", "luna-model")] {
        ensure!(dependencies(user)?.contains(name), "{user} does not use {name}: the search is broken");
        ensure!(!product.contains(name), "luna is built with {name}");
    }
    Ok(())
}
