//! The page of a workload, which outlives its pods: their memory, and the containers that have ended.

use askama::Template;
use axum::extract::{Path, State};
use axum::response::Response;
use futures::future::join_all;
use jiff::Timestamp;
use machine_monitor::{EndedContainer, WorkloadKey};
use problems::text::{ObjectTime, encode_url_component, sanitize_name, workload_page_path};

use crate::filter::RowFilter;
use crate::pages::chart::{UsageChart, draw_workload_memory};
use crate::pages::frame::PageFrame;
use crate::pages::handler::{HandlerState, html_response, not_found};
use crate::pages::log::{LogContent, read_log};
use crate::status::{DashboardStatus, WorkloadSummary};

#[derive(Template)]
#[template(path = "workload.html")]
struct WorkloadTemplate<'a> {
    frame: PageFrame,
    key: &'a WorkloadKey,
    /// Has only the pods of this workload.
    view: &'a DashboardStatus,
    /// `None` if the workload was deleted, or is a single pod.
    summary: Option<&'a WorkloadSummary>,
    chart: Option<UsageChart>,
    ended: Vec<(EndedContainer, LogContent)>,
    silent_nodes: Vec<String>,
}

pub(crate) fn page_path(key: &WorkloadKey) -> String {
    workload_page_path(&key.kind, &key.namespace, &key.name)
}

pub(crate) fn finish_time(container: &EndedContainer) -> ObjectTime {
    ObjectTime(Timestamp::from_second(container.finished_at).ok())
}

pub(crate) async fn get_workload_page(
    State(state): State<HandlerState>,
    Path((namespace, kind, name)): Path<(String, String, String)>,
    frame: PageFrame,
) -> Response {
    let key = WorkloadKey {
        namespace: sanitize_name(&namespace),
        kind: sanitize_name(&kind),
        name: sanitize_name(&name),
    };
    let (filter, token) =
        (RowFilter { workload: Some(key.clone()), ..RowFilter::default() }, frame.token.as_deref());
    let view = state.status_for_user(filter, token).await;
    let (history, silent_nodes) = state.page_data.fetch_workload_history(&key).await;
    let summary = view
        .workloads
        .rows
        .iter()
        .find(|row| (&row.namespace, &row.kind, &row.name) == (&namespace, &kind, &name));
    if history.is_none() && summary.is_none() && view.pods.rows.is_empty() && view.headline.away.is_none() {
        return not_found("No workload has this name, and no node that answers remembers it.\n");
    }
    let history = history.unwrap_or_default();
    let paths = Vec::from_iter(history.ended_containers.iter().map(|container| log_path(&key, container)));
    let logs = join_all(paths.iter().map(|path| read_log(&state.token_client, token, path))).await;
    let chart = draw_workload_memory(&history);
    let ended = history.ended_containers.into_iter().zip(logs).collect();
    html_response(&WorkloadTemplate { frame, key: &key, view: &view, summary, chart, ended, silent_nodes })
}

/// The API needs the same permission for this path as for the log of a pod that exists.
fn log_path(key: &WorkloadKey, container: &EndedContainer) -> String {
    let [namespace, pod, node, id] = [&key.namespace, &container.pod, &container.node, &container.id]
        .map(|text| encode_url_component(text));
    format!("/api/v1/namespaces/{namespace}/pods/{pod}/log?endedOn={node}&container={id}")
}
