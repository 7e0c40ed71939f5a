//! Records what a cluster answers, upgrades it, replaces all pods, and compares the answers.
//!
//! An answer may change only with an upgrade step in `CHANGELOG.md`. No step there concerns these answers.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tests::TestCluster;
use tests::pods::apply_manifest;

use super::{make_leader, old_agent_path, upgrade_agent};

const SITES: &str = r#"
    for name in front back; do
      kubectl create deployment $name --image=busybox --replicas=2 -- \
        sh -c "mkdir /w; cd /w; echo $name | tee index.html api api-docs app apple API; trap exit TERM; httpd -f & wait"
      kubectl expose deployment $name --port 80
    done
    for class in bramble nginx traefik; do
      kubectl create ingress $class --class $class --rule "$class.test/*=front:80" --rule "$class.test/app*=back:80" \
        --rule "$class.test/api/*=back:80" --rule "exact.$class.test/api=back:80" --rule "*.all.$class.test/*=front:80"
    done
    nginx=nginx.ingress.kubernetes.io
    kubectl create ingress rewrite --class nginx --rule 'rewrite.test/app*=back:80' --annotation $nginx/rewrite-target=/api
    kubectl create ingress redirect --class nginx --rule 'redirect.test/*=back:80' --annotation $nginx/permanent-redirect=http://a.test/
    kubectl create ingress closed --class nginx --rule 'closed.test/*=back:80' --annotation $nginx/whitelist-source-range=192.0.2.0/24
    kubectl create secret generic users --from-literal='auth=user:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M='
    kubectl create ingress password --class nginx --rule 'password.test/*=back:80' \
      --annotation $nginx/auth-type=basic --annotation $nginx/auth-secret=users"#;
const HOSTS: &str = "bramble nginx traefik exact.bramble exact.traefik a.all.nginx a.all.traefik rewrite redirect closed password other";
const PATHS: &str = "/ /api /api/ /api-docs /app /apple /API /x/../app";
const PAGES: &str = "/ /api/status /metrics /healthz /raft /login /nodes/node2 /nodes/other /other";
const COMMANDS: [&str; 11] = [
    "info",
    "volume ls",
    "image ls",
    "addons",
    "services",
    "auto-backup",
    "notify",
    "upgrade --window",
    "cluster-address",
    "address-pool",
    "token",
];

#[derive(Default)]
struct ClusterAnswers {
    /// The status and the content of sites and pages, and the metrics with their types and the names of their labels.
    lines: BTreeSet<String>,
    documents: BTreeMap<String, Value>,
}

impl ClusterAnswers {
    fn read(cluster: &TestCluster) -> Self {
        let script = format!(
            r#"get() {{ curl -s --noproxy '*' -m 5 --path-as-is -o body -w '%{{http_code}} %{{redirect_url}}' -H "Host: $1" "http://{address}$2" "${{@:3}}"; }}
            for host in {HOSTS}; do for path in {PATHS}; do
              echo "$host $path $(get $host.test $path) $(grep -xE 'front|back' body)"
            done; done
            echo "with a password: $(get password.test / -u user:test)"
            for host in {address} node1.local status.example.org; do for path in {PAGES}; do
              echo "$host $path $(get $host :8080$path)"
            done; done
            get {address} :8080/metrics >/dev/null
            sed -E '/^# HELP/d; /^#/!s/ [^ ]*$//; s/="[^"]*"//g' body"#,
            address = cluster.node_address(1),
        );
        let lines =
            cluster.run(1, &format!("bash <<'END'\n{script}\nEND")).lines().map(str::to_owned).collect();
        let commands = COMMANDS.map(|command| format!("kube-config {command} --json"));
        let documents = commands
            .into_iter()
            .chain(["curl -s --noproxy '*' localhost:8080/api/status".to_owned()])
            .filter_map(|command| {
                let document = serde_json::from_str(&cluster.try_run(1, &command).stdout).ok()?;
                Some((command, document))
            });
        Self { lines, documents: documents.collect() }
    }

    /// A later version may add metrics and fields.
    fn list_changes(&self, new: &Self) -> Vec<String> {
        let mut changes = Vec::from_iter(self.lines.difference(&new.lines).cloned());
        add_changed_fields("", &json!(self.documents), &json!(new.documents), &mut changes);
        changes
    }
}

/// Values such as times differ in each answer, so only the names and types of fields are compared.
fn add_changed_fields(path: &str, old: &Value, new: &Value, changes: &mut Vec<String>) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (name, value) in old {
                match new.get(name) {
                    Some(new_value) => {
                        add_changed_fields(&format!("{path}/{name}"), value, new_value, changes)
                    }
                    None => changes.push(format!("{path}/{name} is missing")),
                }
            }
        }
        (Value::Array(old), Value::Array(new)) => {
            old.iter().zip(new).take(1).for_each(|(old, new)| add_changed_fields(path, old, new, changes));
        }
        _ if old.is_null() || new.is_null() || std::mem::discriminant(old) == std::mem::discriminant(new) => {
        }
        _ => changes.push(format!("{path} was {old}, and is {new}")),
    }
}

fn wait_for_applications(cluster: &TestCluster) {
    for name in ["front", "back"] {
        cluster.wait_for_deployment(name, 2);
        cluster.wait_for_endpoint_slices(name, 2);
    }
}

#[test]
#[ignore = "needs BRAMBLE_OLD_BIN, an older agent: hack/test --release"]
fn upgrade_changes_no_answer() {
    let cluster = &TestCluster::start("answers", &format!("--nodes 3 --bin {}", old_agent_path().display()));
    cluster.wait_for_three_voters(1);
    let bounds =
        json!({"type": "Container", "maxLimitRequestRatio": {"cpu": "2"}, "default": {"cpu": "300m"}});
    let objects = json!([
        {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "ratio"}, "spec": {"limits": [bounds]}},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}}},
    ]);
    apply_manifest(cluster, &json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string());
    cluster.run(1, &format!("set -e\n{SITES}"));
    let volume = json!({"spec": {"template": {"spec": {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}}}});
    cluster.run(1, &format!("kubectl patch deployment back -p '{volume}' && kubectl rollout status deployment back --timeout=180s"));
    wait_for_applications(cluster);
    let old_answers = cluster.wait_until_ok("all sites answer", |cluster| {
        let answers = ClusterAnswers::read(cluster);
        let has_errors = answers.lines.iter().any(|line| line.contains(" 50") || line.contains(" 000"));
        let is_complete = !has_errors && answers.lines.contains("with a password: 200 ");
        if is_complete { Ok(answers) } else { Err(format!("{:#?}", answers.lines)) }
    });
    let recorded = old_answers.documents.keys();
    println!("recorded {} lines, and {recorded:?}", old_answers.lines.len());
    assert_eq!(recorded.len(), COMMANDS.len() + 1, "a command or the status page has printed no JSON");

    (1..=3).for_each(|node| upgrade_agent(cluster, node));
    make_leader(cluster, 1);
    cluster.run(1, "kubectl delete pods --all --timeout=180s");
    wait_for_applications(cluster);
    cluster.wait_until_ok("the answers are those of the old version", |cluster| {
        let changes = old_answers.list_changes(&ClusterAnswers::read(cluster));
        if changes.is_empty() { Ok(()) } else { Err(format!("{changes:#?}")) }
    });
}
