//! `kube-config volume verify`: has nodes read back their copies, and has damaged ones repaired.

use agent_socket::ClaimName;
use anyhow::{Context, Result, bail, ensure};
use volume_rules::{DataDetails, TransferProgress};

use super::inventory::{ClaimedVolume, SurveyQuery, ask_nodes, list_volumes};
use super::{VolumeCommand, new_request_id};

impl VolumeCommand<'_> {
    /// Without a claim, this verifies the copies of all volumes that have one.
    pub(super) async fn verify_copies(&self, claim: Option<&ClaimName>) -> Result<()> {
        let mut volumes = match claim {
            Some(claim) => vec![self.find_volume(claim).await?],
            None => list_volumes(&self.client).await?,
        };
        volumes.retain(|owner| claim.is_some() || owner.volume.copy_interval.is_some());
        if volumes.is_empty() {
            self.progress.report("No volume has a copy");
        }
        let mut failures = 0;
        for owner in &volumes {
            let volume = &owner.volume;
            let nodes = [&volume.placement.node, volume.copy_node.as_ref().unwrap_or(&volume.placement.node)];
            match self
                .with_progress(&volume.name, nodes.map(String::as_str), self.verify_and_repair(owner))
                .await
            {
                Ok(result) => self.progress.report(format!("{}: {result}", owner.claim)),
                Err(error) => {
                    self.progress.report(format!("{}: {error:#}", owner.claim));
                    failures += 1;
                }
            }
        }
        ensure!(failures == 0, "{failures} of {} copies are not known to be intact", volumes.len());
        Ok(())
    }

    async fn verify_and_repair(&self, owner: &ClaimedVolume) -> Result<String> {
        let node = owner.volume.copy_node.as_ref().context("the volume has no copy")?;
        let first_result = self.verify_copy(owner, node).await?;
        let damage = match first_result {
            Some(DataDetails { damaged_files: 0, verified_seconds: Some(_), .. }) => {
                return Ok(format!("the copy on {node} is intact"));
            }
            Some(DataDetails { damaged_files: 0, .. }) => format!("the copy on {node} had no checksums"),
            Some(DataDetails { damaged_files: 1, .. }) => format!("the copy on {node} had a damaged file"),
            Some(DataDetails { damaged_files, .. }) => {
                format!("the copy on {node} had {damaged_files} damaged files")
            }
            // A default copy is refused if it is too large, which a repair does not change.
            None if owner.volume.has_default_copy => {
                return Ok(format!("{node} has no copy to verify, and `kube-config volume ls` says why"));
            }
            None => format!("{node} had no complete copy"),
        };
        let repair = self.run_verification(owner, &owner.volume.placement.node).await;
        repair.with_context(|| format!("{damage}, and the repair has failed"))?;
        match self.verify_copy(owner, node).await? {
            Some(DataDetails { damaged_files: 0, verified_seconds: Some(_), .. }) => {
                Ok(format!("{damage}, and is repaired"))
            }
            _ => {
                bail!("{damage}, and the copy is damaged again after its repair: replace the card of {node}")
            }
        }
    }

    /// Returns `None` if the node has no complete copy.
    async fn verify_copy(&self, owner: &ClaimedVolume, node: &str) -> Result<Option<DataDetails>> {
        let object = self.find_ready_node(node).await?;
        let damaged_files = self.run_verification(owner, node).await?;
        let survey = ask_nodes(&self.client, &[object], SurveyQuery::CopyOf(&owner.volume.name)).await;
        ensure!(survey.silent_nodes.is_empty(), "{node} does not respond");
        Ok(survey
            .find_copy(&owner.volume, node)
            .map(|copy| DataDetails { damaged_files, ..copy.stored.details.clone() }))
    }

    /// Returns the number of damaged files that the node has found.
    async fn run_verification(&self, owner: &ClaimedVolume, node: &str) -> Result<u64> {
        self.find_ready_node(node).await?;
        let uri = format!("/api/v1/nodes/{node}/proxy/volumes/{}/verify", owner.volume.name);
        let body = serde_json::to_vec(&new_request_id())?;
        loop {
            let request =
                http::Request::post(&uri).header("content-type", "application/json").body(body.clone())?;
            let response = tokio::select! {
                response = self.client.request(request) => response,
                () = self.progress.client_disconnected() => bail!("the command was interrupted"),
            };
            match response.with_context(|| format!("cannot ask {node}, which may need an upgrade"))? {
                TransferProgress::Running => {}
                TransferProgress::Done => return Ok(0),
                TransferProgress::Finished(report) => return Ok(report.damaged_files),
                TransferProgress::Failed(reason) => bail!("{node}: {reason}"),
            }
        }
    }
}
