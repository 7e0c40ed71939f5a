//! Asks the ingress, the controllers and cluster DNS what they would report about the objects in the trial cluster.

use agent_socket::FindingStatus;
use api_client::ResourceApi;
use controllers::{PredictedEffect, PredictedProblem};
use ingress::{RouteFinding, RouteFindingKind};
use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference};
use kube_core::params::ListParams;
use resources::rules::ingress_classes::DEFAULT_CERTIFICATE_ANNOTATION;

use crate::findings::{FindingCode, FindingList, FindingMessage, InputObject};
use crate::trial_cluster::TrialCluster;
use crate::{ManifestCheckError, TargetClusterSettings};

const MISSING_OBJECT_REMEDY: &str = "create it too, or add it to the manifests to have it checked";

pub(crate) async fn check_objects(
    cluster: &TrialCluster,
    settings: &TargetClusterSettings,
    objects: &[&InputObject],
    findings: &mut FindingList,
) -> Result<(), ManifestCheckError> {
    let client = &cluster.client;
    let mut add = |status, object: &ObjectReference, message: FindingMessage, remedy: &str| {
        // Later objects replace earlier ones with the same name.
        let Some(input) = objects.iter().rfind(|input| refers_to(object, input)) else { return };
        findings.add(status, input, message, remedy);
    };
    let has_default_certificate = objects.iter().any(|input| names_default_certificate(input));
    for RouteFinding { object, kind, message } in
        ingress::find_route_problems(client, settings.ingress_ports).await?
    {
        let message = FindingMessage { code: FindingCode::Route(kind.clone()), text: message };
        match kind {
            // A default certificate that is missing or invalid has one finding, instead of one for each host.
            RouteFindingKind::SelfSigned if has_default_certificate => {}
            RouteFindingKind::NotServed => add(FindingStatus::Problem, &object, message, ""),
            RouteFindingKind::Difference
            | RouteFindingKind::LeftToController
            | RouteFindingKind::SelfSigned
            | RouteFindingKind::OtherClass(_) => add(FindingStatus::Warning, &object, message, ""),
            RouteFindingKind::MissingCertificate => add(FindingStatus::Unknown, &object, message, ""),
            RouteFindingKind::MissingObject | RouteFindingKind::NoServedGateway => {
                add(FindingStatus::Unknown, &object, message, MISSING_OBJECT_REMEDY)
            }
        }
    }
    for PredictedProblem { object, effect, message, remedy } in
        controllers::predict_problems(&settings.controllers, client).await?
    {
        let status = match effect {
            PredictedEffect::Fails => FindingStatus::Problem,
            PredictedEffect::NeedsPreparation => FindingStatus::Warning,
            PredictedEffect::Unknown => FindingStatus::Unknown,
        };
        add(status, &object, message.into(), remedy);
    }
    let config_maps = ResourceApi::<ConfigMap>::namespaced(client.clone(), "kube-system");
    for config_map in config_maps.list(&ListParams::default()).await?.items {
        for problem in dns::find_corefile_problems(&config_map) {
            let (object, message) =
                (api_client::object_reference(&config_map), format!("cluster DNS ignores {problem}"));
            add(
                FindingStatus::Problem,
                &object,
                message.into(),
                "remove the line, or forward the domain to a DNS server of your own",
            );
        }
    }
    Ok(())
}

fn names_default_certificate(input: &InputObject) -> bool {
    let (id, content) = (&input.object.id, &input.object.content);
    match id.kind.as_str() {
        "IngressClass" => content["metadata"]["annotations"][DEFAULT_CERTIFICATE_ANNOTATION].is_string(),
        "TLSStore" => id.name == "default" && content["spec"]["defaultCertificate"].is_object(),
        _ => false,
    }
}

fn refers_to(reference: &ObjectReference, input: &InputObject) -> bool {
    let id = &input.object.id;
    reference.kind.as_ref() == Some(&id.kind)
        && reference.name.as_ref() == Some(&id.name)
        && reference.namespace.as_deref().is_none_or(|namespace| namespace == id.namespace_or_default())
}
