use agent_socket::ManifestFinding;

use super::*;

/// A line `# file NAME` begins another file.
async fn check(text: &str) -> ManifestReport {
    let text = format!("a.yaml\n{text}");
    let files = text.split("\n# file ").map(|part| part.split_once('\n').unwrap());
    let files = files.map(|(name, text)| ManifestText { name: name.to_owned(), text: text.to_owned() });
    let settings = TargetClusterSettings {
        service_cidrs: vec!["10.0.0.0/24".parse().unwrap()],
        dns_address: [10, 0, 0, 10].into(),
        ingress_ports: IngressPorts { http: 80, https: 443 },
        controllers: ControllerManagerConfig::new("10.1.0.0/16".parse().unwrap(), 6443),
        addons: manifests::AddonSettings { status_port: 8080 },
    };
    check_manifests(files.collect(), settings).await.unwrap()
}

/// Checks manifests in which each line `# expect STATUS OBJECT: TEXT` names a finding. There must be no others.
async fn assert_expected_findings(text: &str) -> ManifestReport {
    let report = check(text).await;
    let describe = |finding: &ManifestFinding| {
        let (object, remedy) = (finding.object.as_deref().unwrap_or("file"), finding.remedy.as_deref());
        format!("{:?} {object}: {}: {}", finding.status, finding.message, remedy.unwrap_or_default())
    };
    let mut findings: Vec<String> = report.findings.iter().map(describe).collect();
    let mut missing = Vec::new();
    for expected in text.lines().filter_map(|line| line.strip_prefix("# expect ")) {
        let (subject, part) = expected.split_once(": ").unwrap();
        let is_match =
            |finding: &String| finding.starts_with(&format!("{subject}: ")) && finding.contains(part);
        match findings.iter().position(is_match) {
            Some(index) => drop(findings.remove(index)),
            None => missing.push(expected),
        }
    }
    assert!(missing.is_empty() && findings.is_empty(), "missing: {missing:#?}\nunexpected: {findings:#?}");
    report
}

#[tokio::test]
async fn working_application_has_no_findings() {
    let report = assert_expected_findings(include_str!("../testdata/working.yaml")).await;
    assert_eq!((report.checked_objects, report.skipped_objects), (11, 0));
}

#[tokio::test]
async fn restrictions_that_k3s_does_not_apply_are_named() {
    assert_expected_findings(include_str!("../testdata/stricter-than-k3s.yaml")).await;
}

#[tokio::test]
async fn line_ends_of_windows_change_nothing() {
    assert_expected_findings(&include_str!("../testdata/refused.yaml").replace('\n', "\r\n")).await;
}

#[tokio::test]
async fn export_of_k3s_is_explained() {
    let report = assert_expected_findings(include_str!("../testdata/k3s-export.yaml")).await;
    assert_eq!(report.skipped_objects, 7);
    let traefik =
        report.findings.iter().find(|finding| finding.message.contains("belongs to traefik")).unwrap();
    assert_eq!(traefik.further_objects, ["IngressClass traefik"]);
}

#[tokio::test]
async fn refusals_of_the_api_and_the_controllers_are_reported() {
    assert_expected_findings(include_str!("../testdata/refused.yaml")).await;
}

#[tokio::test]
async fn address_pool_in_the_manifests_applies_to_load_balancers() {
    let text = "---
{apiVersion: v1, kind: Namespace, metadata: {name: kube-system, annotations: {bramble.io/address-pool: 192.168.1.8-192.168.1.9}}}
---
{apiVersion: v1, kind: Service, metadata: {name: git}, spec: {type: LoadBalancer, ports: [{port: 22}]}}
---
# expect Problem Service dns: 192.168.1.53
{apiVersion: v1, kind: Service, metadata: {name: dns}, spec: {type: LoadBalancer, loadBalancerIP: 192.168.1.53, ports: [{port: 53}]}}
";
    assert_expected_findings(text).await;
}

#[tokio::test]
async fn pools_of_metallb_become_a_command_and_apply_to_load_balancers() {
    let services = "---
{apiVersion: metallb.io/v1beta1, kind: L2Advertisement, metadata: {name: lan}}
---
{apiVersion: v1, kind: Service, metadata: {name: git}, spec: {type: LoadBalancer, ports: [{port: 22}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: dns}, spec: {type: LoadBalancer, loadBalancerIP: 192.168.1.9, ports: [{port: 53}]}}
";
    let one_pool = "---
# expect Warning IPAddressPool lan: `kube-config address-pool 192.168.1.8-192.168.1.12`
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: lan}, spec: {addresses: [192.168.1.8 - 192.168.1.12]}}
";
    let two_pools = "---
# expect Warning IPAddressPool lan: `kube-config address-pool 192.168.1.8/30,192.168.2.8/32`
# expect Warning IPAddressPool lan: any load balancer can get any of its addresses
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: lan}, spec: {addresses: [192.168.1.8/30]}}
---
# expect Warning IPAddressPool guests: no IPv6 addresses
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: guests}, spec: {addresses: [192.168.2.8/32, 'fd00::/120']}}
";
    for pools in [one_pool, two_pools] {
        assert_expected_findings(&format!("{pools}{services}")).await;
    }
}

#[tokio::test]
async fn issuers_of_cert_manager_become_commands() {
    assert_expected_findings(include_str!("../testdata/cert-manager.yaml")).await;
}

#[tokio::test]
async fn routes_are_checked_with_their_middlewares_and_classes() {
    assert_expected_findings(include_str!("../testdata/routes.yaml")).await;
}

#[tokio::test]
async fn encrypted_values_and_variables_cause_no_problems_and_hide_none() {
    assert_expected_findings(include_str!("../testdata/hidden-values.yaml")).await;
}

#[tokio::test]
async fn repository_is_read_with_its_kustomizations_charts_and_releases() {
    let report = assert_expected_findings(include_str!("../testdata/repository.yaml")).await;
    let lists = report.findings.iter().flat_map(|finding| &finding.further_objects);
    assert_eq!(lists.collect::<Vec<_>>(), ["HelmRelease second", "kubeconfig.yaml"]);
}

#[tokio::test]
async fn what_only_k3s_provides_is_reported() {
    assert_expected_findings(include_str!("../testdata/k3s-dependencies.yaml")).await;
}

#[test]
fn settings_of_traefik_are_given_to_the_trial_cluster() {
    let text = "{apiVersion: helm.cattle.io/v1, kind: HelmChartConfig, metadata: {name: traefik}, \
        spec: {values: {ports: {web: {middlewares: [auth-lan@kubernetescrd]}}}}}";
    let object = manifests::parse_documents(text).remove(0).unwrap();
    let config = InputObject { file: "a.yaml".to_owned(), object };
    let class = k3s::traefik::report_traefik_values(&[config], &mut FindingList::default()).unwrap();
    let annotations = &class.object.content["metadata"]["annotations"];
    assert_eq!(annotations["bramble.io/default-middlewares"], "auth-lan@kubernetescrd");
}

#[tokio::test]
async fn hosts_are_only_self_signed_without_a_default_certificate() {
    let ingress = "---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: a}
spec: {ingressClassName: traefik, tls: [{hosts: [a.example]}], rules: [{host: a.example, http: {paths: [
  {path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {ports: [{port: 80}]}}
";
    assert_expected_findings(&format!("{ingress}# expect Warning Ingress a: self-signed")).await;
    let config = "---
# expect Warning HelmChartConfig traefik: is not applied
# expect Warning HelmChartConfig traefik: default-certificate=kube-system/wildcard`
# expect Unknown IngressClass bramble: the Secret kube-system/wildcard does not exist
apiVersion: helm.cattle.io/v1
kind: HelmChartConfig
metadata: {name: traefik}
spec: {valuesContent: 'tlsStore: {default: {defaultCertificate: {secretName: wildcard}}}'}";
    assert_expected_findings(&format!("{ingress}{config}")).await;
}

#[tokio::test]
async fn routes_of_an_installed_ingress_controller_are_no_problems() {
    assert_expected_findings(include_str!("../testdata/own-traefik.yaml")).await;
}

#[tokio::test]
async fn classes_of_other_controllers_are_expected_from_their_charts() {
    assert_expected_findings(include_str!("../testdata/other-controllers.yaml")).await;
}

#[tokio::test]
async fn ingresses_without_a_class_get_one_warning_until_the_class_has_the_setting() {
    let ingress = |name: &str| {
        format!(
            "---\n{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: {name}}}, \
             spec: {{tls: [{{hosts: [{name}.example]}}], rules: [{{host: {name}.example}}]}}}}\n\
             # expect Warning Ingress {name}: self-signed\n"
        )
    };
    let ingresses = ingress("a") + &ingress("b");
    assert_expected_findings(&format!("{ingresses}# expect Warning Ingress a: classless-ingresses=traefik`"))
        .await;
    let class = "---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: bramble, annotations: {bramble.io/classless-ingresses: traefik}}
spec: {controller: bramble.io/ingress}";
    assert_expected_findings(&format!("{ingresses}{class}")).await;
}

#[tokio::test]
async fn servers_that_manifests_name_are_not_contacted() {
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    server.set_nonblocking(true).unwrap();
    let text = include_str!("../testdata/webhooks.yaml")
        .replace("PORT", &server.local_addr().unwrap().port().to_string());
    assert_expected_findings(&text).await;
    assert_eq!(server.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}

#[tokio::test]
async fn unquoted_word_in_a_string_field_is_a_warning() {
    let text = "---
# expect Warning ConfigMap settings: data.enabled: yes is read as a string
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {enabled: yes}}
";
    assert_expected_findings(text).await;
}

#[tokio::test]
async fn objects_that_are_defined_twice_are_valid_and_name_both_files() {
    let objects = |version: u8| {
        format!(
            "---
{{apiVersion: v1, kind: Namespace, metadata: {{name: shop}}}}
---
{{apiVersion: batch/v1, kind: Job, metadata: {{name: setup}},
  spec: {{template: {{spec: {{restartPolicy: Never, containers: [{{name: a, image: 'setup:{version}'}}]}}}}}}}}
---
{{apiVersion: v1, kind: Service, metadata: {{name: web}},
  spec: {{type: NodePort, clusterIP: 10.0.0.20, ports: [{{port: 8{version}, nodePort: 30080}}]}}}}
"
        )
    };
    let expected =
        "# expect Warning Job setup: defined twice with different content, in a.yaml and in b.yaml";
    let report =
        assert_expected_findings(&format!("{}{expected}\n# file b.yaml\n{}", objects(1), objects(2))).await;
    assert_eq!(report.findings[0].further_objects, ["Service web"]);

    let mistakes = "# expect Problem Job setup: restartPolicy\n# expect Problem Service web: nodePort";
    let invalid = objects(2).replace("Never", "Always").replace("30080", "99999");
    assert_expected_findings(&format!("{}{expected}\n{mistakes}\n# file b.yaml\n{invalid}", objects(1)))
        .await;
}

#[tokio::test]
async fn equal_warnings_of_the_api_are_one_finding_with_a_remedy() {
    let objects = ["a", "b", "c"].map(|name| {
        format!(
            "---
{{apiVersion: v1, kind: Service, metadata: {{name: {name}}}, spec: {{externalIPs: [192.0.2.1], ports: [{{port: 81}}]}}}}
---
{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: {name}}}, spec: {{capacity: {{storage: 1Gi}},
  accessModes: [ReadWriteOnce], persistentVolumeReclaimPolicy: Delete, nfs: {{server: nas, path: /{name}}}}}}}
---
{{apiVersion: networking.k8s.io/v1, kind: Ingress, spec: {{rules: [{{host: {name}.example}}]}},
  metadata: {{name: {name}, annotations: {{kubernetes.io/ingress.class: bramble}}}}}}
"
        )
    });
    let expected = "# expect Warning Service a: Bramble implements externalIPs
# expect Warning PersistentVolume a: set the policy Retain
# expect Warning Ingress a: Bramble reads the annotation";
    let report = assert_expected_findings(&(objects.concat() + expected)).await;
    assert!(report.findings.iter().all(|finding| finding.further_objects.len() == 2), "{report:?}");
}

#[tokio::test]
async fn class_is_only_doubted_if_the_manifests_do_not_install_its_controller() {
    let routes = "---
{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: traefik}, spec: {controller: traefik.io/ingress-controller}}
---
{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: nginx}, spec: {controller: k8s.io/ingress-nginx}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: a}, spec: {ingressClassName: nginx, rules: [{host: a.example}]}}
---
# expect Warning IngressRoute b: needs the add-on traefik
{apiVersion: traefik.io/v1alpha1, kind: IngressRoute, metadata: {name: b}, spec: {routes: [{match: 'Host(`b.example`)'}]}}
";
    let controller = |name: &str, image: &str| {
        format!(
            "---\n# expect Warning Pod {name}: installs\n\
             {{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{containers: [{{name: a, image: '{image}'}}]}}}}\n"
        )
    };
    for others in [
        controller("edge", "traefik:v3") + "# expect Warning Ingress a: kubectl delete ingressclass nginx",
        controller("edge", "registry.k8s.io/ingress-nginx/controller:v1")
            + "# expect Warning IngressRoute b: kubectl delete ingressclass traefik",
    ] {
        assert_expected_findings(&format!("{routes}{others}")).await;
    }
}
