//! The page of a pod: why it does not run, its containers, usage and events, and the log of a container.

use axum::extract::{Path, Query, State};
use axum::response::Response;
use jiff::Timestamp;
use machine_monitor::{DAY_SAMPLES, HOUR_SAMPLES};
use problems::rows::{EventRow, PodRow};

use crate::data::monitoring::pod_queries;
use crate::data::page_data::PodLookupError;
use crate::pages::chart::draw_pod_charts;
use crate::pages::chart_panel::{ChartPanel, ChartPeriod};
use crate::pages::handler::{HandlerState, UserToken, html_response, not_found, unavailable};
use crate::pages::log::{LogContent, read_log};
use crate::pages::render::PodPageTemplate;
use crate::status::private_text::TextRedactor;
use crate::web::list_permission::ListPermission;
use crate::web::text_access::TextAccess;

/// The page shows so many of the last lines.
const MAX_LOG_LINES: usize = 200;
/// The API sends at most this much. It counts from the first of the lines, so this is more than the page shows.
const MAX_REQUESTED_LOG_BYTES: usize = 1 << 20;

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
    UserToken(token): UserToken,
) -> Response {
    let (mut pod, mut events) = match state.page_data.find_pod(&namespace, &name).await {
        Ok(pod_and_events) => pod_and_events,
        Err(PodLookupError::NotFound) => return not_found("this pod no longer exists\n"),
        Err(PodLookupError::NotSynced) => {
            return unavailable("the state of this pod is not available yet: try again\n");
        }
    };
    let hides_text = redact_messages(&state, token.as_deref(), &mut pod, &mut events.rows).await;
    let requested_container = pod.containers.iter().find(|row| Some(&row.name) == query.container.as_ref());
    let container = requested_container.or(pod.containers.first()).map_or("", |row| row.name.as_str());
    let log_path = log_path(&pod, container, query.previous);
    let (panel, log) = tokio::join!(
        draw_panel(&state, &pod, query.period),
        read_log(&state.token_client, token.as_deref(), &log_path)
    );
    html_response(&PodPageTemplate {
        config: &state.config,
        pod: &pod,
        page_path: pod.page_path(),
        events,
        hides_text,
        container,
        panel,
        is_signed_in: log != LogContent::SignInRequired,
        log,
        now: Timestamp::now(),
    })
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
    let charts = state.page_data.fetch_pod_history(pod).await.map(|history| match period {
        ChartPeriod::Hour => draw_pod_charts(&history.last_hour, HOUR_SAMPLES),
        _ => draw_pod_charts(&history.last_day, DAY_SAMPLES),
    });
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
