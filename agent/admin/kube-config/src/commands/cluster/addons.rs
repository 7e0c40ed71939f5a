//! `kube-config enable-addon`, `disable-addon` and `addons`.

use std::path::Path;

use agent_socket::{AddonInfo, AddonLossQuery, AddonLosses, AddonQuery, AddonRequest};
use anyhow::Result;

use crate::agent_request::post_to_agent;
use crate::output::confirmation::{Confirmation, confirm_destruction};
use crate::output::json::print_json;

/// More lines would scroll the first ones off a console.
const MAX_NAMED_OBJECTS: usize = 20;

pub(crate) async fn enable(names: &[String], socket: &Path) -> Result<()> {
    post_to_agent(socket, &AddonRequest::Enable { names: names.to_vec() }).await?;
    Ok(())
}

pub(crate) async fn disable(names: &[String], socket: &Path, confirmation: Confirmation) -> Result<()> {
    if confirmation != Confirmation::Given {
        let losses = post_to_agent(socket, &AddonLossQuery { names: names.to_vec() }).await?;
        confirm_destruction(confirmation, &describe_losses(names, losses))?;
    }
    post_to_agent(socket, &AddonRequest::Disable { names: names.to_vec() }).await?;
    Ok(())
}

fn describe_losses(names: &[String], losses: AddonLosses) -> String {
    let details = match losses {
        AddonLosses::Objects(objects) if objects.is_empty() => {
            "No claims and none of your objects are deleted.".to_owned()
        }
        AddonLosses::Objects(mut objects) => {
            if objects.len() > MAX_NAMED_OBJECTS {
                let count = objects.split_off(MAX_NAMED_OBJECTS).len();
                objects.push(format!("and {count} more"));
            }
            format!("These objects are deleted too:\n  {}", objects.join("\n  "))
        }
        AddonLosses::Unknown { reason } => format!(
            "Claims are deleted too, and your objects in an add-on's namespace or of its kinds. They cannot be listed: {reason}"
        ),
    };
    format!("This removes {}, with all settings and data. {details}", names.join(", "))
}

/// Prints all add-ons with their state, as a table or as one JSON document.
pub(crate) async fn list(json: bool, socket: &Path) -> Result<()> {
    let addons = post_to_agent(socket, &AddonQuery::List).await?;
    if json {
        return Ok(print_json(&addons)?);
    }
    for addon in &addons {
        println!("{:<12} {:<24} {}", addon.name, describe_state(addon), addon.description);
    }
    Ok(())
}

fn describe_state(addon: &AddonInfo) -> String {
    if !addon.enabled {
        return "disabled".to_owned();
    }
    let ready_pods: u64 = addon.workloads.iter().map(|workload| workload.ready_pods).sum();
    let desired_pods: u64 = addon.workloads.iter().map(|workload| workload.desired_pods).sum();
    if ready_pods >= desired_pods {
        "running".to_owned()
    } else {
        format!("{ready_pods} of {desired_pods} pods ready")
    }
}

#[cfg(test)]
mod tests {
    use agent_socket::AddonWorkload;

    use super::*;

    #[test]
    fn state_shows_missing_pods() {
        let state = |enabled, pods: &[(u64, u64)]| {
            let workload = |&(ready_pods, desired_pods): &(u64, u64)| AddonWorkload {
                kind: "Deployment".to_owned(),
                namespace: "monitoring".to_owned(),
                name: "grafana".to_owned(),
                ready_pods,
                desired_pods,
            };
            describe_state(&AddonInfo {
                name: "monitoring".to_owned(),
                description: String::new(),
                enabled,
                workloads: pods.iter().map(workload).collect(),
            })
        };
        assert_eq!(state(false, &[]), "disabled");
        assert_eq!(state(true, &[]), "running");
        assert_eq!(state(true, &[(1, 1), (0, 1)]), "1 of 2 pods ready");
        assert_eq!(state(true, &[(1, 1), (3, 3)]), "running");
    }
}
