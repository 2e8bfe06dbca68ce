//! `luna send`: its arguments, the schedule, retries and output. [`super::round`] does the work.

use super::catalog::{Catalog, require_no_sets_below};
use super::connection::{Connection, Target};
use super::decision::NeedsDecision;
use super::images::Selection;
use super::placement::Placement;
use super::report::{Report, Status, is_registered, register};
use super::round::{Delivery, Options, Round};
use super::source_space::SourceSpace;
use super::store::{Lock, SEND_LOCK, SERVICE_LOCK, Store};
use crate::cmd::local_time::{from_unix_ms, now_ms};
use crate::escape::{escaped, json_line};
use crate::{failure::one_line, lun_check::require_lun_of, signals, size::human};
use anyhow::{Result, anyhow};
use luna_replication::message::{Reason, Refusal};
use luna_replication::retention::MAX_KEEP_DAYS;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    io::Write,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
const FULL_RETRY_DELAY: Duration = Duration::from_secs(60);
/// With longer intervals, each round has a connection of its own.
const MAX_IDLE_CONNECTION: Duration = Duration::from_secs(60);
/// Time for another host to get the service lock.
const HANDOVER_DELAY: Duration = Duration::from_millis(500);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `luna send`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Takes a crash-consistent recovery point of the images, and sends it to a Luna volume on another site over ssh. After the \
first copy, only changes are sent, and an interrupted transfer resumes. Run 'luna restore' on the other site to fail over.

With --every, start the same command on all hosts: one of them sends, and another takes over if it fails.

Exit status: 0 on success, 1 on failure, 3 if an administrator must decide, for example because the other site has taken over.

Examples:
  luna send /srv/vms/images/100 --to root@kvm-b1:/srv/vms/replica/100 --every 15min
  luna send /srv/vms/web.raw --to /srv/vms/replica/web --via 'pv -qL 20M | ssh -C kvm-b1 luna receive'"
)]
pub struct SendArgs {
    /// The images of one VM (up to 32), or a directory with them. In a directory, hidden files and snapshots are skipped
    #[arg(required = true, value_name = "IMAGE")]
    pub images: Vec<PathBuf>,
    /// The replica directory on the other site. Repeat it for further hosts of that site, which are tried in turn
    #[arg(long, required = true, value_name = "[USER@]HOST:DIR", value_parser = Target::parse)]
    pub to: Vec<Target>,
    /// The replica directory on this volume [default: the same path as on the other site]
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Send a recovery point at this interval, from 1s to 1d, until stopped [default without TIME: 15min]
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "15min", value_parser = parse_interval)]
    pub every: Option<Duration>,
    /// How many days of recovery points the other site keeps from now on [default: unchanged; at first 7]
    #[arg(long, value_name = "DAYS", value_parser = keep_days_parser())]
    pub keep: Option<u32>,
    /// A shell command that leads to 'luna receive', instead of ssh. Then --to is only the directory
    #[arg(long, value_name = "COMMAND")]
    pub via: Option<String>,
    /// Compare all data with the other site, and send what is wrong there
    #[arg(long)]
    pub check: bool,
    /// Make this site the primary one, even if the other site has newer data
    #[arg(long, conflicts_with = "every")]
    pub claim: bool,
    /// Consider the link broken after this much silence, from 1s to 1h
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_timeout)]
    pub timeout: Duration,
    /// Print one line of JSON for each recovery point or failure
    #[arg(long)]
    pub json: bool,
}

pub(super) fn keep_days_parser() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(MAX_KEEP_DAYS))
}

fn parse_up_to(text: &str, max_seconds: u64) -> Result<Duration, String> {
    let time = crate::duration::parse(text)?;
    let is_in_range = (Duration::from_secs(1)..=Duration::from_secs(max_seconds)).contains(&time);
    if is_in_range { Ok(time) } else { Err(format!("it must be between 1s and {}", crate::duration::in_whole_units(max_seconds))) }
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    parse_up_to(text, 86_400)
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    parse_up_to(text, 3600)
}

struct Sender<'a> {
    args: &'a SendArgs,
    directory: &'a Path,
    options: Options,
    catalog: Catalog,
    connection: Option<Connection>,
    /// The index in `--to` of the target to use.
    target: usize,
    /// The warnings that have been printed.
    warnings: BTreeSet<String>,
}

/// Runs the command.
pub fn run(args: &SendArgs) -> Result<()> {
    let mut sender = Sender::new(args)?;
    let result = match args.every {
        Some(interval) => sender.serve(interval),
        None => sender.send_once(),
    };
    if let Err(error) = &result
        && args.json
    {
        sender.print_failure(error, "");
    }
    result
}

impl<'a> Sender<'a> {
    fn new(args: &'a SendArgs) -> Result<Self> {
        for target in &args.to {
            let problem = match (&target.host, &args.via) {
                (None, None) => format!("--to {target} names no host; use --to HOST:{target}, or --via"),
                (Some(_), Some(_)) => format!("with --via, --to is only the directory: --to {}", target.directory),
                _ => continue,
            };
            return Err(clap::Error::raw(clap::error::ErrorKind::ValueValidation, escaped(problem) + "\n").into());
        }
        let directory = args.dir.as_deref().unwrap_or(Path::new(&args.to[0].directory));
        let options = Options {
            keep_days: args.keep,
            interval: args.every,
            timeout: args.timeout,
            checks: args.check,
            claims: args.claim,
            rival_epoch: 0,
        };
        Ok(Self { args, directory, options, catalog: Catalog::default(), connection: None, target: 0, warnings: BTreeSet::new() })
    }

    fn check_arguments(&mut self) -> Result<Store> {
        let selection = Selection::find(&self.args.images, self.directory)?;
        let store = Store::create(self.directory)?;
        require_no_sets_below(&store)?;
        // The service of another VM would stand by forever, and never reach the check against the target.
        if let Some(newest) = self.catalog.points(&store)?.last().filter(|_| !self.args.claim) {
            selection.require_overlap(newest.paths(), &escaped(&store.path))?;
        }
        selection.warnings().into_iter().for_each(|warning| self.warn_once(warning));
        let SourceSpace { space, name } = SourceSpace::measure(&store, &self.args.images)?;
        if !space.allows_replication() && self.args.every.is_none() {
            self.warn_once(format!("{name} is nearly full, so no snapshot is kept, and the next run has to compare all data"));
        }
        Ok(store)
    }

    /// Sends the present content, and tries each target once.
    fn send_once(&mut self) -> Result<()> {
        let _lun = require_lun_of(&self.args.images[0], None)?;
        let store = self.check_arguments()?;
        let mut attempts_left = self.args.to.len();
        loop {
            match self.attempt(&store) {
                // A planned failover relies on a recovery point that is younger than this command.
                Ok(delivery) if delivery.is_resumed => {}
                Ok(_) => return Ok(()),
                Err(error) if attempts_left == 1 || error.is::<NeedsDecision>() => return Err(error),
                Err(error) => self.print_failure(&error, "; trying the next host"),
            }
            attempts_left -= usize::from(self.connection.is_none());
        }
    }

    fn serve(&mut self, interval: Duration) -> Result<()> {
        signals::act_as_daemon(None)?;
        signals::on_signal(signals::STOP, |_| std::process::exit(0))?;
        // Wrong arguments end the command. Whatever fails later may be temporary.
        require_lun_of(&self.args.images[0], None)?;
        self.check_arguments()?;
        let placement = Placement::watch(&self.args.images, self.directory.to_owned(), interval)?;
        let mut delay = FIRST_RETRY_DELAY;
        let mut failures = 0;
        loop {
            // It is held through the delay, or all hosts would retry at once. Then it is released, because another host may have more luck.
            let mut service_lock = None;
            let turn = self.take_turn(interval, &placement, &mut service_lock, || {
                delay = FIRST_RETRY_DELAY;
                failures = 0;
            });
            let Err(error) = turn else {
                self.connection = None;
                drop(service_lock);
                std::thread::sleep(HANDOVER_DELAY);
                continue;
            };
            if error.is::<NeedsDecision>() {
                return Err(error);
            }
            failures += 1;
            let is_full = error.downcast_ref::<Refusal>().is_some_and(|refusal| refusal.code == Reason::Full);
            let has_tried_all = failures % self.args.to.len() == 0;
            let pause = if is_full {
                FULL_RETRY_DELAY
            } else if has_tried_all {
                delay
            } else {
                FIRST_RETRY_DELAY
            };
            if has_tried_all {
                delay = (delay * 2).min(MAX_RETRY_DELAY);
            }
            self.print_failure(&error, &format!("; trying again in {} s", pause.as_secs()));
            std::thread::sleep(pause);
        }
    }

    /// Waits for the service lock, and sends until something fails or another host is better placed.
    fn take_turn(
        &mut self,
        interval: Duration,
        placement: &Placement,
        service_lock: &mut Option<Lock>,
        mut on_success: impl FnMut(),
    ) -> Result<()> {
        require_lun_of(&self.args.images[0], None)?;
        let store = Store::create(self.directory)?;
        let standby = || {
            let peer = Report::read(&store.path).ok().and_then(|report| report.peer).map_or(String::new(), |peer| format!(" to {peer}"));
            self.warn_once(escaped(format!("another luna send is replicating {}{peer}; standing by", escaped(&store.path))));
        };
        *service_lock = Some(store.lock(SERVICE_LOCK, standby)?);
        let is_overdue =
            || Report::read(&store.path).ok().and_then(|report| report.lag_seconds).is_none_or(|lag| lag > interval.as_secs() * 3 / 2);
        if placement.should_yield(&store)? && !is_overdue() {
            return Ok(());
        }
        loop {
            let due = Instant::now() + interval;
            let delivery = self.attempt(&store)?;
            on_success();
            if interval > MAX_IDLE_CONNECTION {
                self.connection = None;
            }
            while !delivery.is_resumed && Instant::now() < due {
                let rest = due.saturating_duration_since(Instant::now());
                std::thread::sleep(rest.min(SPACE_CHECK_INTERVAL));
                if rest > SPACE_CHECK_INTERVAL && !SourceSpace::measure(&store, &self.args.images)?.space.allows_replication() {
                    break;
                }
            }
            require_lun_of(&self.args.images[0], None)?;
            if placement.should_yield(&store)? {
                return Ok(());
            }
        }
    }

    /// One round with the current target. After a failure, the connection is closed, and the next target is current.
    fn attempt(&mut self, store: &Store) -> Result<Delivery> {
        let _turn = store.lock(SEND_LOCK, || self.warn_once("waiting for another luna send to finish its transfer".to_owned()))?;
        let result = self.deliver(store);
        // A single run with a mistyped directory must not leave a set that `luna status` complains about.
        if result.is_ok() || self.args.every.is_some() || is_registered(store) {
            self.record(store, |status| status.error = result.as_ref().err().map(one_line));
        }
        match &result {
            Ok(delivery) => {
                self.print_delivery(delivery);
                self.options.checks &= delivery.is_resumed;
            }
            Err(_) => {
                self.connection = None;
                self.target = (self.target + 1) % self.args.to.len();
            }
        }
        result
    }

    fn deliver(&mut self, store: &Store) -> Result<Delivery> {
        let selection = Selection::find(&self.args.images, self.directory)?;
        let prepared = Round { store, catalog: &mut self.catalog, selection: &selection, options: self.options }.prepare();
        if self.args.every.is_some() {
            // A first copy can take days, and must be known to be late if the service stops in the middle of it.
            self.record(store, |_| ());
        }
        prepared?;
        let mut round = Round { store, catalog: &mut self.catalog, selection: &selection, options: self.options };
        let target = &self.args.to[self.target];
        let mut may_repeat = self.args.claim;
        loop {
            let open = self.connection.take().filter(|connection| !connection.link.is_broken());
            let connection = open.map_or_else(|| Connection::open(target, self.args.via.as_deref(), self.args.timeout), Ok)?;
            let error = match round.run(&connection) {
                Ok(delivery) => {
                    self.connection = Some(connection);
                    return Ok(delivery);
                }
                Err(error) => connection.explain(error),
            };
            let Some(refusal) = error.downcast_ref::<Refusal>() else { return Err(error) };
            round.settle(refusal, target.site())?;
            if matches!(refusal.code, Reason::Full | Reason::Failed) {
                return Err(error);
            }
            if !std::mem::take(&mut may_repeat) {
                return Err(anyhow!(NeedsDecision(one_line(&error))));
            }
        }
    }

    /// Updates what `luna status` shows. That is not worth failing for.
    fn record(&mut self, store: &Store, change: impl FnOnce(&mut Status)) {
        let updated = store.lock_state().and_then(|lock| {
            lock.update_status(|status| {
                status.peer = Some(self.args.to[self.target].to_string());
                status.interval_seconds = self.args.every.map(|interval| interval.as_secs()).or(status.interval_seconds);
                change(status);
            })
        });
        if let Err(error) = updated.and_then(|()| register(store)) {
            self.warn_once(format!("{}; 'luna status' may not show the lag of this set", one_line(&error)));
        }
    }

    fn warn_once(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            let _ = writeln!(std::io::stderr(), "luna: {warning}");
            self.warnings.insert(warning);
        }
    }

    fn print_delivery(&self, Delivery { point, counts, sent_bytes, is_resumed }: &Delivery) {
        let lag_seconds = now_ms().saturating_sub(point.time_ms).max(0) as f64 / 1000.0;
        let images = point.manifest.images.len();
        let mut text = format!(
            "{}: {images} image{}, {} changed, {} sent, lag {lag_seconds:.1} s",
            point.name(),
            if images == 1 { "" } else { "s" },
            human(counts.changed_bytes),
            human(*sent_bytes)
        );
        if *is_resumed {
            text += " (resumed)";
        } else if counts.repaired_bytes > 0 {
            text += &format!("; {} was wrong on the target, and is right in this recovery point", human(counts.repaired_bytes));
        } else if self.options.checks && counts.is_damage_unknown {
            text += "; this recovery point is verified, but some images had no earlier one to check";
        } else if self.options.checks {
            text += "; all data was compared, and nothing was wrong in the unchanged parts";
        }
        let values = json!({
            "recovery_point": point.name(), "images": images, "changed_bytes": counts.changed_bytes, "sent_bytes": sent_bytes,
            "repaired_bytes": counts.repaired_bytes, "lag_seconds": lag_seconds, "error": null,
        });
        self.print(&text, values);
    }

    fn print_failure(&self, error: &anyhow::Error, next_step: &str) {
        let values = json!({
            "recovery_point": null, "images": null, "changed_bytes": null, "sent_bytes": null, "repaired_bytes": null, "lag_seconds": null,
            "error": one_line(error),
        });
        self.print(&format!("{}{next_step}", one_line(error)), values);
    }

    fn print(&self, text: &str, mut values: Value) {
        values["time"] = format!("{:.3}", jiff::Timestamp::now()).into();
        let line = if self.args.json { json_line(&values) } else { format!("{}  {text}", from_unix_ms(now_ms()).unwrap_or_default()) };
        // Replication goes on even if its log is closed or full.
        let _ = writeln!(std::io::stdout(), "{line}");
    }
}
