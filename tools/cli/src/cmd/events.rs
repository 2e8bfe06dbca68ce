//! `luna events`: prints the event history of a volume, which [`luna_client::events`] reads.

use crate::output::print_json;
use anyhow::Result;
use luna_client::escape::escaped;
use luna_client::events::{self, Event};
use luna_client::luns::find;
use luna_client::{local_time, mounts};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// About as many events as the LUN holds.
const DEFAULT_LINES: usize = 1000;

/// Arguments of `luna events`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Events are stored on the LUN, so every host shows the same history, even after all hosts have failed. The LUN holds \
about a thousand events; the oldest are overwritten, except for the last 32 host failures.

Examples:
  luna events /srv/vms
  luna events /dev/mapper/mpatha   # works even if no host can mount the volume"
)]
pub struct EventsArgs {
    /// A mount point or a LUN [default: the only Luna mount on this host]
    #[arg(value_name = "DIR|LUN")]
    pub target: Option<PathBuf>,
    /// Show only the last N events; with 1000 or more, also all older host failures
    #[arg(long, short = 'n', value_name = "N", default_value_t = DEFAULT_LINES)]
    pub lines: usize,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// The output of `--json`.
#[derive(Serialize)]
struct EventsJson {
    format: u32,
    events: Vec<Event>,
}

/// Runs the command.
pub fn run(args: &EventsArgs) -> Result<()> {
    let target = args.target.as_deref();
    let is_lun = |t: &Path| matches!(mounts::at(t), Ok(None)) && !t.is_dir();
    let lun = match target.filter(|t| is_lun(t)) {
        Some(lun) => find::lun_text(lun)?.to_owned(),
        None => find::lun_of(mounts::chosen(target)?)?,
    };
    let mut events = events::read(&lun)?;
    keep_last(&mut events, args.lines);
    if args.json {
        print_json(&EventsJson { format: 1, events });
        return Ok(());
    }
    for e in &events {
        let time = e.time_ms.and_then(|ms| local_time::from_unix_ms(ms as i64));
        println!("{:<19}  {}", time.as_deref().unwrap_or("-"), escaped(&e.text));
    }
    Ok(())
}

/// Host failures are stored for longer than other events, so the default limit must not hide them.
fn keep_last(events: &mut Vec<Event>, lines: usize) {
    let newest = events.split_off(events.len().saturating_sub(lines));
    events.retain(|event| lines >= DEFAULT_LINES && event.kind == "evicted");
    events.extend(newest);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_limit_hides_no_host_failure() {
        let records_shown = |lines| {
            let kind = |record| if record == 3 { "evicted" } else { "freeze" };
            let event = |record| Event {
                record,
                time_ms: None,
                kind: kind(record).into(),
                host: String::new(),
                by: String::new(),
                text: String::new(),
            };
            let mut events: Vec<Event> = (0..1020).map(event).collect();
            keep_last(&mut events, lines);
            events.iter().map(|event| event.record).take(2).collect::<Vec<_>>()
        };
        assert_eq!([records_shown(DEFAULT_LINES), records_shown(2)], [[3, 20], [1018, 1019]]);
    }
}
