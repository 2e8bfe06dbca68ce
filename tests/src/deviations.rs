//! Known deviations from the conformance suites, with their reasons. This is the table "Known deviations" in `docs/internals/conformance.md`; a test
//! compares both.
//!
//! Invariant: a case is skipped only if it is listed here.

/// Source of the test cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suite {
    /// pjdfstest, the Rust edition.
    Pjdfstest,
    /// The tables in `cases`, on one and on two hosts.
    Posix,
    /// The pairs of change and observation in `matrix`.
    Coherence,
    /// The file system stressors of stress-ng.
    StressNg,
    /// Pairs of a held and a requested lock.
    Locks,
}

/// One case, or all cases with this prefix or suffix.
#[derive(Clone, Copy, Debug)]
pub struct Deviation {
    /// The suite of the case.
    pub suite: Suite,
    /// Name of the case. `*` at the start or the end stands for any text.
    pub case: &'static str,
    /// Reason for the deviation.
    pub reason: &'static str,
}

impl Deviation {
    /// Whether this deviation applies to the case `name`.
    pub fn covers(&self, name: &str) -> bool {
        match (self.case.strip_prefix('*'), self.case.strip_suffix('*')) {
            (Some(end), _) => name.ends_with(end),
            (_, Some(begin)) => name.starts_with(begin),
            _ => name == self.case,
        }
    }
}

const fn row(suite: Suite, case: &'static str, reason: &'static str) -> Deviation {
    Deviation { suite, case, reason }
}

/// All deviations.
pub const ALL: &[Deviation] = &[
    row(
        Suite::Coherence,
        "overwrite O_DIRECT × fstat",
        "a host that has the file open while another overwrites it through O_DIRECT may show the time of that up to half a minute late",
    ),
    row(
        Suite::Pjdfstest,
        "*::erofs_named",
        "its remount does not quote the source, which has `?` and `=`; checked in `conformance.rs` instead",
    ),
    row(Suite::Pjdfstest, "*::erofs_new_file", "the same"),
    row(Suite::Pjdfstest, "link::link_count_max", "pathconf(3) knows no limit of links for FUSE, so the suite does not try"),
    row(Suite::StressNg, "bind-mount", "exits immediately on every file system in a container: it needs a mount namespace of its own"),
    row(Suite::StressNg, "binderfs", "a file system of the kernel, not a test of one; not in every kernel"),
    row(
        Suite::StressNg,
        "fanotify",
        "marks every mount on the host, even those of other tests whose daemons are stopped or dead, and waits for them",
    ),
    row(Suite::StressNg, "fiemap", "FUSE does not pass FS_IOC_FIEMAP on; SEEK_HOLE and SEEK_DATA give the same information"),
    row(Suite::StressNg, "getdent", "walks every mount on the host, like fanotify; other stressors list directories of the mount"),
    row(Suite::StressNg, "io", "sync(2) waits for every mount on the host, like fanotify; iomix and sync-file sync files of the mount"),
    row(Suite::StressNg, "verity", "FS_IOC_ENABLE_VERITY is not supported"),
    row(Suite::Locks, "flock beside fcntl: *", "both share one space, as on NFS"),
    row(
        Suite::Coherence,
        "zero range × SEEK_HOLE",
        "blocks that fallocate zeroed are reported as a hole, on ext4 as data; lseek(2) leaves it open",
    ),
];

/// The deviations of one suite.
pub fn of(suite: Suite) -> Vec<Deviation> {
    ALL.iter().filter(|d| d.suite == suite).copied().collect()
}

/// The reason why this case may deviate; `None`: it must not.
pub fn excuse(suite: Suite, name: &str) -> Option<&'static str> {
    of(suite).iter().find(|d| d.covers(name)).map(|d| d.reason)
}

impl Deviation {
    /// The row of this deviation in `docs/internals/conformance.md`.
    pub fn line(&self) -> String {
        let suite = match self.suite {
            Suite::Pjdfstest => "pjdfstest",
            Suite::Posix => "POSIX",
            Suite::Coherence => "coherence",
            Suite::StressNg => "stress-ng",
            Suite::Locks => "locks",
        };
        format!("| {suite} | {} | {} |", self.case, self.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The document must list exactly the deviations in the code.
    #[test]
    fn the_document_and_the_table_agree() {
        let text = include_str!("../../docs/internals/conformance.md");
        let list = text.split("| suite | case | reason |").nth(1).expect("the list in docs/internals/conformance.md");
        let told: Vec<&str> = list.lines().filter(|l| l.starts_with("| ")).collect();
        let known: Vec<String> = ALL.iter().map(Deviation::line).collect();
        assert_eq!(told, known, "docs/internals/conformance.md");
    }

    #[test]
    fn a_star_stands_for_anything() {
        let covers = |case, name: &str| row(Suite::Posix, case, "").covers(name);
        assert!(covers("*::b", "a::b") && covers("a*", "a::b") && covers("a", "a"));
        assert!(!covers("*::b", "a::c") && !covers("a*", "b") && !covers("a", "ab"));
    }
}
