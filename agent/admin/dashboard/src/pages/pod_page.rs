//! The page of a pod: why it does not run, its containers, usage and events, and the log of a container.

use askama::Template;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use machine_monitor::WorkloadKey;
use problems::cluster_cache::ApiOutage;
use problems::rows::{EventRow, PodRow};
use problems::text::filtered_page_path;

use crate::data::monitoring::pod_queries;
use crate::data::page_data::{FoundPod, PodLookupError};
use crate::pages::chart::{ChartPeriod, draw_pod_charts};
use crate::pages::chart_panel::ChartPanel;
use crate::pages::error_page::ErrorTemplate;
use crate::pages::frame::PageFrame;
use crate::pages::handler::{HandlerState, html_response, unavailable};
use crate::pages::log::{LogContent, read_log};
use crate::pages::workload_page::page_path;
use crate::status::LimitedRows;
use crate::status::private_text::TextRedactor;
use crate::web::list_permission::ListPermission;
use crate::web::text_access::TextAccess;

/// The page shows so many of the last lines.
const MAX_LOG_LINES: usize = 200;
/// The API sends at most this much. It counts from the first of the lines, so this is more than the page shows.
const MAX_REQUESTED_LOG_BYTES: usize = 1 << 20;

#[derive(Template)]
#[template(path = "pod.html")]
struct PodPageTemplate<'a> {
    frame: PageFrame,
    outage: Option<ApiOutage>,
    pod: &'a PodRow,
    workload: WorkloadKey,
    /// The container whose log is shown.
    container: &'a str,
    is_previous: bool,
    events: LimitedRows<EventRow>,
    hides_text: bool,
    panel: ChartPanel,
    log: LogContent,
}

#[derive(serde::Deserialize)]
pub(crate) struct PodPageQuery {
    container: Option<String>,
    /// Show the log of the container before its last restart.
    #[serde(default)]
    previous: bool,
    #[serde(default)]
    period: ChartPeriod,
}

pub(crate) async fn get_pod_page(
    State(state): State<HandlerState>,
    Path((namespace, name)): Path<(String, String)>,
    Query(query): Query<PodPageQuery>,
    frame: PageFrame,
) -> Response {
    let FoundPod { mut pod, mut events, workload, outage } =
        match state.page_data.find_pod(&namespace, &name).await {
            Ok(found) => found,
            Err(PodLookupError::NotFound) => {
                return describe_missing_pod(&state, frame, &namespace, &name).await;
            }
            Err(PodLookupError::NotSynced) => {
                return unavailable("The state of this pod is not available yet.\n");
            }
        };
    let hides_text = redact_messages(&state, frame.token.as_deref(), &mut pod, &mut events.rows).await;
    let requested_container = pod.containers.iter().find(|row| Some(&row.name) == query.container.as_ref());
    let container = requested_container.or(pod.containers.first()).map_or("", |row| row.name.as_str());
    let log_path = log_path(&pod, container, query.previous);
    let (panel, log) = tokio::join!(
        draw_panel(&state, &pod, query.period),
        read_log(&state.token_client, frame.token.as_deref(), &log_path)
    );
    html_response(&PodPageTemplate {
        frame,
        outage,
        workload,
        is_previous: query.previous,
        pod: &pod,
        events,
        hides_text,
        container,
        panel,
        log,
    })
}

/// The link of a pod that was replaced leads on to its workload.
async fn describe_missing_pod(
    state: &HandlerState,
    frame: PageFrame,
    namespace: &str,
    name: &str,
) -> Response {
    let next_page = match state.page_data.find_workload_of_missing_pod(namespace, name).await {
        Some(key) => (format!("What happened to {} {}", key.kind, key.name), page_path(&key)),
        None => ("Pods of its namespace".to_owned(), filtered_page_path(namespace, "")),
    };
    let (title, message) = ("This pod no longer exists", "It was deleted, or a new pod has replaced it.");
    (
        StatusCode::NOT_FOUND,
        html_response(&ErrorTemplate { frame, title, message, next_page: Some(next_page) }),
    )
        .into_response()
}

/// Removes the messages that the API would not show to the user of the token. Returns whether there were any.
async fn redact_messages(
    state: &HandlerState,
    token: Option<&str>,
    pod: &mut PodRow,
    events: &mut [EventRow],
) -> bool {
    let wanted = ["Pod", "Event"].map(|kind| ListPermission::new(kind, &pod.namespace)).into();
    let access = TextAccess::review(&state.token_client, token, &wanted).await;
    let mut redactor = TextRedactor::new(&access);
    redactor.redact_pod(pod);
    events.iter_mut().for_each(|event| redactor.redact_event(event));
    !redactor.missing_permissions.is_empty()
}

async fn draw_panel(state: &HandlerState, pod: &PodRow, period: ChartPeriod) -> ChartPanel {
    if period == ChartPeriod::Weeks {
        let address = state.page_data.monitoring_address();
        return ChartPanel::from_monitoring(
            &state.monitoring,
            address,
            pod_queries(&pod.namespace, &pod.name),
        )
        .await;
    }
    if !pod.is_active() || pod.node_name.is_empty() {
        return ChartPanel::unavailable(period, "The pod does not run.");
    }
    let charts =
        state.page_data.fetch_pod_history(pod).await.map(|history| draw_pod_charts(&history, period));
    ChartPanel::from_agent(period, charts)
}

/// The path of a log in the API. Names of objects need no encoding.
fn log_path(pod: &PodRow, container: &str, previous: bool) -> String {
    format!(
        "/api/v1/namespaces/{}/pods/{}/log?container={container}&tailLines={MAX_LOG_LINES}\
         &limitBytes={MAX_REQUESTED_LOG_BYTES}&previous={previous}",
        pod.namespace, pod.name
    )
}
