//! Why a datastore or a file cannot be read.

/// The result of reading.
pub type Result<T> = std::result::Result<T, Error>;

/// An error with a one-line message. LUNs are identified by [`Lun::name`](crate::Lun::name).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The LUN does not hold VMFS.
    #[error("{0} is not a VMFS datastore")]
    NotVmfs(String),
    /// A read failed, or the LUN is shorter than its metadata claims.
    #[error("cannot read {lun} at byte {at}: {cause}")]
    Io {
        /// The name of the LUN.
        lun: String,
        /// The byte offset of the read.
        at: u64,
        /// The error message.
        cause: String,
        /// The error number, if a system call failed.
        errno: Option<i32>,
    },
    /// Not all LUNs of a datastore were given.
    #[error("{datastore} has {has} LUNs, and {given} of them {} given{}", if *given == 1 { "was" } else { "were" }, missing(.names))]
    Missing {
        /// The datastore's label, or the name of one of its LUNs.
        datastore: String,
        /// The number of LUNs that the datastore spans.
        has: usize,
        /// The number of its LUNs that were specified.
        given: usize,
        /// ESXi's names for the LUNs that may be missing. Only the first LUN of a datastore stores them.
        names: Vec<String>,
    },
    /// Two paths to one LUN, or a LUN and its copy.
    #[error("{0} and {1} hold the same part of a datastore: they are the same LUN, or one is a copy; specify only one of them")]
    Twice(String, String),
    /// The metadata is damaged, or has a form that this reader does not know.
    #[error("{structure} at offset {at:#x}: {what} is {found:#x}")]
    Unknown {
        /// For example "file descriptor".
        structure: &'static str,
        /// The structure's offset in the datastore, or on the LUN for partition tables and headers.
        at: u64,
        /// The field.
        what: &'static str,
        /// The value of the field.
        found: u64,
    },
}

fn missing(names: &[String]) -> String {
    if names.is_empty() { "; the first one is missing".into() } else { format!("; ESXi calls the others {}", names.join(", ")) }
}
