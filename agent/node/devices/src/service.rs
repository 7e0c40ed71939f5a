//! Starts and runs the parts of the device manager.

use std::convert::Infallible;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;

use tokio::net::UnixListener;
use tokio::sync::mpsc;

use crate::builtin::discovery::find_builtin_devices;
use crate::builtin::uevents::UeventSocket;
use crate::error::{DeviceError, file_error};
use crate::manager::DeviceManager;
use crate::plugins::{RegistrationService, remove_plugin_sockets};
use crate::pod_resources::{PodLister, PodResourcesService};
use crate::table::BUILTIN_PREFIX;

const SOCKET_NAME: &str = "kubelet.sock";
const PLUGIN_DIRECTORY: &str = "device-plugins";
const POD_RESOURCES_DIRECTORY: &str = "pod-resources";
const MAX_PENDING_REGISTRATIONS: usize = 64;

/// Removes the sockets after the manager has stopped, and their directories unless these have other files. This blocks.
pub fn remove_socket_directories(kubelet_dir: &Path) {
    for directory in [PLUGIN_DIRECTORY, POD_RESOURCES_DIRECTORY].map(|name| kubelet_dir.join(name)) {
        let _ = remove_plugin_sockets(&directory).and_then(|()| std::fs::remove_dir(&directory));
    }
}

async fn listen_in(directory: &Path) -> Result<UnixListener, DeviceError> {
    let own_directory = directory.to_owned();
    let prepare = move || {
        std::fs::DirBuilder::new().recursive(true).mode(0o750).create(&own_directory)?;
        remove_plugin_sockets(&own_directory)
    };
    sys::run_blocking(prepare).await.map_err(file_error("prepare", directory))?;
    let socket = directory.join(SOCKET_NAME);
    grpc::bind_socket(&socket).map_err(file_error("listen at", &socket))
}

impl DeviceManager {
    /// Reads the assignments of earlier agents, and finds the built-in devices. Must be called before a container starts.
    pub async fn recover_devices(&self) {
        self.load_table().await;
        self.update_builtin_devices().await;
    }

    /// Serves plugins in the kubelet's directory, normally `/var/lib/kubelet`, and follows the built-in devices.
    pub async fn run(&self, kubelet_dir: &Path, list_pods: PodLister) -> Result<Infallible, DeviceError> {
        let plugin_directory = kubelet_dir.join(PLUGIN_DIRECTORY);
        let (sender, registrations) = mpsc::channel(MAX_PENDING_REGISTRATIONS);
        let pod_resources = Arc::new(PodResourcesService { table: self.table.subscribe(), list_pods });
        let registration_listener = listen_in(&plugin_directory).await?;
        let pod_resources_listener = listen_in(&kubelet_dir.join(POD_RESOURCES_DIRECTORY)).await?;
        tokio::select! {
            never = grpc::serve(registration_listener, Arc::new(RegistrationService(sender))) => Ok(never),
            never = grpc::serve(pod_resources_listener, pod_resources) => Ok(never),
            never = self.follow_plugins(&plugin_directory, registrations) => Ok(never),
            never = self.follow_builtin_devices() => Ok(never),
        }
    }

    async fn follow_builtin_devices(&self) -> Infallible {
        match UeventSocket::open() {
            Ok(socket) => loop {
                self.update_builtin_devices().await;
                socket.wait_for_change().await;
            },
            Err(error) => {
                tracing::warn!(%error, "cannot watch devices, new ones need a restart of the agent")
            }
        }
        std::future::pending().await
    }

    async fn update_builtin_devices(&self) {
        let settings = self.settings.clone();
        let find = move || find_builtin_devices(Path::new("/sys"), &settings, &sys::read_boot_id());
        let found_resources = sys::run_blocking(find).await;
        self.change_resources(|table| {
            let old_resources =
                table.resources.iter_mut().filter(|(name, _)| name.starts_with(BUILTIN_PREFIX));
            old_resources.for_each(|(_, resource)| resource.devices.clear());
            for (name, devices) in found_resources {
                table.resources.entry(format!("{BUILTIN_PREFIX}{name}")).or_default().devices = devices;
            }
        })
        .await;
    }
}
