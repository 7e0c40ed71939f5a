//! The page of a node: its machine, its pods, and the log of its agent.

use askama::Template;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use problems::machines::MachineSummary;
use problems::rows::NodeRow;
use problems::text::encode_url_component;

use crate::data::monitoring::node_queries;
use crate::filter::RowFilter;
use crate::pages::chart::{ChartPeriod, draw_machine_charts};
use crate::pages::chart_panel::ChartPanel;
use crate::pages::frame::PageFrame;
use crate::pages::handler::{HandlerState, html_response, not_found, unavailable};
use crate::pages::log::{LogContent, read_log};
use crate::status::DashboardStatus;
use crate::web::list_permission::ListPermission;

/// The Node object or the report of the machine can be missing.
#[derive(Template)]
#[template(path = "node.html")]
struct NodePageTemplate<'a> {
    frame: PageFrame,
    name: &'a str,
    node: Option<&'a NodeRow>,
    machine: Option<&'a MachineSummary>,
    hides_text: bool,
    /// Has only the pods of this node.
    view: &'a DashboardStatus,
    panel: ChartPanel,
    log: LogContent,
}

#[derive(serde::Deserialize)]
pub(crate) struct NodePageQuery {
    #[serde(default)]
    period: ChartPeriod,
}

pub(crate) async fn get_node_page(
    State(state): State<HandlerState>,
    Path(name): Path<String>,
    Query(NodePageQuery { period }): Query<NodePageQuery>,
    frame: PageFrame,
) -> Response {
    let filter = RowFilter { node_name: Some(name.clone()), ..RowFilter::default() };
    let view = state.status_for_user(filter, frame.token.as_deref()).await;
    let node = view.nodes.rows.iter().find(|node| node.name == name);
    let machine = view.machines.iter().find(|machine| machine.name == name);
    if node.is_none() && machine.is_none() {
        if !state.page_data.has_current_nodes() {
            return unavailable("The state of this node is not available yet.\n");
        }
        return not_found("No node of the cluster has this name.\n");
    }
    let draw_panel = async {
        match period {
            ChartPeriod::Hour | ChartPeriod::Day => ChartPanel::from_agent(
                period,
                machine.map(|machine| draw_machine_charts(&machine.report, period)),
            ),
            ChartPeriod::Weeks => {
                ChartPanel::from_monitoring(
                    &state.monitoring,
                    state.page_data.monitoring_address(),
                    node_queries(&name),
                )
                .await
            }
        }
    };
    let encoded_name = encode_url_component(&name);
    let log_path = format!("/api/v1/nodes/{encoded_name}/proxy/logs/bramble");
    let (panel, log) =
        tokio::join!(draw_panel, read_log(&state.token_client, frame.token.as_deref(), &log_path));
    html_response(&NodePageTemplate {
        frame,
        name: &name,
        hides_text: view.missing_permissions.contains(&ListPermission::new("Pod", ""))
            || view.missing_permissions.contains(&ListPermission::new("Node", "")),
        node,
        machine,
        view: &view,
        panel,
        log,
    })
}
