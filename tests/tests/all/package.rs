//! The Debian packages, the RPM and the archive: made from the binary under test, and installed in a throwaway copy of this machine.

use anyhow::ensure;
use luna_tests::{Result, copied_machine::Shared, copied_machine::tree, luna_bin, tool};
use std::fs;

/// Install, mount by fstab, upgrade and remove under a running mount, purge: `tests/machine/package.sh`.
#[test]
fn a_package_lives_on_a_machine() -> Result {
    let shared = Shared::new("package")?;
    let mut packages = shared.make_packages("old", "1-1")?;
    // the next version has the same content
    let next = "cd \"$0\" && dpkg-deb -R old/luna_1-1_*.deb new && sed -i 's/^Version: .*/Version: 1-2/' new/DEBIAN/control \
                && dpkg-deb -Znone -b new .";
    tool("sh", &["-c", next, &shared.path("").display().to_string()])?;
    packages.extend(fs::read_dir(shared.path(""))?.flatten().map(|e| e.path()).filter(|p| p.extension().is_some_and(|e| e == "deb")));
    ensure!(packages.len() == 3, "{packages:?}");
    let repository = shared.path("repo").display().to_string();
    let script = tree().join("integrations/debian/repo.sh").display().to_string();
    let mut args = vec![repository, "file:/shared/repo".into(), String::new()];
    args.extend(packages.iter().map(|p| p.display().to_string()));
    tool(&script, &args)?;
    let out = shared.run("package.sh")?;
    ensure!(out.code == 0 && out.out.ends_with("== all is well\n"), "{}{}", out.out, out.err);
    Ok(())
}

/// `tests/machine/portable.sh`. `make test-dist` repeats it with the binary that users get.
#[test]
fn the_archive_and_the_rpm_install_the_files_of_the_debian_package() -> Result {
    let shared = Shared::new("portable")?;
    shared.make_packages("deb", "1-1")?;
    let script = tree().join("integrations/portable/package.sh").display().to_string();
    tool(&script, &[luna_bin().canonicalize()?, shared.path("dist")])?;
    let out = shared.run("portable.sh")?;
    ensure!(out.code == 0 && out.out.ends_with("== all is well\n"), "{}{}", out.out, out.err);
    Ok(())
}

/// The same commit gives the same bytes, and lintian finds nothing.
#[test]
#[ignore = "builds the packages twice: make test-release"]
fn packages_are_reproducible_and_clean() -> Result {
    let shared = Shared::new("lintian")?;
    let (one, two) = (shared.make_packages("one", "1-1")?, shared.make_packages("two", "1-1")?);
    ensure!(one.len() == 2 && two.len() == 2, "{one:?} {two:?}");
    for (one, two) in one.iter().zip(&two) {
        ensure!(fs::read(one)? == fs::read(two)?, "{} differs between two runs", one.display());
        tool("lintian", &["--allow-root", "--fail-on", "error,warning", &one.display().to_string()])?;
    }
    Ok(())
}
