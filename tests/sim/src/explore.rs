//! `luna-sim --world crash`: explores workloads on all processors, and prints the counts and the violations.

use anyhow::anyhow;
use luna_sim::Broken;
use luna_sim::crash::{Counts, Effort, Setup, Violation, World};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Time between two progress lines.
const TELL: Duration = Duration::from_mins(1);

/// Options of `--world crash`.
#[derive(clap::Args)]
pub(crate) struct Crash {
    /// Crash: operations per workload.
    #[arg(long, default_value_t = 2)]
    length: usize,
    /// Crash: number of workloads to try; 0: all.
    #[arg(long, default_value_t = 0)]
    sample: u64,
    /// Crash: use a volume that is almost full.
    #[arg(long)]
    full: bool,
    /// Crash: try as few states per workload as the tests do.
    #[arg(long)]
    short: bool,
    /// Crash: explore only this workload.
    #[arg(long)]
    workload: Option<u64>,
    /// Crash: stop after this number of violations.
    #[arg(long, default_value_t = 1)]
    violations: usize,
}

/// Explores the selected workloads.
pub(crate) fn run(args: &Crash, hosts: usize, versions: bool, seed: u64, broken: Option<Broken>) -> anyhow::Result<()> {
    let begun = Instant::now();
    let effort = if args.short { Effort::SHORT } else { Effort::FULL };
    let (hosts, full) = (hosts.clamp(1, 2), args.full);
    let setup = Setup { full, versions, sample: args.sample, seed, effort, broken, ..Setup::all(args.length, hosts) };
    let world = World::new(setup).map_err(|e| anyhow!(e))?;
    let chosen = args.workload.map_or_else(|| world.chosen(), |n| vec![n]);
    let (next, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    let told = Mutex::new(Instant::now());
    let (sum, found) = (Mutex::new(Counts::default()), Mutex::new(Vec::<Violation>::new()));
    // A panic of the production code is reported as a violation, so its own message is not needed.
    std::panic::set_hook(Box::new(|_| ()));
    std::thread::scope(|s| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            s.spawn(|| {
                let mut explorer = world.explorer();
                while let Some(n) = chosen.get(next.fetch_add(1, Ordering::Relaxed)).filter(|_| !stop.load(Ordering::Relaxed)) {
                    match explorer.explore(*n) {
                        None => {}
                        Some(Ok(c)) => {
                            lock(&sum).add(&c);
                            let mut told = lock(&told);
                            if told.elapsed() > TELL {
                                *told = Instant::now();
                                let c = lock(&sum);
                                eprintln!("{} of {} numbers: {}", next.load(Ordering::Relaxed), chosen.len(), states(&c));
                            }
                        }
                        Some(Err(v)) => {
                            let mut found = lock(&found);
                            println!("{v}{}", if args.workload.is_some() { format!("\n{}", v.tape) } else { String::new() });
                            found.push(v);
                            stop.fetch_or(found.len() >= args.violations, Ordering::Relaxed);
                        }
                    }
                }
            });
        }
    });
    let (c, found) = (*lock(&sum), lock(&found).len());
    let all: u64 = c.states.iter().sum();
    println!(
        "{} workloads of {} on {hosts} hosts{} ({} without space), {} events, {} deaths of one host",
        c.workloads,
        args.length,
        if full { ", full volume" } else { "" },
        c.no_space,
        c.events,
        c.deaths
    );
    println!("{}", states(&c));
    println!("{} distinct, {} different after replay, {} replays cut and done again", c.distinct, c.recovered, c.replays_cut);
    println!(
        "{found} violations; {:.1} s, {:.0} states a second",
        begun.elapsed().as_secs_f64(),
        all as f64 / begun.elapsed().as_secs_f64()
    );
    // A disabled rule must be noticed.
    match (found, broken) {
        (0, Some(rule)) => Err(anyhow!("{rule:?} was not noticed")),
        (1.., None) => std::process::exit(1),
        _ => Ok(()),
    }
}

fn states(c: &Counts) -> String {
    let [prefix, subset, torn, inflight] = c.states;
    format!("{} crash states: {prefix} prefixes, {subset} subsets, {torn} torn, {inflight} in flight", c.states.iter().sum::<u64>())
}

fn lock<T>(m: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    m.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
