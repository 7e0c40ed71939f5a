//! Finds out what a cluster would refuse in a set of manifests, or would not act on: `kube-config check --manifests`.
//!
//! It has no rules about objects of its own. It creates them in a trial cluster, which is the API server with a store in
//! memory, and then asks the code that acts on them:
//!
//! ```text
//!  manifests ──▶ trial cluster ──▶ refusals and warnings of the API
//!                      ├─────────▶ ingress: Ingresses, Middlewares, Gateways and routes
//!                      ├─────────▶ controllers: load balancers, volumes, HelmCharts
//!                      └─────────▶ dns: coredns-custom
//! ```
//!
//! The trial cluster runs no pods, opens no connections and writes no files.

mod component_checks;
mod findings;
mod k3s_objects;
mod missing_kinds;
mod object_creation;
#[cfg(test)]
mod tests;
mod trial_cluster;

use agent_socket::{FindingStatus, ManifestReport, ManifestText};
use api_client::ApiError;
use controllers::ControllerManagerConfig;
use ingress::IngressPorts;
use ipnet::IpNet;

use findings::{FindingList, InputObject};
use k3s_objects::ObjectOrigin;
use object_creation::ObjectCreator;
use trial_cluster::TrialCluster;

/// The settings of the cluster that the manifests are meant for.
#[derive(Clone, Debug)]
pub struct TargetClusterSettings {
    pub service_cidrs: Vec<IpNet>,
    pub ingress_ports: IngressPorts,
    pub controllers: ControllerManagerConfig,
    pub addons: manifests::AddonSettings,
}

/// Why the manifests could not be checked. Mistakes in them are findings, not errors.
#[derive(Debug, thiserror::Error)]
pub enum ManifestCheckError {
    #[error("cannot start the API server for the check")]
    Bootstrap(#[from] apiserver::ApiBootstrapError),
    #[error("a request to the API server for the check failed")]
    Api(#[from] ApiError),
}

/// Checks the objects of all files together, as if they were applied to a new cluster.
pub async fn check_manifests(
    files: Vec<ManifestText>,
    settings: TargetClusterSettings,
) -> Result<ManifestReport, ManifestCheckError> {
    let mut findings = FindingList::default();
    let mut objects = read_objects(files, &mut findings);
    let object_count = objects.len();
    objects.retain(|input| match k3s_objects::find_origin(&input.object) {
        ObjectOrigin::User => true,
        ObjectOrigin::Cluster => false,
        ObjectOrigin::K3sComponent(component) => {
            let message =
                format!("belongs to {component}, a component of k3s whose work Bramble does itself");
            findings.add_once(
                FindingStatus::Warning,
                input,
                message,
                "leave out the objects of this component",
            );
            false
        }
    });
    let cluster = TrialCluster::start(&settings).await?;
    let created_objects = ObjectCreator::new(&cluster, &settings, &mut findings).create_all(&objects).await?;
    component_checks::check_objects(&cluster, &settings, &created_objects, &mut findings).await?;
    Ok(ManifestReport {
        checked_objects: objects.len(),
        skipped_objects: object_count - objects.len(),
        findings: findings.into_sorted(),
    })
}

fn read_objects(files: Vec<ManifestText>, findings: &mut FindingList) -> Vec<InputObject> {
    let mut objects = Vec::new();
    for ManifestText { name: file, text } in files {
        for result in manifests::parse_documents(&text) {
            match result {
                Ok(object) => {
                    let input = InputObject { file: file.clone(), object };
                    for warning in &input.object.unquoted_strings {
                        findings.add(FindingStatus::Warning, &input, warning.to_string(), "");
                    }
                    objects.push(input);
                }
                Err(error) => findings.add_invalid_document(&file, &error),
            }
        }
    }
    objects
}
