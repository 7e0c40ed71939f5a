//! The page of a node: its machine, its pods, and the log of its agent.

use axum::extract::{Path, Query, State};
use axum::response::Response;
use jiff::Timestamp;
use problems::text::encode_url_component;

use crate::data::monitoring::node_queries;
use crate::filter::RowFilter;
use crate::pages::chart::{draw_last_day, draw_last_hour};
use crate::pages::chart_panel::{ChartPanel, ChartPeriod};
use crate::pages::handler::{HandlerState, UserToken, html_response, not_found, unavailable};
use crate::pages::log::{LogContent, read_log};
use crate::pages::render::NodePageTemplate;
use crate::web::list_permission::ListPermission;

#[derive(serde::Deserialize)]
pub(crate) struct NodePageQuery {
    #[serde(default)]
    period: ChartPeriod,
}

pub(crate) async fn get_node_page(
    State(state): State<HandlerState>,
    Path(name): Path<String>,
    Query(NodePageQuery { period }): Query<NodePageQuery>,
    UserToken(token): UserToken,
) -> Response {
    let filter = RowFilter { node_name: Some(name.clone()), ..RowFilter::default() };
    let view = state.status_for_user(filter, token.as_deref()).await;
    let node = view.nodes.rows.iter().find(|node| node.name == name);
    let machine = view.machines.iter().find(|machine| machine.name == name);
    if node.is_none() && machine.is_none() {
        if !state.page_data.has_current_nodes() {
            return unavailable("the state of this node is not available yet: try again\n");
        }
        return not_found("no node has this name\n");
    }
    let draw_panel = async {
        match period {
            ChartPeriod::Hour => ChartPanel::from_agent(period, machine.map(draw_last_hour)),
            ChartPeriod::Day => ChartPanel::from_agent(period, machine.map(draw_last_day)),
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
    let (panel, log) = tokio::join!(draw_panel, read_log(&state.token_client, token.as_deref(), &log_path));
    html_response(&NodePageTemplate {
        config: &state.config,
        name: &name,
        page_path: format!("/nodes/{encoded_name}"),
        hides_text: view.missing_permissions.contains(&ListPermission::new("Pod", ""))
            || view.missing_permissions.contains(&ListPermission::new("Node", "")),
        node,
        machine,
        view: &view,
        panel,
        is_signed_in: log != LogContent::SignInRequired,
        log,
        now: Timestamp::now(),
    })
}
