//! Spreads the applications of a leaving node over the other nodes, by their free disk space and memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use api_client::ResourceApi;
use api_client::node::is_node_ready;
use api_client::pod::{assigned_node, controller_of};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use kube_core::ResourceExt;
use kube_core::params::ListParams;
use resources::rules::storage::pod_claim_names;
use scheduler::SpareCapacity;
use serde_json::Value;
use volume_rules::{VolumeSurvey, add_related_claims};

use super::VolumeCommand;
use super::applications::list_unfinished_pods;
use super::inventory::{ClaimedVolume, NODE_RESPONSE_TIMEOUT, SurveyQuery, ask_nodes, list_nodes};

/// An application counts with at least this memory, so that idle and stopped applications are spread too.
const MIN_MEMORY_BYTES: u64 = 64 << 20;
/// The node with the copy needs only the last changes, so it wins against a node with slightly more room.
const COPY_NODE_DISCOUNT: f64 = 0.75;

#[derive(Clone, Copy, Debug, Default)]
struct DiskAndMemory {
    disk_bytes: u64,
    memory_bytes: u64,
}

/// Volumes that pods use together, and these pods.
struct MovingApplication<'a> {
    volumes: Vec<&'a ClaimedVolume>,
    pods: Vec<&'a Pod>,
    size: DiskAndMemory,
}

struct MovePlanner {
    own_name: String,
    nodes: Vec<Node>,
    pods: Vec<Arc<Pod>>,
    capacity: SpareCapacity,
    survey: VolumeSurvey,
    /// The answers to `/stats/summary` of the leaving node, and of the nodes that may get volumes.
    summaries: BTreeMap<String, Value>,
    planned_sizes: BTreeMap<String, DiskAndMemory>,
}

impl VolumeCommand<'_> {
    /// Returns the new node of each volume of this node, by the name of the volume.
    pub(super) async fn choose_move_targets(
        &self,
        volumes: &[ClaimedVolume],
    ) -> Result<BTreeMap<String, String>> {
        let nodes = list_nodes(&self.client).await?;
        let pods = list_unfinished_pods(&ResourceApi::all(self.client.clone())).await;
        let pods = Vec::from_iter(pods.context("cannot list the pods")?.into_iter().map(Arc::new));
        let namespaces =
            ResourceApi::<Namespace>::all(self.client.clone()).list(&ListParams::default()).await;
        let namespaces = namespaces.context("cannot list the namespaces")?.items;
        let mut summaries = BTreeMap::new();
        for name in nodes.iter().filter(|node| is_node_ready(node)).map(Node::name_any) {
            if !self.nodes_without_vote.contains(&name) {
                let request = http::Request::get(format!("/api/v1/nodes/{name}/proxy/stats/summary"));
                let request = self.client.request(request.body(Vec::new())?);
                let summary = tokio::time::timeout(NODE_RESPONSE_TIMEOUT, request).await;
                // A node that does not answer counts as full.
                summaries.insert(name, summary.ok().and_then(Result::ok).unwrap_or_default());
            }
        }
        let planner = MovePlanner {
            own_name: self.own_name.clone(),
            capacity: SpareCapacity::new(nodes.iter(), pods.iter(), namespaces.iter()),
            survey: ask_nodes(&self.client, &nodes, SurveyQuery::Usage).await,
            nodes,
            pods,
            summaries,
            planned_sizes: BTreeMap::new(),
        };
        planner.plan(volumes)
    }
}

impl MovePlanner {
    fn plan(mut self, volumes: &[ClaimedVolume]) -> Result<BTreeMap<String, String>> {
        let (pods, mut targets) = (self.pods.clone(), BTreeMap::new());
        for application in self.list_applications(volumes, &pods) {
            // An interrupted command has requested the move already.
            let transfer = application.volumes.iter().find_map(|owner| owner.volume.transfer.as_ref());
            let node = transfer
                .map_or_else(|| self.choose_node(&application), |transfer| Ok(transfer.node.clone()))?;
            application.pods.iter().for_each(|pod| self.capacity.assume_pod(pod, &node));
            let planned = self.planned_sizes.entry(node.clone()).or_default();
            planned.disk_bytes += application.size.disk_bytes;
            planned.memory_bytes += application.size.memory_bytes;
            targets.extend(application.volumes.iter().map(|owner| (owner.volume.name.clone(), node.clone())));
        }
        Ok(targets)
    }

    /// The largest application comes first, because it has the fewest choices.
    fn list_applications<'a>(
        &self,
        volumes: &'a [ClaimedVolume],
        pods: &'a [Arc<Pod>],
    ) -> Vec<MovingApplication<'a>> {
        let claims_of = |pod: &Pod| {
            Vec::from_iter(
                pod_claim_names(pod).map(|name| format!("{}/{name}", pod.namespace().unwrap_or_default())),
            )
        };
        let groups = Vec::from_iter(pods.iter().map(|pod| claims_of(pod)));
        let (mut remaining, mut applications) = (Vec::from_iter(volumes), Vec::new());
        while let Some(first) = remaining.first() {
            let mut claims = vec![first.volume.claim.clone()];
            add_related_claims(&mut claims, &groups);
            let volumes =
                Vec::from_iter(remaining.extract_if(.., |owner| claims.contains(&owner.volume.claim)));
            let uses_claims = |pod: &&Pod| claims_of(pod).iter().any(|claim| claims.contains(claim));
            let pods = Vec::from_iter(pods.iter().map(Arc::as_ref).filter(uses_claims));
            let size = DiskAndMemory {
                disk_bytes: self.stored_bytes(&volumes, &self.own_name),
                memory_bytes: pods.iter().map(|pod| self.used_memory(pod)).sum::<u64>().max(MIN_MEMORY_BYTES),
            };
            applications.push(MovingApplication { volumes, pods, size });
        }
        applications.sort_by_key(|application| {
            std::cmp::Reverse(application.size.disk_bytes + application.size.memory_bytes)
        });
        applications
    }

    /// Returns the size of the volumes or of their copies on a node.
    fn stored_bytes(&self, volumes: &[&ClaimedVolume], node: &str) -> u64 {
        let data = volumes.iter().filter_map(|ClaimedVolume { volume, .. }| match node == self.own_name {
            true => self.survey.find_directory(volume),
            false => self.survey.find_copy(volume, node),
        });
        data.filter_map(|data| data.stored.used_bytes).sum()
    }

    /// Most pods at home request no memory, so their measured memory counts.
    fn used_memory(&self, pod: &Pod) -> u64 {
        let entries = self.summaries.get(&self.own_name).and_then(|summary| summary["pods"].as_array());
        let entry = entries
            .into_iter()
            .flatten()
            .find(|entry| entry["podRef"]["uid"].as_str() == pod.metadata.uid.as_deref());
        entry.and_then(|entry| entry["memory"]["workingSetBytes"].as_u64()).unwrap_or(0)
    }

    fn choose_node(&self, application: &MovingApplication<'_>) -> Result<String> {
        let architecture = |name: &str| {
            self.nodes.iter().find(|node| node.name_any() == name)?.labels().get("kubernetes.io/arch")
        };
        // Without a pod, nothing shows which taints the application tolerates.
        let default_pod = Pod::default();
        let pods = if application.pods.is_empty() { &[&default_pod][..] } else { &application.pods };
        let (mut choices, mut obstacles) = (Vec::new(), String::new());
        for name in self.summaries.keys().filter(|name| **name != self.own_name) {
            if let Some(reason) = pods.iter().find_map(|pod| self.capacity.explain_misfit(pod, name)) {
                obstacles += &format!(" ({name}: {reason})");
                continue;
            }
            let (disk, memory) = self.needed_shares(application, name);
            let has_copy =
                application.volumes.iter().any(|owner| owner.volume.copy_node.as_ref() == Some(name));
            let load = disk.max(memory) * if has_copy { COPY_NODE_DISCOUNT } else { 1.0 };
            let has_other_architecture = architecture(name) != architecture(&self.own_name);
            let drawbacks =
                (disk > 1.0, has_other_architecture, memory > 1.0, self.has_replica(application, name));
            choices.push((drawbacks, load, name));
        }
        match choices.into_iter().min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1))) {
            Some((_, _, name)) => Ok(name.clone()),
            None => bail!(
                "no other node accepts pods of {} and joined without --no-vote{obstacles}: name a node with `kube-config volume move`",
                application.volumes[0].claim
            ),
        }
    }

    /// Returns the shares of a node's free disk space and memory that this and the earlier applications would take.
    fn needed_shares(&self, application: &MovingApplication<'_>, node: &str) -> (f64, f64) {
        let free =
            |resource: &str| self.summaries[node]["node"][resource]["availableBytes"].as_u64().unwrap_or(0);
        let (planned, size) = (self.planned_sizes.get(node).copied().unwrap_or_default(), application.size);
        let share = |needed: u64, free: u64| (needed + 1) as f64 / free as f64;
        (
            share(
                planned.disk_bytes + size.disk_bytes,
                free("fs") + self.stored_bytes(&application.volumes, node),
            ),
            share(planned.memory_bytes + size.memory_bytes, free("memory")),
        )
    }

    /// Whether a node runs another pod of the same controller, such as the second member of a StatefulSet.
    fn has_replica(&self, application: &MovingApplication<'_>, node: &str) -> bool {
        let others = self.pods.iter().filter(|pod| assigned_node(pod) == Some(node));
        let mut controllers = others.filter_map(|pod| controller_of(&pod.metadata));
        controllers
            .any(|owner| application.pods.iter().any(|pod| controller_of(&pod.metadata) == Some(owner)))
    }
}

#[cfg(test)]
mod tests {
    use agent_socket::ClaimName;
    use serde_json::{from_value, json};
    use volume_rules::{LocalVolume, StoredVolume, StoredVolumeKind};

    use super::*;

    const GIB: u64 = 1 << 30;

    fn pod(claims: &[&str], mut spec: Value) -> Value {
        spec["volumes"] = claims
            .iter()
            .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}))
            .collect();
        spec["containers"] = json!([]);
        json!({"metadata": {"namespace": "d"}, "spec": spec})
    }

    /// Moves the volumes 0, 1, ... with these sizes away from `a`. `free` has the disk space and memory of `b` and `c`, and
    /// `c` has the copies. Returns the new nodes.
    fn plan(sizes: &[u64], free: [(u64, u64); 2], pods: &[Value]) -> Result<String> {
        let nodes = ["a", "b", "c"].map(|name| -> Node {
            from_value(json!({"metadata": {"name": name, "labels": {"name": name}},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]}}))
            .unwrap()
        });
        let (mut volumes, mut survey) = (Vec::new(), VolumeSurvey::default());
        for (number, size) in sizes.iter().enumerate() {
            let name = number.to_string();
            let mut volume = LocalVolume::from_name(&name);
            (volume.claim, volume.placement.node, volume.copy_node) =
                (format!("d/{name}"), "a".into(), Some("c".into()));
            let (path, problem, details) = Default::default();
            let kind = StoredVolumeKind::Directory { epoch: None };
            let stored =
                StoredVolume { volume: name.clone(), path, kind, used_bytes: Some(*size), problem, details };
            survey.add_answer("a", Some(vec![stored]));
            volumes.push(ClaimedVolume {
                claim: ClaimName { namespace: "d".into(), name },
                volume,
                object: Default::default(),
            });
        }
        let summaries = ["b", "c"].into_iter().zip(free).map(|(name, (disk, memory))| {
            (
                name.to_owned(),
                json!({"node": {"fs": {"availableBytes": disk}, "memory": {"availableBytes": memory}}}),
            )
        });
        let pods = Vec::from_iter(pods.iter().map(|pod| Arc::new(from_value::<Pod>(pod.clone()).unwrap())));
        let planner = MovePlanner {
            own_name: "a".into(),
            capacity: SpareCapacity::new(nodes.iter(), pods.iter(), [].into_iter()),
            nodes: nodes.into(),
            pods,
            survey,
            summaries: summaries.collect(),
            planned_sizes: BTreeMap::new(),
        };
        Ok(planner.plan(&volumes)?.into_values().collect())
    }

    #[test]
    fn applications_are_spread_by_free_space_and_memory() {
        let card = (20 * GIB, GIB);
        for (sizes, free, expected) in [
            (&[1, 1, 1, 1][..], [card, card], "cbcb"),
            (&[1, 1, 1, 1], [(900 * GIB, GIB), card], "cbcb"),
            (&[1, 1, 1, 1], [card, (20 * GIB, GIB / 10)], "bbbb"),
            (&[1, 30 * GIB, 10 * GIB], [(900 * GIB, GIB), card], "cbb"),
            (&[30 * GIB], [(31 * GIB, GIB), (29 * GIB, GIB)], "b"),
            // The node has not answered.
            (&[0], [card, (0, 0)], "b"),
        ] {
            assert_eq!(plan(sizes, free, &[]).unwrap(), expected, "{sizes:?} {free:?}");
        }
    }

    #[test]
    fn volumes_follow_their_pods() {
        let free = [(20 * GIB, GIB); 2];
        let together = [pod(&["0", "1"], json!({})), pod(&["1", "2"], json!({}))];
        assert_eq!(plan(&[1, 1, 1, 1], free, &together).unwrap(), "cccb");
        let select = |node: &str| [pod(&["0"], json!({"nodeSelector": {"name": node}}))];
        assert_eq!(plan(&[1], free, &select("b")).unwrap(), "b");
        let error = plan(&[1], free, &select("a")).unwrap_err().to_string();
        assert!(error.contains("d/0") && error.contains("(b: node(s) didn't match"), "{error}");

        let mut replicas = [pod(&["0"], json!({"nodeName": "a"})), pod(&["other"], json!({"nodeName": "c"}))];
        for replica in &mut replicas {
            replica["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "u", "controller": true}]);
        }
        assert_eq!(plan(&[1], free, &replicas).unwrap(), "b");
    }
}
