//! HelmChart objects with a real Helm. The image of the Job is a small one with the same settings as the public one.

// Package registries offer helm for this architecture only.
#![cfg(target_arch = "x86_64")]

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};
use tests::TestCluster;
use tests::image_archive::{create_image_archive, create_layer, read_busybox};

const JOB_IMAGE: &str = "rancher/klipper-helm:v0.13.3-build20260727";

/// Runs Helm with the settings of the Helm controller. `/chart` contains the chart, and `/config` files with values.
const ENTRYPOINT: &str = r#"
set -e
if [ "$1" = delete ]; then
  exec /bin/helm uninstall "$NAME" --namespace "$TARGET_NAMESPACE" --ignore-not-found --wait
fi
shift
values=
for file in /config/*.yaml; do
  [ ! -e "$file" ] || values="$values --values $file"
done
if [ -e "/chart/$NAME.tgz.base64" ]; then
  CHART=/tmp/chart.tgz
  /bin/busybox base64 -d "/chart/$NAME.tgz.base64" >$CHART
fi
exec /bin/helm upgrade --install "$NAME" "$CHART" "$@" $values
"#;

fn load_job_image(cluster: &TestCluster) {
    let helm = std::fs::read(tests::repository_root().join("out/clients/helm"))
        .expect("hack/setup --test installs helm");
    let busybox = read_busybox();
    let config = json!({"Entrypoint": ["/bin/busybox", "sh", "/entry"], "User": "1000", "Env": ["HOME=/home/klipper-helm"]});
    let files = [
        ("bin/helm", 0o755, &helm[..]),
        ("bin/busybox", 0o755, &busybox),
        ("entry", 0o644, ENTRYPOINT.as_bytes()),
    ];
    let archive = create_image_archive(JOB_IMAGE, &create_layer(&files), &config);
    std::fs::write(cluster.host_directory().join("n1/disk/root/helm.tar"), archive).expect("the node's disk");
    let output = cluster.run(1, "kube-config load /root/helm.tar");
    assert!(output.contains(JOB_IMAGE), "{output}");
}

/// Packs the chart in `tests/clients`, as base64.
fn pack_chart(cluster: &TestCluster) -> String {
    let directory = cluster.host_directory().display().to_string();
    let line = format!(
        "out/clients/helm package tests/clients/chart -d {directory} >/dev/null && base64 -w0 {directory}/shop-*.tgz"
    );
    let output = cluster.run_on_host(&line);
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}

/// What runs in a cluster passes the check, and an object that the cluster refuses fails it with the same message.
fn check_exported_manifests(cluster: &TestCluster) {
    let export = "kubectl get -A -o yaml deploy,rs,pod,svc,cm,secret,ingress,sa,clusterrolebinding,helmchart";
    let report = cluster.run(1, &format!("{export} | kube-config check --manifests -"));
    assert!(report.contains("unknown  HelmChart kube-system/shop (standard input)"), "{report}");
    assert!(!report.contains("chart-content-shop"), "{report}");
    let manual = include_str!("../../../docs/from-k3s.md").lines();
    let documented_export = manual.filter(|line| line.starts_with("kinds=") || line.contains("export.yaml"));
    let report = cluster.run(1, &documented_export.take(4).collect::<Vec<_>>().join(" && "));
    assert!(report.contains("unknown  HelmChart kube-system/shop (export.yaml)"), "{report}");
    cluster.write_file(
        "typo.yaml",
        "\u{feff}apiVersion: v1\r\nkind: Secret\r\nmetadata: {name: a}\r\ndate: {}\r\n",
    );
    let message = r#"unknown field "date""#;
    assert!(cluster.expect_failure(1, "kubectl apply -f typo.yaml").contains(message));
    let output = cluster.try_run(1, "kube-config check --manifests typo.yaml");
    assert!(output.code == 1 && output.stdout.contains(message), "{output:?}");
}

/// `mv` from another file system removes the old file first, which must not uninstall the chart.
fn replace_manifest(cluster: &TestCluster, chart: &Value) {
    cluster.write_file("shop.json", &chart.to_string());
    cluster.run(1, "mv shop.json /var/lib/bramble/manifests/");
}

#[track_caller]
fn wait_for_greeting(cluster: &TestCluster, greeting: &str) {
    cluster.api::<ConfigMap>().in_namespace("shops").wait_for("shop", &format!("has {greeting:?}"), |map| {
        map.data.as_ref().and_then(|data| data.get("index.html")).is_some_and(|text| text == greeting)
    });
}

#[test]
fn chart_is_installed_upgraded_and_uninstalled() {
    let cluster = TestCluster::start("helm-charts", "--nodes 1");
    load_job_image(&cluster);
    let mut chart = json!({
        "apiVersion": "helm.cattle.io/v1", "kind": "HelmChart",
        "metadata": {"name": "shop", "namespace": "kube-system"},
        "spec": {"chartContent": pack_chart(&cluster), "targetNamespace": "shops", "createNamespace": true, "set": {"replicas": 1}},
    });
    // A chart in the manifests directory is installed without further commands.
    replace_manifest(&cluster, &chart);
    wait_for_greeting(&cluster, "hello");
    let charts = cluster.custom_api("helm.cattle.io", "v1", "helmcharts").in_namespace("kube-system");
    charts.wait_for("shop", "names its Job", |chart| chart["status"]["jobName"] == "helm-install-shop");
    cluster.api::<Job>().in_namespace("kube-system").wait_for("helm-install-shop", "has succeeded", |job| {
        job.status.as_ref().is_some_and(|status| status.completion_time.is_some())
    });
    check_exported_manifests(&cluster);

    let config = json!({
        "apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig",
        "metadata": {"name": "shop", "namespace": "kube-system"},
        "spec": {"valuesContent": "greeting: welcome\n"},
    });
    cluster.write_file("config.json", &config.to_string());
    // The upgrade uses a chart in the directory `static`, which is missing at first.
    cluster.write_file("shop.base64", chart["spec"]["chartContent"].as_str().expect("a text"));
    chart["spec"]["chartContent"] = "".into();
    chart["spec"]["chart"] = "https://%{KUBERNETES_API}%/static/charts/shop.tgz".into();
    replace_manifest(&cluster, &chart);
    charts.wait_for("shop", "lacks its archive", |chart| {
        let mut conditions = chart["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| condition["reason"] == "Chart not found")
    });
    cluster.run(1, "kubectl apply -f config.json");
    cluster.run(1, "mkdir /var/lib/bramble/static/charts && base64 -d shop.base64 >/var/lib/bramble/static/charts/shop.tgz");
    wait_for_greeting(&cluster, "welcome");

    cluster.run(1, "rm /var/lib/bramble/manifests/shop.json");
    charts.wait_for_deletion("shop");
    assert_eq!(cluster.run(1, "kubectl get deployments,services -n shops -o name"), "");
    assert_eq!(cluster.run(1, "kubectl get clusterrolebindings -o name | grep helm- || true"), "");
}
