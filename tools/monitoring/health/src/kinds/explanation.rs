//! The four parts that explain each kind of problem.

/// What an administrator needs to know about a kind of problem. Commands stand in backticks.
#[derive(Clone, Copy, Debug)]
pub struct Explanation {
    /// A short sentence without a period.
    pub title: &'static str,
    /// What has happened.
    pub cause: &'static str,
    /// What it means for the VMs.
    pub impact: &'static str,
    /// What Luna does by itself.
    pub response: &'static str,
    /// What the administrator should do.
    pub steps: &'static [&'static str],
    /// The pages below `docs/` that say more.
    pub pages: &'static [&'static str],
}
