//! The command `luna-model`: explores a model, or runs its mutants.
//!
//! Without `--mutant` it explores the complete protocol. Exit code 1 means that a property is violated, or that a
//! situation that must occur never occurs. `--mutant NAME` prints the shortest counterexample. `--table` prints all
//! mutants as a Markdown table.

use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser, ValueEnum};
use luna_model::attach::Attach;
use luna_model::chunks::Chunks;
use luna_model::lease::Lease;
use luna_model::lost_locks::LostLocks;
use luna_model::paxos::Paxos;
use luna_model::reserve::Reserve;
use luna_model::restart::Restart;
use luna_model::resume::Resume;
use luna_model::run::{self, Mutable};
use luna_model::takeover::{Fence, Takeover};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ModelKind {
    Paxos,
    Takeover,
    Lease,
    Reserve,
    Chunks,
    Attach,
    Restart,
    Resume,
    LostLocks,
}

/// Explores the models of the cluster protocol.
#[derive(Debug, Parser)]
struct Options {
    /// Model to explore; default: all models
    #[arg(long)]
    model: Option<ModelKind>,
    /// Number of slots or hosts (only paxos and takeover)
    #[arg(long)]
    hosts: Option<u8>,
    /// Use larger sizes; takes minutes and gigabytes of memory
    #[arg(long)]
    large: bool,
    /// Leave out the rule with this name and print the shortest counterexample
    #[arg(long, value_name = "NAME")]
    mutant: Option<String>,
    /// Print the table of all mutants
    #[arg(long)]
    table: bool,
    /// Threads of the checker; the search for a counterexample always uses one
    #[arg(long, default_value_t = 2)]
    threads: usize,
}

fn main() -> anyhow::Result<ExitCode> {
    let o = Options::parse();
    let wants = |w: ModelKind| o.model.is_none_or(|m| m == w);
    if o.table {
        println!("| model | mutant | rule left out | invariant | steps |\n|---|---|---|---|---|");
    }
    let mut is_good = true;
    if wants(ModelKind::Paxos) {
        is_good &= examine("paxos", &o, &paxos(&o))?;
    }
    if wants(ModelKind::Takeover) {
        is_good &= examine("takeover", &o, &takeover(&o))?;
    }
    if wants(ModelKind::Lease) {
        is_good &= examine("lease", &o, &lease(&o))?;
    }
    if wants(ModelKind::Reserve) {
        is_good &= examine("reserve", &o, &reserve(&o))?;
    }
    if wants(ModelKind::Chunks) {
        let all =
            [("moved", Chunks::moved()), ("mirrored", Chunks::mirrored()), ("a LUN goes away and comes back", Chunks::out_and_back())];
        is_good &= examine("chunks", &o, &all.map(|(name, model)| (name.to_owned(), if o.large { model.large() } else { model })))?;
    }
    if wants(ModelKind::Attach) {
        is_good &= examine("attach", &o, &attach(&o))?;
    }
    if wants(ModelKind::Restart) {
        is_good &= examine("restart", &o, &restart(&o))?;
    }
    if wants(ModelKind::Resume) {
        let model = if o.large { Resume::LARGE } else { Resume::SMALL };
        let sizes = format!("requests {}, crashes {}", model.requests, model.crashes);
        is_good &= examine("resume", &o, &[(sizes, model), ("with a reverted LUN".to_owned(), Resume::REVERTED)])?;
    }
    if wants(ModelKind::LostLocks) {
        is_good &= examine("lost-locks", &o, &[("one application and a rival".to_owned(), LostLocks(None))])?;
    }
    Ok(if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// A description of the sizes, and the model.
type Named<M> = (String, M);

fn paxos(o: &Options) -> Vec<Named<Paxos>> {
    let small = Paxos::small();
    let named = |m: Paxos| {
        let Paxos { hosts, rounds, instances, restarts, damages, fences, .. } = m;
        let more = if damages > 0 { format!(", damages {damages}, fences {fences}") } else { String::new() };
        (format!("slots {hosts}, ballots {rounds}, records {instances}, restarts {restarts}{more}"), m)
    };
    let hosts = o.hosts.unwrap_or(if o.large { 3 } else { small.hosts });
    if !o.large {
        let three = Paxos { hosts: 3, rounds: 1, instances: 1, ..small };
        return vec![
            named(Paxos { hosts, ..small }),
            named(three),
            named(Paxos::damaged()),
            named(Paxos::joined()),
            named(Paxos::fenced()),
        ];
    }
    vec![
        named(Paxos { hosts: 2, rounds: 3, restarts: 2, instances: 1, ..small }),
        named(Paxos { hosts: 2, rounds: 2, restarts: 2, ..small }),
        named(Paxos { hosts, rounds: 2, instances: 1, restarts: 1, ..small }),
        named(Paxos { restarts: 1, ..Paxos::damaged() }),
        named(Paxos { rounds: 3, ..Paxos::fenced() }),
    ]
}

fn takeover(o: &Options) -> Vec<Named<Takeover>> {
    let small = Takeover::small();
    let named = |m: Takeover| {
        let Takeover { hosts, changes, blocks, joins, fence, .. } = m;
        (format!("hosts {hosts}, changes {changes}, blocks {blocks}, joins {joins}, fence {fence:?}").to_lowercase(), m)
    };
    let lease = Takeover { fence: Fence::Lease, ..small };
    if !o.large {
        let hosts = o.hosts.unwrap_or(small.hosts);
        let two = Takeover { hosts: 2, changes: 3, joins: 2, blocks: 2, ..small };
        return vec![named(Takeover { hosts, ..small }), named(two), named(Takeover { hosts, ..lease })];
    }
    let hosts = o.hosts.unwrap_or(4);
    vec![
        named(Takeover { changes: 3, joins: 1, ..small }),
        named(Takeover { changes: 3, blocks: 2, ..small }),
        named(Takeover { joins: 1, ..lease }),
        named(Takeover { hosts, ..small }),
    ]
}

fn lease(o: &Options) -> Vec<Named<Lease>> {
    let small = Lease::small();
    let named = |m: Lease| {
        let Lease { act, pause, request, drift, .. } = m;
        (format!("L-M {act}, P {pause}, D {request}, 1/drift {drift}, W {}", m.wait()), m)
    };
    if o.large {
        return vec![
            named(Lease { act: 8, pause: 2, request: 4, ..small }),
            named(Lease { act: 10, pause: 2, request: 3, drift: 10, ..small }),
        ];
    }
    vec![named(Lease { drift: 0, ..small }), named(small)]
}

fn reserve(o: &Options) -> Vec<Named<Reserve>> {
    let small = Reserve { processes: if o.large { 6 } else { 3 }, ..Reserve::small() };
    let named = |m: Reserve| (format!("{}, processes {}", if m.is_member { "a member" } else { "a program" }, m.processes), m);
    vec![named(small), named(Reserve { is_member: false, ..small })]
}

fn attach(o: &Options) -> Vec<Named<Attach>> {
    Attach::small().into_iter().map(|(name, model)| (name.to_owned(), if o.large { model.large() } else { model })).collect()
}

fn restart(o: &Options) -> Vec<Named<Restart>> {
    let named = |m: Restart| (format!("hosts {}, successors {}, evictions {}", m.hosts, m.successors, m.evictions), m);
    if o.large { Restart::large().map(named).into() } else { Restart::small().map(named).into() }
}

/// Explores the models, or runs their mutants if the options say so. Returns false if a check fails.
fn examine<M: Mutable>(name: &str, o: &Options, models: &[Named<M>]) -> anyhow::Result<bool> {
    if o.table || o.mutant.is_some() {
        return mutants::<M>(name, o);
    }
    let mut is_good = true;
    for (size, model) in models {
        let found = run::explore(model, o.threads);
        println!("{name}: {size}: {found}");
        is_good &= found.is_good();
    }
    Ok(is_good)
}

/// Runs the selected mutants. Returns false if one of them violates nothing.
fn mutants<M: Mutable>(name: &str, o: &Options) -> anyhow::Result<bool> {
    let rows = M::mutants().iter().filter(|r| o.mutant.as_ref().is_none_or(|m| m == r.name));
    let (mut is_caught, mut count) = (true, 0);
    for row in rows {
        count += 1;
        for property in row.breaks {
            let started = Instant::now();
            let path = run::shortest(&(row.model)(), property);
            is_caught &= path.is_some();
            let steps = path.as_ref().map_or("SURVIVES".to_owned(), |p| p.len().to_string());
            println!("| {name} | `{}` | {} | {property} | {steps} |", row.name, row.what);
            if let (Some(path), false) = (path, o.table) {
                path.iter().enumerate().for_each(|(n, a)| println!("  {:2} {a:?}", n + 1));
                println!("  {:.1} s", started.elapsed().as_secs_f64());
            }
        }
    }
    let known: Vec<_> = M::mutants().iter().map(|r| r.name).collect();
    anyhow::ensure!(count > 0 || o.model.is_none(), "unknown mutant for {name}; known: {}", known.join(", "));
    Ok(is_caught)
}
