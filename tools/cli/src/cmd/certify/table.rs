//! The report as text: the LUN, one line for each check, and the verdict.

use crate::output::at_spaces;
use luna_certify::{Finding, Grade, ONLY_SAN, Report, Verdict};
use luna_client::size::human;
use std::fmt::Write;

/// Column widths for check and result, finding, and impact. In a narrower terminal, the last two columns are merged.
const CHECK_WIDTH: usize = 32;
const FOUND_WIDTH: usize = 46;
const IMPACT_WIDTH: usize = 40;
const FULL_WIDTH: usize = CHECK_WIDTH + FOUND_WIDTH + 2 + IMPACT_WIDTH;
/// A shorter run makes too few I/Os for reliable timings.
const MIN_RELIABLE_RUN_S: u64 = 120;

/// Formats the report. `hosts` are the host names, and `width` is the terminal's width.
pub(super) fn text(report: &Report, lun: &str, hosts: &[String], width: Option<usize>) -> String {
    let mut out = String::new();
    let width = width.unwrap_or(FULL_WIDTH).clamp(CHECK_WIDTH + 20, FULL_WIDTH);
    if let Some(first) = report.hosts.first() {
        let maker = [&first.vendor, &first.model, &first.firmware].map(String::as_str).join(" ");
        let maker = wrap(&maker, usize::MAX).into_iter().map(|maker| maker + ", ").collect::<String>();
        let _ = writeln!(out, "LUN    {lun}: {maker}{}, {}", first.transport, human(first.size_bytes));
    }
    let hosts: Vec<String> = hosts.iter().zip(1..).map(|(name, number)| format!("{number}: {name}")).collect();
    let _ = writeln!(out, "hosts  {}\n", hosts.join(", "));
    let titles = if width == FULL_WIDTH { format!("{:FOUND_WIDTH$}  impact", "found") } else { "found".into() };
    let _ = writeln!(out, "{:<23}{:<9}{titles}", "check", "result");
    let mut area = "";
    for one in &report.checks {
        if one.area != area {
            area = &one.area;
            let _ = writeln!(out, "{}", area.to_uppercase());
        }
        let head = format!("  {:<21}{}", one.check, one.result.word());
        for (n, line) in lines(one, width).iter().enumerate() {
            let _ = writeln!(out, "{:CHECK_WIDTH$}{}", if n == 0 { &head } else { "" }, line.trim_end());
        }
    }
    out.push('\n');
    verdict(report, lun).iter().flat_map(|text| wrap(text, width)).fold(out, |out, line| out + &line + "\n")
}

/// The text of a check.
fn lines(one: &Finding, width: usize) -> Vec<String> {
    let titled =
        |title: &str, text: &str| if text.is_empty() { Vec::new() } else { wrap(&format!("{title}: {text}"), width - CHECK_WIDTH) };
    let mut lines = if width == FULL_WIDTH {
        let columns = [wrap(&one.found, FOUND_WIDTH), wrap(&one.means, IMPACT_WIDTH)];
        let cell = |column: usize, n: usize| columns[column].get(n).map_or("", String::as_str);
        (0..columns[0].len().max(columns[1].len())).map(|n| format!("{:FOUND_WIDTH$}  {}", cell(0, n), cell(1, n))).collect()
    } else {
        [wrap(&one.found, width - CHECK_WIDTH), titled("Impact", &one.means)].concat()
    };
    lines.extend(titled("Action", &one.change));
    lines
}

pub(super) fn wrap(text: &str, width: usize) -> Vec<String> {
    let words = Vec::from_iter(text.split_whitespace()).join(" ").replace(char::is_control, "?");
    textwrap::wrap(&words, at_spaces(width)).into_iter().filter(|line| !line.is_empty()).map(String::from).collect()
}

fn verdict(report: &Report, lun: &str) -> Vec<String> {
    let names = |result| report.names(result).join(", ");
    let mut out = vec![match report.verdict {
        Verdict::Ok => "Verdict: ok. The LUN passed all checks that ran.".to_owned(),
        Verdict::Hurts => format!("Verdict: warn. No data was lost, but these checks need attention: {}.", names(Grade::Hurts)),
        Verdict::Unsafe => format!("Verdict: unsafe. VMs can lose data: {}.", names(Grade::Unsafe)),
        Verdict::Incomplete => "Verdict: none, because the run did not finish.".to_owned(),
    }];
    if !report.is_complete {
        return out;
    }
    let skipped = report.checks.iter().filter(|one| one.result == Grade::Skipped && one.found != ONLY_SAN);
    let skipped: Vec<&str> = skipped.map(|one| one.check.as_str()).collect();
    let or = |list: String, none: &str| if list.is_empty() { none.to_owned() } else { list };
    let notes = [
        (!skipped.is_empty(), format!("Not tested: {}.", skipped.join(", "))),
        (skipped.contains(&"restart-data"), "Only an array restart can show whether flushed data is durable.".into()),
        (report.hosts.len() == 1, "A single host cannot test shared access: repeat the run with two hosts.".into()),
        (report.seconds < MIN_RELIABLE_RUN_S, "The run was short, so its timings are approximate: repeat it without --time.".into()),
        (true, format!("Settings: {}.", or(report.settings.join(" "), "the defaults are suitable"))),
        (true, format!("Mount options: {}.", or(report.mount_options.join(","), "none"))),
        (
            report.checks.iter().any(|one| one.advice.avoids_abort),
            "The volume does not store preempt_abort=no, so give that option with every mount.".into(),
        ),
        (
            report.verdict != Verdict::Unsafe,
            "Next, create the volume on one host. It gets these settings and options automatically:".into(),
        ),
        (report.verdict != Verdict::Unsafe, format!("luna mkfs --label NAME {lun}")),
    ];
    out.extend(notes.into_iter().filter_map(|(applies, text)| applies.then_some(text)));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_fits_the_terminal() {
        let long = "some words that must be wrapped ".repeat(6);
        let finding = serde_json::json!({"area": "data", "check": "second-registration", "result": "hurts", "found": long, "means": long, "change": long, "figures": {}});
        let checks = vec![serde_json::from_value(finding).expect("a finding")];
        let settings = Vec::new();
        let mount_options = vec!["discard"];
        let hosts = vec![luna_certify::Facts::default()];
        let report = Report { luna: "", verdict: Verdict::Hurts, is_complete: true, seconds: 1, settings, mount_options, hosts, checks };
        for width in [60, 80, 119, 120, 200] {
            let text = text(&report, "/dev/x", &["a".into()], Some(width));
            assert!(text.lines().all(|line| line.len() <= width) && text.matches("wrapped").count() == 18, "{width}:\n{text}");
        }
    }
}
