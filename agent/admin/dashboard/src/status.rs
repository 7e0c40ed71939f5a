//! Builds the content of the status page from the cached rows and the Raft status.

mod claims;
mod deleted_volumes;
mod devices;
mod history;
mod node_cards;
pub(crate) mod private_text;
mod problem_rows;
mod site_state;
mod sites;
mod workloads;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cluster::raft_status::RaftStatus;
use machine_monitor::WorkloadKey;
use problem_ledger::LedgerReport;
use problems::cluster_cache::{ApiOutage, ClusterCache, RowCache};
use problems::machines::{MachineCache, MachineSummary};
use problems::rows::{EventRow, NodeRow, PodRow, ServiceRow};
use problems::text::{MAX_MESSAGE_CHARS, sanitize_name, sanitize_text};
use problems::{EventIndex, MAX_PROBLEMS, ObjectKey, build_problem_list, explain_pod};
use serde::{Serialize, Serializer};
use update_bundle::UPDATE_CHECK_FAILED;

use crate::filter::RowFilter;
use crate::web::list_permission::ListPermission;
use claims::{ClaimSummary, CopiedData, collect_claims};
use deleted_volumes::{DeletedVolumeRow, collect_deleted_volumes};
use devices::{DeviceSummary, collect_devices};
use history::HistoryRow;
pub(crate) use node_cards::condition_style;
use private_text::TextRedactor;
use problem_rows::{FailingObjects, ProblemCounts, ProblemGroup, ProblemRow, collect_problem_rows};
pub(crate) use sites::has_site_with_host;
use sites::{SiteLink, collect_sites};
use workloads::collect_workloads;
pub(crate) use workloads::{UNFOLDED_WORKLOADS, WorkloadSummary};

pub(crate) const MAX_ROWS: usize = 500;
pub(crate) const MAX_EVENTS: usize = 50;
const MAX_SITES: usize = 50;
const MAX_POD_EVENTS: usize = 20;
/// A longer table is folded, so that the page stays short on a phone.
const MAX_UNFOLDED_ROWS: usize = 5;
const MAX_UNFOLDED_FILTERED_ROWS: usize = 20;
/// Of these lists, the first entries are always visible, and the others are folded.
pub(crate) const UNFOLDED_SITES: usize = 12;
pub(crate) const UNFOLDED_PROBLEMS: usize = 5;
pub(crate) const UNFOLDED_HISTORY: usize = 5;

/// The content of the status page and of `/api/status`. It has only the messages that `RowFilter::text_access` allows.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct DashboardStatus {
    pub(crate) headline: ClusterSummary,
    pub(crate) sites: LimitedRows<SiteLink>,
    pub(crate) problems: LimitedRows<ProblemRow>,
    #[serde(skip)]
    pub(crate) problem_counts: ProblemCounts,
    /// The problems that need attention, and that the filter has removed.
    #[serde(skip)]
    pub(crate) hidden_problem_count: usize,
    pub(crate) history: LimitedRows<HistoryRow>,
    pub(crate) machines: Vec<MachineSummary>,
    /// The nodes that have sent no report.
    #[serde(skip)]
    silent_nodes: BTreeSet<String>,
    pub(crate) nodes: LimitedRows<NodeRow>,
    pub(crate) workloads: LimitedRows<WorkloadSummary>,
    pub(crate) pods: LimitedRows<PodRow>,
    pub(crate) claims: LimitedRows<ClaimSummary>,
    #[serde(rename = "deletedVolumes")]
    pub(crate) deleted_volumes: LimitedRows<DeletedVolumeRow>,
    pub(crate) devices: LimitedRows<DeviceSummary>,
    pub(crate) services: LimitedRows<ServiceRow>,
    pub(crate) raft: RaftStatus,
    pub(crate) events: LimitedRows<EventRow>,
    /// Number of pods in each phase.
    #[serde(skip)]
    pub(crate) phases: BTreeMap<String, usize>,
    /// The filter that has selected the sites, problems, workloads, pods, claims, devices, services and events.
    #[serde(skip)]
    pub(crate) filter: RowFilter,
    /// The namespaces that the form of the filter offers.
    #[serde(skip)]
    pub(crate) namespaces: Vec<String>,
    /// The permissions that would show further messages.
    #[serde(skip)]
    pub(crate) missing_permissions: BTreeSet<ListPermission>,
    /// True if the detail of a problem was removed.
    #[serde(skip)]
    pub(crate) has_hidden_details: bool,
}

/// The summary at the top of the page.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterSummary {
    pub(crate) nodes_ready: usize,
    pub(crate) nodes: usize,
    pub(crate) pods_running: usize,
    /// Pods that have neither succeeded nor failed.
    pub(crate) pods: usize,
    #[serde(skip)]
    pub(crate) are_nodes_known: bool,
    #[serde(skip)]
    pub(crate) are_pods_known: bool,
    pub(crate) leader: Option<String>,
    pub(crate) copies: CopiedData,
    /// Set while the shown data may be outdated.
    pub(crate) away: Option<ApiOutage>,
    /// `/api/status` has this information in the rows of the nodes.
    #[serde(skip)]
    pub(crate) updates: UpdateNotices,
    /// Why this node cannot write its disk. `/api/status` has it in the state of Raft.
    #[serde(skip)]
    pub(crate) disk_error: Option<String>,
}

/// What the nodes found in their update indexes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct UpdateNotices {
    /// The names of the nodes for which each newer version is available.
    pub(crate) nodes_by_version: BTreeMap<String, Vec<String>>,
    pub(crate) nodes_that_cannot_check: Vec<String>,
}

impl UpdateNotices {
    fn new(nodes: &[NodeRow]) -> Self {
        let mut notices = Self::default();
        for node in nodes {
            let names = match node.update_available.as_deref() {
                None => continue,
                Some(UPDATE_CHECK_FAILED) => &mut notices.nodes_that_cannot_check,
                Some(version) => notices.nodes_by_version.entry(version.to_owned()).or_default(),
            };
            names.push(node.name.clone());
        }
        notices
    }
}

/// The rows that fit on the page, and the number of all rows.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LimitedRows<R> {
    pub(crate) rows: Vec<R>,
    pub(crate) total: usize,
}

/// Serialized like a Kubernetes list: `items`, and `remainingItemCount` if rows are left out.
impl<R: Serialize> Serialize for LimitedRows<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct SerializedRows<'a, R> {
            items: &'a [R],
            #[serde(skip_serializing_if = "Option::is_none")]
            remaining_item_count: Option<usize>,
        }
        let remaining = self.total - self.rows.len();
        let remaining_item_count = (remaining > 0).then_some(remaining);
        SerializedRows { items: &self.rows, remaining_item_count }.serialize(serializer)
    }
}

impl<R> LimitedRows<R> {
    fn cloned<'a>(mut all_rows: impl Iterator<Item = &'a R>, limit: usize) -> Self
    where
        R: Clone + 'a,
    {
        let rows: Vec<R> = all_rows.by_ref().take(limit).cloned().collect();
        Self { total: rows.len() + all_rows.count(), rows }
    }

    fn truncated(mut rows: Vec<R>, limit: usize) -> Self {
        let total = rows.len();
        rows.truncate(limit);
        Self { rows, total }
    }

    pub(crate) fn is_truncated(&self) -> bool {
        self.rows.len() < self.total
    }
}

impl DashboardStatus {
    pub(crate) fn new(
        cache: &ClusterCache,
        raft: &RaftStatus,
        machines: &MachineCache,
        ledger: &LedgerReport,
        filter: &RowFilter,
    ) -> Self {
        let mut active_pods_per_node = BTreeMap::<&str, usize>::new();
        let mut requested_memory = BTreeMap::<&str, u64>::new();
        let mut phases = BTreeMap::<String, usize>::new();
        for pod in cache.pods.rows() {
            *phases.entry(pod.phase.clone()).or_default() += 1;
            if pod.is_active() {
                *active_pods_per_node.entry(&pod.node_name).or_default() += 1;
                let bytes = requested_memory.entry(&pod.node_name).or_default();
                *bytes = bytes.saturating_add(pod.requested.memory_bytes);
            }
        }
        let mut nodes = LimitedRows::cloned(cache.nodes.rows(), MAX_ROWS);
        let mut redactor = TextRedactor::new(&filter.text_access);
        for node in &mut nodes.rows {
            redactor.redact_node(node);
            node.pods = active_pods_per_node.get(node.name.as_str()).copied().unwrap_or_default();
            node.requested_memory_bytes =
                requested_memory.get(node.name.as_str()).copied().unwrap_or_default();
        }
        let events = EventIndex::new(cache);
        let all_pods: Vec<Cow<'_, PodRow>> =
            cache.pods.rows().map(|pod| cache.correct_pod_status(pod)).collect();
        let all_pods: Vec<&PodRow> = all_pods.iter().map(|pod| &**pod).collect();
        let is_selected = |pod: &&PodRow| filter.matches_pod(pod) && filter.matches_workload_of(pod, cache);
        let mut pods = LimitedRows::cloned(all_pods.iter().copied().filter(is_selected), MAX_ROWS);
        for pod in &mut pods.rows {
            pod.problem = explain_pod(pod, cache, &events);
            pod.usage = machines.pod_usage(pod);
        }
        let (list, observed) = build_problem_list(cache, raft, machines, ledger, jiff::Timestamp::now());
        let mut problems = collect_problem_rows(observed, &list.problems);
        let failing = FailingObjects::new(&problems);
        let sites = collect_sites(cache, machines, &failing, filter);
        let workloads = collect_workloads(cache, machines, &failing, &all_pods, &pods.rows, filter);
        let hidden_problems =
            Vec::from_iter(problems.extract_if(.., |row| !filter.matches_problem(&row.problem, cache)));
        let raft = sanitize_raft_status(raft);
        let mut status = Self {
            headline: ClusterSummary {
                nodes_ready: cache.nodes.rows().filter(|node| node.ready).count(),
                nodes: cache.nodes.len(),
                pods_running: all_pods.iter().filter(|pod| pod.is_running()).count(),
                pods: active_pods_per_node.values().sum(),
                are_nodes_known: cache.nodes.was_listed(),
                are_pods_known: cache.pods.was_listed(),
                leader: raft.leader.clone(),
                copies: CopiedData::new(cache, machines, ledger),
                disk_error: raft.disk_error.clone(),
                away: cache.current_outage(),
                updates: UpdateNotices::new(&nodes.rows),
            },
            sites: LimitedRows::truncated(sites, MAX_SITES),
            problem_counts: ProblemCounts::new(&problems),
            hidden_problem_count: ProblemCounts::new(&hidden_problems).needing_attention(),
            silent_nodes: machines.silent_nodes().clone(),
            problems: LimitedRows::truncated(problems, MAX_PROBLEMS),
            history: LimitedRows::truncated(list.history.iter().map(HistoryRow::new).collect(), MAX_ROWS),
            machines: machines.machines().cloned().collect(),
            nodes,
            workloads: LimitedRows::truncated(workloads, MAX_ROWS),
            pods,
            claims: LimitedRows::truncated(collect_claims(cache, machines, filter), MAX_ROWS),
            deleted_volumes: LimitedRows::truncated(collect_deleted_volumes(machines, filter), MAX_ROWS),
            devices: LimitedRows::truncated(collect_devices(cache, filter), MAX_ROWS),
            services: LimitedRows::cloned(
                cache.services.rows().filter(|row| filter.matches_service(row)),
                MAX_ROWS,
            ),
            raft,
            events: select_events(&cache.events, filter, &mut redactor),
            phases,
            filter: filter.clone(),
            namespaces: selectable_namespaces(cache, filter),
            missing_permissions: BTreeSet::new(),
            has_hidden_details: false,
        };
        redactor.redact_status(&mut status, machines);
        status.missing_permissions = redactor.missing_permissions;
        // Only now do the entries lack the versions that a search must not reveal.
        status.history.rows.retain(|entry| filter.matches("", [&entry.summary, &entry.kind.to_string()]));
        status.history.total = status.history.rows.len();
        status
    }

    fn problems_in(&self, group: ProblemGroup) -> Vec<&ProblemRow> {
        self.problems.rows.iter().filter(|row| row.group() == group).collect()
    }

    pub(crate) fn urgent_problems(&self) -> Vec<&ProblemRow> {
        self.problems_in(ProblemGroup::NeedsAttention)
    }

    pub(crate) fn problems_of(&self, key: &WorkloadKey) -> Vec<&ProblemRow> {
        let object = ObjectKey::new(&key.kind, &key.namespace, &key.name);
        self.problems.rows.iter().filter(|row| row.problem.affected.contains(&object)).collect()
    }

    pub(crate) fn is_node_off(&self, name: &str) -> bool {
        self.silent_nodes.contains(name)
    }

    /// Returns the other groups that have a problem, with their titles.
    pub(crate) fn folded_problems(&self) -> Vec<(&'static str, Vec<&ProblemRow>)> {
        let groups = [("Advice", ProblemGroup::Advice), ("Muted", ProblemGroup::Muted)];
        let groups = groups.into_iter().map(|(title, group)| (title, self.problems_in(group)));
        groups.filter(|(_, rows)| !rows.is_empty()).collect()
    }

    pub(crate) fn has_hidden_event_messages(&self) -> bool {
        let is_hidden = |event: &EventRow| {
            event.message.is_empty()
                && self.missing_permissions.contains(&ListPermission::new("Event", &event.namespace))
        };
        self.events.rows.iter().any(is_hidden)
    }

    /// Whether a table is short enough to be shown without a click.
    pub(crate) fn is_unfolded<R>(&self, table: &LimitedRows<R>) -> bool {
        table.total <= if self.filter.is_active() { MAX_UNFOLDED_FILTERED_ROWS } else { MAX_UNFOLDED_ROWS }
    }

    pub(crate) fn warning_count(&self) -> usize {
        self.events.rows.iter().filter(|event| event.type_ != "Normal").count()
    }

    pub(crate) fn pods_of(&self, workload: &WorkloadSummary) -> Vec<&PodRow> {
        workload.pod_indexes.iter().filter_map(|index| self.pods.rows.get(*index)).collect()
    }
}

fn selectable_namespaces(cache: &ClusterCache, filter: &RowFilter) -> Vec<String> {
    let mut names: BTreeSet<&String> = cache.pods.rows().map(|row| &row.namespace).collect();
    names.extend(cache.replicated_workloads().map(|row| &row.namespace));
    names.extend(cache.jobs.rows().map(|row| &row.namespace));
    names.extend(cache.claims.rows().map(|row| &row.namespace));
    names.extend(cache.services.rows().map(|row| &row.namespace));
    names.extend(cache.ingresses.rows().map(|row| &row.namespace));
    names.extend(cache.http_routes.rows().map(|row| &row.namespace));
    names.insert(&filter.namespace);
    names.into_iter().filter(|name| !name.is_empty()).take(MAX_ROWS).cloned().collect()
}

/// Sanitizes the node names, because a joining node chooses its own name.
fn sanitize_raft_status(raft: &RaftStatus) -> RaftStatus {
    let names = |names: &[String]| names.iter().take(MAX_ROWS).map(|name| sanitize_name(name)).collect();
    RaftStatus {
        leader: raft.leader.as_deref().map(sanitize_name),
        voters: names(&raft.voters),
        learners: names(&raft.learners),
        this_node: sanitize_name(&raft.this_node),
        this_role: sanitize_name(&raft.this_role),
        disk_error: raft.disk_error.as_deref().map(|error| sanitize_text(error, MAX_MESSAGE_CHARS)),
        ..*raft
    }
}

/// Leaves out the events of an earlier pod with the same name. Those of a static pod do not have its UID.
pub(crate) fn pod_events(events: &RowCache<EventRow>, pod: &PodRow) -> LimitedRows<EventRow> {
    let object = format!("pod/{}", pod.name);
    let rows = events.rows().filter(|event| {
        let is_current = event.object_uid == pod.uid || event.last_timestamp > pod.creation_timestamp;
        event.namespace == pod.namespace && event.object == object && is_current
    });
    newest_events(rows, MAX_POD_EVENTS)
}

/// The filter searches only messages that the viewer may read. Otherwise the matches would reveal the others.
fn select_events(
    events: &RowCache<EventRow>,
    filter: &RowFilter,
    redactor: &mut TextRedactor<'_>,
) -> LimitedRows<EventRow> {
    let mut rows: Vec<&EventRow> = events.rows().collect();
    rows.sort_by_key(|row| Reverse(row.last_timestamp));
    let mut selected = rows.into_iter().filter_map(|row| {
        let mut row = row.clone();
        redactor.redact_event(&mut row);
        filter.matches_event(&row).then_some(row)
    });
    let rows: Vec<EventRow> = selected.by_ref().take(MAX_EVENTS).collect();
    LimitedRows { total: rows.len() + selected.count(), rows }
}

fn newest_events<'a>(rows: impl Iterator<Item = &'a EventRow>, limit: usize) -> LimitedRows<EventRow> {
    let mut rows: Vec<&EventRow> = rows.collect();
    // The sort is stable: events of the same second stay sorted by name.
    rows.sort_by_key(|row| Reverse(row.last_timestamp));
    LimitedRows::cloned(rows.into_iter(), limit)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::watch::ObjectEvent;
    use k8s_openapi::api::core::v1::{Event, Node, Pod};
    use serde_json::json;

    fn test_pod(name: &str, phase: &str, node: &str) -> Pod {
        serde_json::from_value(json!({ "metadata": { "namespace": "default", "name": name },
            "spec": { "nodeName": node, "containers": [] }, "status": { "phase": phase } }))
        .unwrap()
    }

    fn test_node(name: &str, ready: &str) -> Node {
        serde_json::from_value(json!({ "metadata": { "name": name },
            "status": { "conditions": [{ "type": "Ready", "status": ready }] } }))
        .unwrap()
    }

    fn test_event(name: &str, second: u32) -> Event {
        serde_json::from_value(json!({ "metadata": { "name": name }, "involvedObject": {},
            "lastTimestamp": format!("2026-01-01T00:00:{second:02}Z"), "reason": name }))
        .unwrap()
    }

    #[test]
    fn summary_counts_ready_nodes_and_active_pods() {
        let mut cache = ClusterCache::default();
        cache.nodes.apply_event(ObjectEvent::Apply(test_node("a", "True")));
        cache.nodes.apply_event(ObjectEvent::Apply(test_node("b", "Unknown")));
        for (name, phase, node) in
            [("p", "Running", "a"), ("q", "Pending", ""), ("r", "Succeeded", "a"), ("s", "Running", "a")]
        {
            cache.pods.apply_event(ObjectEvent::Apply(test_pod(name, phase, node)));
        }
        let raft = RaftStatus { leader: Some("a".into()), ..RaftStatus::default() };
        let status = DashboardStatus::new(
            &cache,
            &raft,
            &MachineCache::default(),
            &LedgerReport::default(),
            &RowFilter::default(),
        );
        let headline = &status.headline;
        assert_eq!((headline.nodes_ready, headline.nodes), (1, 2));
        assert_eq!((headline.pods_running, headline.pods), (2, 3));
        assert_eq!(status.nodes.rows.iter().map(|node| node.pods).collect::<Vec<_>>(), [2, 0]);
        assert_eq!(status.phases.get("Succeeded"), Some(&1));
    }

    #[test]
    fn long_tables_are_truncated_and_report_the_remaining_rows() {
        let mut cache = ClusterCache::default();
        for index in 0..MAX_ROWS + 7 {
            cache.pods.apply_event(ObjectEvent::Apply(test_pod(&format!("p{index}"), "Running", "a")));
        }
        let status = DashboardStatus::new(
            &cache,
            &RaftStatus::default(),
            &MachineCache::default(),
            &LedgerReport::default(),
            &RowFilter::default(),
        );
        assert_eq!((status.pods.rows.len(), status.pods.total), (MAX_ROWS, MAX_ROWS + 7));
        assert!(status.pods.is_truncated() && !status.nodes.is_truncated());
        assert_eq!(status.headline.pods_running, MAX_ROWS + 7);
        let json = serde_json::to_value(&status).unwrap();
        assert_eq!(json["pods"]["remainingItemCount"], json!(7));
        assert_eq!(json["nodes"], json!({ "items": [] }));
    }

    #[test]
    fn newest_events_are_listed_first() {
        let mut cache = ClusterCache::default();
        for second in 0..60 {
            cache.events.apply_event(ObjectEvent::Apply(test_event(&format!("e{second}"), second)));
        }
        let status = DashboardStatus::new(
            &cache,
            &RaftStatus::default(),
            &MachineCache::default(),
            &LedgerReport::default(),
            &RowFilter::default(),
        );
        assert_eq!(status.events.rows.len(), MAX_EVENTS);
        assert_eq!(status.events.rows[0].reason, "e59");
        assert_eq!(status.events.rows[MAX_EVENTS - 1].reason, "e10");
    }
}
