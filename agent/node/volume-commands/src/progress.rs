//! Asks the nodes that read a volume how far they have come. The API only passes these requests on, and stores nothing.

use std::time::Duration;

use agent_socket::{ByteProgress, VolumeSummary};
use futures::future::join_all;

use super::VolumeCommand;

/// A lost node must not hide the progress of the other node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

impl VolumeCommand<'_> {
    /// Returns `None` also if the node does not respond, or if its version does not measure the progress.
    async fn request_progress(&self, volume: &str, node: &str) -> Option<ByteProgress> {
        let request = http::Request::get(format!("/api/v1/nodes/{node}/proxy/volumes/{volume}/progress"));
        let response = self.client.request(request.body(Vec::new()).ok()?);
        tokio::time::timeout(RESPONSE_TIMEOUT, response).await.ok()?.ok()?
    }

    /// Runs `work`, and meanwhile shows the progress of the first of `nodes` that copies or reads the volume.
    pub async fn with_progress<T>(&self, volume: &str, nodes: [&str; 2], work: impl Future<Output = T>) -> T {
        let request = || async move {
            let responses = join_all(nodes.map(|node| self.request_progress(volume, node))).await;
            responses.into_iter().flatten().next()
        };
        self.progress.with_bytes(self.progress.poll_bytes(request), work).await
    }

    pub(super) async fn add_progress_of_first_copies(&self, volumes: &mut [VolumeSummary]) {
        let mut requests = Vec::new();
        for VolumeSummary { volume, node, copy, .. } in volumes {
            if let Some(copy) = copy.as_mut().filter(|copy| copy.age_seconds.is_none()) {
                requests.push(async { copy.progress = self.request_progress(volume, node).await });
            }
        }
        join_all(requests).await;
    }
}
