//! Measures what the dashboard costs a guest, and how quickly it answers. The browsers are threads that make the same requests, because
//! real ones run on other machines.

use super::dashboard::{Dashboard, Guest, IMAGE_BYTES, curl, new_image};
use luna_tests::{Cluster, Result, Setup};
use std::fs;
use std::io::{self, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const VIEWS: [&str; 5] = ["overview", "images", "images?search=vm-1&sort=used", "events", "protection"];
const REFRESH: Duration = Duration::from_secs(2);
/// Long enough for one scan of each kind of a small volume.
const REFRESHES_PER_ROUND: u32 = 9;
const ROUNDS: usize = 3;

#[test]
#[ignore = "a benchmark: make bench-micro"]
fn the_cost_of_five_browsers() -> Result {
    let setup = Setup { hosts: 2, delay: "1ms,1ms", time_limit: Duration::from_secs(700), ..Setup::default() };
    let cluster = Cluster::with("web-cost", setup)?;
    let image = cluster.path(1, "guest/disk.raw");
    new_image(&image, 256 << 20)?;
    create_vms(&cluster, 0..10)?;
    let mut latencies = [Vec::new(), Vec::new()];
    for round in 0..2 * ROUNDS {
        // Copy-on-write is the hard case, because it needs the lock that a scan takes.
        cluster.luna(&["snapshot", &image.display().to_string(), "--name", &round.to_string()])?.ok("snapshot")?;
        let guest = Guest::start(&image, 65_536, Duration::ZERO)?;
        std::thread::sleep(REFRESH);
        let dashboard = (round % 2 == 1).then(|| Dashboard::start(&cluster, &[])).transpose()?;
        for view in (0..REFRESHES_PER_ROUND).flat_map(|_| VIEWS) {
            dashboard.iter().try_for_each(|dashboard| fetch(dashboard, view))?;
            std::thread::sleep(REFRESH / VIEWS.len() as u32);
        }
        latencies[round % 2].extend(guest.stop()?);
    }
    for (name, mut all) in ["no dashboard", "five browsers"].into_iter().zip(latencies) {
        all.sort();
        println!(
            "100 images, {name}: median, 99th and 99.9th percentile {:.2?}",
            [500, 990, 999].map(|permille| all[all.len() * permille / 1000])
        );
    }

    create_vms(&cluster, 10..1000)?;
    let started = Instant::now();
    let dashboard = Dashboard::start(&cluster, &[])?;
    dashboard.json_when("images", |images| images["images"]["total"] == 10_001)?;
    println!("10,000 images of another host: first scan {:.1?}", started.elapsed());
    for view in VIEWS {
        let timing = curl(&["--output", "/dev/null", "--write-out", "%{time_total} s, %{size_download} bytes", &dashboard.link(view)])?;
        println!("{view}: {timing}");
    }
    let status = fs::read_to_string(format!("/proc/{}/status", dashboard.process.0.id()))?;
    println!("{}", status.lines().find(|line| line.starts_with("VmHWM")).unwrap_or_default());
    cluster.finish()
}

fn create_vms(cluster: &Cluster, numbers: std::ops::Range<u32>) -> Result {
    for vm in numbers.map(|number| cluster.path(1, format!("vm-{number}"))) {
        fs::create_dir(&vm)?;
        (0..10).try_for_each(|disk| fs::File::create(vm.join(format!("disk-{disk}.raw")))?.set_len(IMAGE_BYTES))?;
    }
    Ok(())
}

/// Starting curl would cost more than the request.
fn fetch(dashboard: &Dashboard, view: &str) -> Result {
    let mut stream = TcpStream::connect(dashboard.url.trim_start_matches("http://").trim_end_matches('/'))?;
    write!(stream, "GET /{view} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {}\r\n\r\n", dashboard.token)?;
    anyhow::ensure!(io::read_to_string(stream)?.starts_with("HTTP/1.1 200"), "{view} was refused");
    Ok(())
}
