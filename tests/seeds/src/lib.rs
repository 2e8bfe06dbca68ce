//! Chooses the seeds of a simulation, so that each commit explores other runs than the last one.
//!
//! The first seed is `LUNA_SEED`, or else `LUNA_SAMPLE`, which `tests/nextest.sh` takes from the commit's hash, or else 1. `LUNA_SEEDS`
//! replaces the number of seeds. A seed that once found a fault does not belong here: its test runs it every time.
//!
//! Invariant: whether a test passes never depends on a small sample happening to reach a rare case. [`Runs`] adds seeds until one does.

/// A case that this many further seeds do not reach is no longer simulated.
const MAX_EXTRA_SEEDS: usize = 500;

/// Runs `simulate` with `count` consecutive seeds. If it panics, the command that repeats its seed is printed.
pub fn explore<T, F: FnMut(u64) -> T>(count: u64, simulate: F) -> Runs<T, F> {
    let first_seed = setting("LUNA_SEED").or_else(|| setting("LUNA_SAMPLE")).unwrap_or(1);
    Runs::start(first_seed, setting("LUNA_SEEDS").unwrap_or(count), simulate)
}

fn setting(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not '{text}'")))
}

/// The results of consecutive seeds.
pub struct Runs<T, F> {
    first_seed: u64,
    results: Vec<T>,
    simulate: F,
}

impl<T, F: FnMut(u64) -> T> Runs<T, F> {
    fn start(first_seed: u64, count: u64, simulate: F) -> Self {
        let mut runs = Self { first_seed, results: Vec::new(), simulate };
        for _ in 0..count.max(1) {
            runs.run_next_seed();
        }
        runs
    }

    fn run_next_seed(&mut self) {
        let seed = self.first_seed + self.results.len() as u64;
        let _hint = HintOnPanic { seed };
        self.results.push((self.simulate)(seed));
    }

    /// Requires that the runs have more than `min_average` of `what` each, on average.
    pub fn expect_average(&mut self, what: &str, min_average: f64, count_in: impl Fn(&T) -> u64) {
        let max_runs = self.results.len() + MAX_EXTRA_SEEDS;
        loop {
            let total: u64 = self.results.iter().map(&count_in).sum();
            let runs = self.results.len();
            if total as f64 > min_average * runs as f64 {
                println!("{what}: {total} in {runs} runs");
                return;
            }
            assert!(runs < max_runs, "the simulation is too quiet: {total} {what} in {runs} runs from LUNA_SEED={}", self.first_seed);
            self.run_next_seed();
        }
    }

    /// Requires that `what` has occurred in some run.
    pub fn expect_any(&mut self, what: &str, has_occurred: impl Fn(&T) -> bool) {
        self.expect_average(what, 0.0, |result| u64::from(has_occurred(result)));
    }

    /// Requires that the first seed gives the same result again.
    pub fn expect_determinism(&mut self)
    where
        T: PartialEq + std::fmt::Debug,
    {
        let _hint = HintOnPanic { seed: self.first_seed };
        assert_eq!((self.simulate)(self.first_seed), self.results[0], "the same seed gives another run");
    }
}

struct HintOnPanic {
    seed: u64,
}

impl Drop for HintOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let package = std::env::var("CARGO_PKG_NAME").unwrap_or_default();
            let thread = std::thread::current();
            eprintln!("to repeat this failure: LUNA_SEED={} cargo test -p {package} {}", self.seed, thread.name().unwrap_or_default());
        }
    }
}

#[cfg(test)]
mod tests;
