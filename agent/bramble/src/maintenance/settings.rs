//! Connects the controller of the object ClusterSettings to the control plane and to the other nodes.

use std::sync::Arc;
use std::time::Duration;

use api_client::ApiClient;
use axum::routing::get;
use axum::{Json, Router};
use bramble_control_plane::ControlPlane;
use bramble_control_plane::keys::administrator_access::AdministratorAccess;
use bramble_control_plane::peers::member_client::MemberClient;
use cluster::members::ClusterMember;
use cluster_settings::SettingsSection;
use futures::future::join_all;
use settings_sync::{
    ClusterIncarnation, NodeAnswers, NodeSettings, NodeSettingsReport, SettingsController, SettingsHost,
};
use tokio::time::timeout;

use store::run_while_leading;

/// The path on the kubelet's port.
const REPORT_PATH: &str = "/machine/settings";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

pub fn settings_report_router(settings: Arc<NodeSettings>) -> Router {
    Router::new().route(REPORT_PATH, get(move || std::future::ready(Json(settings.report()))))
}

pub fn start_settings(
    plane: &ControlPlane,
    settings: &Arc<NodeSettings>,
    cluster: ClusterIncarnation,
    sections: Vec<Arc<dyn SettingsSection>>,
) {
    let (spawner, members, faults) = (plane.task_spawner(), plane.members.clone(), plane.faults.clone());
    let client = ApiClient::new(plane.client.clone());
    spawner.spawn_until_shutdown(settings.clone().follow(
        client,
        cluster,
        members.own_name.clone(),
        faults.clone(),
    ));
    let host =
        AgentSettingsHost { members, access: plane.administrator_access(), settings: settings.clone() };
    let controller =
        SettingsController { host: Box::new(host), kv: Arc::new(plane.store.clone()), sections, faults };
    let store_status = plane.store.status();
    spawner.spawn_until_shutdown(async move { run_while_leading(store_status, || controller.run()).await });
}

struct AgentSettingsHost {
    members: MemberClient,
    access: AdministratorAccess,
    settings: Arc<NodeSettings>,
}

impl AgentSettingsHost {
    async fn ask_node(&self, name: &str) -> Option<NodeSettingsReport> {
        if name == self.members.own_name {
            return Some(self.settings.report());
        }
        timeout(ANSWER_TIMEOUT, self.members.get_report(name, REPORT_PATH)).await.ok()?.ok()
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

    async fn ask_nodes(&self, known: NodeAnswers) -> NodeAnswers {
        let known = &known;
        let ask = |member: ClusterMember| async move {
            let answer = match known.get(&member.name) {
                Some(report @ Some(_)) => report.clone(),
                _ => self.ask_node(&member.name).await,
            };
            (member.name, answer)
        };
        let members = self.members.roster.get().to_vec();
        join_all(members.into_iter().map(ask)).await.into_iter().collect()
    }

    async fn wait_for_change_of_members(&self) {
        // This cannot fail, because the roster owns the sender.
        let _ = self.members.roster.subscribe().changed().await;
    }
}
