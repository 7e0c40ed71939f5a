//! Records what a cluster answers, upgrades it, replaces all pods, and compares the answers.

use std::collections::{BTreeMap, BTreeSet};

use agent_socket::{ListedProblem, ProblemList};
use machine_monitor::{ProblemKind, RemedyAction};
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
/// An older agent lacks some of these commands.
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
/// The exit status of a command that the agent lacks.
const USAGE_ERROR_CODE: i32 = 2;
/// The problems with which an upgrade reports a change.
const CHANGES: [ProblemKind; 3] =
    [ProblemKind::PathMatchingChanged, ProblemKind::HostNameRefused, ProblemKind::LimitRangeRefusesPods];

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
                let output = cluster.try_run(1, &command);
                let document = serde_json::from_str(&output.stdout).ok()?;
                (output.code != USAGE_ERROR_CODE).then_some((command, document))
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

fn list_reported_changes(cluster: &TestCluster) -> Vec<ListedProblem> {
    let list: ProblemList = cluster.wait_until("the list of problems is complete", |cluster| {
        let mut info: Value =
            serde_json::from_str(&cluster.try_run(1, "kube-config info --json").stdout).ok()?;
        serde_json::from_value(info["clusterProblems"].take())
            .ok()
            .filter(|list: &ProblemList| list.is_complete)
    });
    list.problems
        .into_iter()
        .filter(|problem| CHANGES.iter().any(|kind| kind.reason() == problem.key.reason))
        .collect()
}

/// Does not wait until the nodes have caught up, which f4480a1e cannot tell. The callers wait for the answers.
fn wait_for_applications(cluster: &TestCluster) {
    for name in ["front", "back"] {
        cluster.wait_for_deployment(name, 2);
        cluster.wait_for_endpoint_slices(name, 2);
    }
}

#[test]
#[ignore = "needs BRAMBLE_OLD_BIN, an older agent: hack/test --full"]
fn upgrade_changes_no_answer_without_naming_the_way_back() {
    let cluster = &TestCluster::start("answers", &format!("--nodes 3 --bin {}", old_agent_path().display()));
    cluster.wait_for_three_voters(1);
    // Versions before a33e4d3e lack this Service, and accept containers that have no limit for the ratio.
    let has_known_changes = cluster.try_run(1, "kubectl -n kube-system get service kube-dns").code != 0;
    let mut bounds = json!({"type": "Container", "maxLimitRequestRatio": {"cpu": "2"}});
    if !has_known_changes {
        bounds["default"] = json!({"cpu": "300m"});
    }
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
    let has_all_commands = recorded.len() == COMMANDS.len() + 1;
    assert!(has_known_changes || has_all_commands, "a command or the status page has printed no JSON");

    (1..=3).for_each(|node| upgrade_agent(cluster, node));
    make_leader(cluster, 1);
    if has_known_changes {
        let problems = cluster.wait_until_ok("each change is a problem", |cluster| {
            let changes = old_answers.list_changes(&ClusterAnswers::read(cluster));
            let problems = list_reported_changes(cluster);
            println!("changed answers: {changes:?}");
            if problems.len() == CHANGES.len() { Ok(problems) } else { Err(format!("{problems:#?}")) }
        });
        for step in problems.iter().flat_map(|problem| &problem.remedy.steps) {
            if let Some(RemedyAction::Run(command)) = &step.action {
                cluster.run(1, &command.to_string());
            }
        }
    }
    cluster.run(1, "kubectl delete pods --all --timeout=180s");
    wait_for_applications(cluster);
    cluster.wait_until_ok("the answers are those of the old version, and no change is listed", |cluster| {
        let mut changes = old_answers.list_changes(&ClusterAnswers::read(cluster));
        changes.extend(list_reported_changes(cluster).into_iter().map(|problem| problem.id));
        if changes.is_empty() { Ok(()) } else { Err(format!("{changes:#?}")) }
    });
}
