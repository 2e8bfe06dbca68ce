//! Restarts between different releases: the real previous one, and scripts that act like a later one.

use super::guests::run_under_qemu;
use super::kit::{Image, LIMIT, ROLLED_BACK, expect_failure, restart, restart_with, script, successor, two_hosts};
use crate::upgrade::{create_volume_with, previous_release};
use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup, copied_machine::tree, luna_bin, wait_until};
use std::{fs, path::Path, time::Duration};

fn expect_program(pid: i32, program: &Path) -> Result {
    let running = fs::read_link(format!("/proc/{pid}/exe"))?;
    ensure!(running == program.canonicalize()?, "process {pid} runs {} instead of {}", running.display(), program.display());
    Ok(())
}

/// Both hosts mount with `first`, which therefore provides the first supervisor. Each release also has to resume after a rollback.
fn alternate_under_qemu(previous: &Path, first: &Path, second: &Path) -> Result {
    let mut cluster = Cluster::without_volume("rs-releases", Setup { time_limit: Duration::from_secs(400), ..two_hosts() })?;
    create_volume_with(previous, &mut cluster, 2)?;
    for host in 0..2 {
        cluster.mount_by(host, first)?;
    }
    run_under_qemu(cluster, 4, &|cluster, round| {
        let program = [second, first][round % 2];
        restart_with(cluster, program)?.ok("restart")?;
        if round >= 2 {
            expect_failure(&restart_with(cluster, &successor(cluster, "exit 3")?)?, ROLLED_BACK)?;
        }
        expect_program(cluster.recorded_pid(0)?, program)?;
        expect_program(cluster.daemon_pid(0)?, program)
    })
}

#[test]
fn qemu_survives_upgrades_and_downgrades_under_the_previous_supervisor() -> Result {
    previous_release().map_or(Ok(()), |previous| alternate_under_qemu(&previous, &previous, &luna_bin()))
}

#[test]
fn qemu_survives_downgrades_and_upgrades_under_the_current_supervisor() -> Result {
    previous_release().map_or(Ok(()), |previous| alternate_under_qemu(&previous, &luna_bin(), &previous))
}

#[test]
fn the_previous_release_has_a_golden_state() -> Result {
    let commit = fs::read_to_string(tree().join("tests/previous-release"))?;
    ensure!(tree().join("tests/golden/restart").join(&commit[..8]).is_dir(), "run tests/golden/restart/make.sh for {commit}");
    Ok(())
}

#[test]
fn a_later_release_may_send_unknown_messages_and_ask_for_more_time() -> Result {
    let cluster = Cluster::with("rs-later", two_hosts())?;
    let mut image = Image::create(&cluster)?;
    let body = r#"[ "$LUNA_SUPERVISOR_PROTOCOL" -ge 2 ] || exit
        exec 9<&0
        printf '[{"Progress":{"step":1}},[]]' >&9
        printf '[{"Needs":{"silence_ms":30000,"total_ms":300000}},[]]' >&9
        sleep 4.5
        (until [ -e speak ]; do sleep 0.1; done; printf '["Progress",[]]' >&9; rm speak) &
        exec "$luna" "$@" 9<&-"#;
    restart_with(&cluster, &successor(&cluster, body)?)?.ok("restart")?;
    let speak = cluster.dir.join("speak");
    fs::write(&speak, "")?;
    wait_until("the message is sent", LIMIT, || !speak.exists())?;
    restart(&cluster, 0)?;
    image.check(&cluster)?;
    drop(image);
    cluster.finish()
}

#[test]
fn a_release_with_another_state_or_other_options_is_refused_before_the_pause() -> Result {
    let cluster = Cluster::with("rs-trial", two_hosts())?;
    // The arguments are encoded as lists of bytes.
    let bytes = |text: &str| text.bytes().map(|byte| byte.to_string()).collect::<Vec<_>>().join(",");
    for (edit, message) in [
        ("s/reservation/registration/".to_owned(), "unknown field `luns.0.registration`"),
        (format!("s/{}/{}/", bytes("--daemon"), bytes("--gone")), "mount options (unexpected argument '--gone'"),
        (format!("s/{}/{}/", bytes("--daemon"), bytes("-ogone")), "does not accept the mount options"),
    ] {
        let program = script(&cluster, "other", &format!(r#"exec "$luna" "$1" "$(printf %s "$2" | sed '{edit}')""#))?;
        expect_failure(&restart_with(&cluster, &program)?, message)?;
    }
    ensure!(cluster.daemon_pid(0)? == cluster.recorded_pid(0)?, "the daemon was replaced");
    cluster.finish()
}
