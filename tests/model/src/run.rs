//! Runs a model in the checker and describes the result, for tests and for the command.
//!
//! Invariant: a reported counterexample has the minimum length. The checker reports the last counterexample in a batch
//! of states, so [`shortest`] repeats the search with a smaller maximum depth until it finds nothing. It uses one
//! thread, because several threads do not visit states in the order of their depth.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::hash::Hash;
use std::time::{Duration, Instant};

use stateright::{Checker, Expectation, HasDiscoveries, Model};

/// A model with the list of its mutants.
pub trait Mutable: Model<State: Bounds, Action: Clone + Debug + PartialEq> + Clone + Send + Sync + 'static {
    /// All mutants: the rules that can be left out, and the properties that are then violated.
    fn mutants() -> &'static [Row<Self>];
}

/// The requirements of the checker for a state.
pub trait Bounds: Clone + Debug + Hash + PartialEq + Send + Sync + 'static {}

impl<T: Clone + Debug + Hash + PartialEq + Send + Sync + 'static> Bounds for T {}

/// A mutant: the model without one rule.
pub struct Row<M: 'static> {
    /// Name on the command line.
    pub name: &'static str,
    /// The rule that is left out, for people.
    pub what: &'static str,
    /// The properties that the mutant must violate.
    pub breaks: &'static [&'static str],
    /// Creates the smallest model that violates them.
    pub model: fn() -> M,
}

/// Result of a complete search.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Number of different states.
    pub states: usize,
    /// Maximum depth of the search, in states.
    pub depth: usize,
    /// Duration of the search.
    pub took: Duration,
    /// Violated invariants.
    pub violated: Vec<&'static str>,
    /// Situations that must occur but never did. The run proves nothing without them.
    pub unreached: Vec<&'static str>,
}

impl Outcome {
    /// Whether all invariants hold and all required situations occurred.
    pub fn is_good(&self) -> bool {
        self.violated.is_empty() && self.unreached.is_empty()
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { states, depth, took, violated, unreached } = self;
        write!(f, "{states} unique states, depth {depth}, {:.1} s", took.as_secs_f64())?;
        match (violated.is_empty(), unreached.is_empty()) {
            (true, true) => write!(f, ": no violation"),
            (false, _) => write!(f, ": VIOLATED: {}", violated.join("; ")),
            (true, false) => write!(f, ": no violation, but never occurred: {}", unreached.join("; ")),
        }
    }
}

/// Visits all states of `model`.
pub fn explore<M: Mutable>(model: &M, threads: usize) -> Outcome {
    let started = Instant::now();
    let failures = model.properties().iter().filter(|p| p.expectation == Expectation::Always).map(|p| p.name).collect();
    // do not stop when every situation has occurred, only when every invariant is violated
    let checker = model.clone().checker().threads(threads).finish_when(HasDiscoveries::AllOf(failures)).spawn_bfs().join();
    let found: BTreeSet<_> = checker.discoveries().into_keys().collect();
    let named = |e: Expectation, is_found: bool| {
        let rows = model.properties().into_iter().filter(|p| p.expectation == e && found.contains(p.name) == is_found);
        rows.map(|p| p.name).collect()
    };
    Outcome {
        states: checker.unique_state_count(),
        depth: checker.max_depth(),
        took: started.elapsed(),
        violated: named(Expectation::Always, true),
        unreached: named(Expectation::Sometimes, false),
    }
}

/// The actions of a shortest path to `property`: a counterexample of an invariant, or an example of a situation. `None`
/// if there is no path.
pub fn shortest<M: Mutable>(model: &M, property: &'static str) -> Option<Vec<M::Action>> {
    let mut best = None;
    let mut below = None;
    loop {
        let mut builder = model.clone().checker().finish_when(HasDiscoveries::AnyOf([property].into()));
        if let Some(depth) = below {
            builder = builder.target_max_depth(depth);
        }
        let Some(path) = builder.spawn_bfs().join().discovery(property) else { return best };
        let actions = path.into_actions();
        // a path of n actions ends at depth n + 1, and the checker does not examine states at the maximum depth
        below = Some(actions.len() + 1);
        let at_once = actions.is_empty();
        best = Some(actions);
        if at_once {
            return best;
        }
    }
}
