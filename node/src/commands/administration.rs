//! The short commands that change something: they confirm that a failed host is off or will not return, change a setting, or trim free
//! blocks.

use crate::commands::error::CommandError;
use crate::commands::status::by_name;
use crate::reports::deletions::follow_retention;
use crate::reports::history::tell;
use crate::state::MountState;
use luna_control::reply::{Confirmed, Forgotten, Trimmed};
use luna_control::status;
use luna_format::cluster::{EVENT_FORGET, MAX_RETENTION_SECONDS, RETENTION_KEY, Settings};
use luna_format::{Incarnation, Slot};
use serde_json::json;
use std::time::{Duration, Instant};

/// Time limit until a new setting, or an event, is in a record.
const SETTING: Duration = Duration::from_secs(8);

/// Gives the space of free blocks back to the LUN, for a part of the volume. The reply has the place for the next request.
pub(super) fn trim(mount: &MountState, group: u64, segment: u64) -> Result<Trimmed, CommandError> {
    let Some(volume) = mount.volume() else { return Err(CommandError::Mounting) };
    if mount.options.read_only {
        return Err(CommandError::ReadOnly);
    }
    if !volume.disk.geometry().can_trim {
        return Err(CommandError::NoDiscard);
    }
    let _step = mount.maintenance_io.lock();
    if mount.is_leaving() {
        return Err(CommandError::Unmounting);
    }
    // Another host may have added an unsafe LUN since the mount.
    let (_, _, sb) = luna_label::superblock::newest_superblock(&*volume.disk).map_err(CommandError::TrimSuperblock)?;
    if !mount.options.may_discard(&sb) {
        return Ok(Trimmed { is_unsafe: true, ..Trimmed::default() });
    }
    let done = volume.trim((group, segment)).map_err(CommandError::Trim)?;
    Ok(Trimmed { bytes: done.bytes, next: done.next, groups: volume.sb().ag_count, is_unsafe: false })
}

/// The operator confirms that an evicted host is off. The FENCED record then has the method Operator. Refused while a request of the host
/// may still take effect in the storage: the host is off, but its write would replace newer data.
pub(super) fn confirm_dead(mount: &MountState, slot: &str, accepts_data_loss: bool) -> Result<Confirmed, CommandError> {
    let unfenced = |view: Option<&luna_cluster::View>| -> Vec<(Slot, Incarnation)> {
        view.iter().flat_map(|v| &v.dead).filter(|d| !d.fenced).map(|d| (d.slot, d.incarnation)).collect()
    };
    let waiting = mount.host.inspect(|_, _, view| unfenced(view));
    let Some(&(slot, incarnation)) = waiting.iter().find(|(s, _)| s.to_string() == slot.trim()) else {
        return Err(CommandError::NotWaitingForFence { slot: slot.into(), waiting });
    };
    if let Err(why) = mount.fencer.check_confirmation(slot, incarnation)
        && !accepts_data_loss
    {
        return Err(why.into());
    }
    tracing::warn!(slot, incarnation, accepts_data_loss, "the operator has confirmed that the failed host is powered off");
    // requests that the target received before the host was switched off may take effect for up to D
    std::thread::sleep(Duration::from_millis(mount.fencer.timing.request_ms));
    let result = Ok(luna_cluster::FenceMethod::Operator);
    mount.host.post(crate::cluster::host::RouterInput::Cluster(luna_cluster::Input::FenceDone { slot, incarnation, result }));
    Ok(Confirmed { slot, incarnation })
}

/// Changes a setting of the volume for all hosts, and waits until this host has read it.
pub(super) fn set(mount: &MountState, key: &str, value: u32) -> Result<status::Settings, CommandError> {
    if key == "level" {
        let all = mount.host.inspect(|c, _, _| c.member_reports());
        let old: Vec<String> = all.into_iter().filter(|(.., level)| *level < Some(value)).map(|(name, ..)| name).collect();
        if !old.is_empty() {
            let hosts = old.join(", ");
            return Err(CommandError::HostsTooOld { value, hosts });
        }
        let now = mount.host.inspect(|c, _, _| c.settings().level);
        // it is never lowered, because files may use it; what the caller wants to allow is allowed
        if value <= now {
            return Ok(by_name(mount));
        }
    }
    let settings = || mount.host.inspect(|c, _, _| *c.settings());
    let key = if key == RETENTION_KEY {
        if value > MAX_RETENTION_SECONDS {
            return Err(CommandError::RetentionTooLong);
        }
        RETENTION_KEY
    } else {
        let valid = Settings::KEYS.iter().map(|k| k.0).find(|k| *k == key && settings().set(k, u64::from(value)));
        valid.ok_or_else(|| CommandError::InvalidSetting { key: key.into(), value })?
    };
    mount.host.post(crate::cluster::host::RouterInput::Cluster(luna_cluster::Input::Set { key, value }));
    if !is_soon(&|| by_name(mount).get(key) == Some(&json!(value))) {
        return Err(CommandError::SettingTimeout);
    }
    follow_retention(mount);
    Ok(by_name(mount))
}

/// Waits until a record has changed what `is_done` looks at. `false`: not in time.
fn is_soon(is_done: &dyn Fn() -> bool) -> bool {
    let begun = Instant::now();
    while !is_done() {
        if begun.elapsed() > SETTING {
            return false;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    true
}

/// An administrator knows that a failed host will not return: no host mentions it any more.
pub(super) fn forget(mount: &MountState, host: &str) -> Result<Forgotten, CommandError> {
    let lost = || mount.host.inspect(|c, _, _| c.lost_hosts()).into_iter().map(|host| host.name).collect::<Vec<_>>();
    let known = lost();
    if !known.iter().any(|name| name == host) {
        return Err(CommandError::NotMissing { host: host.into(), missing: known });
    }
    tell(mount, EVENT_FORGET, 0, host, "a failed host will not return");
    if !is_soon(&|| !lost().iter().any(|name| name == host)) {
        return Err(CommandError::ForgetTimeout);
    }
    Ok(Forgotten { forgotten: host.into() })
}
