//! Accepts the registrations of device plugins, and follows their lists of devices.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::os::unix::fs::FileTypeExt;
use std::path::{Component, Path};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use grpc::{GrpcConnection, GrpcError, GrpcService, Status};
use resources::validation::names::validate_qualified_name;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::manager::DeviceManager;
use crate::messages::{ListAndWatchResponse, RegisterRequest};
use crate::table::{BUILTIN_PREFIX, DevicePlugin, DeviceResource, NodeDevice};

const API_VERSION: &str = "v1beta1";
/// Some plugins register before they listen.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Removes the sockets of all plugins, from which they learn that they have to register again. Blocks.
pub(crate) fn remove_plugin_sockets(directory: &Path) -> std::io::Result<()> {
    let mut sockets = std::fs::read_dir(directory)?
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_socket()));
    sockets.try_for_each(|socket| sys::ignore_missing(std::fs::remove_file(socket.path())).map(drop))
}

pub(crate) struct RegistrationService(pub(crate) mpsc::Sender<RegisterRequest>);

impl GrpcService for RegistrationService {
    fn call(&self, method: &str, request: &[u8]) -> Result<Vec<u8>, Status> {
        if method != "/v1beta1.Registration/Register" {
            return Err(Status::unimplemented(method));
        }
        let request: RegisterRequest = grpc::decode_message(request)?;
        validate_registration(&request)?;
        self.0.try_send(request).map_err(|_| Status::unavailable("too many plugins register at once"))?;
        Ok(Vec::new())
    }
}

fn validate_registration(request: &RegisterRequest) -> Result<(), Status> {
    let RegisterRequest { version, endpoint, resource_name: name } = request;
    let message = if version != API_VERSION {
        format!("the version {version:?} is not supported, only {API_VERSION}")
    } else if !resources::is_extended_resource(name) || !validate_qualified_name(name).is_empty() {
        format!("{name:?} is not a valid name of a resource, such as example.org/camera")
    } else if name.starts_with(BUILTIN_PREFIX) {
        format!("names that start with {BUILTIN_PREFIX} are for built-in devices")
    } else if endpoint.is_empty() || Path::new(endpoint).components().any(|part| part == Component::ParentDir)
    {
        format!("the endpoint {endpoint:?} is not in the directory of device plugins")
    } else {
        return Ok(());
    };
    Err(Status::invalid_argument(message))
}

impl DeviceManager {
    /// A plugin replaces the earlier one of its resource.
    pub(crate) async fn follow_plugins(
        &self,
        directory: &Path,
        mut registrations: mpsc::Receiver<RegisterRequest>,
    ) -> Infallible {
        let mut plugins = FuturesUnordered::new();
        let mut handles: BTreeMap<String, AbortHandle> = BTreeMap::new();
        loop {
            tokio::select! {
                Some(request) = registrations.recv() => {
                    let name = request.resource_name.clone();
                    let (plugin, handle) = abortable(self.follow_plugin(directory, request).boxed());
                    handles.insert(name, handle).inspect(AbortHandle::abort);
                    plugins.push(plugin);
                }
                Some(_) = plugins.next() => {}
                else => std::future::pending().await,
            }
        }
    }

    async fn follow_plugin(&self, directory: &Path, request: RegisterRequest) {
        let resource = request.resource_name;
        let result =
            self.watch_devices(&directory.join(request.endpoint.trim_start_matches('/')), &resource).await;
        let error = result.err().map(|error| sys::format_error_chain(&error));
        tracing::warn!(resource, error, "lost device plugin");
        self.change_resources(|table| {
            if let Some(resource) = table.resources.get_mut(&resource) {
                resource.plugin = None;
                resource.devices.values_mut().for_each(|device| device.is_healthy = false);
            }
        })
        .await;
    }

    async fn watch_devices(&self, socket: &Path, resource: &str) -> Result<(), GrpcError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let options = loop {
            match grpc::call_socket(
                socket,
                "/v1beta1.DevicePlugin/GetDevicePluginOptions",
                &(),
                CONNECT_TIMEOUT,
            )
            .await
            {
                Err(GrpcError::Connect { .. }) if Instant::now() < deadline => {
                    tokio::time::sleep(CONNECT_RETRY_DELAY).await
                }
                result => break result?,
            }
        };
        let plugin = Arc::new(DevicePlugin { socket: socket.to_owned(), options });
        let mut connection = GrpcConnection::to_socket(socket).await?;
        let mut responses = pin!(connection.call_streaming("/v1beta1.DevicePlugin/ListAndWatch", &()).await?);
        tracing::info!(resource, "registered device plugin");
        while let Some(response) = responses.next().await {
            let ListAndWatchResponse { devices } = response?;
            let devices = devices.into_iter().map(|device| {
                (device.id, NodeDevice { is_healthy: device.health == "Healthy", ..NodeDevice::default() })
            });
            let entry = DeviceResource { devices: devices.collect(), plugin: Some(plugin.clone()) };
            self.change_resources(|table| drop(table.resources.insert(resource.to_owned(), entry))).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_cannot_take_other_resources_or_sockets() {
        let is_valid = |version: &str, endpoint: &str, name: &str| {
            let request = RegisterRequest {
                version: version.into(),
                endpoint: endpoint.into(),
                resource_name: name.into(),
            };
            validate_registration(&request).is_ok()
        };
        assert!(is_valid("v1beta1", "gdp.sock", "squat.ai/serial"));
        assert!(
            !is_valid("v1alpha", "gdp.sock", "squat.ai/serial")
                && !is_valid("v1beta1", "../a.sock", "squat.ai/serial")
        );
        for name in ["memory", "kubernetes.io/gpu", "bramble.io/serial", "a.org/b c"] {
            assert!(!is_valid("v1beta1", "gdp.sock", name), "{name}");
        }
    }
}
