//! Decides which targets get PREEMPT AND ABORT, and whether its reply ends a fence, for mounts and for all tools.
//!
//! An unknown target gets the command, because a conforming one then stops even a write that is stuck. A target that it is known to harm, or
//! that ignores it, does not.
//!
//! Invariant: the reply of a SCSI target ends a fence only if the administrator says so. An array may abort only the writes on the controller
//! that received the command, as SCST does under many vendor names, and nothing that a host can read shows this.

/// The vendor names of the Linux SCSI target (LIO), and of NAS devices that are built on it.
const LIO_VENDORS: [&str; 3] = ["LIO-ORG", "SYNOLOGY", "QNAP"];
/// How the WWIDs of LIO begin under any vendor name.
const LIO_WWID_PREFIX: &str = "naa.6001405";
/// The vendor names of FreeBSD's target (CTL).
const CTL_VENDORS: [&str; 2] = ["FREEBSD", "FreeNAS"];
/// The vendor names of SCST's device handlers, and of TrueNAS, whose Linux edition is built on SCST.
const SCST_VENDORS: [&str; 4] = ["SCST_BIO", "SCST_FIO", "SCST_USR", "TrueNAS"];
/// How the WWIDs of TrueNAS begin under any vendor name.
const TRUENAS_WWID_PREFIX: &str = "naa.6589cfc";

/// Why a fence is a PREEMPT without ABORT. The variant names are stored for `luna restart`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, serde::Deserialize, serde::Serialize)]
pub enum NoAbort {
    /// The administrator has chosen this.
    #[error("preempt_abort=no is set")]
    Disabled,
    /// LIO waits for the data of each write that the host had begun to send. If the host has lost power, it never arrives, and all hosts hang.
    /// But LIO rejects a write whose data arrives after the key is gone, so PREEMPT is enough.
    ///
    /// SCST never answers the commands that it has aborted, so their host hangs until they time out. Its kernel crashes if it is freeing a
    /// session of that host at the same moment.
    #[error("ABORT can hang the Linux LIO target and crash SCST")]
    CanHang,
    /// CTL confirms PREEMPT AND ABORT, but aborts nothing. Under other vendor names, it is recognized by its lack of APTPL.
    #[error("this may be FreeBSD's CTL, which confirms ABORT without aborting anything")]
    NotTrusted,
    /// The target does not implement the command.
    #[error("the LUN refuses PREEMPT AND ABORT")]
    Refused,
}

/// What a path reports about its target. The names are empty for NVMe.
#[derive(Clone, Debug, Default)]
pub(super) struct TargetName {
    pub(super) vendor: String,
    pub(super) wwid: String,
    pub(super) is_nvme: bool,
}

impl TargetName {
    fn is_scst(&self) -> bool {
        is_one_of(&self.vendor, &SCST_VENDORS) || self.wwid.starts_with(TRUENAS_WWID_PREFIX)
    }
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
        None if names.iter().any(TargetName::is_scst) => Some(NoAbort::CanHang),
        Some(true) | None => (!accepts_abort()).then_some(NoAbort::Refused),
    }
}

/// Whether the reply to PREEMPT AND ABORT counts as proof that the writes of the host have ended on all controllers.
pub(super) fn is_reply_trusted(setting: Option<bool>, names: &[TargetName]) -> bool {
    setting.unwrap_or_else(|| !names.is_empty() && names.iter().all(|name| name.is_nvme))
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
            ("TrueNAS ", "", Some(NoAbort::CanHang)),
            ("ACME", "naa.6589cfc0000005a4e", Some(NoAbort::CanHang)),
            ("SCST_BIO", "eui.3132", Some(NoAbort::CanHang)),
            ("SCST_FIO", "", Some(NoAbort::CanHang)),
            ("ACME", "naa.6123456", None),
            ("", "", None),
        ] {
            let names = [TargetName { vendor: vendor.into(), wwid: wwid.into(), is_nvme: false }];
            assert_eq!(decide(None, &names, false, || true), expected, "{vendor}");
            assert!(decide(None, &names, true, || true).is_some(), "{vendor} without APTPL");
            assert_eq!(decide(Some(true), &names, true, || true), None, "{vendor}");
            assert_eq!(decide(Some(true), &names, false, || false), Some(NoAbort::Refused), "{vendor}");
            assert_eq!(decide(Some(false), &names, false, || true), Some(NoAbort::Disabled), "{vendor}");
        }
    }

    #[test]
    fn a_lun_without_paths_counts_as_scsi() {
        assert!(!is_reply_trusted(None, &[]));
    }
}
