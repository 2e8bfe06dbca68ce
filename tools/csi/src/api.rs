//! The driver's requests to the Kubernetes API. A node reads the metadata of pods, and the controller reads PersistentVolumes.

use crate::id::{ImageId, is_plain};
use crate::parameters::ObjectName;
use anyhow::{Context, Result, ensure};
use serde::{Deserialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use ureq::http::StatusCode;
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(15);
/// Asks the server to leave out the pod's spec, which may contain secrets.
const ONLY_METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
const WHOLE_OBJECT: &str = "application/json";
const HOST_VARIABLE: &str = "KUBERNETES_SERVICE_HOST";
const MAX_PAGE_ITEMS: &str = "500";

#[derive(Deserialize)]
struct Pod {
    metadata: Metadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(crate) name: String,
    pub(crate) uid: String,
    #[serde(default)]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) owner_references: Vec<Owner>,
}

#[derive(Deserialize)]
pub(crate) struct Owner {
    pub(crate) kind: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

#[derive(Deserialize)]
struct VolumePage {
    metadata: PageMetadata,
    items: Vec<PersistentVolume>,
}

#[derive(Deserialize)]
struct PageMetadata {
    #[serde(default, rename = "continue")]
    next_token: String,
}

#[derive(Deserialize)]
struct PersistentVolume {
    metadata: Metadata,
    spec: VolumeSpec,
    status: VolumeStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeSpec {
    csi: Option<CsiSource>,
    /// The server does not check that it is complete.
    claim_ref: Option<serde_json::Value>,
    volume_mode: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CsiSource {
    driver: String,
    volume_handle: String,
}

#[derive(Deserialize)]
struct VolumeStatus {
    phase: Option<String>,
}

/// A PersistentVolume of this driver that is bound to a claim. All its names are plain.
#[derive(PartialEq, Eq)]
pub(crate) struct Binding {
    pub(crate) volume_name: String,
    pub(crate) image: ImageId,
    pub(crate) claim: ObjectName,
    pub(crate) has_file_system: bool,
}

impl PersistentVolume {
    fn into_binding(self, driver_name: &str) -> Option<Binding> {
        let source = self.spec.csi.filter(|source| source.driver == driver_name)?;
        let claim: ObjectName = serde_json::from_value(self.spec.claim_ref?).ok()?;
        let has_plain_names = [&self.metadata.name, &claim.namespace, &claim.name].into_iter().all(|name| is_plain(name));
        (has_plain_names && self.status.phase? == "Bound").then_some(Binding {
            volume_name: self.metadata.name,
            image: ImageId::parse(&source.volume_handle)?,
            claim,
            has_file_system: self.spec.volume_mode.is_none_or(|mode| mode != "Block"),
        })
    }
}

/// Whether the driver runs in a pod.
pub(crate) fn is_configured() -> bool {
    std::env::var_os(HOST_VARIABLE).is_some()
}

/// The kubelet rotates these files, so each request reads them again.
fn credential(name: &str) -> Result<String> {
    std::fs::read_to_string(format!("{SERVICE_ACCOUNT}/{name}")).with_context(|| format!("cannot read {SERVICE_ACCOUNT}/{name}"))
}

fn server() -> Result<String> {
    let variable = |name: &str| std::env::var(name).with_context(|| format!("{name} is not set; the driver must run in a pod"));
    let host = variable(HOST_VARIABLE)?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    Ok(if host.contains(':') { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") })
}

/// A client that trusts only the cluster's certificate authority, and sends the token nowhere else.
fn agent() -> Result<ureq::Agent> {
    let mut roots = Vec::new();
    for item in parse_pem(credential("ca.crt")?.as_bytes()) {
        if let PemItem::Certificate(certificate) = item? {
            roots.push(certificate);
        }
    }
    #[expect(deprecated, reason = "ring lacks post-quantum algorithms, but the alternative compiles a large C library for a few requests")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = TlsConfig::builder().root_certs(RootCerts::new_with_certs(&roots)).unversioned_rustls_crypto_provider(provider).build();
    let config = ureq::Agent::config_builder().tls_config(tls).proxy(None).max_redirects(0).http_status_as_error(false);
    Ok(config.timeout_global(Some(TIMEOUT)).build().into())
}

/// The server does not have the object, or does not show it to the driver. Asking again would not help.
#[derive(Debug)]
pub(crate) struct Missing(pub(super) String);

impl std::fmt::Display for Missing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

fn get<T: DeserializeOwned>(path: &str, query: &[(&str, &str)], form: &str) -> Result<T> {
    let url = format!("{}/api/v1/{path}", server()?);
    let authorization = format!("Bearer {}", credential("token")?.trim());
    let mut response =
        agent()?.get(url).query_pairs(query.iter().copied()).header("Authorization", authorization).header("Accept", form).call()?;
    let failure = format!("the reply is {}", response.status());
    ensure!(!matches!(response.status(), StatusCode::NOT_FOUND | StatusCode::FORBIDDEN), Missing(failure));
    ensure!(response.status().is_success(), failure);
    Ok(serde_json::from_slice(&response.body_mut().read_to_vec()?)?)
}

pub(crate) fn pod_metadata(pod: &ObjectName) -> Result<Metadata> {
    Ok(get::<Pod>(&format!("namespaces/{}/pods/{}", pod.namespace, pod.name), &[], ONLY_METADATA)?.metadata)
}

pub(crate) fn binding(driver_name: &str, volume_name: &str) -> Result<Option<Binding>> {
    Ok(get::<PersistentVolume>(&format!("persistentvolumes/{volume_name}"), &[], WHOLE_OBJECT)?.into_binding(driver_name))
}

pub(crate) fn bindings(driver_name: &str) -> Result<Vec<Binding>> {
    let mut bindings = Vec::new();
    let mut token = String::new();
    loop {
        let page: VolumePage = get("persistentvolumes", &[("limit", MAX_PAGE_ITEMS), ("continue", &token)], WHOLE_OBJECT)?;
        bindings.extend(page.items.into_iter().filter_map(|volume| volume.into_binding(driver_name)));
        token = page.metadata.next_token;
        if token.is_empty() {
            return Ok(bindings);
        }
    }
}
