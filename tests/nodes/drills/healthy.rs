//! Twenty situations that an owner intends or tolerates. Only the backup that cannot be written endangers anything.

use problem_kinds::{ProblemKind, ProblemSeverity};
use serde_json::{Value, json};

use super::backups::enable_backups;
use super::harness::{DrillCluster, DrillRun};
use super::nodes::drain;

const SERVE: &str = "mkdir -p /www; echo ok >/www/index.html; exec httpd -f -h /www";
/// No machine of the lab has this address, which is from the range for documentation.
const ABSENT_MACHINE: &str = "198.51.100.9";
/// The hosts of the sites, each with a path that visitors request and with its status.
const VISITS: [(&str, &str, &str); 6] = [
    ("blog", "/", "200"),
    ("blog", "/wp-login.php", "404"),
    ("api", "/", "404"),
    ("private", "/", "403"),
    ("stopped", "/", "503"),
    ("pc", "/", "000|502|504"),
];

/// `fields` are added to the container.
fn deploy(drill: &DrillRun<'_>, name: &str, script: &str, mut fields: Value) {
    let container = json!({"name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-c", script]});
    fields.as_object_mut().expect("an object").extend(container.as_object().cloned().expect("an object"));
    let labels = json!({"app": name});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels},
            "spec": {"terminationGracePeriodSeconds": 1, "containers": [fields]}}}});
    drill.apply(&deployment.to_string());
}

fn deploy_site(drill: &DrillRun<'_>, name: &str, script: &str) {
    deploy(drill, name, script, json!({}));
    drill.run(&format!(
        "kubectl rollout status deployment {name} --timeout=180s; kubectl expose deployment {name} --port 80
         kubectl create ingress {name} --rule '{name}.test/*={name}:80'"
    ));
}

fn deploy_loop(drill: &DrillRun<'_>, name: &str, command: &str) {
    deploy(drill, name, &format!("while sleep 1; do {command}; done"), json!({}));
}

fn start_sites(drill: &DrillRun<'_>) {
    // A site gets requests for pages that it does not have. A scanner speaks plain text to the port of TLS.
    deploy_site(drill, "blog", SERVE);
    // A site has no start page.
    deploy_site(drill, "api", "mkdir /www; exec httpd -f -h /www");
    // A site refuses strangers.
    deploy_site(drill, "private", &format!("echo 'D:*' >/etc/httpd.conf; {SERVE} -c /etc/httpd.conf"));
    // A site is scaled to zero.
    deploy_site(drill, "stopped", SERVE);
    drill.run("kubectl scale deployment stopped --replicas 0");
    // A site is on a PC that sleeps.
    drill.run(&format!(
        "kubectl create service externalname pc --external-name {ABSENT_MACHINE} --tcp 80
         kubectl create ingress pc --rule 'pc.test/*=pc:80'"
    ));
    // A Service has a port that nothing uses.
    drill.run(
        r#"kubectl patch service blog --type merge -p '{"spec": {"ports": [
             {"name": "http", "port": 80}, {"name": "metrics", "port": 9090}]}}'"#,
    );
}

fn start_applications(drill: &DrillRun<'_>) {
    // A first start takes eight minutes on the cluster's clock.
    let probe = json!({"tcpSocket": {"port": 80}, "periodSeconds": 2, "failureThreshold": 600});
    deploy(drill, "slow", &format!("sleep 24; {SERVE}"), json!({"startupProbe": probe}));
    // An application uses all its CPU, and its cache is full.
    let limits = json!({"resources": {"limits": {"cpu": "20m", "memory": "16Mi"}}});
    deploy(drill, "busy", "head -c 11m /dev/zero >/dev/shm/cache; while :; do :; done", limits);
    // Most peers of a torrent are gone.
    deploy_loop(drill, "torrent", &format!("nc -w 1 {ABSENT_MACHINE} $((6881 + RANDOM % 9))"));
    // The TV and the printer are off.
    deploy_loop(drill, "home", &format!("nc -w 1 {ABSENT_MACHINE} 8009; nc -w 1 {ABSENT_MACHINE} 631"));
    // An ad blocker answers 0.0.0.0 for a server of telemetry.
    deploy_loop(drill, "telemetry", "nc -w 1 0.0.0.0 443");
    // A database logs the violations of its constraints.
    deploy_loop(drill, "database", "echo 'ERROR: duplicate key value violates unique constraint' >&2");
    // A policy keeps an application from calling out.
    deploy_loop(drill, "confined", "wget -q -T 1 -O- http://blog");
    drill.apply(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: confined},
          spec: {podSelector: {matchLabels: {app: confined}}, policyTypes: [Egress]}}",
    );
    // A worker exits when its queue is empty.
    deploy(drill, "worker", "sleep 16", json!({}));
    // A CronJob is suspended.
    drill.run(
        r#"kubectl create cronjob paused --image busybox --schedule '0 0 1 1 *' -- true
           kubectl patch cronjob paused -p '{"spec": {"suspend": true}}'"#,
    );
}

/// The owner notices the failure at once, and runs the corrected Job under another name.
fn redo_failed_job(drill: &DrillRun<'_>) {
    let job = |name: &str, script: &str| {
        let container = json!({"name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent",
            "command": ["sh", "-c", script]});
        drill.apply(
            &json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": {
            "backoffLimit": 0, "template": {"spec": {"restartPolicy": "Never", "containers": [container]}}}})
            .to_string(),
        );
    };
    job("import", "sleep 1; exit 1");
    drill.run("kubectl wait job import --for condition=Failed --timeout=120s");
    job("import-2", "true");
}

fn visit_sites(cluster: &DrillCluster) -> Result<(), String> {
    let address = cluster.node_address(1);
    cluster.try_run("lan", &format!("curl -s --noproxy '*' --max-time 1 http://{address}:443/"));
    VISITS.into_iter().try_for_each(|(host, path, expected)| {
        let request = format!(
            "curl -s --noproxy '*' --max-time 4 -o /dev/null -w %{{http_code}} -H 'Host: {host}.test' http://{address}{path}"
        );
        let status = cluster.try_run("lan", &request).stdout;
        expected.split('|').any(|expected| status == expected).then_some(()).ok_or(format!("{host}{path}: {status}"))
    })
}

#[test]
#[ignore = "slow: hack/test --release"]
fn healthy_situations_send_nothing() {
    let cluster = DrillCluster::start("drill-healthy", "--nodes 3 --disk 2G");
    let drill = DrillRun::new(&cluster, "healthy", &[]);
    // A node is off for the night. The lab has no internet.
    drain(&drill, 3);
    cluster.node_actions(3, "--stop");
    let backup_server = enable_backups(&drill);
    drill.run("kube-config auto-backup run");
    redo_failed_job(&drill);
    start_sites(&drill);
    start_applications(&drill);

    // The waits end when the rules have judged what they list as advice.
    let mut awaited_ids = vec![
        "Node/node3/Lost",
        "Node/node2/DiskFillsUp",
        "healthy/worker/PodsFail",
        "Job/healthy/import/PodsFail",
    ];
    // An import fills half of the disk. It runs beside the slow visits, because a period without growth ends the trend.
    let import = "for n in $(seq 100); do fallocate -l 10M /var/import-$n; sleep 0.6; done";
    cluster.run(2, &format!("setsid sh -c '{import}' >/dev/null 2>&1 &"));
    cluster.wait_until_ok("the advice is listed, and the sites answer", |_| {
        let problems = cluster.read_problems()?.problems;
        let advice =
            Vec::from_iter(problems.iter().filter(|problem| problem.severity == ProblemSeverity::Advice));
        awaited_ids.retain(|id| !advice.iter().any(|problem| problem.id.ends_with(id)));
        visit_sites(&cluster)?;
        awaited_ids.is_empty().then_some(()).ok_or_else(|| format!("{awaited_ids:?} in {problems:#?}"))
    });
    cluster.wait_for_success(2, "test -e /var/import-100");
    drill.run("kubectl rollout status deployment slow --timeout=180s");

    // The disk for backups is only connected on Sundays. A message about the others would arrive before this one.
    drop(backup_server);
    drill.run("! kube-config auto-backup run");
    let has_kind = |id: &str, kind: ProblemKind| id.ends_with(kind.reason());
    let sent_ids = cluster.wait_until("a message about the backup", |_| {
        let messages = cluster.receiver.messages();
        let problems = messages.iter().filter_map(|message| message["problems"].as_array()).flatten();
        let ids = Vec::from_iter(problems.filter_map(|problem| Some(problem["id"].as_str()?.to_owned())));
        ids.iter().any(|id| has_kind(id, ProblemKind::BackupFailed)).then_some(ids)
    });
    // The nodes share the temperature of this machine.
    let is_danger =
        |id: &String| has_kind(id, ProblemKind::BackupFailed) || has_kind(id, ProblemKind::TooHot);
    // The failure of the Job is rightly sent if the second Job takes long.
    let is_redone = |id: &String| id.starts_with("Job/healthy/import/") && !cluster.receiver.is_open(id);
    assert!(sent_ids.iter().all(|id| is_danger(id) || is_redone(id)), "{:#?}", cluster.receiver.messages());
}
