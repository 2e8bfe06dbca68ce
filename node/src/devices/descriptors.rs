//! The open files that a daemon passes to its successor (`luna restart`).

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

/// File descriptors by name.
#[derive(Debug, Default)]
pub struct Descriptors(pub BTreeMap<String, OwnedFd>);

impl Descriptors {
    /// Adds a descriptor.
    pub fn put(&mut self, name: &str, file: impl Into<OwnedFd>) {
        self.0.insert(name.to_owned(), file.into());
    }

    /// Removes a descriptor that may be absent.
    pub fn take<T: From<OwnedFd>>(&mut self, name: &str) -> Option<T> {
        self.0.remove(name).map(T::from)
    }

    /// Removes a descriptor that must be there.
    pub fn require<T: From<OwnedFd>>(&mut self, name: &str) -> io::Result<T> {
        self.take(name).ok_or_else(|| io::Error::other(format!("the descriptor '{name}' is missing")))
    }
}
