//! Grafana's dashboards. They are generated, because their JSON is large and repetitive.

use serde_json::{Map, Value, json};

/// Matches the temperature of a node, whether the agent or another exporter measures it.
const TEMPERATURE: &str = r#"max by (node) ({__name__=~"node_hwmon_temp_celsius|node_thermal_zone_temp|bramble_.*temperature_celsius"})"#;

struct Dashboard {
    /// The name of its file and its id in addresses.
    id: &'static str,
    title: &'static str,
    charts: &'static [Chart],
}

struct Chart {
    title: &'static str,
    /// Grafana's name of the unit.
    unit: &'static str,
    /// PromQL expressions, each with the legend of its series.
    queries: &'static [(&'static str, &'static str)],
}

const DASHBOARDS: [Dashboard; 5] = [
    Dashboard {
        id: "nodes",
        title: "Nodes",
        charts: &[
            Chart {
                title: "CPU",
                unit: "percentunit",
                queries: &[(
                    "sum by (node) (rate(node_cpu_usage_seconds_total[5m])) / on (node) max by (node) (machine_cpu_cores)",
                    "{{node}}",
                )],
            },
            Chart {
                title: "Memory",
                unit: "percentunit",
                queries: &[(
                    "max by (node) (node_memory_working_set_bytes) / on (node) max by (node) (machine_memory_bytes)",
                    "{{node}}",
                )],
            },
            Chart { title: "Temperature", unit: "celsius", queries: &[(TEMPERATURE, "{{node}}")] },
            Chart {
                title: "Network of pods",
                unit: "Bps",
                queries: &[
                    (
                        r#"sum by (node) (rate(container_network_receive_bytes_total{pod!=""}[5m]))"#,
                        "{{node}} received",
                    ),
                    (
                        r#"sum by (node) (rate(container_network_transmit_bytes_total{pod!=""}[5m]))"#,
                        "{{node}} sent",
                    ),
                ],
            },
            Chart {
                title: "Nodes",
                unit: "short",
                queries: &[("max(bramble_nodes)", "all"), ("min(bramble_nodes_ready)", "ready")],
            },
            Chart {
                title: "Memory of the agent",
                unit: "bytes",
                queries: &[(r#"process_resident_memory_bytes{job="bramble"}"#, "{{node}}")],
            },
        ],
    },
    Dashboard {
        id: "pods",
        title: "Pods",
        charts: &[
            Chart {
                title: "CPU",
                unit: "short",
                queries: &[(
                    "topk(10, sum by (namespace, pod) (rate(pod_cpu_usage_seconds_total[5m])))",
                    "{{namespace}}/{{pod}}",
                )],
            },
            Chart {
                title: "Memory",
                unit: "bytes",
                queries: &[(
                    "topk(10, sum by (namespace, pod) (pod_memory_working_set_bytes))",
                    "{{namespace}}/{{pod}}",
                )],
            },
            Chart {
                title: "Network",
                unit: "Bps",
                queries: &[(
                    r#"topk(10, sum by (namespace, pod) (rate(container_network_receive_bytes_total{pod!=""}[5m]) + rate(container_network_transmit_bytes_total{pod!=""}[5m])))"#,
                    "{{namespace}}/{{pod}}",
                )],
            },
            Chart {
                title: "Phases",
                unit: "short",
                queries: &[("max by (phase) (bramble_pods)", "{{phase}}")],
            },
        ],
    },
    Dashboard {
        id: "api",
        title: "API",
        charts: &[
            Chart {
                title: "Requests",
                unit: "reqps",
                queries: &[("sum by (verb) (rate(apiserver_request_total[5m]))", "{{verb}}")],
            },
            Chart {
                title: "Errors",
                unit: "reqps",
                queries: &[(
                    r#"sum by (code) (rate(apiserver_request_total{code=~"[45].."}[5m]))"#,
                    "{{code}}",
                )],
            },
            Chart {
                title: "Duration of 95 % of the requests",
                unit: "s",
                queries: &[(
                    r#"histogram_quantile(0.95, sum by (verb, le) (rate(apiserver_request_duration_seconds_bucket{verb!="WATCH"}[5m])))"#,
                    "{{verb}}",
                )],
            },
            Chart {
                title: "Stored objects",
                unit: "short",
                queries: &[("topk(10, max by (resource) (apiserver_storage_objects))", "{{resource}}")],
            },
        ],
    },
    Dashboard {
        id: "raft",
        title: "Raft",
        charts: &[
            Chart {
                title: "Commits",
                unit: "ops",
                queries: &[("max(rate(bramble_raft_committed_index[5m]))", "entries")],
            },
            Chart {
                title: "Entries that a node lacks",
                unit: "short",
                queries: &[(
                    "scalar(max(bramble_raft_committed_index)) - bramble_raft_applied_index",
                    "{{node}}",
                )],
            },
            Chart { title: "Leader", unit: "short", queries: &[("bramble_raft_is_leader", "{{node}}")] },
            Chart {
                title: "Members",
                unit: "short",
                queries: &[
                    ("max(bramble_raft_voters)", "voters"),
                    ("max(bramble_raft_learners)", "learners"),
                    ("sum(bramble_raft_disk_failed)", "with failed disk"),
                ],
            },
        ],
    },
    Dashboard {
        id: "temperature",
        title: "Temperature",
        charts: &[
            Chart { title: "Temperature", unit: "celsius", queries: &[(TEMPERATURE, "{{node}}")] },
            Chart {
                title: "CPU",
                unit: "short",
                queries: &[("sum by (node) (rate(node_cpu_usage_seconds_total[5m]))", "{{node}}")],
            },
        ],
    },
];

/// Returns the ConfigMap with a file for each dashboard.
pub(super) fn dashboards_config_map() -> Value {
    let files: Map<String, Value> = DASHBOARDS
        .iter()
        .map(|dashboard| (format!("{}.json", dashboard.id), dashboard.to_grafana_json().to_string().into()))
        .collect();
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "grafana-dashboards", "namespace": "monitoring"},
        "data": files,
    })
}

impl Dashboard {
    fn to_grafana_json(&self) -> Value {
        let panels: Vec<Value> = self.charts.iter().enumerate().map(|(i, chart)| chart.to_panel(i)).collect();
        json!({
            "uid": format!("bramble-{}", self.id),
            "title": self.title,
            "schemaVersion": 39,
            "time": {"from": "now-24h", "to": "now"},
            "refresh": "1m",
            "panels": panels,
        })
    }
}

impl Chart {
    /// Two charts are side by side. Grafana's grid has 24 columns.
    fn to_panel(&self, index: usize) -> Value {
        let targets: Vec<Value> = self
            .queries
            .iter()
            .enumerate()
            .map(|(i, (expression, legend))| {
                json!({"refId": format!("Q{i}"), "expr": expression, "legendFormat": legend})
            })
            .collect();
        json!({
            "id": index + 1,
            "type": "timeseries",
            "title": self.title,
            "datasource": {"type": "prometheus", "uid": "victoria-metrics"},
            "gridPos": {"x": index % 2 * 12, "y": index / 2 * 8, "w": 12, "h": 8},
            "fieldConfig": {"defaults": {"unit": self.unit, "min": 0}, "overrides": []},
            "targets": targets,
        })
    }
}
