//! Decides which targets get PREEMPT AND ABORT, for mounts and for all tools.
//!
//! A wrong "no" adds 5 s to each recovery. A wrong "yes" can hang the target, or let a write land after the recovery has begun. So any doubt
//! means "no".

/// The vendor names of the Linux SCSI target (LIO), and of NAS devices that are built on it.
const LIO_VENDORS: [&str; 3] = ["LIO-ORG", "SYNOLOGY", "QNAP"];
/// How the WWIDs of LIO begin under any vendor name.
const LIO_WWID_PREFIX: &str = "naa.6001405";
/// The vendor names of FreeBSD's target (CTL). `TrueNAS` is not among them, because the Linux edition has the same name and does abort.
const CTL_VENDORS: [&str; 2] = ["FREEBSD", "FreeNAS"];

/// Why a fence is a PREEMPT without ABORT, followed by a wait for the writes that the target has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, serde::Deserialize, serde::Serialize)]
pub enum NoAbort {
    /// The administrator has chosen this.
    #[error("the mount option preempt_abort=no is set")]
    Disabled,
    /// LIO waits for the data of each write that the host had begun to send. If the host has lost power, it never arrives, and all hosts hang.
    /// But LIO rejects a write whose data arrives after the key is gone, so PREEMPT is enough.
    #[error("ABORT can hang the Linux LIO target")]
    CanHang,
    /// CTL confirms PREEMPT AND ABORT, but aborts nothing. Under other vendor names, it is recognized by its lack of APTPL.
    #[error("this may be FreeBSD's CTL, which confirms ABORT without aborting anything")]
    NotTrusted,
    /// The target does not implement the command.
    #[error("the LUN refuses PREEMPT AND ABORT")]
    Refused,
}

/// What a path reports about its target. Both are empty for NVMe.
#[derive(Clone, Debug, Default)]
pub(super) struct TargetName {
    pub(super) vendor: String,
    pub(super) wwid: String,
}

fn is_one_of(vendor: &str, names: &[&str]) -> bool {
    names.iter().any(|name| name.eq_ignore_ascii_case(vendor.trim()))
}

/// Whether a SCSI disk with these sysfs attributes is probably served by the Linux target (LIO).
pub fn is_linux_target(vendor: &str, wwid: &str) -> bool {
    is_one_of(vendor, &LIO_VENDORS) || wwid.starts_with(LIO_WWID_PREFIX)
}

/// Returns `None` if the LUN should get PREEMPT AND ABORT. `setting` is the administrator's choice, and `accepts_abort` tries the command.
pub(super) fn decide(
    setting: Option<bool>,
    names: &[TargetName],
    refuses_aptpl: bool,
    accepts_abort: impl FnOnce() -> bool,
) -> Option<NoAbort> {
    match setting {
        Some(false) => Some(NoAbort::Disabled),
        None if names.iter().any(|name| is_linux_target(&name.vendor, &name.wwid)) => Some(NoAbort::CanHang),
        None if refuses_aptpl || names.iter().any(|name| is_one_of(&name.vendor, &CTL_VENDORS)) => Some(NoAbort::NotTrusted),
        Some(true) | None => (!accepts_abort()).then_some(NoAbort::Refused),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_recognized_by_vendor_or_wwid() {
        for (vendor, wwid, expected) in [
            ("LIO-ORG ", "naa.6123456", Some(NoAbort::CanHang)),
            ("ACME", "naa.60014055a4e", Some(NoAbort::CanHang)),
            ("SYNOLOGY", "", Some(NoAbort::CanHang)),
            ("QNAP", "naa.6e843b6", Some(NoAbort::CanHang)),
            ("FreeBSD", "", Some(NoAbort::NotTrusted)),
            ("TrueNAS", "naa.6589cfc", None),
            ("", "", None),
        ] {
            let names = [TargetName { vendor: vendor.into(), wwid: wwid.into() }];
            assert_eq!(decide(None, &names, false, || true), expected, "{vendor}");
            assert!(decide(None, &names, true, || true).is_some(), "{vendor} without APTPL");
            assert_eq!(decide(Some(true), &names, true, || true), None, "{vendor}");
            assert_eq!(decide(Some(true), &names, false, || false), Some(NoAbort::Refused), "{vendor}");
            assert_eq!(decide(Some(false), &names, false, || true), Some(NoAbort::Disabled), "{vendor}");
        }
    }
}
