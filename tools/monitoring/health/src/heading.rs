//! The verdict in words, as `luna status` prints it and `luna notify` sends it.

use crate::assessment::Assessment;
use crate::verdict::Health;
use luna_client::escape::escaped;
use luna_client::size::human;
use luna_control::state::MemberState;
use std::collections::BTreeSet;
use std::fmt::Write;

impl Assessment {
    /// The label of the volume, or else its LUN.
    pub fn volume_name(&self) -> String {
        let volume = &self.status.volume;
        escaped(if volume.label.is_empty() { &volume.lun } else { &volume.label })
    }

    /// The volume with its hosts and its free space.
    pub fn summary(&self) -> String {
        let status = &self.status;
        let hosts = status.members.iter().filter(|member| member.state == MemberState::Member).count();
        let space =
            status.space.as_ref().map_or_default(|space| format!(", {} of {} free", human(space.free_bytes), human(space.total_bytes)));
        let hosts = match status.slot {
            _ if status.standalone.is_some() => "standalone mount (read-only, not in a cluster)".into(),
            None => status.state.to_string(),
            Some(_) => format!("{hosts} host{}{space}", if hosts == 1 { "" } else { "s" }),
        };
        format!("{}, {hosts}", self.volume_name())
    }

    /// The first line, and two lines for each problem.
    pub fn heading(&self) -> String {
        let mut text = format!("{}: {}\n", self.health, self.summary());
        if let Some(freeze) = &self.status.freeze {
            let seconds = |ms: u64| ms as f64 / 1000.0;
            let elapsed = seconds(freeze.ms);
            let left = seconds(freeze.limit_ms.saturating_sub(freeze.ms));
            let by = &freeze.by;
            let _ = writeln!(text, "{:<10}by {by} for {elapsed:.1} s ('luna freeze'); writes wait for at most {left:.1} s more", "frozen");
        }
        for problem in &self.problems {
            let label = if problem.health == Health::Ok { "note" } else { "why" };
            let _ = writeln!(text, "{label:<10}{}\n{:<10}{}", escaped(&problem.why), "do", escaped(&problem.action));
        }
        let kinds: BTreeSet<&str> = self.problems.iter().map(|problem| problem.kind.name()).collect();
        if !kinds.is_empty() {
            let _ = writeln!(text, "{:<10}luna help {}", "more", Vec::from_iter(kinds).join(" "));
        }
        text
    }
}
