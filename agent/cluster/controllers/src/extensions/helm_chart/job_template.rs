//! The Jobs that run Helm. Their image reads its settings from environment variables and mounted files, as that of k3s
//! does.

use k8s_openapi::ByteString;
use resources::rules::static_charts::{STATIC_CHART_KEY, static_chart_path};
use serde_json::{Map, Value, json};

/// The image of k3s, for amd64, arm64 and armv7.
const DEFAULT_JOB_IMAGE: &str = "rancher/klipper-helm:v0.13.3-build20260727";
/// The home directory of the image's user.
const HOME: &str = "/home/klipper-helm";
/// Where the Job finds a chart from the directory `static`.
const STATIC_ARCHIVE_DIRECTORY: &str = "/static";
/// How often a Job is repeated if the chart names no number. The repository may be down for a while.
const DEFAULT_BACKOFF_LIMIT: u32 = 1000;
/// The name of the Job's label with the name of the chart.
const CHART_LABEL: &str = "helmcharts.helm.cattle.io/chart";

/// A file of values in the Job's pod. Helm reads the files in the order of their names, and later ones take precedence.
struct ValuesFile {
    /// The key in the Secret of the chart.
    key: &'static str,
    path: &'static str,
    /// The field of `spec` with its content.
    field: &'static str,
}

const CHART_VALUES: [ValuesFile; 3] = [
    ValuesFile {
        key: "HelmChartValuesContent",
        path: "values-0-000-HelmChart-ValuesContent.yaml",
        field: "valuesContent",
    },
    ValuesFile { key: "HelmChartValues", path: "values-0-001-HelmChart-Values.yaml", field: "values" },
    ValuesFile { key: "RepoCA", path: "ca-file.pem", field: "repoCA" },
];
const CONFIG_VALUES: [ValuesFile; 2] = [
    ValuesFile {
        key: "HelmChartConfigValuesContent",
        path: "values-1-000-HelmChartConfig-ValuesContent.yaml",
        field: "valuesContent",
    },
    ValuesFile {
        key: "HelmChartConfigValues",
        path: "values-1-001-HelmChartConfig-Values.yaml",
        field: "values",
    },
];

pub(super) fn install_job_name(chart: &str) -> String {
    format!("helm-install-{chart}")
}

pub(super) fn delete_job_name(chart: &str) -> String {
    format!("helm-delete-{chart}")
}

/// A Job that installs or upgrades a chart.
pub(super) fn install_job(chart: &Value, config: Option<&Value>, api_port: u16) -> Value {
    let spec = &chart["spec"];
    let mut job = base_job(chart, install_job_name(text(&chart["metadata"]["name"])), api_port);
    let mut pod = PodTemplate(&mut job["spec"]["template"]["spec"]);
    pod.set_args(install_args(spec));
    for (name, field) in [
        ("FAILURE_POLICY", "failurePolicy"),
        ("SERVER_SIDE", "serverSide"),
        ("FORCE_CONFLICTS", "forceConflicts"),
    ] {
        // A HelmChartConfig takes precedence.
        let value = config.map(|config| &config["spec"][field]).filter(|value| !value.is_null());
        match value.unwrap_or(&spec[field]) {
            Value::Null => {}
            Value::String(value) => pod.add_variable(name, value),
            value => pod.add_variable(name, &value.to_string()),
        }
    }
    let values = values_sources(chart, config);
    if !values.is_empty() {
        pod.mount("values", "/config", json!({"projected": {"sources": values}}));
    }
    pod.mount("content", "/chart", json!({"configMap": {"name": content_name(chart)}}));
    if static_archive_path(chart).is_some() {
        pod.mount(
            "archive",
            STATIC_ARCHIVE_DIRECTORY,
            json!({"secret": {"secretName": archive_name(chart)}}),
        );
    }
    if let Some(name) = spec["authSecret"]["name"].as_str() {
        pod.mount("auth", "/auth", json!({"secret": {"secretName": name}}));
    }
    if let Some(name) = spec["dockerRegistrySecret"]["name"].as_str() {
        let items = json!([{"key": ".dockerconfigjson", "path": "config.json"}]);
        pod.mount(
            "dockerconfig",
            &format!("{HOME}/.docker"),
            json!({"secret": {"secretName": name, "items": items}}),
        );
    }
    if let Some(name) = spec["repoCAConfigMap"]["name"].as_str() {
        pod.mount("ca-files", "/ca-files", json!({"configMap": {"name": name}}));
    }
    job
}

/// A Job that uninstalls a chart.
pub(super) fn uninstall_job(chart: &Value, api_port: u16) -> Value {
    let mut job = base_job(chart, delete_job_name(text(&chart["metadata"]["name"])), api_port);
    PodTemplate(&mut job["spec"]["template"]["spec"]).set_args(vec!["delete".to_owned()]);
    job
}

/// The Secret with the chart's values, and the ConfigMap with its content. The Job mounts both.
pub(super) fn value_objects(chart: &Value, config: Option<&Value>) -> [Value; 2] {
    let mut values = Map::new();
    for (object, files) in [(Some(chart), &CHART_VALUES[..]), (config, &CONFIG_VALUES[..])] {
        let Some(spec) = object.map(|object| &object["spec"]) else { continue };
        for file in files.iter().filter(|file| has_content(&spec[file.field])) {
            // JSON is YAML.
            let content =
                spec[file.field].as_str().map_or_else(|| spec[file.field].to_string(), str::to_owned);
            values.insert(file.key.to_owned(), json!(ByteString(content.into_bytes())));
        }
    }
    let mut content = Map::new();
    if has_content(&chart["spec"]["chartContent"]) {
        let file_name = format!("{}.tgz.base64", text(&chart["metadata"]["name"]));
        content.insert(file_name, chart["spec"]["chartContent"].clone());
    }
    [
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": values_name(chart)}, "data": values}),
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": content_name(chart)}, "data": content}),
    ]
}

/// Returns the path of the chart's archive in the directory `static`, if it comes from there.
pub(super) fn static_archive_path(chart: &Value) -> Option<String> {
    let spec = &chart["spec"];
    static_chart_path(text(&spec["chart"])).filter(|_| !has_content(&spec["chartContent"]))
}

/// A copy of a static chart, because the Job can only mount Secrets of its own namespace.
pub(super) fn archive_secret(chart: &Value, archive: &Value) -> Value {
    let metadata = json!({"name": archive_name(chart)});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {(STATIC_CHART_KEY): archive}})
}

/// The part that all Jobs have in common.
fn base_job(chart: &Value, name: String, api_port: u16) -> Value {
    let (metadata, spec) = (&chart["metadata"], &chart["spec"]);
    let chart_name = text(&metadata["name"]);
    let labels = json!({(CHART_LABEL): chart_name});
    let image = Some(text(&spec["jobImage"]).trim()).filter(|image| !image.is_empty());
    let security_context = json!({
        "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}, "readOnlyRootFilesystem": true,
    });
    let pod_security_context = json!({"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}});
    let mut job = json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name, "labels": labels},
        "spec": {
            "backoffLimit": spec["backOffLimit"].as_u64().unwrap_or(DEFAULT_BACKOFF_LIMIT.into()),
            "template": {
                "metadata": {"labels": labels},
                "spec": {
                    "restartPolicy": "OnFailure",
                    "serviceAccountName": format!("helm-{chart_name}"),
                    "nodeSelector": {"kubernetes.io/os": "linux"},
                    "securityContext": or_default(&spec["podSecurityContext"], pod_security_context),
                    "containers": [{
                        "name": "helm",
                        "image": image.unwrap_or(DEFAULT_JOB_IMAGE),
                        "imagePullPolicy": "IfNotPresent",
                        "securityContext": or_default(&spec["securityContext"], security_context),
                        "env": [],
                        "volumeMounts": [],
                    }],
                    "volumes": [],
                },
            },
        },
    });
    let mut pod = PodTemplate(&mut job["spec"]["template"]["spec"]);
    let repository = text(&spec["repo"]);
    // The image adds the repository under the name of the chart.
    let prefix = if repository.is_empty() { String::new() } else { format!("{chart_name}/") };
    let chart_location = match static_archive_path(chart) {
        Some(_) => format!("{STATIC_ARCHIVE_DIRECTORY}/{STATIC_CHART_KEY}"),
        None => format!("{prefix}{}", text(&spec["chart"])),
    };
    let target_namespace = Some(text(&spec["targetNamespace"])).filter(|namespace| !namespace.is_empty());
    let is_set = |field: &str| (spec[field] == true).to_string();
    for (variable, value) in [
        ("NAME", chart_name.to_owned()),
        ("VERSION", text(&spec["version"]).to_owned()),
        ("REPO", repository.to_owned()),
        ("HELM_DRIVER", spec["driver"].as_str().unwrap_or("secret").to_owned()),
        ("CHART_NAMESPACE", text(&metadata["namespace"]).to_owned()),
        ("CHART", chart_location),
        ("HELM_VERSION", text(&spec["helmVersion"]).to_owned()),
        ("TARGET_NAMESPACE", target_namespace.unwrap_or(text(&metadata["namespace"])).to_owned()),
        ("TIMEOUT", text(&spec["timeout"]).to_owned()),
        ("AUTH_PASS_CREDENTIALS", is_set("authPassCredentials")),
        ("INSECURE_SKIP_TLS_VERIFY", is_set("insecureSkipTLSVerify")),
        ("PLAIN_HTTP", is_set("plainHTTP")),
    ] {
        pod.add_variable(variable, &value);
    }
    for (volume, path) in [
        ("klipper-helm", format!("{HOME}/.helm")),
        ("klipper-cache", format!("{HOME}/.cache")),
        ("klipper-config", format!("{HOME}/.config")),
        ("tmp", "/tmp".to_owned()),
    ] {
        pod.mount(volume, &path, json!({"emptyDir": {"medium": "Memory"}}));
    }
    if spec["bootstrap"] == true {
        pod.run_before_network_is_ready(api_port);
    }
    job
}

/// The `spec` of a pod with one container.
struct PodTemplate<'a>(&'a mut Value);

impl PodTemplate<'_> {
    fn set_args(&mut self, args: Vec<String>) {
        self.0["containers"][0]["args"] = json!(args);
    }

    fn add_variable(&mut self, name: &str, value: &str) {
        push(&mut self.0["containers"][0]["env"], json!({"name": name, "value": value}));
    }

    fn mount(&mut self, name: &str, path: &str, mut volume: Value) {
        volume["name"] = name.into();
        push(&mut self.0["volumes"], volume);
        push(&mut self.0["containers"][0]["volumeMounts"], json!({"name": name, "mountPath": path}));
    }

    /// Every node serves the API on its loopback address. Services and the pod network may need this chart.
    fn run_before_network_is_ready(&mut self, api_port: u16) {
        self.0["hostNetwork"] = true.into();
        self.0["tolerations"] = json!([{"operator": "Exists", "effect": "NoSchedule"}]);
        self.add_variable("KUBERNETES_SERVICE_HOST", "127.0.0.1");
        self.add_variable("KUBERNETES_SERVICE_PORT", &api_port.to_string());
        self.add_variable("BOOTSTRAP", "true");
    }
}

fn install_args(spec: &Value) -> Vec<String> {
    let mut args = vec!["install".to_owned()];
    for (flag, field) in [("--namespace", "targetNamespace"), ("--version", "version")] {
        if has_content(&spec[field]) {
            args.extend([flag.to_owned(), text(&spec[field]).to_owned()]);
        }
    }
    for (flag, field) in [("--create-namespace", "createNamespace"), ("--take-ownership", "takeOwnership")] {
        args.extend((spec[field] == true).then_some(flag.to_owned()));
    }
    for (name, value) in spec["set"].as_object().into_iter().flatten() {
        args.extend(match value.as_str() {
            Some(text) if !["true", "false", "null"].contains(&text.to_lowercase().as_str()) => {
                ["--set-string".to_owned(), format!("{name}={}", escape_commas(text))]
            }
            Some(text) => ["--set".to_owned(), format!("{name}={text}")],
            None => ["--set".to_owned(), format!("{name}={value}")],
        });
    }
    args
}

/// Helm separates values at commas. A comma that is already escaped stays as it is.
fn escape_commas(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    let mut backslashes = 0;
    for character in text.chars() {
        if character == ',' && backslashes % 2 == 0 {
            escaped.push('\\');
        }
        backslashes = if character == '\\' { backslashes + 1 } else { 0 };
        escaped.push(character);
    }
    escaped
}

/// The sources of the directory with all values: the chart's own Secret, and those in `valuesSecrets`.
fn values_sources(chart: &Value, config: Option<&Value>) -> Vec<Value> {
    let (mut own_items, mut secrets) = (Vec::new(), Vec::new());
    for (index, object, files, kind) in
        [(0, Some(chart), &CHART_VALUES[..], "HelmChart"), (1, config, &CONFIG_VALUES[..], "HelmChartConfig")]
    {
        let Some(spec) = object.map(|object| &object["spec"]) else { continue };
        let existing_files = files.iter().filter(|file| has_content(&spec[file.field]));
        own_items.extend(existing_files.map(|file| json!({"key": file.key, "path": file.path})));
        // The first two numbers are those of `values` and `valuesContent`.
        let mut number = 2;
        for secret in spec["valuesSecrets"].as_array().into_iter().flatten() {
            let mut items = Vec::new();
            for key in secret["keys"].as_array().into_iter().flatten() {
                items.push(json!({"key": key, "path": format!("values-{index}-{number:03}-{kind}-ValuesSecret.yaml")}));
                number += 1;
            }
            // Without items, all keys would be files.
            if !items.is_empty() {
                let is_optional = secret["ignoreUpdates"] == true;
                secrets.push(
                    json!({"secret": {"name": secret["name"], "items": items, "optional": is_optional}}),
                );
            }
        }
    }
    if !own_items.is_empty() {
        secrets.insert(0, json!({"secret": {"name": values_name(chart), "items": own_items}}));
    }
    secrets
}

fn values_name(chart: &Value) -> String {
    format!("chart-values-{}", text(&chart["metadata"]["name"]))
}

fn archive_name(chart: &Value) -> String {
    format!("chart-archive-{}", text(&chart["metadata"]["name"]))
}

fn content_name(chart: &Value) -> String {
    format!("chart-content-{}", text(&chart["metadata"]["name"]))
}

/// Whether a field has a value that is not empty.
fn has_content(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    }
}

fn or_default(value: &Value, default: Value) -> Value {
    if value.is_null() { default } else { value.clone() }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn push(list: &mut Value, item: Value) {
    if let Value::Array(items) = list {
        items.push(item);
    }
}
