//! The IOPS and throughput limits of an image.

use anyhow::Result;
use luna_format::attribute::LIMIT;
pub use luna_format::attribute::Limit;
use rustix::io::Errno;
use std::path::Path;

/// Only root can read it. For other users, the kernel hides the attribute.
pub fn limit_of(disk: &Path) -> Result<Limit> {
    let mut value = [0; 4096];
    match rustix::fs::getxattr(disk, LIMIT, &mut value[..]) {
        Ok(len) => Ok(Limit::parse(&value[..len])),
        Err(Errno::NODATA) => Ok(Limit::default()),
        Err(e) => Err(e.into()),
    }
}

/// The limit, for people.
pub fn describe(limit: Limit) -> String {
    let set = [(limit.iops, "IOPS"), (limit.mibs, "MiB/s")].into_iter().filter(|(n, _)| *n > 0);
    let parts: Vec<String> = set.map(|(n, unit)| format!("{n} {unit}")).collect();
    if parts.is_empty() { "no limit".to_owned() } else { parts.join(", ") }
}
