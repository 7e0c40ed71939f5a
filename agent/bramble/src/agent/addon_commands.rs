//! The agent's part of `kube-config enable-addon`, `disable-addon` and `addons`.

use agent_socket::{AddonInfo, AddonRequest, AddonWorkload, ProgressReporter};
use anyhow::{Context, Result, bail, ensure};
use api_client::ApiClient;
use manifests::{ADDONS, Addon, AddonStatus};
use serde_json::{Value, json};

use super::NodeAgent;

/// Add-ons of kubernetes-on-arm that are part of every node.
const BUILT_IN_FEATURES: [&str; 3] = ["dashboard", "dns", "loadbalancer"];

impl NodeAgent {
    pub async fn run_addon_command(
        &self,
        request: AddonRequest,
        progress: &ProgressReporter,
    ) -> Result<Value> {
        let node = self.running_node().context("Kubernetes is not running: this node is in no cluster")?;
        let client = node.control_plane.administrator_access().create_client().await?;
        match request {
            AddonRequest::List => return list_addons(&client).await,
            AddonRequest::Enable { names } => {
                let node_address = node.state.address()?.to_string();
                for addon in find_addons(&names, true)? {
                    let result = addon.enable(&client, self.config.addon_settings()).await;
                    result.with_context(|| format!("cannot start the addon {}", addon.name))?;
                    progress.report(format!("Started addon: {}", addon.name));
                    progress.report(addon.next_step.replace("NODE", &node_address));
                }
            }
            AddonRequest::Disable { names } => {
                for addon in find_addons(&names, false)? {
                    let result = addon.disable(&client).await;
                    let kept_objects =
                        result.with_context(|| format!("cannot stop the addon {}", addon.name))?;
                    progress.report(format!("Stopped addon: {}", addon.name));
                    for object in kept_objects {
                        progress.report(format!(
                            "Kept {object}, which does not only belong to the addon. kubectl can delete it"
                        ));
                    }
                }
            }
        }
        Ok(Value::Null)
    }
}

/// Checks all names before anything is changed. Built-in features can be enabled, which does nothing.
fn find_addons(names: &[String], enable: bool) -> Result<Vec<&'static Addon>> {
    let mut addons = Vec::new();
    for name in names {
        if let Some(addon) = Addon::find(name) {
            addons.push(addon);
        } else if BUILT_IN_FEATURES.contains(&name.as_str()) {
            ensure!(enable, "{name} is part of every node and cannot be stopped");
        } else {
            let known_names: Vec<&str> = ADDONS.iter().map(|addon| addon.name).collect();
            bail!("this addon doesn't exist: {name} (there are {})", known_names.join(", "));
        }
    }
    Ok(addons)
}

async fn list_addons(client: &ApiClient) -> Result<Value> {
    let mut addons = Vec::new();
    for addon in &ADDONS {
        addons.push(to_message(addon, addon.status(client).await?));
    }
    Ok(json!(addons))
}

fn to_message(addon: &Addon, status: AddonStatus) -> AddonInfo {
    let workloads = status.workloads.into_iter().map(|workload| AddonWorkload {
        kind: workload.kind,
        namespace: workload.namespace,
        name: workload.name,
        ready_pods: workload.ready_pods,
        desired_pods: workload.desired_pods,
    });
    AddonInfo {
        name: addon.name.to_owned(),
        description: addon.description.to_owned(),
        enabled: status.is_enabled,
        workloads: workloads.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_addons_are_checked_first() {
        let find = |names: &[&str], enable| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let addons = find_addons(&names, enable);
            addons.map(|addons| addons.iter().map(|addon| addon.name).collect::<Vec<_>>())
        };
        assert_eq!(find(&["sleep", "dns", "monitoring"], true).unwrap(), ["sleep", "monitoring"]);
        assert!(find(&["dns"], false).unwrap_err().to_string().contains("cannot be stopped"));
        let error = find(&["sleep", "slep"], true).unwrap_err().to_string();
        assert_eq!(
            error,
            "this addon doesn't exist: slep (there are gateway-api, monitoring, registry, sleep, traefik)"
        );
    }
}
