//! The steps of a run, in their order. All hosts run all of them.
//!
//! | file | checks |
//! |---|---|
//! | `identity` | what the LUN is, and whether all of it exists |
//! | `keys` | registrations |
//! | `fence`, `late_writes` | a host is fenced while it writes |
//! | `visibility`, `tearing`, `space` | what is read after writes, discards and zeroes |
//! | `time` | latency, and the heartbeat under load |
//! | `faults` | a failed path and a restart, which the administrator causes |

mod faults;
mod fence;
mod identity;
mod keys;
mod late_writes;
mod space;
mod tearing;
mod time;
mod visibility;

use crate::control::{StepTiming, silence_limit};
use crate::error::Result;
use crate::host::Host;
use std::time::Instant;

/// A step's name, its percentage of the run's duration, and its function.
type Step<'a> = (&'static str, u32, &'a dyn Fn(&Host<'_>) -> Result<()>);

pub(crate) fn run(host: &Host<'_>) -> Result<()> {
    host.control.state().silence_limit = silence_limit(host.share(100));
    host.control.set_status("identity");
    identity::run(host)?;
    let method = keys::choose_method(host)?;
    let steps: [Step<'_>; 11] = [
        ("reservations", 1, &|host| keys::run(host, &method)),
        ("fencing during writes", fence::SHARE, &|host| fence::run(host, &method)),
        ("read-after-write consistency", visibility::SHARE, &visibility::run),
        ("torn blocks", tearing::SHARE, &tearing::run),
        ("discards and zeroes", 4, &space::run),
        ("latency", time::LATENCY_SHARE, &time::latency),
        ("full load", time::LOAD_SHARE, &|host| time::full_load(host, &method)),
        ("path failure", 1, &faults::path_failure),
        ("all paths down", 1, &|host| fence::cut_off(host, &method)),
        ("array restart", 1, &|host| faults::restart(host, &method)),
        ("removing the test data", 1, &clean_up),
    ];
    let total = f64::from(steps.iter().map(|(_, share, _)| *share).sum::<u32>());
    let mut done = 0.0;
    for (name, share, step) in steps {
        let mut state = host.control.state();
        let fraction = f64::from(share) / total;
        state.progress.status = name.into();
        state.progress.done = done;
        state.step = StepTiming { begun: Instant::now(), planned: host.share(share), fraction };
        drop(state);
        step(host)?;
        done += fraction;
    }
    Ok(())
}

fn clean_up(host: &Host<'_>) -> Result<()> {
    const CHUNK: u64 = 64 << 20;
    let disk = host.disk();
    let part = host.part(host.me());
    for at in part.clone().step_by(CHUNK as usize) {
        disk.write_zeroes(at, CHUNK.min(part.end - at))?;
    }
    disk.flush()?;
    host.team.sync()
}
