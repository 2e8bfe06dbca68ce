//! The driver's only request to the Kubernetes API: the metadata of one pod.

use crate::parameters::ObjectName;
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use ureq::http::StatusCode;
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(15);
/// Asks the server to leave out the pod's spec, which may contain secrets.
const ONLY_METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";

#[derive(Deserialize)]
struct Pod {
    metadata: Metadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) uid: String,
    #[serde(default)]
    pub(super) labels: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) owner_references: Vec<Owner>,
}

#[derive(Deserialize)]
pub(super) struct Owner {
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) uid: String,
}

/// The kubelet rotates these files, so each request reads them again.
fn credential(name: &str) -> Result<String> {
    std::fs::read_to_string(format!("{SERVICE_ACCOUNT}/{name}")).with_context(|| format!("cannot read {SERVICE_ACCOUNT}/{name}"))
}

fn server() -> Result<String> {
    let variable = |name: &str| std::env::var(name).with_context(|| format!("{name} is not set; the driver must run in a pod"));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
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
    #[expect(deprecated, reason = "ring lacks post-quantum algorithms, but the alternative compiles a large C library for one request")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = TlsConfig::builder().root_certs(RootCerts::new_with_certs(&roots)).unversioned_rustls_crypto_provider(provider).build();
    let config = ureq::Agent::config_builder().tls_config(tls).proxy(None).max_redirects(0).http_status_as_error(false);
    Ok(config.timeout_global(Some(TIMEOUT)).build().into())
}

/// The server does not have the pod, or does not show it to the driver. Asking again would not help.
#[derive(Debug)]
pub(super) struct Missing(pub(super) String);

impl std::fmt::Display for Missing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

pub(super) fn metadata(pod: &ObjectName) -> Result<Metadata> {
    let url = format!("{}/api/v1/namespaces/{}/pods/{}", server()?, pod.namespace, pod.name);
    let authorization = format!("Bearer {}", credential("token")?.trim());
    let mut response = agent()?.get(url).header("Authorization", authorization).header("Accept", ONLY_METADATA).call()?;
    let failure = format!("the reply is {}", response.status());
    ensure!(!matches!(response.status(), StatusCode::NOT_FOUND | StatusCode::FORBIDDEN), Missing(failure));
    ensure!(response.status().is_success(), failure);
    Ok(serde_json::from_slice::<Pod>(&response.body_mut().read_to_vec()?)?.metadata)
}
