//! The report as text: the LUN, one line for each check, and the verdict.

use crate::size::human;
use luna_certify::{Grade, Report, Verdict};
use std::fmt::Write;

/// Widths of the columns: check and result, what was found, what it means.
const HEAD: usize = 32;
const FOUND: usize = 46;
const MEANS: usize = 40;

/// `hosts`: their names.
pub(super) fn text(report: &Report, lun: &str, hosts: &[String]) -> String {
    let mut out = String::new();
    if let Some(first) = report.hosts.first() {
        let maker = [&first.vendor, &first.model, &first.firmware].map(String::as_str).join(" ");
        let maker = maker.split_whitespace().collect::<Vec<_>>().join(" ");
        let maker = if maker.is_empty() { maker } else { format!("{maker}, ") };
        let _ = writeln!(out, "LUN    {lun}: {maker}{}, {}", first.transport, human(first.size_bytes));
    }
    let hosts: Vec<String> = hosts.iter().zip(1..).map(|(name, number)| format!("{number} {name}")).collect();
    let _ = writeln!(out, "hosts  {}\n", hosts.join(", "));
    row(&mut out, &format!("{:<23}result", "check"), "found", "for guests");
    let mut area = "";
    for one in &report.checks {
        if one.area != area {
            area = &one.area;
            let _ = writeln!(out, "{area}");
        }
        row(&mut out, &format!("  {:<21}{}", one.check, one.result.word()), &one.found, &one.means);
        if !one.change.is_empty() {
            for line in wrap(&format!("Change: {}", one.change), FOUND + MEANS) {
                let _ = writeln!(out, "{:HEAD$}{line}", "");
            }
        }
    }
    out + "\n" + &verdict(report, lun)
}

fn row(out: &mut String, head: &str, found: &str, means: &str) {
    let (found, means) = (wrap(found, FOUND), wrap(means, MEANS));
    for n in 0..found.len().max(means.len()) {
        let [found, means] = [&found, &means].map(|lines| lines.get(n).map_or("", String::as_str));
        let line = format!("{:HEAD$}{found:FOUND$}  {means}", if n == 0 { head } else { "" });
        let _ = writeln!(out, "{}", line.trim_end());
    }
}

fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace().map(|word| word.replace(char::is_control, "?")) {
        match lines.last_mut().filter(|line| line.len() + word.len() < width) {
            Some(line) => *line += &format!(" {word}"),
            None => lines.push(word),
        }
    }
    lines
}

fn verdict(report: &Report, lun: &str) -> String {
    let names = |result| report.names(result).join(", ");
    let mut out = match report.verdict {
        Verdict::Ok => "Verdict: ok. The LUN has kept all that was tested.\n".to_owned(),
        Verdict::Hurts => format!("Verdict: hurts. Nothing was lost, but these need a look: {}.\n", names(Grade::Hurts)),
        Verdict::Unsafe => format!("Verdict: unsafe. Guests can lose data: {}.\n", names(Grade::Unsafe)),
        Verdict::Incomplete => "Verdict: none, because the run has not ended.\n".to_owned(),
    };
    if !report.is_complete {
        return out;
    }
    let skipped = report.checks.iter().filter(|one| one.result == Grade::Skipped && !one.found.starts_with("only for"));
    let skipped: Vec<&str> = skipped.map(|one| one.check.as_str()).collect();
    if !skipped.is_empty() {
        let _ = writeln!(out, "Not tested: {}.", skipped.join(", "));
    }
    let or = |list: String, none: &str| if list.is_empty() { none.to_owned() } else { list };
    let _ = writeln!(out, "Settings: {}.", or(report.settings.join(" "), "the defaults fit"));
    let _ = writeln!(out, "Mount options: {}.", or(report.mount_options.join(","), "none"));
    if report.verdict != Verdict::Unsafe {
        let _ = writeln!(out, "Next, on one host: luna mkfs --label NAME {lun}. It takes these over.");
    }
    out
}
