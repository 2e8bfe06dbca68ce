//! The replacement for a virtual machine if there is no QEMU: a process that writes the same records to the same disk.
//!
//! It announces records on stdout and ends when its stdin is closed. Its only state is the number of the last record. So to "migrate" it,
//! the demo ends it on one host and starts it on the next one with the following number.

use super::{counter, stop};
use anyhow::{Context, Result, ensure};
use std::{
    fs::{File, OpenOptions},
    io::{BufRead, BufReader, Read},
    os::unix::{fs::FileExt, fs::OpenOptionsExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

/// Arguments of the hidden `luna demo-writer`.
#[derive(Debug, clap::Args)]
pub struct WriterArgs {
    /// The disk file
    pub disk: PathBuf,
    /// Number of the first record to write
    pub from: u64,
}

/// `luna demo-writer DISK FROM`.
pub fn run(args: &WriterArgs) -> Result<()> {
    let shown = args.disk.display();
    let file = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(&args.disk);
    let file = file.with_context(|| format!("cannot open {shown}"))?;
    // the parent closes stdin to stop this process
    let must_stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let flag = std::sync::Arc::clone(&must_stop);
    std::thread::spawn(move || {
        let _ = std::io::stdin().read(&mut [0]);
        flag.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    let mut buffer = super::traffic::Aligned::new(counter::BLOCK);
    for n in args.from..=counter::MAX {
        if must_stop.load(std::sync::atomic::Ordering::Relaxed) {
            break;
        }
        buffer.bytes_mut().copy_from_slice(&counter::record(n));
        file.write_all_at(buffer.bytes(), n * counter::BLOCK as u64).with_context(|| format!("cannot write record {n} to {shown}"))?;
        file.sync_data().with_context(|| format!("cannot flush {shown}"))?;
        println!("{} {n}", counter::TAG);
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// A running writer process.
#[derive(Debug)]
pub struct Writer {
    child: Child,
    log: PathBuf,
}

impl Writer {
    /// Starts a writer on `disk` at record `from`; `log` receives its announcements.
    pub fn start(disk: &Path, from: u64, log: &Path) -> Result<Self> {
        let out = File::create(log).with_context(|| format!("cannot write {}", log.display()))?;
        let mut c = Command::new(std::env::current_exe()?);
        c.arg("demo-writer").arg(disk).arg(from.to_string()).stdin(Stdio::piped()).stdout(out).stderr(Stdio::piped());
        let child = c.process_group(0).spawn().context("cannot start the writer process")?;
        Ok(Self { child, log: log.into() })
    }

    /// Number of the last announced record.
    pub fn announced(&self) -> Result<u64> {
        counter::last_announced(&std::fs::read_to_string(&self.log)?)
    }

    /// Waits until the writer has announced a record after `past`. Returns its number.
    pub fn wait_for(&mut self, past: u64) -> Result<u64> {
        let start = Instant::now();
        loop {
            stop::check()?;
            let n = self.announced()?;
            if n > past {
                return Ok(n);
            }
            if self.child.try_wait()?.is_some() {
                let mut line = String::new();
                if let Some(err) = self.child.stderr.take() {
                    BufReader::new(err).read_line(&mut line)?;
                }
                anyhow::bail!("the writer process exited: {}", line.trim());
            }
            ensure!(start.elapsed() < Duration::from_mins(1), "the writer wrote no record after {past} within 60 s; the last one is {n}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Ends the writer. Returns the last announced record.
    pub fn save(mut self) -> Result<u64> {
        drop(self.child.stdin.take());
        self.child.wait()?;
        self.announced()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
