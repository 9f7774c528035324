//! The gRPC server, and the Identity service.

use crate::credentials::Credentials;
use crate::host::Host;
use crate::pb::controller_server::{Controller, ControllerServer};
use crate::pb::identity_server::{Identity, IdentityServer};
use crate::pb::node_server::{Node, NodeServer};
use crate::{Config, Context, Driver, authority, id, pb};
use brickraft_management::speaker::Credential;
use rustix::fs::Mode;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};
use tokio::net::UnixListener;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Result, Status};

/// The name in CSIDriver and StorageClass objects.
const DRIVER_NAME: &str = "brickraft.csi";
/// Calls that run at once. More wait for a thread, so this exceeds the calls that can hang: a few for each volume.
const CALLS_MAX: usize = 4096;

/// Serves until `wait_for_stop` returns. Calls that are running then are abandoned, as in a crash; mounts stay.
///
/// # Errors
/// The configuration is unusable, or the socket cannot be bound.
pub fn serve(config: Config, wait_for_stop: impl FnOnce() + Send + 'static) -> io::Result<()> {
    id::check_pools(&config.pools)?;
    let credential = Credential::find(config.credential.as_deref()).map_err(io::Error::other)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(CALLS_MAX).build()?;
    let served = runtime.block_on(async {
        let listener = listen(&config.socket).context(format_args!("listen on {}", config.socket.display()))?;
        let host = Host::new(config.host_pid, &config.state_dir)?;
        let (credentials, (logs, volumes, targets, probes)) = (Credentials::new(&config), Default::default());
        let driver = Arc::new(Driver { config, credential, host, credentials, logs, volumes, targets, probes });
        for job in [Driver::upgrade_mounts, Driver::tend_mounts] {
            let driver = Arc::clone(&driver);
            std::thread::spawn(move || job(&driver));
        }
        let server = tonic::transport::Server::builder()
            .add_service(IdentityServer::new(Service(Arc::clone(&driver))))
            .add_service(ControllerServer::new(Service(Arc::clone(&driver))))
            .add_service(NodeServer::new(Service(driver)))
            .serve_with_incoming(UnixListenerStream::new(listener).map(|accepted| accepted.map(authority::strip)));
        tokio::select! {
            served = server => served.map_err(io::Error::other),
            _ = tokio::task::spawn_blocking(wait_for_stop) => Ok(()),
        }
    });
    runtime.shutdown_background();
    served
}

/// Binds a socket that only this user may connect to. It replaces the socket of a driver that has ended, and nothing else.
fn listen(path: &Path) -> io::Result<UnixListener> {
    let is_socket = path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket());
    if is_socket && UnixStream::connect(path).is_err_and(|e| e.kind() == io::ErrorKind::ConnectionRefused) {
        fs::remove_file(path)?;
    }
    let umask = rustix::process::umask(Mode::from_raw_mode(0o177));
    let bound = UnixListener::bind(path);
    rustix::process::umask(umask);
    bound
}

struct Service(Arc<Driver>);

impl Service {
    /// Runs a call on a thread, to its end even if the caller gives up. Requests hold secrets, so only errors are logged.
    async fn call<Q: Send + 'static, A: Send + 'static>(
        &self,
        name: &'static str,
        method: fn(&Driver, Q) -> Result<A>,
        request: Q,
    ) -> Result<A> {
        let driver = Arc::clone(&self.0);
        let work = move || method(&driver, request).inspect_err(|e| tracing::warn!("{name}: {:?}: {}", e.code(), e.message()));
        tokio::task::spawn_blocking(work).await.map_err(|e| Status::internal(e.to_string()))?
    }
}

/// Implements a service with the methods of [`Driver`] that have the same names.
macro_rules! service {
    ($service:ident: $($method:ident($request:ident) -> $response:ident,)*) => {
        #[tonic::async_trait]
        impl $service for Service {
            $(async fn $method(&self, request: Request<pb::$request>) -> Result<Response<pb::$response>> {
                self.call(stringify!($method), Driver::$method, request.into_inner()).await.map(Response::new)
            })*
        }
    };
}

service! { Controller:
    controller_get_capabilities(Empty) -> ControllerGetCapabilitiesResponse,
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse,
    delete_volume(DeleteVolumeRequest) -> Empty,
    controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse,
    validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse,
    list_volumes(ListVolumesRequest) -> ListVolumesResponse,
    get_capacity(GetCapacityRequest) -> GetCapacityResponse,
    create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse,
    delete_snapshot(DeleteSnapshotRequest) -> Empty,
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse,
}

service! { Node:
    node_get_capabilities(Empty) -> NodeGetCapabilitiesResponse,
    node_get_info(Empty) -> NodeGetInfoResponse,
    node_stage_volume(NodeStageVolumeRequest) -> Empty,
    node_unstage_volume(NodeUnstageVolumeRequest) -> Empty,
    node_publish_volume(NodePublishVolumeRequest) -> Empty,
    node_unpublish_volume(NodeUnpublishVolumeRequest) -> Empty,
    node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse,
}

#[tonic::async_trait]
impl Identity for Service {
    async fn get_plugin_info(&self, _: Request<pb::Empty>) -> Result<Response<pb::GetPluginInfoResponse>> {
        Ok(Response::new(pb::GetPluginInfoResponse { name: DRIVER_NAME.into(), vendor_version: env!("CARGO_PKG_VERSION").into() }))
    }

    async fn get_plugin_capabilities(&self, _: Request<pb::Empty>) -> Result<Response<pb::GetPluginCapabilitiesResponse>> {
        let controller = pb::PluginService { r#type: pb::plugin_service::Type::ControllerService.into() };
        let online = pb::VolumeExpansion { r#type: pb::volume_expansion::Type::Online.into() };
        let capabilities = vec![
            pb::PluginCapability { service: Some(controller), volume_expansion: None },
            pb::PluginCapability { service: None, volume_expansion: Some(online) },
        ];
        Ok(Response::new(pb::GetPluginCapabilitiesResponse { capabilities }))
    }

    /// Does not depend on the servers: a failed probe restarts the driver, which would not help.
    async fn probe(&self, _: Request<pb::Empty>) -> Result<Response<pb::ProbeResponse>> {
        Ok(Response::new(pb::ProbeResponse { ready: Some(pb::BoolValue { value: true }) }))
    }
}
