//! Executes `kube-config kubeconfig` and `kube-config sign-in`.

use std::net::SocketAddr;
use std::time::Duration;

use agent_socket::UserKubeconfigRequest;
use anyhow::Result;
use bramble_control_plane::keys::administrator_kubeconfig::KubeconfigUser;
use cluster::pki::LOCAL_DOMAIN;

use super::NodeAgent;

const SIGN_IN_LINK_LIFETIME: Duration = Duration::from_secs(600);
/// How long `enable-worker` waits for the kubeconfig and the manifests. The node gets them later otherwise.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(10);

impl NodeAgent {
    pub async fn write_node_kubeconfig(&self) -> Result<String> {
        self.administrator_access()?.write_kubeconfig(&self.files, self.config.api_port).await?;
        Ok(format!("kubeconfig: {}", self.files.kubeconfig_path().display()))
    }

    /// Lets the owner's next command after `enable-worker` use kubectl, and the manifests directory of a new master.
    pub(super) async fn prepare_for_administration(&self) {
        let Some(node) = self.running_node().filter(|node| node.state.member.vote) else { return };
        let prepare = async {
            node.master_name.clone().wait_for(Option::is_some).await?;
            self.write_node_kubeconfig().await
        };
        if let Ok(Err(error)) = tokio::time::timeout(PREPARATION_TIMEOUT, prepare).await {
            tracing::debug!(error = format_args!("{error:#}"), "cannot write kubeconfig yet");
        }
    }

    pub async fn create_user_kubeconfig(&self, request: UserKubeconfigRequest) -> Result<String> {
        let node_server =
            SocketAddr::new(self.require_running_node()?.state.address()?, self.config.api_port);
        let user = KubeconfigUser { name: request.user, namespace: request.namespace };
        self.administrator_access()?.create_kubeconfig(node_server, user).await
    }

    /// The link names this node, because only its agent knows the link's code.
    pub async fn create_sign_in_link(&self) -> Result<String> {
        let (node, port) = (self.require_running_node()?, self.config.status_port);
        let client = node.control_plane.administrator_access().create_client().await?;
        let token = user_access::create_sign_in_token(&client).await?;
        let path = node.status_sessions.create_link(token, SIGN_IN_LINK_LIFETIME);
        Ok(match self.settings.current().certificates.has_home_ca() {
            true => format!("https://{}{LOCAL_DOMAIN}:{port}{path}", node.state.member.name),
            false => format!("http://{}{path}", SocketAddr::new(node.state.address()?, port)),
        })
    }
}
