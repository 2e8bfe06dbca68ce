//! The limit of open files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The default of `fs.nr_open`. With a much higher limit, programs that close every descriptor take minutes to start.
const MAX_OPEN_FILES: u64 = 1 << 20;

/// Raises the soft limit, which is usually 1,024, for this process and its children.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(u64::MAX).min(MAX_OPEN_FILES);
    if limit.current.is_some_and(|current| current < wanted) {
        // Most jobs also work with the lower limit.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit });
    }
}
