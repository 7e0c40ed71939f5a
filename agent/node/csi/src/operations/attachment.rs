//! Waits until a volume is attached, and cannot be detached without this node's consent. The attach-detach controller
//! describes the protocol.

use std::pin::pin;
use std::time::Duration;

use api_client::ResourceApi;
use api_client::watch::ListWatch;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use resources::rules::storage::CsiVolumeId;

use crate::error::{CsiError, api_error};
use crate::manager::CsiManager;
use crate::messages::StringMap;

/// After this time, the user gets an event, and a deleted pod can end. The mount is tried again.
const ATTACHMENT_TIMEOUT: Duration = Duration::from_secs(15);

fn is_attached_and_in_use(node: &Node, unique_name: &str) -> bool {
    node.status.as_ref().is_some_and(|status| {
        status.volumes_in_use.iter().flatten().any(|name| name == unique_name)
            && status.volumes_attached.iter().flatten().any(|volume| volume.name == unique_name)
    })
}

impl CsiManager {
    /// Returns what the driver's controller has to tell its node: the `publish_context`.
    pub(super) async fn wait_for_attachment(
        &self,
        id: &CsiVolumeId,
        name: &str,
    ) -> Result<StringMap, CsiError> {
        let (api, unique_name) = (ResourceApi::<Node>::all(self.client.clone()), id.unique_name());
        let nodes = ListWatch::new(api).with_field_selector(&format!("metadata.name={}", self.node_name));
        let nodes = pin!(nodes.applied_objects());
        let confirmation = nodes.any(|node| std::future::ready(is_attached_and_in_use(&node, &unique_name)));
        let is_confirmed = tokio::time::timeout(ATTACHMENT_TIMEOUT, confirmation).await == Ok(true);
        let attachment = match ResourceApi::<VolumeAttachment>::all(self.client.clone()).get(name).await {
            // The API answers 403 if a node reads an attachment that does not exist.
            Err(error) if matches!(error.status_code(), Some(403 | 404)) => {
                return Err(CsiError::NotAttached("it may still be attached to another node".to_owned()));
            }
            result => result.map_err(api_error("read the VolumeAttachment"))?,
        };
        let status = attachment.status.unwrap_or_default();
        if is_confirmed && status.attached && attachment.metadata.deletion_timestamp.is_none() {
            return Ok(status.attachment_metadata.unwrap_or_default());
        }
        let message = status.detach_error.or(status.attach_error).and_then(|error| error.message);
        Err(CsiError::NotAttached(message.unwrap_or_else(|| {
            format!("the attacher of {} has not completed the VolumeAttachment {name}", id.driver)
        })))
    }
}
