//! `luna-sim`: runs seeds and prints their statistics. The seeds are printed first, so the output names them even if a run hangs or
//! panics.

mod explore;

use clap::Parser;
use luna_sim::power::PowerCut;
use luna_sim::{Broken, Report, Setup, Stats, run};

/// Simulates clusters of Luna hosts with faults, one seed after the other.
#[derive(Parser)]
struct Args {
    /// Number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed [default: random].
    #[arg(long)]
    seed: Option<u64>,
    /// Hosts in each run, at most 8; 0: the seed decides. With --scale: numbers of hosts up to 64, separated by commas.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u8).range(0..=64))]
    hosts: Vec<u8>,
    /// With --scale: measure without host failures.
    #[arg(long)]
    nobody_dies: bool,
    /// Locks only: use production timing, ten hours per seed and a fault every six minutes.
    #[arg(long)]
    calm: bool,
    /// Measure the cost of the protocols by number of hosts, and print tables.
    #[arg(long)]
    scale: bool,
    /// Simulated milliseconds of faults in each run; 0: the usual time (40 s for locks, 8 s for files).
    #[arg(long, default_value_t = 0)]
    faults_ms: u64,
    /// Disable this rule (see `Broken`) and count the seeds that notice it.
    #[arg(long)]
    broken: Option<String>,
    /// Files and crash: there are snapshots, clones and rollbacks
    #[arg(long)]
    versions: bool,
    /// Files: hosts undelete, split and export images, and quiesce
    #[arg(long, requires = "versions")]
    maintenance: bool,
    /// Files: guests write logs into images, and fill images in ascending order
    #[arg(long)]
    streams: bool,
    /// Files: the volume is on two LUNs, and its chunks move between them
    #[arg(long)]
    luns: bool,
    /// Files: the target refuses to fence now and then, and loses writes that were not flushed
    #[arg(long)]
    target: bool,
    /// Files: guests use attached disks, and make snapshots of them
    #[arg(long)]
    attach: bool,
    /// Locks: hosts restart their daemons and keep their locks
    #[arg(long)]
    restarts: bool,
    /// Files: maximum requests of a host in flight. With 1, nothing else runs on the host meanwhile
    #[arg(long, default_value_t = Setup::AT_ONCE)]
    at_once: u64,
    /// Print all events.
    #[arg(long)]
    talk: bool,
    /// What to simulate: only locks, or also the production file system.
    #[arg(long, value_enum, default_value_t = Which::Both)]
    world: Which,
    #[command(flatten)]
    crash: explore::Crash,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Which {
    Locks,
    Fs,
    Crash,
    /// Busy hosts on a slow LUN, with production timing; then a machine loses power
    Power,
    /// The array copies the LUN during the faults, and another host mounts the copy
    Copies,
    /// Only tolerable faults, with production timing; any eviction or long pause is a failure
    Availability,
    /// Hosts with the mount option `resume` crash, are evicted, and reclaim their files
    Resume,
    Both,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if args.scale {
        return scale(&args);
    }
    if args.world == Which::Crash {
        let hosts = args.hosts.first().copied().unwrap_or(1);
        return explore::run(&args.crash, usize::from(hosts), args.versions, args.seed.unwrap_or(1), broken(&args)?);
    }
    let first = args.seed.unwrap_or_else(|| fastrand::u64(0..1 << 32));
    println!("seeds {first}..{}", first + args.seeds);
    if args.world == Which::Power {
        return power(first, args.seeds, broken(&args)?);
    }
    if args.world == Which::Availability {
        return availability(&args, first);
    }
    if args.world == Which::Resume {
        return resume(&args, first);
    }
    if args.world == Which::Copies {
        for seed in first..first + args.seeds {
            let visits = luna_sim::copies::run(seed, broken(&args)?).inspect_err(|v| eprintln!("{}", v.tail))?;
            println!("seed {seed}: {visits:?}");
        }
    }
    for (files, name) in [(false, "locks"), (true, "fs")] {
        let wanted = args.world == Which::Both || args.world == if files { Which::Fs } else { Which::Locks };
        if wanted && !(files && args.calm) {
            world(&args, first, files, name)?;
        }
    }
    println!("all well: seeds {first}..{}", first + args.seeds);
    Ok(())
}

/// The rule to disable.
fn broken(args: &Args) -> anyhow::Result<Option<Broken>> {
    let broken = args.broken.as_ref().and_then(|b| Broken::ALL.into_iter().find(|x| format!("{x:?}") == *b));
    anyhow::ensure!(broken.is_some() == args.broken.is_some(), "unknown rule; rules: {:?}", Broken::ALL);
    Ok(broken)
}

/// The options that change the meaning of a seed.
fn options(args: &Args) -> String {
    let Args { calm, versions, maintenance, streams, luns, target, attach, at_once, .. } = *args;
    let all = [
        (calm, " --calm"),
        (versions, " --versions"),
        (maintenance, " --maintenance"),
        (streams, " --streams"),
        (luns, " --luns"),
        (target, " --target"),
        (attach, " --attach"),
        (args.restarts, " --restarts"),
    ];
    let set: String = all.into_iter().filter_map(|(is_set, option)| is_set.then_some(option)).collect();
    if at_once == Setup::AT_ONCE { set } else { format!("{set} --at-once {at_once}") }
}

/// Runs all seeds of one simulation.
fn world(args: &Args, first: u64, files: bool, name: &str) -> anyhow::Result<()> {
    let begun = std::time::Instant::now();
    let hosts = args.hosts.first().copied().unwrap_or(0);
    let broken = broken(args)?;
    let mut noticed = 0;
    let mut sum = Report::default();
    for seed in first..first + args.seeds {
        let usual = match (args.calm, files) {
            (true, _) => Setup::calm(seed),
            (false, true) => Setup::files(seed),
            (false, false) => Setup::of(seed),
        };
        let faults_ms = if args.faults_ms == 0 { usual.faults_ms } else { args.faults_ms };
        match run(&Setup {
            at_once: args.at_once,
            versions: args.versions,
            maintenance: args.maintenance,
            streams: args.streams,
            luns: args.luns,
            target: args.target,
            attach: args.attach,
            restarts: args.restarts,
            hosts: usize::from(hosts),
            faults_ms,
            talk: args.talk,
            broken,
            ..usual
        }) {
            Ok(r) => add(&mut sum, &r),
            Err(v) if broken.is_some() && !args.talk => {
                noticed += 1;
                println!("{v}");
            }
            Err(v) => {
                eprintln!("{}", v.tail);
                println!(
                    "again with: luna-sim --world {name} --seeds 1 --seed {seed} --hosts {hosts} --faults-ms {faults_ms}{}",
                    options(args)
                );
                return Err(v.into());
            }
        }
    }
    if broken.is_some() {
        println!("{name}: {noticed} of {} seeds notice", args.seeds);
    }
    println!(
        "{name}: {:.1} simulated hours, {} faults, {} evictions, {} messages, {} grants, {} writes, {} stale reads, longest wait {} ms",
        sum.simulated_ms as f64 / 3_600_000.0,
        sum.faults,
        sum.evictions,
        sum.messages,
        sum.grants,
        sum.writes,
        sum.stale_reads,
        sum.longest_wait_ms
    );
    if files {
        println!("{name}: {:?}", sum.files);
    }
    println!("{name}: {:.1} seeds a second, trace {:016x}", args.seeds as f64 / begun.elapsed().as_secs_f64(), sum.trace);
    Ok(())
}

fn availability(args: &Args, first: u64) -> anyhow::Result<()> {
    let mut sum = Report::default();
    let mut failures = 0;
    for seed in first..first + args.seeds {
        match luna_sim::availability::run(seed, broken(args)?, args.talk) {
            Ok(report) => add(&mut sum, &report),
            Err(violation) => {
                failures += 1;
                println!("{violation}");
            }
        }
    }
    let Report { faults, restarts, files: Stats { versions, copies, .. }, .. } = sum;
    let hours = sum.simulated_ms as f64 / 3_600_000.0;
    println!(
        "availability: {hours:.1} simulated hours, {faults} faults, {restarts} restarts, {versions} snapshot operations, {copies} chunk moves"
    );
    anyhow::ensure!(failures == 0, "{failures} of {} seeds failed; for the events of one, add --seeds 1 --seed N --talk", args.seeds);
    Ok(())
}

fn resume(args: &Args, first: u64) -> anyhow::Result<()> {
    use luna_sim::resume::{Coverage, Options, play};
    let mut coverage = Coverage::default();
    let mut failures = 0;
    for seed in first..first + args.seeds {
        if let Err(failure) = play(Options { talk: args.talk, ..Options::of(seed) }, &mut coverage, |scene| scene.improvise()) {
            failures += 1;
            println!("{}", failure.violation);
        }
    }
    println!("resume: {coverage:?}");
    anyhow::ensure!(failures == 0, "{failures} of {} seeds failed; for the events of one, add --seeds 1 --seed N --talk", args.seeds);
    Ok(())
}

fn power(first: u64, seeds: u64, broken: Option<Broken>) -> anyhow::Result<()> {
    let mut cuts = Vec::new();
    for seed in first..first + seeds {
        cuts.push(luna_sim::power::run(seed, broken).inspect_err(|v| eprintln!("{}", v.tail))?);
    }
    for (is_slow, name) in [(false, "a LUN as usual"), (true, "a slow LUN")] {
        let times = |of: fn(&PowerCut) -> u64| {
            let mut all: Vec<u64> = cuts.iter().filter(|cut| cut.is_slow == is_slow).map(of).collect();
            all.sort_unstable();
            all.get(all.len() / 2).zip(all.last()).map(|(middle, last)| format!("after {middle} ms, at most {last} ms"))
        };
        if let (Some(noticed), Some(recovered)) = (times(|cut| cut.noticed_ms), times(|cut| cut.recovered_ms)) {
            println!(
                "{name}: no busy host was evicted; a killed process is evicted {noticed}; a machine without power is recovered {recovered}"
            );
        }
    }
    Ok(())
}

fn scale(args: &Args) -> anyhow::Result<()> {
    let usual = vec![2, 8, 16, 32, 64];
    let hosts = if args.hosts.is_empty() { usual } else { args.hosts.iter().map(|n| usize::from(*n)).collect() };
    let cases = if args.nobody_dies { &[][..] } else { &luna_sim::scale::CASES };
    let all = luna_sim::scale::measure_all(args.seed.unwrap_or(1), &hosts, cases).inspect_err(|v| eprintln!("{}", v.tail))?;
    print!("{}", luna_sim::scale::tables(&all));
    let without_network = hosts.iter().map(|count| luna_sim::scale::measure_without_network(args.seed.unwrap_or(1), *count));
    print!("\n{}", luna_sim::scale::table_without_network(&without_network.collect::<Result<Vec<_>, _>>()?));
    Ok(())
}

fn add(sum: &mut Report, r: &Report) {
    sum.trace = sum.trace.rotate_left(1) ^ r.trace;
    sum.simulated_ms += r.simulated_ms;
    sum.faults += r.faults;
    sum.restarts += r.restarts;
    sum.messages += r.messages;
    sum.grants += r.grants;
    sum.evictions += r.evictions;
    sum.writes += r.writes;
    sum.stale_reads += r.stale_reads;
    sum.longest_wait_ms = sum.longest_wait_ms.max(r.longest_wait_ms);
    sum.files = add_files(sum.files, r.files);
}

fn add_files(a: Stats, b: Stats) -> Stats {
    Stats {
        operations: a.operations + b.operations,
        lost: a.lost + b.lost,
        cells: a.cells + b.cells,
        crash_points: a.crash_points + b.crash_points,
        power_cuts: a.power_cuts + b.power_cuts,
        withdrawals: a.withdrawals + b.withdrawals,
        refused_fences: a.refused_fences + b.refused_fences,
        replays: a.replays + b.replays,
        requests: a.requests + b.requests,
        beside: a.beside + b.beside,
        late_writes: a.late_writes + b.late_writes,
        versions: a.versions + b.versions,
        undeletes: a.undeletes + b.undeletes,
        early_purges: a.early_purges + b.early_purges,
        quiesces: a.quiesces + b.quiesces,
        splits: a.splits + b.splits,
        exports: a.exports + b.exports,
        maps: a.maps + b.maps,
        copies: a.copies + b.copies,
        defrags: a.defrags + b.defrags,
        defrag_passes: a.defrag_passes + b.defrag_passes,
        direct_writes: a.direct_writes + b.direct_writes,
        direct_flushes: a.direct_flushes + b.direct_flushes,
        inherited_reads: a.inherited_reads + b.inherited_reads,
        diversions: a.diversions + b.diversions,
        folds: a.folds + b.folds,
        take_backs: a.take_backs + b.take_backs,
    }
}
