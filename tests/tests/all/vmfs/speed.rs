//! Measures the copy of a VM from a VMFS datastore, beside `qemu-img convert` of the same disk from a raw file.

use super::{MIB, copy, save, text};
use luna_tests::{Cluster, Result, Setup, io, tool, vmfs::put_machine};
use luna_vmfs::sample::{Plan, Sample};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Instant;

const DISK_MIB: u64 = 512;
const ROUNDS: usize = 5;

#[test]
#[ignore = "a benchmark: make bench-micro"]
fn the_speed_of_an_offline_import() -> Result {
    let cluster = Cluster::with("vmfs-speed", Setup { hosts: 1, bytes: 4 << 30, delay: "1ms,1ms", ..Setup::default() })?;
    let source = cluster.dir.join("web.raw");
    let file = File::create(&source)?;
    for mib in 0..DISK_MIB {
        file.write_all_at(io::Aligned::pattern(MIB as usize, mib).bytes(), mib * MIB)?;
    }
    let mut store = Sample::new(Plan { extents: vec![(0, 6)], ..Plan::new(6, "datastore1") });
    put_machine(&mut store, "web", &source)?;
    let lun = save(&cluster, "datastore", &store)?.remove(0);
    // The import reads with O_DIRECT, so qemu-img must too. Such a read would first wait for dirty pages.
    rustix::fs::syncfs(&file)?;
    let converted = cluster.path(0, "converted.raw");
    let mut ratios = Vec::new();
    for _ in 0..ROUNDS {
        let started = Instant::now();
        tool("qemu-img", &["convert", "-W", "-t", "none", "-T", "none", "-f", "raw", "-O", "raw", &text(&source), &text(&converted)])?;
        File::open(&converted)?.sync_all()?;
        let convert_time = started.elapsed();
        fs::remove_file(&converted)?;
        let import_time = copy(&cluster, &lun, "web", "vms", &[])?.ok("luna import")?.took;
        fs::remove_dir_all(cluster.path(0, "vms"))?;
        println!("qemu-img convert {convert_time:.2?}, luna import {import_time:.2?}");
        ratios.push(convert_time.div_duration_f64(import_time));
    }
    ratios.sort_by(f64::total_cmp);
    println!("speed relative to qemu-img: median {:.2}, range {:.2} to {:.2}", ratios[ROUNDS / 2], ratios[0], ratios[ROUNDS - 1]);
    cluster.finish()
}
