//! Reservation checks: whether every host is registered on every path, and whether the LUN accepts writes only from registered hosts.

use crate::error::{CertifyError, Result};
use crate::facts::working_paths;
use crate::finding::{Advice, Check, Finding, ONLY_SAN, counted};
use crate::host::{Host, read, write};
use crate::layout::Region;
use crate::link::is_conflict;
use crate::registration::is_certify_key;
use crate::sealed::BLOCK;
use luna_lun::{LunSpec, Reservation, device, inquiry};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(super) const LATE_WRITE: &str = "a failed host can silently overwrite newer VM data";
pub(super) const OTHER_FENCE: &str = "mount with -o fence_cmd=PROGRAM or -o fence=watchdog (docs/fencing.md)";

/// How the hosts can fence each other. The variant names are exchanged as JSON with hosts of other releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Method {
    Reservation,
    /// Through the NBD server, which works only if it is `luna serve`.
    Server,
    /// Fencing is impossible, for this reason.
    None(String),
}

/// This host's key, and its reachable paths.
pub(super) struct OwnKey {
    pub(super) paths: Vec<PathBuf>,
    pub(super) key: u64,
    pub(super) reservation: Arc<Reservation>,
}

/// Fails unless the method is [`Method::Reservation`].
pub(super) fn own_key(host: &Host<'_>) -> Result<OwnKey> {
    let (Some(disk), Some((key, reservation))) = (&host.registration.device, host.registration.held()) else {
        return Err(CertifyError::RegistrationLost);
    };
    Ok(OwnKey { paths: device::reachable_paths(disk), key, reservation })
}

/// The checks `registration` and `initiators`. Returns the method that all hosts have.
pub(super) fn choose_method(host: &Host<'_>) -> Result<Method> {
    let keys = host.team.exchange(&host.registration.held().map(|(key, _)| key))?;
    let none = |why: &str| Method::None(why.into());
    let skipped = |why: &str| vec![Check::REGISTRATION.skipped(why), Check::INITIATORS.skipped(why)];
    let (method, found) = match (&host.registration.unable, &host.link.spec) {
        (Some(why), _) => {
            let advice = Advice { needs_fence_option: true, ..Advice::default() };
            let change = format!("enable persistent reservations on the array, or {OTHER_FENCE}");
            let skip_reason = "needs reservations";
            (
                none(skip_reason),
                vec![Check::REGISTRATION.fails(why, LATE_WRITE, change).advise(advice), Check::INITIATORS.skipped(skip_reason)],
            )
        }
        _ if keys[host.me()].is_some() => registered(host, &keys)?,
        (_, LunSpec::Path(_)) => (none("no other host can write to this LUN"), skipped("no other host can write to this LUN")),
        _ => (Method::Server, skipped(ONLY_SAN)),
    };
    host.share_findings(found)?;
    let methods = host.team.exchange(&method)?;
    Ok(match methods.iter().find(|method| matches!(method, Method::None(_))) {
        Some(none) => none.clone(),
        None if methods.iter().all(|other| *other == method) => method,
        None => {
            let found = "some hosts use the LUN as a block device, others through an NBD server";
            host.record(Check::INITIATORS.fails(found, LATE_WRITE, "connect all hosts in the same way"));
            none("the hosts reach the LUN in different ways")
        }
    })
}

fn registered(host: &Host<'_>, keys: &[Option<u64>]) -> Result<(Method, Vec<Finding>)> {
    let OwnKey { paths, key, reservation } = own_key(host)?;
    let has = |key: u64| paths.iter().filter(|path| reservation.is_registered_as(path, key) == Some(true)).count();
    let twin = keys.iter().position(|other| other.is_some_and(|other| other != key && has(other) > 0));
    if let Some(twin) = twin {
        let found = format!("this host has the same initiator as host {}", twin + 1);
        let change = "give each host its own initiator name, WWPNs, or /etc/nvme/hostnqn and hostid";
        let found = Check::INITIATORS.fails(found, "neither can be fenced alone, so Luna refuses the second mount", change);
        return Ok((Method::None("two hosts share an initiator".into()), vec![found]));
    }
    let initiators = match host.count() {
        1 => Check::INITIATORS.skipped("needs a second host"),
        _ => Check::INITIATORS.ok("each host has its own initiator"),
    };
    let working = host.registration.device.as_deref().map_or(0, |disk| working_paths(disk).len());
    // A standby path has a key although it cannot be read. NVMe has one registration for all paths.
    let with_key = working.max(reservation.registered_paths().len());
    let all = host.own_facts().paths;
    let registration = match paths.len() - has(key) {
        0 if with_key < all => Check::REGISTRATION.warns(
            format!("{with_key} of {all} paths are registered; the others are down"),
            "on failover to such a path, VMs wait up to 5 s, and those on attached images get I/O errors",
            "make QEMU pause these VMs on errors: werror=stop,rerror=stop",
        ),
        0 => Check::REGISTRATION.ok(format!("each host is registered on its {}", counted(host.own_facts().paths, "path"))),
        missing => Check::REGISTRATION.warns(
            format!("{missing} of {} paths are not registered", paths.len()),
            "writes on these paths are rejected and retried, and attached images get I/O errors",
            "check whether the array limits registrations per LUN or to certain ports",
        ),
    };
    Ok((Method::Reservation, vec![registration, initiators]))
}

pub(super) fn run(host: &Host<'_>, method: &Method) -> Result<()> {
    let skip_reason = match method {
        Method::Reservation => None,
        Method::Server => Some(ONLY_SAN),
        Method::None(why) => Some(why.as_str()),
    };
    if let Some(why) = skip_reason {
        let all = [
            Check::REGISTRATION,
            Check::SECOND_REGISTRATION,
            Check::KEY_LIST,
            Check::WRITE_EXCLUSIVE,
            Check::NEW_PATH,
            Check::REGISTRATIONS,
        ];
        all.into_iter().for_each(|check| host.record(check.skipped(why)));
        return Ok(());
    }
    let first_keys = host.team.exchange(&own_key(host)?.key)?;
    // one host at a time, so that the others keep the LUN reserved
    for turn in 0..host.count() {
        let mut found = Vec::new();
        if turn == host.me() {
            host.registration.expect_conflicts(true);
            let result = own_turn(host, &first_keys);
            host.registration.expect_conflicts(false);
            found = result?;
        }
        host.share_findings(found)?;
    }
    let keys = host.team.exchange(&own_key(host)?.key)?;
    host.share_findings(key_list(host, &keys)?)
}

fn own_turn(host: &Host<'_>, first_keys: &[u64]) -> Result<Vec<Finding>> {
    let found = vec![write_exclusive(host)?, new_path(host)?];
    let paths = own_key(host)?.paths;
    let listed = paths.first().filter(|_| host.is_first()).and_then(|path| inquiry::keys(path).ok()).unwrap_or_default();
    // Remove the keys of hosts that were killed in an earlier run.
    let stale = listed.keys.into_iter().filter(|key| is_certify_key(*key) && !first_keys.contains(key)).collect();
    register_new_key(host, stale)?;
    let second = Check::SECOND_REGISTRATION.ok("a new key replaces the old one");
    Ok(found.into_iter().chain([second]).collect())
}

/// Registers a new key. A failure ends the run, because a host without a key cannot even write its results for the others.
pub(super) fn register_new_key(host: &Host<'_>, stale: Vec<u64>) -> Result<()> {
    host.control.gate.wait_until_open()?;
    host.registration.register_new_key(stale).map_err(|error| {
        let change = format!("contact the vendor, or disable reservations and {OTHER_FENCE}");
        host.record(Check::SECOND_REGISTRATION.warns(error.to_string(), "a host that has unmounted or failed cannot mount again", change));
        CertifyError::SecondRegistration(error)
    })
}

/// Whether this path accepts a write.
fn accepts_write(host: &Host<'_>, path: &Path) -> Result<bool> {
    let region = Region::block(host.part(host.me()).start);
    let disk = host.open_path(path)?;
    match write(&*disk, host.stamp(3), region, 1) {
        Err(error) if !is_conflict(&error) => Ok(read(&*disk, region.at, BLOCK).map(|_| false)?),
        result => Ok(result.is_ok()),
    }
}

fn count_accepting(host: &Host<'_>, paths: &[PathBuf]) -> Result<usize> {
    paths.iter().map(|path| accepts_write(host, path).map(usize::from)).sum()
}

fn write_exclusive(host: &Host<'_>) -> Result<Finding> {
    let OwnKey { paths, key, reservation } = own_key(host)?;
    // The reservation is released with the last key, so a single host keeps one path registered.
    let kept = usize::from(host.count() == 1);
    if paths.len() <= kept {
        return Ok(Check::WRITE_EXCLUSIVE.skipped("needs a second host"));
    }
    // Errors are ignored, because an array may remove the key from all paths with the first command and reject the rest.
    paths[kept..].iter().for_each(|path| _ = (0..3).any(|_| reservation.unregister_path(path)));
    if paths[kept..].iter().any(|path| reservation.is_registered_as(path, key) != Some(false)) {
        reservation.check();
        return Ok(Check::WRITE_EXCLUSIVE.skipped("the LUN did not remove this host's key"));
    }
    // A path that was too slow to be listed above still has its key, and is right to accept a write.
    let accepted = count_accepting(host, &paths[kept..])? > 0;
    host.control.require_running()?;
    let reads = host.open_paths()?.iter().all(|path| read(&**path, 0, BLOCK).is_ok());
    reservation.check();
    let advice = Advice { needs_fence_option: true, ..Advice::default() };
    Ok(match (accepted, reads) {
        // Some arrays register a host rather than each of its paths.
        (true, _) if kept == 1 => Check::WRITE_EXCLUSIVE.skipped("needs a second host"),
        (true, _) => {
            let change = format!("disable reservations on the array and {OTHER_FENCE}");
            Check::WRITE_EXCLUSIVE.fails("the LUN accepts writes from an unregistered host", LATE_WRITE, change).advise(advice)
        }
        (_, false) => Check::WRITE_EXCLUSIVE.warns("an unregistered host cannot read", "a second host cannot mount", "contact the vendor"),
        _ => Check::WRITE_EXCLUSIVE.ok("an unregistered host can read, but its writes are rejected"),
    })
}

fn new_path(host: &Host<'_>) -> Result<Finding> {
    let OwnKey { paths, reservation, .. } = own_key(host)?;
    paths.last().into_iter().for_each(|path| _ = reservation.unregister_path(path));
    reservation.check();
    Ok(match paths.len() - count_accepting(host, &paths)? {
        0 if paths.is_empty() => Check::NEW_PATH.skipped("no path has answered in time"),
        0 => Check::NEW_PATH.ok("an unregistered path is detected and registered"),
        refusing => Check::NEW_PATH.warns(
            format!("{} cannot be registered later", counted(refusing, "path")),
            "writes on such a path are rejected and retried; if no other path is left, VMs wait",
            "check whether the array limits registrations per LUN",
        ),
    })
}

fn key_list(host: &Host<'_>, keys: &[u64]) -> Result<Vec<Finding>> {
    let OwnKey { paths, key, reservation } = own_key(host)?;
    let own = paths.iter().filter(|path| reservation.is_registered_as(path, key) == Some(true)).count();
    let counts = host.team.exchange(&(own, paths.len()))?;
    let have: usize = counts.iter().map(|(registered, _)| registered).sum();
    let wanted: usize = counts.iter().map(|(_, reachable)| reachable).sum();
    let found = format!("the LUN holds {have} of the {} for {}", counted(wanted, "registration"), counted(host.count(), "host"));
    let registrations = match have == wanted {
        true => Check::REGISTRATIONS.ok(format!("{found}; 64 such hosts need {}", wanted * 64 / host.count())),
        false => Check::REGISTRATIONS.warns(found, "additional hosts cannot mount", "use fewer hosts or paths, or raise the array's limit"),
    };
    let wrong = |found: String| Check::KEY_LIST.warns(found, "hosts may be unable to mount, or to notice a lost key", "contact the vendor");
    let list = match paths.iter().map(|path| inquiry::keys(path)).collect::<std::io::Result<Vec<_>>>() {
        Err(error) => wrong(format!("the key list cannot be read: {error}")),
        Ok(lists) if lists.iter().any(|list| !list.is_reserved) => wrong("the reservation is not reported".into()),
        Ok(lists) if lists.iter().any(|list| keys.iter().any(|key| !list.keys.contains(key))) => wrong("a host's key is not listed".into()),
        Ok(lists) => match lists.iter().map(|list| list.keys.iter().filter(|key| !keys.contains(key)).count()).max() {
            Some(others @ 1..) => Check::KEY_LIST.warns(
                format!("the list contains {} from other hosts or applications", counted(others, "key")),
                "their owners can write to the LUN until luna mkfs removes the keys",
                "map the LUN only to the hosts that run Luna",
            ),
            _ => Check::KEY_LIST.ok("every path lists the keys of all hosts, and no others"),
        },
    };
    Ok(vec![list, registrations.figure("registrations", have as f64)])
}
