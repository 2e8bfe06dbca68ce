//! Why a datastore or a file cannot be read.

/// The result of reading.
pub type Result<T> = std::result::Result<T, Error>;

/// One line for the user. LUNs are called as [`Lun::name`](crate::Lun::name) says.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The LUN has something else.
    #[error("{0} is not a VMFS datastore")]
    NotVmfs(String),
    /// The LUN does not answer, or is shorter than its content.
    #[error("cannot read {lun} at byte {at}: {cause}")]
    Io {
        /// Its name.
        lun: String,
        /// Where the request began.
        at: u64,
        /// What the system says.
        cause: String,
        /// The error number, if a system call failed.
        errno: Option<i32>,
    },
    /// Not all LUNs of a datastore were given.
    #[error("{datastore} has {has} LUNs, and {given} of them {} given{}", if *given == 1 { "was" } else { "were" }, missing(.names))]
    Missing {
        /// Its label, or the name of one of its LUNs.
        datastore: String,
        /// Number of its LUNs.
        has: usize,
        /// Number of those that were given.
        given: usize,
        /// What ESXi calls those that may be missing. Only the first LUN of a datastore has the names.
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
        /// Where it begins: in the datastore, or for a partition and its header, on the LUN.
        at: u64,
        /// The field.
        what: &'static str,
        /// Its value.
        found: u64,
    },
}

fn missing(names: &[String]) -> String {
    if names.is_empty() { "; the first one is missing".into() } else { format!("; ESXi calls the others {}", names.join(", ")) }
}
