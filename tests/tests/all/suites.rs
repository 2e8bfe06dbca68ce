//! Every test is run by CI or by a make target, on the current code, and a guest that had to be booted again is reported.

use super::tidy::sources;
use anyhow::{Context, ensure};
use luna_tests::{Result, copied_machine::tree, run, run_in};
use std::{collections::BTreeSet, fs, os::unix::fs::PermissionsExt, time::UNIX_EPOCH};

fn read(path: &str) -> Result<String> {
    fs::read_to_string(tree().join(path)).with_context(|| format!("cannot read {path}"))
}

fn is_script(word: &str) -> bool {
    let is_of_tests = word.starts_with("tests/") && word.ends_with(".sh");
    is_of_tests || word.starts_with(".ci/")
}

/// The recipe of a make target, and the scripts that it names, without comments.
fn commands_of(target: &str) -> Result<String> {
    let makefile = read("Makefile")?;
    let (_, rule) = makefile.split_once(&format!("\n{target}:")).with_context(|| format!("there is no target '{target}'"))?;
    let recipe = rule.split("\n\n").next().unwrap_or(rule);
    let mut commands = format!("{}\n", recipe.replace("$@", target));
    for script in recipe.split([' ', '\t', '\n', '\'', '+']).filter(|word| is_script(word)) {
        commands += &read(script)?;
    }
    Ok(commands.split_inclusive('\n').filter(|line| !line.trim_start().starts_with('#')).collect())
}

/// The target in `REASON: make TARGET`.
fn target_in(assignment: &str) -> Result<&str> {
    let parts = assignment.rsplit_once(": make ").filter(|(reason, _)| reason.contains(' '));
    Ok(parts.with_context(|| format!("'{assignment}' does not have the form 'REASON: make TARGET'"))?.1)
}

fn check_ignored_test(attribute: &str, function: &str, file: &str) -> Result {
    let assignment = attribute.split('"').nth(1).context("no reason is given")?;
    if let Some(parent) = assignment.strip_prefix("the server process of ") {
        ensure!(file.contains(&format!("#[test]\nfn {parent}(")), "there is no test {parent}");
        return Ok(());
    }
    let target = target_in(assignment)?;
    let command = match target {
        // .ci/release.py runs the tests that this subcommand of tests/nextest.sh lists.
        "test-release" => r#"Suite("slow tests", "for-release""#.to_owned(),
        _ => format!("tests/nextest.sh ignored {target}"),
    };
    ensure!(commands_of(target)?.contains(&command), "'make {target}' does not run '{command}'");
    let selected = run_in(&tree(), "bash", &["tests/nextest.sh", "names", target])?;
    ensure!(selected.lines().any(|name| function.contains(&format!("fn {name}("))), "'{command}' does not select it");
    Ok(())
}

#[test]
fn every_ignored_test_has_a_reason_and_a_target_that_runs_it() -> Result {
    let mut count = 0;
    for source in sources()? {
        let lines: Vec<&str> = source.text.lines().map(str::trim_start).collect();
        for pair in lines.array_windows().filter(|[attribute, _]| attribute.starts_with("#[ignore")) {
            check_ignored_test(pair[0], pair[1], &source.text).with_context(|| format!("{}: {}", source.path, pair[1]))?;
            count += 1;
        }
    }
    ensure!(count >= 10, "only {count} ignored tests found: the search is broken");
    Ok(())
}

#[test]
fn every_case_file_is_run_by_a_test_or_a_target() -> Result {
    let outside_ci = read("tests/san/outside-ci")?;
    let mut count = 0;
    for guest in ["san", "nvme"] {
        let tests = read(&format!("tests/tests/all/{guest}.rs"))?;
        for entry in fs::read_dir(tree().join("tests").join(guest).join("cases"))? {
            let file_name = entry?.file_name().display().to_string();
            let case = file_name.trim_end_matches(".sh");
            count += 1;
            if tests.lines().any(|line| line.contains("case(") && line.split('"').nth(1) == Some(case)) {
                continue;
            }
            let assignment = outside_ci.lines().find_map(|line| line.strip_prefix(case)?.strip_prefix(": "));
            let target = target_in(assignment.with_context(|| format!("{case} is neither in {guest}.rs nor in tests/san/outside-ci"))?)?;
            let is_run = commands_of(target)?.split([' ', '/', ';', '\n']).any(|word| word == case || word == file_name);
            ensure!(is_run, "'make {target}' does not run the case {case}");
        }
    }
    ensure!(count >= 40, "only {count} cases found: the search is broken");
    Ok(())
}

/// A guest that prints its argument and crashes at its first boot, and passes at the second one.
const CRASHING_GUEST: &str = r#"#!/bin/bash
mkdir target/out 2>/dev/null || { echo "ok      second boot"; exit 0; }
echo "$2" | tee target/out/console
echo "Kernel panic - not syncing" >target/out/dmesg
echo "san: output, kernel log and exit status are in $PWD/target/out" >&2
exit 125
"#;

#[test]
fn a_retried_guest_is_named_with_its_kernel_log() -> Result {
    for (first_output, expected_status) in [("ok      first boot", 0), ("FAILED  first boot", 125)] {
        let scratch = tempfile::tempdir()?;
        let dir = scratch.path();
        fs::create_dir_all(dir.join("tests/san"))?;
        fs::create_dir(dir.join("target"))?;
        for script in ["tests/summary.sh", "tests/san/case.sh"] {
            fs::copy(tree().join(script), dir.join(script))?;
        }
        fs::write(dir.join("tests/san/san.sh"), CRASHING_GUEST)?;
        fs::set_permissions(dir.join("tests/san/san.sh"), fs::Permissions::from_mode(0o755))?;
        let summary = dir.join("tests/summary.sh").display().to_string();
        let output = run("env", &["SAN_limit=60", &summary, "tests/san/case.sh", "san", first_output])?;
        let (_, retried) = output.out.split_once("== RETRIED").with_context(|| format!("no retry is reported: {output:?}"))?;
        ensure!(retried.contains(&format!("san {first_output}: ")) && retried.contains("Kernel panic"), "{retried}");
        ensure!(output.code == expected_status, "after '{first_output}': {output:?}");
    }
    Ok(())
}

/// Cargo would reuse an outdated build if a changed file looked old.
#[test]
fn in_the_copy_for_ci_only_unchanged_files_look_old() -> Result {
    let scratch = tempfile::tempdir()?;
    let source = scratch.path().join("source");
    let copy = scratch.path().join("copy");
    for (root, text) in [(&source, "new"), (&copy, "old")] {
        fs::create_dir_all(root.join("target/debug"))?;
        fs::create_dir(root.join("target/earlier"))?;
        let same = ["Cargo.lock", "same"].map(|name| (name, ""));
        let different = ["changed", text, "target/debug/luna", "target/results"].map(|name| (name, text));
        for (name, content) in same.into_iter().chain(different) {
            fs::write(root.join(name), content)?;
            fs::File::open(root.join(name))?.set_modified(UNIX_EPOCH)?;
        }
    }
    let script = tree().join(".ci/copy-tree").display().to_string();
    let update = || run(&script, &[&source.display().to_string(), &copy.display().to_string()])?.ok("copy-tree");
    ensure!(update().is_err() && copy.join("old").exists(), "a directory that is not a copy was replaced");
    fs::write(copy.join("target/ci-copy"), "")?;
    update()?;
    for (name, looks_old) in [("same", true), ("changed", false), ("new", false), ("target/debug/luna", true)] {
        ensure!((copy.join(name).metadata()?.modified()? == UNIX_EPOCH) == looks_old, "{name} has the wrong time");
    }
    ensure!(fs::read(copy.join("changed"))? == b"new" && fs::read(copy.join("target/debug/luna"))? == b"old");
    ensure!(!copy.join("old").exists() && !copy.join("target/results").exists(), "files of the last run remain");

    fs::write(source.join("Cargo.lock"), "other dependencies")?;
    update()?;
    ensure!(copy.join("target/debug/luna").exists(), "another dependency has discarded the build");
    fs::File::create(copy.join("target/debug/outdated"))?.set_len(13 << 30)?;
    update()?;
    ensure!(!copy.join("target/debug").exists(), "outdated builds pile up");
    ensure!(copy.join("target/earlier").exists(), "the previous release was discarded");
    Ok(())
}

fn tests_of_this_program(options: &[&str]) -> Result<BTreeSet<String>> {
    let list = run(&std::env::current_exe()?.to_string_lossy(), options)?.ok("listing the tests")?.out;
    Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

/// A test that is renamed or marked as ignored would otherwise leave the gate unnoticed.
#[test]
fn promises_and_safety_properties_have_their_tests() -> Result {
    let active = &tests_of_this_program(&["--list"])? - &tests_of_this_program(&["--list", "--ignored"])?;
    for path in ["tests/promises", "tests/safety"] {
        let list = read(path)?;
        let names: Vec<&str> = list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
        ensure!(names.len() >= 12, "{path} has only {} names", names.len());
        for name in names {
            ensure!(active.contains(name), "{path} names {name}, which does not exist or is ignored");
        }
    }
    Ok(())
}

/// A directory or module that is renamed would otherwise lose its place in CI's queue unnoticed.
#[test]
fn the_table_of_near_tests_names_what_exists() -> Result {
    let mut tests = tests_of_this_program(&["--list"])?;
    tests.extend(read("tests/slow-units")?.lines().map(str::to_owned));
    for line in read("tests/near")?.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (path, prefixes) = line.split_once(' ').with_context(|| format!("tests/near: '{line}' names no tests"))?;
        ensure!(tree().join(path).exists(), "tests/near names {path}, which does not exist");
        for prefix in prefixes.split_whitespace() {
            ensure!(tests.iter().any(|test| test.starts_with(prefix)), "tests/near names {prefix}, but no test begins with that");
        }
    }
    Ok(())
}

#[test]
fn every_file_of_csi_tests_is_run() -> Result {
    let tests = read("tests/tests/all/csi.rs")?;
    for entry in fs::read_dir(tree().join("tests/csi"))? {
        let file_name = entry?.file_name().display().to_string();
        let is_run = tests.contains(&format!("run_file(\"{file_name}\")"));
        ensure!(is_run || !file_name.starts_with("test_"), "csi.rs does not run tests/csi/{file_name}");
    }
    Ok(())
}

#[test]
fn the_queue_of_ci_keeps_its_order_and_its_deadlines() -> Result {
    let directory = tree().join(".ci").display().to_string();
    let output = run("python3", &["-B", "-m", "unittest", "discover", "--start-directory", &directory])?;
    ensure!(output.code == 0 && !output.err.contains("Ran 0 tests"), "{}{}", output.out, output.err);
    Ok(())
}
