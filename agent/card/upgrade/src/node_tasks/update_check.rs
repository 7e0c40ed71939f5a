//! Looks for a newer release in the update index, and publishes the result in an annotation of the Node for
//! the status pages. It never installs anything.

use std::path::Path;
use std::time::Duration;

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use kube_core::params::Patch;
use serde_json::json;
use sys::{Backoff, format_error_chain};
use update_bundle::{UPDATE_AVAILABLE_ANNOTATION, UPDATE_CHECK_FAILED};

use crate::install::UpgradeError;
use crate::node_card::{NodeCard, UPDATE_KEYS_DIRECTORY};
use crate::releases::select_update_index;

const CHECK_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// The first check after a boot can fail because the network or the clock is not ready.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(4 * 60 * 60);

/// Returns the index that the system below `root` checks once a day, if any.
fn index_to_check(is_enabled: bool, setting: Option<String>, root: &Path) -> Option<String> {
    if !is_enabled {
        return None;
    }
    select_update_index(setting, root).unwrap_or_else(|error| {
        tracing::warn!(error = format_error_chain(&error), "cannot check for updates");
        None
    })
}

/// Checks the index at the start and once a day. Without an index, it only removes an earlier result.
pub async fn run_update_checks(
    client: ApiClient,
    node_name: String,
    is_enabled: bool,
    index_setting: Option<String>,
) {
    let index = index_to_check(is_enabled, index_setting, Path::new("/"));
    let nodes = ResourceApi::all(client);
    let Some(index) = index else { return publish_result(&nodes, &node_name, None).await };
    let mut retry = Backoff::new(FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        let (result, delay) = match find_newer_version(&index).await {
            Ok(version) => {
                retry.reset();
                (version, CHECK_INTERVAL)
            }
            Err(error) => {
                tracing::warn!(error = format_error_chain(&error), "cannot check for updates");
                (Some(UPDATE_CHECK_FAILED.to_owned()), retry.next_delay())
            }
        };
        publish_result(&nodes, &node_name, result.as_deref()).await;
        tokio::time::sleep(delay).await;
    }
}

async fn find_newer_version(index: &str) -> Result<Option<String>, UpgradeError> {
    let card = sys::run_blocking(NodeCard::find).await?;
    let update = card.find_update(index, Path::new(UPDATE_KEYS_DIRECTORY)).await?;
    Ok(update.map(|update| update.manifest.version))
}

/// Retries until the API is available and the kubelet has registered the Node.
async fn publish_result(nodes: &ResourceApi<Node>, node_name: &str, result: Option<&str>) {
    let mut retry = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
    while let Err(error) = set_annotation(nodes, node_name, result).await {
        tracing::debug!(%error, "cannot publish result of update check yet");
        retry.wait().await;
    }
}

/// Writes only a change, so that an idle cluster writes nothing to its cards.
async fn set_annotation(
    nodes: &ResourceApi<Node>,
    node_name: &str,
    value: Option<&str>,
) -> Result<(), ApiError> {
    let node = nodes.get(node_name).await?;
    if node.annotations().get(UPDATE_AVAILABLE_ANNOTATION).map(String::as_str) != value {
        let patch = json!({"metadata": {"annotations": {UPDATE_AVAILABLE_ANNOTATION: value}}});
        nodes.patch(node_name, &Patch::Merge(patch)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_of_the_publisher_is_checked_unless_it_is_replaced_or_the_check_is_off() {
        let root = tempfile::tempdir().unwrap();
        let index = |is_enabled, setting: Option<&str>| {
            index_to_check(is_enabled, setting.map(str::to_owned), root.path())
        };
        assert_eq!(index(true, None), None);
        let file = root.path().join(update_bundle::PUBLISHER_INDEX_FILE);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, "https://a.example/i.json\n").unwrap();
        assert_eq!(index(true, None).as_deref(), Some("https://a.example/i.json"));
        assert_eq!(index(true, Some("/own.json")).as_deref(), Some("/own.json"));
        assert_eq!(index(false, None), None);
        assert_eq!(index(false, Some("/own.json")), None);
    }
}
