//! The agent's part of `kube-config enable-addon`, `disable-addon` and `addons`.

use std::net::IpAddr;

use agent_socket::{AddonInfo, AddonLosses, AddonRequest, ProgressReporter};
use api_client::{ApiClient, ApiError};

use super::{ADDONS, Addon, AddonError, AddonSettings};

/// Add-ons of kubernetes-on-arm that are part of every node.
const BUILT_IN_FEATURES: [&str; 3] = ["dashboard", "dns", "loadbalancer"];

#[derive(Debug, thiserror::Error)]
pub enum AddonCommandError {
    #[error("this addon doesn't exist: {0} (there are {names})", names = ADDONS.each_ref().map(|addon| addon.name).join(", "))]
    Unknown(String),
    #[error("{0} is part of every node and cannot be stopped")]
    BuiltIn(String),
    #[error(
        "the cluster's settings would enable {0} again: first remove it from spec.addons, in your manifest or with \
         `kubectl edit clustersettings cluster`"
    )]
    Listed(&'static str),
    #[error("cannot start the addon {0}")]
    Enable(&'static str, #[source] AddonError),
    #[error("cannot stop the addon {0}")]
    Disable(&'static str, #[source] AddonError),
}

/// The advice on the next step contains `node_address`.
pub async fn run_addon_command(
    client: &ApiClient,
    request: AddonRequest,
    settings: AddonSettings,
    node_address: IpAddr,
    progress: &ProgressReporter,
) -> Result<(), AddonCommandError> {
    match request {
        AddonRequest::Enable { names } => {
            for addon in find_addons(&names, true)? {
                let result = addon.enable(client, settings).await;
                result.map_err(|error| AddonCommandError::Enable(addon.name, error))?;
                progress.report(format!("Started addon: {}", addon.name));
                progress.report(addon.next_step.replace("NODE", &node_address.to_string()));
            }
        }
        AddonRequest::Disable { names } => {
            let addons = find_addons(&names, false)?;
            ensure_not_listed(client, &addons).await?;
            for addon in addons {
                let result = addon.disable(client).await;
                let kept_objects = result.map_err(|error| AddonCommandError::Disable(addon.name, error))?;
                progress.report(format!("Stopped addon: {}", addon.name));
                for object in kept_objects {
                    progress.report(format!(
                        "Kept {object}, which does not only belong to the addon. kubectl can delete it"
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Fails only for a wrong or listed name. An add-on can also be disabled while a part of the API does not answer.
pub async fn find_addon_losses(
    client: &ApiClient,
    names: &[String],
) -> Result<AddonLosses, AddonCommandError> {
    let (mut objects, addons) = (Vec::new(), find_addons(names, false)?);
    if let Err(error @ AddonCommandError::Listed(_)) = ensure_not_listed(client, &addons).await {
        return Err(error);
    }
    for addon in addons {
        match addon.find_losses(client).await {
            Ok(losses) => objects.extend(losses),
            Err(error) => return Ok(AddonLosses::Unknown { reason: error.to_string() }),
        }
    }
    Ok(AddonLosses::Objects(objects))
}

async fn ensure_not_listed(client: &ApiClient, addons: &[&'static Addon]) -> Result<(), AddonCommandError> {
    for addon in addons {
        let spec = cluster_settings::read_settings(client).await;
        if spec.map_err(|error| AddonCommandError::Disable(addon.name, error.into()))?.lists_addon(addon.name)
        {
            return Err(AddonCommandError::Listed(addon.name));
        }
    }
    Ok(())
}

/// Checks all names before anything is changed. Built-in features can be enabled, which does nothing.
fn find_addons(names: &[String], enable: bool) -> Result<Vec<&'static Addon>, AddonCommandError> {
    let mut addons = Vec::new();
    for name in names {
        if let Some(addon) = Addon::find(name) {
            addons.push(addon);
        } else if !BUILT_IN_FEATURES.contains(&name.as_str()) {
            return Err(AddonCommandError::Unknown(name.clone()));
        } else if !enable {
            return Err(AddonCommandError::BuiltIn(name.clone()));
        }
    }
    Ok(addons)
}

pub async fn list_addons(client: &ApiClient) -> Result<Vec<AddonInfo>, ApiError> {
    let mut addons = Vec::new();
    for addon in &ADDONS {
        addons.push(addon.status(client).await?);
    }
    Ok(addons)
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
