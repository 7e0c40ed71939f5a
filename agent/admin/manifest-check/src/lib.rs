//! Finds out what a cluster would refuse in a set of manifests, or would not act on: `kube-config check --manifests`.
//!
//! It does not repeat the rules of other crates. It creates the objects in a trial cluster, which is the API server
//! with a store in memory, and then asks the code that acts on them:
//!
//! ```text
//!  manifests ──▶ trial cluster ──▶ refusals and warnings of the API
//!                      ├─────────▶ ingress: Ingresses, Middlewares, Gateways and routes
//!                      ├─────────▶ controllers: load balancers, volumes, HelmCharts
//!                      └─────────▶ dns: coredns-custom
//! ```
//!
//! The trial cluster runs no pods, opens no connections and writes no files.
//!
//! Its own rules are those that no part of a cluster has: `input` knows the tools that prepare manifests, such as Flux,
//! SOPS and Kustomize, and `k3s` knows what only a k3s cluster provides.

mod component_checks;
mod findings;
mod input;
mod k3s;
mod missing_kinds;
mod object_creation;
#[cfg(test)]
mod tests;
mod text_fields;
mod trial_cluster;

use std::net::IpAddr;

use agent_socket::{FindingStatus, ManifestReport, ManifestText};
use api_client::ApiError;
use controllers::ControllerManagerConfig;
use ingress::IngressPorts;
use ipnet::IpNet;

use findings::{FindingList, InputObject};
use input::hidden_values::{self, Variables};
use input::kustomizations::Kustomizations;
use k3s::object_origin::{ObjectOrigin, find_origin};
use object_creation::ObjectCreator;
use trial_cluster::TrialCluster;

/// The settings of the cluster that the manifests are meant for.
#[derive(Clone, Debug)]
pub struct TargetClusterSettings {
    pub service_cidrs: Vec<IpNet>,
    /// The cluster IP of the Service `kube-dns`.
    pub dns_address: IpAddr,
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
    let mut variables = Variables::default();
    let kustomizations = Kustomizations::read(&files, &mut findings);
    let mut objects =
        input::manifest_files::read_objects(&files, &kustomizations, &mut variables, &mut findings);
    let object_count = objects.len();
    objects.retain(|input| match find_origin(&input.object) {
        ObjectOrigin::User => true,
        ObjectOrigin::Cluster => false,
        ObjectOrigin::K3sComponent(component) => {
            let message =
                format!("belongs to {component}, a component of k3s whose work Bramble does itself");
            findings.add(FindingStatus::Warning, input, message, "leave out the objects of this component");
            false
        }
    });
    let checked_objects = objects.len();
    input::manifest_files::report_repeated_definitions(&objects, &mut findings);
    let recommended_objects = report_expectations(&objects, &settings, &mut findings);
    objects.retain(|input| !k3s::metallb::is_pool_setting(input));
    let (hidden_objects, mut objects): (Vec<_>, Vec<_>) =
        objects.into_iter().partition(|input| hidden_values::report_if_hidden(input, &mut findings));
    objects.splice(..0, recommended_objects);

    let cluster = TrialCluster::start(&settings).await?;
    let created_objects = ObjectCreator::new(&cluster, &settings, &mut findings).create_all(&objects).await?;
    component_checks::check_objects(&cluster, &settings, &created_objects, &mut findings).await?;

    hidden_values::remove_findings_about_absence(&hidden_objects, &mut findings);
    k3s::replaced_programs::qualify_findings_about_routes(&objects, &mut findings);
    k3s::replaced_programs::remove_findings_about_other_classes(&objects, &mut findings);
    variables.restore_in_findings(&mut findings);
    kustomizations.qualify_findings_about_bases(&mut findings);
    let skipped_objects = object_count - checked_objects;
    Ok(ManifestReport { checked_objects, skipped_objects, findings: findings.into_groups() })
}

/// Applies the rules that need no cluster. Returns the objects that replace the settings of Traefik and MetalLB.
fn report_expectations(
    objects: &[InputObject],
    settings: &TargetClusterSettings,
    findings: &mut FindingList,
) -> Vec<InputObject> {
    for input in objects {
        input::releases::report_if_unrendered(input, findings);
        k3s::replaced_programs::report_replaced_programs(input, findings);
        k3s::seccomp::report_default_profile(input, findings);
    }
    k3s::host_dependencies::report_host_dependencies(objects, settings, findings);
    k3s::traefik::report_classless_ingresses(objects, findings);
    k3s::cert_manager::report_cert_manager_objects(objects, findings);
    k3s::selectors::report_selectors(objects, findings);
    let ingress_class = k3s::traefik::report_traefik_values(objects, findings);
    ingress_class.into_iter().chain(k3s::metallb::report_address_pools(objects, findings)).collect()
}
