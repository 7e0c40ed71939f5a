//! The overview of the cluster, and the page of Raft.

use askama::Template;
use axum::extract::{Query, State};
use axum::response::Response;

use crate::DashboardConfig;
use crate::filter::RowFilter;
use crate::pages::frame::PageFrame;
use crate::pages::handler::{HandlerState, html_response};
use crate::status::DashboardStatus;

#[derive(Template)]
#[template(path = "page.html")]
struct OverviewTemplate<'a> {
    frame: PageFrame,
    config: &'a DashboardConfig,
    view: DashboardStatus,
}

#[derive(Template)]
#[template(path = "raft.html")]
struct RaftTemplate<'a> {
    frame: PageFrame,
    view: &'a DashboardStatus,
    /// The name and the role of each member.
    members: Vec<(String, &'static str)>,
}

pub(crate) async fn get_overview(
    State(state): State<HandlerState>,
    Query(filter): Query<RowFilter>,
    frame: PageFrame,
) -> Response {
    let view = state.status_for_user(filter.sanitized(), frame.token.as_deref()).await;
    html_response(&OverviewTemplate { frame, config: &state.config, view })
}

pub(crate) async fn get_raft_page(State(state): State<HandlerState>, frame: PageFrame) -> Response {
    let view = state.page_data.current_status(&RowFilter::default()).await;
    let role = |name: &String| if view.raft.leader.as_ref() == Some(name) { "leader" } else { "voter" };
    let voters = view.raft.voters.iter().map(|name| (name.clone(), role(name)));
    let members = voters.chain(view.raft.learners.iter().map(|name| (name.clone(), "learner"))).collect();
    html_response(&RaftTemplate { frame, view: &view, members })
}
