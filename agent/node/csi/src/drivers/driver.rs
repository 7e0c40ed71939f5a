//! A registered driver, and the calls of its node service.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::watch;

use crate::error::CsiError;
use crate::messages::{NodeCapability, NodeGetCapabilitiesResponse, NodeGetInfoResponse};

/// Upstream's timeout. A driver may have to format a disk.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The drivers in the order of their registration. During an upgrade, two can have the same name.
pub(crate) type DriverList = watch::Sender<Vec<Arc<CsiDriver>>>;

#[derive(Debug, Default)]
pub(crate) struct CsiDriver {
    pub(crate) name: String,
    pub(crate) endpoint: PathBuf,
    pub(crate) info: NodeGetInfoResponse,
    pub(crate) capabilities: Vec<i32>,
}

impl CsiDriver {
    /// Asks a driver about the node and about its capabilities.
    pub(crate) async fn connect(name: String, endpoint: PathBuf) -> Result<Self, CsiError> {
        let driver = Self { name, endpoint, ..Self::default() };
        let info = driver.call("/csi.v1.Node/NodeGetInfo", &()).await?;
        let response: NodeGetCapabilitiesResponse =
            driver.call("/csi.v1.Node/NodeGetCapabilities", &()).await?;
        let capabilities =
            response.capabilities.into_iter().filter_map(|entry| Some(entry.rpc?.value)).collect();
        Ok(Self { info, capabilities, ..driver })
    }

    pub(crate) fn has_capability(&self, capability: NodeCapability) -> bool {
        self.capabilities.contains(&(capability as i32))
    }

    pub(crate) async fn call<Response: Message + Default>(
        &self,
        method: &'static str,
        request: &impl Message,
    ) -> Result<Response, CsiError> {
        grpc::call_socket(&self.endpoint, method, request, CALL_TIMEOUT).await.map_err(|source| {
            let method = method.rsplit('/').next().unwrap_or(method);
            CsiError::Call { driver: self.name.clone(), method, source }
        })
    }
}

pub(crate) fn find_driver(drivers: &DriverList, name: &str) -> Result<Arc<CsiDriver>, CsiError> {
    let driver = drivers.borrow().iter().rfind(|driver| driver.name == name).cloned();
    driver.ok_or_else(|| CsiError::DriverNotRegistered(name.to_owned()))
}
