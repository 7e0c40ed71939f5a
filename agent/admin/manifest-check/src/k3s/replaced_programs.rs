//! Recognizes the charts and images of programs whose work Bramble does itself.

use std::collections::BTreeMap;

use agent_socket::{FindingStatus, ManifestFinding};
use ingress::RouteFindingKind;
use resources::rules::ingress_classes::{AdoptedClass, INGRESS_CLASS_ANNOTATION};
use resources::{array_at, str_at};

use crate::findings::{FindingCode, FindingList, InputObject};
use crate::input::releases::{find_chart_releases, find_chart_values};

const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";

struct ReplacedProgram {
    name: &'static str,
    charts: &'static [&'static str],
    /// The ends of the names of its images, without a tag.
    images: &'static [&'static str],
    role: ProgramRole,
}

#[derive(Clone, Copy)]
enum ProgramRole {
    IngressController(AdoptedClass),
    LoadBalancer,
    PodNetwork,
    ClusterDns,
    K3sUpgrades,
}

const PROGRAMS: [ReplacedProgram; 11] = {
    use ProgramRole::{ClusterDns, IngressController, K3sUpgrades, LoadBalancer, PodNetwork};
    const fn program(
        name: &'static str,
        charts: &'static [&'static str],
        images: &'static [&'static str],
        role: ProgramRole,
    ) -> ReplacedProgram {
        ReplacedProgram { name, charts, images, role }
    }
    [
        program("Traefik", &["traefik"], &["traefik"], IngressController(AdoptedClass::Traefik)),
        program(
            "ingress-nginx",
            &["ingress-nginx"],
            &["ingress-nginx/controller"],
            IngressController(AdoptedClass::Nginx),
        ),
        program("MetalLB", &["metallb"], &["metallb/controller", "metallb/speaker"], LoadBalancer),
        program("kube-vip", &["kube-vip"], &["kube-vip"], LoadBalancer),
        program(
            "kube-vip's cloud provider",
            &["kube-vip-cloud-provider"],
            &["kube-vip-cloud-provider"],
            LoadBalancer,
        ),
        program("Calico", &["tigera-operator"], &["calico/node", "tigera/operator"], PodNetwork),
        program("Cilium", &["cilium"], &["cilium/cilium"], PodNetwork),
        program("Flannel", &["flannel"], &["flannel"], PodNetwork),
        program("Multus", &["multus", "rke2-multus"], &["multus-cni"], PodNetwork),
        program("CoreDNS", &["coredns"], &["coredns", "mirrored-coredns-coredns"], ClusterDns),
        program(
            "the system-upgrade-controller",
            &["system-upgrade-controller"],
            &["system-upgrade-controller"],
            K3sUpgrades,
        ),
    ]
};

fn find_programs(input: &InputObject) -> impl Iterator<Item = &'static ReplacedProgram> {
    let charts: Vec<&str> = find_chart_releases(input).iter().map(|release| release.chart).collect();
    let containers = input.pod_spec().map(|spec| array_at(spec, "/containers")).unwrap_or_default();
    let has_image = move |name: &&str| {
        containers.iter().any(|container| {
            let image = format!("/{}:", str_at(container, "/image").replace('@', ":"));
            image.contains(&format!("/{name}:"))
        })
    };
    PROGRAMS.iter().filter(move |program| {
        program.charts.iter().any(|chart| charts.contains(chart)) || program.images.iter().any(has_image)
    })
}

pub(crate) fn report_replaced_programs(input: &InputObject, findings: &mut FindingList) {
    for program in find_programs(input) {
        let (status, effect, remedy) = match program.role {
            ProgramRole::IngressController(_) => (
                FindingStatus::Warning,
                "which then serves its routes instead of Bramble",
                "keep it, or leave it out to save memory. The findings about its routes only apply without it. Access \
                 rules in its own settings do not apply without it",
            ),
            ProgramRole::LoadBalancer => (
                FindingStatus::Warning,
                "whose work Bramble does itself",
                "leave it out, and give its addresses to `kube-config address-pool` and `kube-config cluster-address`",
            ),
            ProgramRole::PodNetwork => (
                FindingStatus::Problem,
                "but Bramble runs no CNI plugins",
                "leave it out. The pod network and NetworkPolicies are part of Bramble",
            ),
            // Outside of kube-system, a DNS server is an application, for example the DNS server of a LAN.
            ProgramRole::ClusterDns if input.object.id.namespace != "kube-system" => continue,
            ProgramRole::ClusterDns => (
                FindingStatus::Warning,
                "but pods use the DNS server of Bramble",
                "leave it out with its Service kube-dns, and move your own entries to the ConfigMap coredns-custom",
            ),
            ProgramRole::K3sUpgrades => (
                FindingStatus::Warning,
                "whose Plans for k3s cannot upgrade Bramble",
                "leave it out with these Plans, and upgrade with `kube-config upgrade`",
            ),
        };
        findings.add(status, input, format!("installs {}, {effect}", program.name), remedy);
    }
}

/// If the manifests install an ingress controller, its routes work, whatever Bramble's ingress would refuse of them.
pub(crate) fn qualify_findings_about_routes(objects: &[InputObject], findings: &mut FindingList) {
    let programs =
        BTreeMap::from_iter(objects.iter().flat_map(find_programs).map(|program| (program.name, program)));
    for program in programs.into_values() {
        let ProgramRole::IngressController(class) = program.role else { continue };
        let routes = objects.iter().filter(|input| belongs_to_controller(input, class));
        let routes: Vec<String> = routes.map(|input| input.object.id.to_string()).collect();
        let is_about_route =
            |finding: &ManifestFinding| finding.object.as_ref().is_some_and(|name| routes.contains(name));
        findings.retain(|(code, finding)| {
            *code != FindingCode::Route(RouteFindingKind::LeftToController) || !is_about_route(finding)
        });
        for (code, finding) in findings.iter_mut_with_codes() {
            let is_refused_by_ingress =
                finding.status == FindingStatus::Problem && *code != FindingCode::ApiRefusal;
            if (is_refused_by_ingress || matches!(code, FindingCode::MissingAddon(_)))
                && is_about_route(finding)
            {
                finding.status = FindingStatus::Warning;
                finding.message = format!("without {}: {}", program.name, finding.message);
            }
        }
    }
}

/// The trial cluster lacks the IngressClasses and the kinds that the charts of other controllers install.
pub(crate) fn remove_findings_about_other_classes(objects: &[InputObject], findings: &mut FindingList) {
    let named_classes = objects.iter().flat_map(|input| find_chart_values(input, "ingressClassResource"));
    let mut classes: Vec<String> = named_classes.map(|class| str_at(&class, "/name").to_owned()).collect();
    // The default class of a chart is usually the first word of its name, as with tailscale-operator.
    let releases = objects.iter().flat_map(find_chart_releases).filter(|release| release.chart != "traefik");
    classes.extend(releases.filter_map(|release| release.chart.split('-').next()).map(str::to_owned));
    let of_kind = |kind| objects.iter().filter(move |input| input.is_kind(GATEWAY_GROUP, kind));
    let other_gateway_classes = of_kind("GatewayClass").filter(|class| {
        let controller = str_at(&class.object.content, "/spec/controllerName");
        !["bramble.io/", "traefik.io/"].iter().any(|prefix| controller.starts_with(prefix))
    });
    classes.extend(other_gateway_classes.map(|class| class.object.id.name.clone()));
    findings.retain(|(code, _)| !matches!(code, FindingCode::Route(RouteFindingKind::OtherClass(class)) if classes.contains(class)));
    let has_other_controller = |gateway: &InputObject| {
        classes.iter().any(|class| class == str_at(&gateway.object.content, "/spec/gatewayClassName"))
    };
    if of_kind("Gateway").next().is_some() && of_kind("Gateway").all(has_other_controller) {
        // The add-on gateway-api is not recommended, because it would replace the other controller's definitions.
        let codes =
            [FindingCode::MissingAddon("gateway-api"), FindingCode::Route(RouteFindingKind::NoServedGateway)];
        findings.retain(|(code, _)| !codes.contains(code));
    }
}

fn belongs_to_controller(input: &InputObject, class: AdoptedClass) -> bool {
    let is_traefik_kind = matches!(input.object.id.group(), "traefik.io" | "traefik.containo.us");
    let is_ingress = input.is_kind("networking.k8s.io", "Ingress");
    (is_traefik_kind && class == AdoptedClass::Traefik)
        || (is_ingress && ingress_class(input) == Some(class.name()))
}

pub(super) fn ingress_class(ingress: &InputObject) -> Option<&str> {
    let content = &ingress.object.content;
    let annotation = content["metadata"]["annotations"][INGRESS_CLASS_ANNOTATION].as_str();
    content["spec"]["ingressClassName"].as_str().or(annotation)
}
