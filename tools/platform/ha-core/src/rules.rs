//! Names the rules, so that a test can show what goes wrong without each of them. A release build applies them all.

use std::cell::Cell;

macro_rules! rules {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A rule of the protocol.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rule {
            $($(#[$doc])* $name,)*
        }

        pub(crate) const ALL: &[Rule] = &[$(Rule::$name,)*];
    };
}

rules! {
    /// A VM does not start while another live host is listed.
    RefuseSecondStart,
    /// Nor on a host that it has left.
    RefuseFormerHome,
    /// Nor from saved memory, except at its home.
    RefuseSavedMemory,
    /// Nor from a definition that is older than the stored one.
    RefuseOlderDefinition,
    /// Nor from memory that was saved before a disk last changed.
    RefuseChangedDisk,
    /// Nor on an image that it has left.
    RefuseLeftImage,
    /// Nor at a site from which it has failed over.
    RefuseStandby,
    /// The service does not start it on an image that it may have left.
    RefuseUnexplainedDrive,
    /// Nor on a host that has another domain with its name.
    RefuseTakenName,
    /// Nor on one that lacks a file.
    RefuseMissingFile,
    /// Nor on one that lacks a network.
    RefuseMissingNetwork,
    /// Nor after a cold start, until the other site has confirmed this one.
    AwaitSite,
    /// Nor on a LUN that was reverted or copied.
    HoldReverted,
    /// Nor after its host has unmounted the volume.
    HoldUnmounted,
    /// Placement leaves out the hosts that refuse a VM.
    HeedRefusals,
    /// A VM that depends on its host is restarted nowhere else.
    KeepAtHome,
    /// A VM has left the image that a running QEMU has replaced.
    NotePivot,
    /// It has also left its backing files.
    NoteBackingFiles,
    /// It has not left an image that an edit has replaced.
    AcceptEdit,
    /// A definition that is merely missing ends no record.
    KeepRecord,
    /// Even the home, and a host without HA, get firmware state that was stored later than their own.
    InstallLaterFirmware,
    /// Any host but the home gets the stored firmware state.
    InstallFirmware,
    /// The destination of a migration may have an old definition.
    DistrustDestination,
    /// A failed start does not cost the former home its definition and saved memory.
    RevertFailedStart,
    /// A deliberate stop ends the restarts.
    KeepStopped,
    /// libvirt also destroys the destination of a broken migration, which is no deliberate stop.
    OnlyHomeStops,
    /// A VM that has migrated out of the cluster is not restarted from its old disks.
    ReleaseEmigrant,
    /// Only the home saves the state of a VM.
    OnlyHomeSaves,
    /// The plan may be outdated by the time that a host has the lock.
    RecheckPlan,
    /// A host that has rebooted removes its entries.
    ClearAfterReboot,
    /// An isolated host suspends its VMs.
    Suspend,
    /// On its return, it kills those that it has lost.
    KillOusted,
    /// The service does not wait for a late host as an application would.
    Patience,
    /// An absent host does not hold up the VMs of another one.
    IgnoreBystander,
    /// A host that answers on the network gets its whole failover time.
    SparePathFailover,
    /// So does one whose VMs no other host could take.
    EvictOnlyForGain,
    /// A host that may resume gets the time for that.
    ResumeGrace,
    /// One that was evicted for its silence gets no more time than one that cannot resume.
    NoGraceForSilence,
    /// A host that may still be booting gets the time for that.
    BootGrace,
    /// The next host acts if the first one does not.
    SecondPlace,
    /// The delay between failed starts grows.
    BackOff,
    /// A VM that may have killed two hosts gets no third one.
    HoldSuspect,
    /// Memory is not overcommitted.
    FitMemory,
    /// The VMs of a group run on different hosts.
    KeepApart,
    /// A priority waits for the one above.
    AwaitPriority,
    /// It also waits for the delay of the policy.
    DelayPriority,
}

thread_local! {
    pub(crate) static OMITTED: Cell<Option<Rule>> = Cell::new(named_by_test());
}

fn named_by_test() -> Option<Rule> {
    let name = std::env::var("LUNA_HA_OMIT_RULE").ok()?;
    ALL.iter().copied().find(|rule| format!("{rule:?}") == name)
}

impl Rule {
    /// False only in a test.
    pub fn applies(self) -> bool {
        !cfg!(any(test, debug_assertions)) || OMITTED.get() != Some(self)
    }
}
