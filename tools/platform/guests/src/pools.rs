//! The storage pools of libvirt.
//!
//! A pool lists only the images that existed at its last refresh, and libvirt deactivates it until the next boot if a refresh fails. A
//! domain that names a disk by its pool can then neither start nor migrate to that host.

use crate::host::{Host, LOCAL_URI, entries};
use crate::traits::PoolVolume;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use roxmltree::Document;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const ACTIVE_POOLS: &str = "run/libvirt/storage";
const DEFINED_POOLS: &str = "etc/libvirt/storage";
/// A refresh reads the header of each image.
const REFRESH_TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) fn pool_definition(host: &Host, pool: &str) -> Option<String> {
    let file_name = (!pool.contains('/')).then(|| format!("{pool}.xml"))?;
    [ACTIVE_POOLS, DEFINED_POOLS].iter().find_map(|directory| fs::read_to_string(host.root.join(directory).join(&file_name)).ok())
}

pub(crate) fn pool_directory(host: &Host, pool: &str) -> Option<PathBuf> {
    let text = pool_definition(host, pool)?;
    let document = Document::parse(&text).ok()?;
    let target = document.descendants().find(|node| node.has_tag_name("target"))?;
    Some(target.children().find(|node| node.has_tag_name("path"))?.text()?.into())
}

impl Host {
    /// The names of libvirt's storage pools, each with its directory.
    pub fn pools(&self) -> BTreeMap<String, Option<PathBuf>> {
        let files = [ACTIVE_POOLS, DEFINED_POOLS].into_iter().flat_map(|directory| entries(&self.root.join(directory)).unwrap_or_default());
        let name_of = |file: PathBuf| Some(file.file_name()?.to_str()?.strip_suffix(".xml")?.to_owned());
        files.filter_map(name_of).map(|name| (name.clone(), pool_directory(self, &name))).collect()
    }

    /// Starts the pool if it is inactive.
    fn refresh_pool(&self, uri: &str, pool: &str) -> Result<()> {
        let virsh = |command: &str| self.virsh(&["--connect", uri, command, "--pool", pool], REFRESH_TIMEOUT);
        // A second refresh succeeds if another process has just started the pool. Otherwise, the start tells the cause.
        let refreshed = virsh("pool-refresh").or_else(|_| virsh("pool-start").or_else(|error| virsh("pool-refresh").or(Err(error))));
        refreshed.map(drop).with_context(|| format!("cannot refresh the storage pool {}", escaped(pool)))
    }

    /// Makes the libvirt at `uri` list these volumes.
    pub fn refresh_pools_of<'a>(&self, uri: &str, volumes: impl IntoIterator<Item = &'a PoolVolume>) -> Result<()> {
        for PoolVolume { pool, name, is_optional } in volumes {
            if self.virsh(&["--connect", uri, "vol-path", "--pool", pool, "--vol", name], REFRESH_TIMEOUT).is_err() {
                let refreshed = self.refresh_pool(uri, pool);
                if !is_optional {
                    refreshed?;
                }
            }
        }
        Ok(())
    }

    /// Refreshes the pools on the Luna volume that has just been mounted on `root`, if they are active or meant to be.
    pub fn refresh_pools_on(&self, root: &Path) -> Result<()> {
        for (pool, directory) in self.pools() {
            let has_file = |directory: &str| self.root.join(format!("{directory}/{pool}.xml")).exists();
            let is_wanted = has_file(ACTIVE_POOLS) || has_file(&format!("{DEFINED_POOLS}/autostart"));
            if is_wanted && directory.is_some_and(|directory| directory.starts_with(root)) {
                self.refresh_pool(LOCAL_URI, &pool)?;
            }
        }
        Ok(())
    }
}
