//! The parameters of a storage class. Those that nodes need reach them as the volume attributes of the PersistentVolume.

use crate::error::coded;
use crate::id::{MAX_LABEL_BYTES, is_plain};
use anyhow::{Context, Result, bail, ensure};
use luna_format::attribute::Limit;
use std::collections::BTreeMap;

/// Begins the keys that the sidecars and the kubelet add.
pub(crate) const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";
/// Begins the volume attribute that the provisioner adds.
const PROVISIONER_PREFIX: &str = "storage.kubernetes.io/";
const WRITERS: &str = "writers";
const BYPASS_WRITES: &str = "bypassWrites";

#[derive(Debug, Default)]
pub(crate) struct Parameters {
    pub(crate) label: Option<String>,
    pub(crate) limit: Limit,
    pub(crate) bypass_writes: bool,
    pub(crate) has_many_writers: bool,
}

impl Parameters {
    /// An unknown key is refused, because a misspelled one would silently have no effect.
    pub(crate) fn parse(map: &BTreeMap<String, String>) -> Result<Self> {
        let mut parameters = Self::default();
        for (key, value) in map.iter().filter(|(key, _)| !key.starts_with(RESERVED_PREFIX) && !key.starts_with(PROVISIONER_PREFIX)) {
            let invalid = |expected: &str| coded!(InvalidArgument, "the parameter {key} must be {expected}, not '{value}'");
            let number = || value.parse::<u32>().ok().map(u64::from).with_context(|| invalid("a whole number, or 0 for no limit"));
            match key.as_str() {
                "volume" => {
                    let expected = format!("a label of up to {MAX_LABEL_BYTES} letters, digits, '-', '_' and '.'");
                    ensure!(is_plain(value) && value.len() <= MAX_LABEL_BYTES, invalid(&expected));
                    parameters.label = Some(value.clone());
                }
                "iops" => parameters.limit.iops = number()?,
                "mibs" => parameters.limit.mibs = number()?,
                BYPASS_WRITES => parameters.bypass_writes = value.parse().ok().with_context(|| invalid("true or false"))?,
                WRITERS => {
                    ensure!(matches!(value.as_str(), "one" | "many"), invalid("one or many"));
                    parameters.has_many_writers = value == "many";
                }
                _ => {
                    bail!(coded!(InvalidArgument, "the parameters are volume, iops, mibs, {BYPASS_WRITES} and {WRITERS}, but not '{key}'"))
                }
            }
        }
        Ok(parameters)
    }

    pub(crate) fn volume_context(&self) -> BTreeMap<String, String> {
        let writers = if self.has_many_writers { "many" } else { "one" };
        [(WRITERS.to_owned(), writers.to_owned()), (BYPASS_WRITES.to_owned(), self.bypass_writes.to_string())].into()
    }
}

/// The Kubernetes object on whose behalf a call is made.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
pub(crate) struct ObjectName {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl ObjectName {
    /// Reads the reserved keys that continue with `kind`, such as `pvc/`. Both parts are plain file names.
    pub(crate) fn parse(map: &BTreeMap<String, String>, kind: &str) -> Result<Option<Self>> {
        let value_of = |field: &str| map.get(&format!("{RESERVED_PREFIX}{kind}{field}")).cloned();
        let Some((namespace, name)) = value_of("namespace").zip(value_of("name")) else { return Ok(None) };
        ensure!(is_plain(&namespace) && is_plain(&name), coded!(InvalidArgument, "no Kubernetes object can be named '{namespace}/{name}'"));
        Ok(Some(Self { namespace, name }))
    }
}

impl std::fmt::Display for ObjectName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}
