//! Connects the controller of the object ClusterSettings to the control plane and to the other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::ApiClient;
use axum::body::Body;
use axum::routing::get;
use axum::{Json, Router};
use bramble_control_plane::ControlPlane;
use bramble_control_plane::keys::administrator_access::AdministratorAccess;
use bramble_control_plane::peers::member_client::{EarlierAgentError, MemberClient};
use cluster::members::ClusterMember;
use cluster_settings::SettingsSection;
use futures::future::join_all;
use http::{Request, header};
use settings_sync::{NodeAnswer, NodeSettings, SettingsController, SettingsHost};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::store_waits::run_while_leading;

/// The path on the kubelet's port.
const REPORT_PATH: &str = "/machine/settings";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

pub fn settings_report_router(settings: Arc<NodeSettings>) -> Router {
    Router::new().route(REPORT_PATH, get(move || std::future::ready(Json(settings.report()))))
}

pub fn start_settings(
    plane: &ControlPlane,
    settings: &Arc<NodeSettings>,
    status_port: u16,
    sections: Vec<Arc<dyn SettingsSection>>,
) {
    let (spawner, members, faults) =
        (plane.task_spawner(), plane.members.clone(), plane.faults.objects.clone());
    let client = ApiClient::new(plane.client.clone());
    spawner.spawn_until_shutdown(settings.clone().follow(client, members.own_name.clone(), faults.clone()));
    let host = AgentSettingsHost {
        members,
        access: plane.administrator_access(),
        settings: settings.clone(),
        status_port,
    };
    let controller =
        SettingsController { host: Box::new(host), kv: Arc::new(plane.store.clone()), sections, faults };
    let store_status = plane.store.status();
    spawner.spawn_until_shutdown(async move { run_while_leading(store_status, || controller.run()).await });
}

struct AgentSettingsHost {
    members: MemberClient,
    access: AdministratorAccess,
    settings: Arc<NodeSettings>,
    status_port: u16,
}

impl AgentSettingsHost {
    async fn ask_node(&self, member: &ClusterMember) -> NodeAnswer {
        if member.name == self.members.own_name {
            return NodeAnswer::Report(self.settings.report());
        }
        match self.members.get_report(&member.name, REPORT_PATH).await {
            Ok(report) => NodeAnswer::Report(report),
            Err(error) if error.is::<EarlierAgentError>() => {
                let is_closed = !self.settings.current().allows_anonymous();
                NodeAnswer::EarlierVersion {
                    has_open_page: is_closed && self.is_page_open(member).await == Some(true),
                }
            }
            Err(_) => NodeAnswer::NoAnswer,
        }
    }

    /// The metrics are closed together with the pages, and cost the node least.
    async fn is_page_open(&self, member: &ClusterMember) -> Option<bool> {
        let stream = TcpStream::connect((*member.addresses.first()?, self.status_port)).await.ok()?;
        let request =
            Request::head("/metrics").header(header::HOST, &member.name).body(Body::empty()).ok()?;
        Some(tcp_connections::send_http_request(stream, request).await.ok()?.status().is_success())
    }
}

#[async_trait::async_trait]
impl SettingsHost for AgentSettingsHost {
    fn own_name(&self) -> &str {
        &self.members.own_name
    }

    async fn create_administrator_client(&self) -> std::io::Result<ApiClient> {
        self.access.create_client().await.map_err(std::io::Error::other)
    }

    async fn ask_nodes(&self) -> BTreeMap<String, NodeAnswer> {
        let ask = |member: ClusterMember| async move {
            let answer = timeout(ANSWER_TIMEOUT, self.ask_node(&member)).await;
            (member.name, answer.unwrap_or(NodeAnswer::NoAnswer))
        };
        let members = self.members.roster.get().to_vec();
        join_all(members.into_iter().map(ask)).await.into_iter().collect()
    }

    async fn wait_for_change_of_members(&self) {
        // This cannot fail, because the roster owns the sender.
        let _ = self.members.roster.subscribe().changed().await;
    }
}
