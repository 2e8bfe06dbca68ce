//! The version of the running kernel, for behavior that cannot be probed.

/// The major and minor number of a release of Linux.
pub type Version = [u32; 2];

/// The release of the running kernel, as `uname -r` prints it.
pub fn release() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

/// The version in the text of `uname -r`. `None` if it does not start with one.
pub fn version_of(release: &str) -> Option<Version> {
    let mut numbers = release.split(['.', '-']).map(str::parse);
    Some([numbers.next()?.ok()?, numbers.next()?.ok()?])
}

/// Whether the running kernel is known to have at least this version.
pub fn is_at_least(version: Version) -> bool {
    version_of(&release()).is_some_and(|running| running >= version)
}
