//! Whom `luna serve` serves, and what an upgrade says about a server that names nobody.

use anyhow::ensure;
use luna_tests::{Result, luna_bin, tool};

/// `serve OPTION...` replaces the server. `greets ADDRESS [COMMAND...]` prints whether a client below that command gets the NBD greeting.
const PRELUDE: &str = r#"
    luna=$0; cd "$1"; umask 000; ip link set lo up
    serve() {
        [ -z "${server:-}" ] || { kill "$server"; wait "$server"; }
        : >log; "$luna" serve lun --create 64M "$@" >log 2>&1 & server=$!
        until grep -q listening log; do kill -0 "$server"; sleep 0.1; done
    }
    greets() { if [ "$("${@:2}" bash -c "head -c 8 </dev/tcp/$1/10809")" = NBDMAGIC ]; then echo -n "yes "; else echo -n "no "; fi; }
    nobody() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
"#;

/// Runs a script in namespaces of its own, and returns the words that it prints.
fn run(script: &str) -> Result<String> {
    let scratch = tempfile::tempdir()?;
    let namespaces = ["--net", "--mount", "--pid", "--kill-child", "--mount-proc"];
    let command = ["bash", "-ec", &format!("{PRELUDE}{script}"), &luna_bin().display().to_string(), &scratch.path().display().to_string()];
    Ok(Vec::from_iter(tool("unshare", &[&namespaces[..], &command].concat())?.split_whitespace()).join(" "))
}

#[test]
fn the_files_and_sockets_are_private() -> Result {
    let said = run("serve --socket socket --control control; stat -c %a lun lun.fence.new socket control
        chmod 644 lun; serve --socket socket; stat -c %a lun
        truncate -s 256M plain; chmod 644 plain; \"$luna\" mkfs --slots 2 plain >log; stat -c %a plain")?;
    ensure!(said == "600 600 600 600 640 640", "{said}");
    Ok(())
}

#[test]
fn another_user_of_the_host_is_served_only_if_named() -> Result {
    let said = run("serve --listen 127.0.0.1:10809; greets 127.0.0.1; greets 127.0.0.1 nobody; greets ::ffff:127.0.0.1
        serve --listen 127.0.0.1:10809 --allow-user nobody; greets 127.0.0.1 nobody
        ip address add 192.0.2.1/24 dev lo
        serve --listen 0.0.0.0:10809 --allow 0.0.0.0/0; greets 192.0.2.1; greets 192.0.2.1 nobody; greets 127.0.0.2 nobody")?;
    ensure!(said == "yes no yes yes yes no no", "{said}");
    Ok(())
}

#[test]
fn another_host_is_served_only_if_named() -> Result {
    let said = run(r#"
        mount -t tmpfs none /run; ip netns add other; other() { ip netns exec other "$@"; }
        ip link add near type veth peer name far netns other
        ip address add 192.0.2.1/24 dev near; ip link set near up
        other ip address add 192.0.2.2/24 dev far; other ip link set far up
        timeout 60 "$luna" serve lun --create 64M --listen 0.0.0.0:10809 2>&1 | grep -c -e --allow; [ ! -e lun ]
        serve --listen 0.0.0.0:10809 --allow 192.0.2.3,192.0.2.4/30; greets 192.0.2.1 other
        other "$luna" mkfs nbd://192.0.2.1/luna 2>&1 | grep -c -e --allow
        serve --listen 0.0.0.0:10809 --allow 192.0.2.3,192.0.2.2; greets 192.0.2.1 other
    "#)?;
    ensure!(said == "1 no 1 yes", "{said}");
    Ok(())
}

#[test]
fn an_upgrade_reports_a_unit_that_names_nobody() -> Result {
    let said = run(r#"
        export LIBMOUNT_FSTAB=/dev/null
        mount -t tmpfs none /run; mount -t tmpfs none /etc/systemd; mkdir -p /etc/systemd/system/lun.service.d
        check() { if "$luna" check-upgrade 2>log; then echo ready; else grep -o 'unit lun.service' log; fi; }
        check
        printf '[Service]\nExecStart=/usr/sbin/luna serve /lun \\\n  --listen 0.0.0.0:10809\n' >/etc/systemd/system/lun.service
        check
        printf 'ExecStart=\nExecStart=luna serve /lun --listen *:10809 --allow a\n' >/etc/systemd/system/lun.service.d/override.conf
        check
    "#)?;
    ensure!(said == "ready unit lun.service ready", "{said}");
    Ok(())
}
