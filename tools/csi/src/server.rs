//! Serves gRPC on a Unix socket, and routes each call to its function.
//!
//! Invariant: the Identity and capability calls need neither a worker thread nor a volume, so an outage of the LUN restarts no driver pod.

use crate::config::{Config, Role};
use crate::controller::{images, snapshots};
use crate::error::status_of;
use crate::protocol::{self, Capabilities, PluginInfo, ProbeResponse, Reference};
use crate::workers::{MAX_THREADS, Workers};
use crate::{api, controller, node};
use anyhow::{Context, Result};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use luna_client::escape::escaped;
use prost::Message;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::UnixListener;
use tonic::Status;
use tonic::server::{Grpc, UnaryService};

/// CSI limits strings to 128 bytes and maps to 4 KiB.
const MAX_REQUEST_BYTES: usize = 64 << 10;

type Response = hyper::Response<tonic::body::Body>;

struct Driver {
    config: Config,
    workers: Workers,
}

struct Call {
    driver: Arc<Driver>,
    request: hyper::Request<Incoming>,
}

struct Handler<F>(F);

impl<In, Out, F: FnMut(In) -> Reply, Reply: Future<Output = Result<tonic::Response<Out>, Status>>> UnaryService<In> for Handler<F> {
    type Response = Out;
    type Future = Reply;

    fn call(&mut self, request: tonic::Request<In>) -> Reply {
        self.0(request.into_inner())
    }
}

fn grpc<In: Message + Default + 'static, Out: Message + 'static>() -> Grpc<tonic_prost::ProstCodec<Out, In>> {
    Grpc::new(tonic_prost::ProstCodec::default()).max_decoding_message_size(MAX_REQUEST_BYTES)
}

impl Call {
    async fn reply<Out: Message + Clone + 'static>(self, message: Out) -> Response {
        grpc().unary(Handler(|()| std::future::ready(Ok(tonic::Response::new(message.clone())))), self.request).await
    }

    /// Runs `work` on a worker thread. `subject_of` names what the call changes.
    async fn run<In, Out>(self, work: fn(&Config, &In) -> Result<Out>, subject_of: fn(&In) -> Option<&str>) -> Response
    where
        In: Message + Default + 'static,
        Out: Message + 'static,
    {
        let method = self.request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        let workers = &self.driver.workers;
        let handle = |message: In| {
            let subject = subject_of(&message).map(str::to_owned);
            let driver = Arc::clone(&self.driver);
            let method = method.clone();
            workers.run(subject.clone(), move || {
                let begun = Instant::now();
                let result = work(&driver.config, &message).map_err(|error| status_of(&error));
                match &result {
                    Err(status) => tracing::warn!(subject, code = ?status.code(), "{method} failed: {}", status.message()),
                    Ok(_) if subject.is_some() => tracing::info!(subject, took = ?begun.elapsed(), "{method} succeeded"),
                    Ok(_) => {}
                }
                result.map(tonic::Response::new)
            })
        };
        grpc().unary(Handler(handle), self.request).await
    }

    async fn route(self) -> Result<Response, !> {
        let driver = Arc::clone(&self.driver);
        let config = &driver.config;
        let path = self.request.uri().path().to_owned();
        Ok(match path.rsplit_once('/').unwrap_or_default() {
            ("/csi.v1.Identity", "GetPluginInfo") => {
                self.reply(PluginInfo { name: config.driver_name.clone(), vendor_version: env!("CARGO_PKG_VERSION").into() }).await
            }
            ("/csi.v1.Identity", "GetPluginCapabilities") => self.reply(Capabilities::of_plugin()).await,
            ("/csi.v1.Identity", "Probe") => self.reply(ProbeResponse { ready: Some(true) }).await,
            ("/csi.v1.Controller", method) if config.role != Role::Node => self.route_to_controller(method).await,
            ("/csi.v1.Node", method) if config.role != Role::Controller => self.route_to_node(method).await,
            _ => self.unsupported(),
        })
    }

    async fn route_to_controller(self, method: &str) -> Response {
        match method {
            "ControllerGetCapabilities" => self.reply(Capabilities::of(protocol::controller::FEATURES)).await,
            "CreateVolume" => self.run(controller::create::create, |request| Some(&request.name)).await,
            "DeleteVolume" => self.run(controller::delete::delete, |request| Some(&request.id)).await,
            "ControllerExpandVolume" => self.run(images::expand, |request| Some(&request.volume_id)).await,
            "ValidateVolumeCapabilities" => self.run(images::validate, |_| None).await,
            "GetCapacity" => self.run(images::capacity, |_| None).await,
            "CreateSnapshot" => self.run(snapshots::create, |request| Some(&request.name)).await,
            "DeleteSnapshot" => self.run(snapshots::delete, |request| Some(&request.id)).await,
            "ListSnapshots" => self.run(snapshots::list, |_| None).await,
            _ => self.unsupported(),
        }
    }

    async fn route_to_node(self, method: &str) -> Response {
        match method {
            "NodeGetCapabilities" => self.reply(Capabilities::of(protocol::node::FEATURES)).await,
            "NodeGetInfo" => {
                let id = self.driver.config.node_name.clone().unwrap_or_default();
                self.reply(Reference { id }).await
            }
            "NodePublishVolume" => self.run(node::publish, |request| Some(&request.volume_id)).await,
            "NodeUnpublishVolume" => self.run(node::unpublish, |request| Some(&request.volume_id)).await,
            "NodeExpandVolume" => self.run(node::expand, |request| Some(&request.volume_id)).await,
            "NodeGetVolumeStats" => self.run(node::statistics, |_| None).await,
            _ => self.unsupported(),
        }
    }

    fn unsupported(self) -> Response {
        Status::unimplemented(format!("this process does not serve {}", self.request.uri().path())).into_http()
    }
}

/// Replaces the socket of a previous driver.
fn listen(path: &Path) -> std::io::Result<UnixListener> {
    if path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))?;
    Ok(listener)
}

fn start_background_work(driver: &Arc<Driver>) -> std::io::Result<()> {
    let start = |work: fn(&Driver)| {
        let driver = Arc::clone(driver);
        std::thread::Builder::new().name("background".into()).spawn(move || work(&driver))
    };
    if driver.config.role != Role::Controller {
        start(|driver| node::release::sweep(&driver.config, &driver.workers))?;
    }
    if driver.config.role != Role::Node && api::is_configured() {
        start(|driver| controller::bindings::follow(&driver.config))?;
    }
    Ok(())
}

/// Returns only if the server cannot start.
pub(crate) fn serve(config: Config) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(MAX_THREADS).enable_all().build()?;
    runtime.block_on(async {
        let listener = listen(&config.endpoint).with_context(|| format!("cannot listen on {}", escaped(&config.endpoint)))?;
        tracing::info!(version = env!("CARGO_PKG_VERSION"), "listening on {}", escaped(&config.endpoint));
        let driver = Arc::new(Driver { config, workers: Workers::new() });
        start_background_work(&driver)?;
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let driver = Arc::clone(&driver);
                    let service = service_fn(move |request| Call { driver: Arc::clone(&driver), request }.route());
                    tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        }
    })
}
