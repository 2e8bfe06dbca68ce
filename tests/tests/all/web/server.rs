//! The guards of the server, and how it gets along with the mount.

use super::dashboard::{Dashboard, IMAGE_BYTES, PATIENCE, cluster, curl, new_image};
use anyhow::ensure;
use luna_tests::io::direct;
use luna_tests::{Cluster, Result, Setup, tool, wait_until};
use std::fs;

#[test]
fn a_token_and_a_known_name_are_required() -> Result {
    let cluster = cluster("web-guards", 1)?;
    let dir = cluster.hosts[0].dir.display().to_string();
    let dashboard = Dashboard::start(&cluster, &["--host", "luna.example.org"])?;
    let login = format!("admin:{}", dashboard.token);
    let huge_header = format!("X-Padding: {}", "x".repeat(70_000));
    for (options, status) in [
        (&[][..], "401"),
        (&["--user", "admin:wrong"], "401"),
        (&["--user", &login], "200"),
        (&["--user", &login, "--header", "Host: luna.example.org"], "200"),
        (&["--user", &login, "--header", "Host: other.example.org"], "403"),
        (&["--user", &login, "--request", "DELETE"], "405"),
    ] {
        let reply = curl(&[options, &["--include", &dashboard.url]].concat())?;
        ensure!(reply.starts_with(&format!("HTTP/1.1 {status}")) && reply.contains(&dir) == (status == "200"), "{options:?}: {reply}");
    }
    ensure!(curl(&["--fail", "--user", &login, "--header", &huge_header, "--header", &huge_header, &dashboard.url]).is_err());

    let taken = dashboard.url.trim_start_matches("http://").trim_end_matches('/');
    for (args, advice) in [
        (["web", &dir, "--listen", taken], "another address or port"),
        (["web", &dir, "--listen", "84700"], "ADDR:PORT"),
        (["web", "/", "--listen", taken], "is not a Luna mount"),
    ] {
        let refusal = cluster.luna(&args)?;
        ensure!(refusal.code > 0 && refusal.err.contains(advice), "{refusal:?}");
    }
    cluster.finish()
}

#[test]
fn without_options_there_is_a_token_that_no_log_shows() -> Result {
    let cluster = cluster("web-default", 1)?;
    let script = r#"
        mount -t tmpfs none "$2"; mkdir "$2/changes" "$2/work"
        mount -t overlay -o "lowerdir=/etc,upperdir=$2/changes,workdir=$2/work" none /etc; rm -f /etc/luna/web-token
        "$0" web "$1" --listen 127.0.0.1:0 >"$2/log" 2>&1 &
        trap "kill $!" EXIT
        until grep -q "is at" "$2/log"; do kill -0 $!; sleep 0.1; done
        status() { curl --silent --noproxy '*' --output /dev/null --write-out '%{http_code} ' "$@" "$(grep -o 'http://.*' "$log")"; }
        log=$2/log
        status
        status --user "any:$(cat /etc/luna/web-token)"
        stat -c %a /etc/luna/web-token
        grep -q "Log in .* /etc/luna/web-token" "$log"
        ! grep -qFf /etc/luna/web-token "$log"
    "#;
    let scratch = cluster.dir.join("scratch");
    fs::create_dir(&scratch)?;
    let paths = [luna_tests::luna_bin(), cluster.hosts[0].dir.clone(), scratch].map(|path| path.display().to_string());
    let said = tool("unshare", &["--mount", "sh", "-ec", script, &paths[0], &paths[1], &paths[2]])?;
    ensure!(said.trim() == "401 200 600", "{said}");
    cluster.finish()
}

#[test]
fn a_scan_gives_way_to_an_unmount_and_its_part_is_not_shown() -> Result {
    let cluster = Cluster::with("web-umount", Setup { hosts: 1, bytes: 1 << 30, delay: "20ms,20ms", ..Setup::default() })?;
    for number in 0..400 {
        fs::File::create(cluster.path(0, format!("{number}.raw")))?.set_len(IMAGE_BYTES)?;
    }
    // Without a cache, the scan waits for the LUN nearly all the time.
    cluster.umount(0)?;
    cluster.mount(0)?;
    let dashboard = Dashboard::start(&cluster, &[])?;
    wait_until("the scan begins", PATIENCE, || dashboard.probes().contains("Inventory"))?;
    std::thread::sleep(std::time::Duration::from_millis(500));
    cluster.luna(&["umount".as_ref(), cluster.hosts[0].dir.as_os_str()])?.ok("the unmount during a scan")?;
    let images = dashboard.json_when("images", |images| images["health"] == "STOPPED")?;
    ensure!(images["freshness"]["age_seconds"].is_null() || images["images"]["total"] == 400, "{images}");
    cluster.finish()
}

/// Each time that the lock leaves its host, a guest's copy-on-write stalls.
#[test]
fn counting_the_space_of_a_busy_image_leaves_its_lock_with_the_writer() -> Result {
    let cluster = Cluster::with("web-writer", Setup { hosts: 2, bytes: 1 << 30, delay: "1ms,1ms", ..Setup::default() })?;
    let image = cluster.path(1, "disk.raw");
    new_image(&image, 128 << 20)?;
    cluster.luna(&["snapshot", &image.display().to_string(), "--name", "old"])?.ok("snapshot")?;
    let writer = direct(&image)?;
    // Every other block gives a deadlist of about 50 blocks.
    tool("qemu-img", &["bench", "-w", "-f", "raw", "-t", "none", "-c", "12288", "-s", "4k", "-S", "8k", &image.display().to_string()])?;
    let dir = cluster.hosts[0].dir.display().to_string();
    let is_reported = || cluster.luna(&["disks", &dir]).is_ok_and(|disks| disks.out.contains("host-b"));
    wait_until("the writer is reported", PATIENCE, is_reported)?;
    let transactions = || cluster.status(0).map(|status| status["counters"]["runs"].as_u64().unwrap_or(0));
    let space =
        |host| tool("getfattr", &["--only-values", "-n", "user.luna.space", &cluster.path(host, "disk.raw@old").display().to_string()]);
    let before = transactions()?;
    ensure!(space(0)? == space(1)?);
    let used = transactions()? - before;
    ensure!((1..30).contains(&used), "the asking host ran {used} transactions");
    drop(writer);
    cluster.finish()
}
