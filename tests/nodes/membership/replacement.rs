//! All cards of a busy cluster are replaced, and the owner types only what the manual says.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Instant;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube_core::ResourceExt;
use serde_json::{Value, json};
use tests::repository_root;
use tests::web::CURL;

use crate::drills::harness::{DrillCluster, PROBLEMS_OF_THE_LAB};
use crate::lan_server::{LanServer, lan_address};

/// A card of the lab is replaced about three times as fast as a real card.
const CLOCK: &str = "BRAMBLE_NOTIFY_SPEED=3";
const MANIFESTS: &str = "/var/lib/bramble/manifests";
/// Names the registry by the first node, as the manual of release 25db34d3 does.
const IMAGE: &str = "node1.local:5000/shell:1";
/// Acknowledges a row after it has reached the disk.
const SERVER: &str = r#"mkdir -p /data/cgi-bin; touch /data/rows
printf '#!/bin/sh\necho $QUERY_STRING >>/data/rows && sync /data/rows && printf "\\nstored"' >/data/cgi-bin/add
chmod +x /data/cgi-bin/add; exec httpd -f -h /data"#;

struct Household {
    _backup_server: LanServer,
    cluster: DrillCluster,
    address: String,
}

fn application_manifest() -> Value {
    let container = json!({"name": "main", "image": IMAGE, "imagePullPolicy": "Always", "command": ["sh", "-c", SERVER],
        "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let pod = json!({"terminationGracePeriodSeconds": 1, "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]});
    let backend = json!({"service": {"name": "app", "port": {"number": 80}}});
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": "data", "annotations": {"bramble.io/copy-interval": "5s"}},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Mi"}}}},
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "app"}, "spec": {
            "selector": {"matchLabels": {"app": "app"}}, "template": {"metadata": {"labels": {"app": "app"}}, "spec": pod}}},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "app"},
            "spec": {"selector": {"app": "app"}, "ports": [{"port": 80}]}},
        {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "app"}, "spec": {"rules": [
            {"host": "app.example", "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}]}}]})
}

impl Household {
    fn start() -> Self {
        // The registry refuses images if a node's disk is nearly full, so the nodes do not share this machine's.
        let cluster = DrillCluster::start_with_environment("replacement", "--nodes 3 --disk 4G", CLOCK);
        let nas = format!("{}:8000", lan_address(&cluster));
        let server = LanServer::start(
            &cluster,
            &format!("restic-rest-server --no-auth --path nas --listen {nas}"),
            &nas,
        );
        let address = format!("{}50", lan_address(&cluster).trim_end_matches('1'));
        let this = Self { _backup_server: server, cluster, address };
        let cluster = &this.cluster;
        cluster.run(
            1,
            &format!("kube-config cluster-address {} && kube-config enable-addon registry", this.address),
        );
        std::fs::write(this.file("kubeconfig"), cluster.run(1, "kube-config kubeconfig --print")).unwrap();
        this.push_image();
        cluster.run(
            1,
            "kubectl label node node1 zigbee=yes && kubectl taint node node2 slow=yes:PreferNoSchedule",
        );
        cluster.run(1, "kubectl cordon node2 node3");
        cluster.write_file("app.json", &application_manifest().to_string());
        cluster.run(1, &format!("mv app.json {MANIFESTS}/"));
        this.wait_for_rows(&BTreeSet::new());
        cluster.run(1, "kubectl uncordon node2 node3");
        this.write_config_map(1, "round-0");
        cluster.run(1, "kubectl patch deployment app -p '{\"spec\": {\"revisionHistoryLimit\": 7}}'");
        cluster
            .run(1, &format!("kube-config auto-backup enable rest:http://{nas}/ --at $(date -d -1hour +%R)"));
        this.start_writer();
        this
    }

    fn file(&self, name: &str) -> PathBuf {
        self.cluster.host_directory().join(format!("household.{name}"))
    }

    fn push_image(&self) {
        let token = self.cluster.wait_for_success(1, "kubectl -n kube-system create token registry-push");
        let (certificates, archive) =
            (self.file("certificates"), repository_root().join("out/images/library_busybox.docker.tar"));
        std::fs::create_dir(&certificates).unwrap();
        std::fs::write(certificates.join("ca.crt"), self.cluster.run(1, "cat /var/lib/bramble/pki/ca.crt"))
            .unwrap();
        let push = format!(
            "skopeo copy --insecure-policy --dest-cert-dir {} --dest-creds token:{} docker-archive:{} docker://{}:5000/shell:1",
            certificates.display(),
            token.trim(),
            archive.display(),
            self.address
        );
        self.cluster.wait_for_success("lan", &push);
    }

    fn request(&self, path: &str) -> String {
        format!("{CURL} --fail --max-time 10 -H 'Host: app.example' http://{}/{path}", self.address)
    }

    /// The writer ends with the cluster's directory.
    fn start_writer(&self) {
        let (file, request) = (self.file("acknowledged"), self.request("cgi-bin/add?$row"));
        let script = format!(
            "row=0; while [ -e {0} ]; do row=$((row+1)); [ \"$({request})\" = stored ] && echo $row >>{0}; sleep 0.2; done",
            file.display()
        );
        std::fs::write(&file, "").unwrap();
        std::fs::write(self.file("writer"), script).unwrap();
        self.cluster.run("lan", &format!("setsid sh {} >/dev/null 2>&1 &", self.file("writer").display()));
    }

    /// Waits until further rows are acknowledged, and returns all of them.
    fn wait_for_writes(&self) -> BTreeSet<String> {
        let read = || -> BTreeSet<String> {
            let text = std::fs::read_to_string(self.file("acknowledged")).unwrap();
            text.lines().map(str::to_owned).collect()
        };
        let count = read().len() + 3;
        self.cluster
            .wait_until("the site acknowledges rows", |_| Some(read()).filter(|rows| rows.len() >= count))
    }

    #[track_caller]
    fn wait_for_rows(&self, expected: &BTreeSet<String>) {
        let text = self.cluster.wait_for_success("lan", &self.request("rows"));
        let rows = text.lines().map(str::to_owned).collect();
        let lost: Vec<_> = expected.difference(&rows).collect();
        assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    }

    /// Returns the rows that a copy has, and the node of the volume.
    fn wait_for_copy(&self, api_node: usize) -> (BTreeSet<String>, String) {
        let (rows, mut node) = (self.wait_for_writes(), String::new());
        // The second copy that ends after a moment has begun after that moment.
        for _ in 0..2 {
            let started_at = Instant::now();
            node = self.cluster.wait_until_ok("the volume has a new copy", |cluster| {
                let (waited_seconds, list) =
                    (started_at.elapsed().as_secs(), cluster.list_volumes(api_node)?);
                let age = list.volumes[0].copy.as_ref().and_then(|copy| copy.age_seconds);
                let is_new = age.is_some_and(|age| age < waited_seconds);
                is_new.then(|| list.volumes[0].node.clone()).ok_or_else(|| format!("{list:#?}"))
            });
        }
        (rows, node)
    }

    fn write_config_map(&self, node: usize, name: &str) {
        let create = format!("kubectl create configmap {name} --dry-run=client -o yaml >{name}.yaml");
        self.cluster.run(node, &format!("{create} && mv {name}.yaml {MANIFESTS}/"));
        self.cluster.api::<ConfigMap>().through_node(node).wait_for(name, "exists", |_| true);
    }

    fn join_new_card(&self, node: usize, other: usize) {
        let cluster = &self.cluster;
        cluster.node_actions(node, "--kill --wipe --start");
        cluster.wait_for_agent_without_role(node);
        let token = cluster.run(other, "kube-config token");
        let address = cluster.node_address(other);
        cluster.run(
            node,
            &format!("kube-config enable-worker {address} --token {} && kubectl get nodes", token.trim()),
        );
        cluster.wait_for_ready_nodes(node, 3);
        cluster.wait_for_replica(node, other);
        cluster.wait_for_three_voters(node);
    }

    /// `round` counts the replacements of all cards.
    fn assert_everything_works(&self, round: usize) {
        let cluster = &self.cluster;
        let nodes = cluster.api::<Node>();
        nodes.wait_for_list("only node1 has the labels of the master and of the owner", |nodes| {
            let has_label = |node: &Node, name| node.labels().contains_key(name);
            let labels = nodes.iter().map(|node| {
                (has_label(node, "zigbee"), has_label(node, "node-role.kubernetes.io/control-plane"))
            });
            labels.eq([(true, true), (false, false), (false, false)])
        });
        let taints =
            "kubectl get nodes -o 'jsonpath={.items[*].spec.taints[*].key}{.items[*].spec.unschedulable}'";
        cluster.wait_for_stdout(3, taints, "slow");
        assert!(cluster.run(3, "kube-config info").contains("master: node1\n"));

        // The directory has its files and its record, and no file was applied again.
        let deployment = cluster.kubectl_get("deployment app");
        assert_eq!(
            (&deployment["spec"]["revisionHistoryLimit"], &deployment["metadata"]["generation"]),
            (&json!(7), &json!(2))
        );
        let old_name = format!("round-{}", round - 1);
        cluster.run(1, &format!("kubectl get configmap {old_name} && rm {MANIFESTS}/{old_name}.yaml"));
        cluster.api::<ConfigMap>().wait_for_deletion(&old_name);
        self.write_config_map(1, &format!("round-{round}"));

        for node in 1..=3 {
            let overrides = json!({"spec": {"nodeName": format!("node{node}")}});
            let name = format!("pull-{round}-{node}");
            let options = format!("--image-pull-policy Always --restart Never --overrides '{overrides}'");
            cluster.run(node, &format!("kubectl run {name} --image {IMAGE} {options} -- true"));
            cluster.wait_for_pod_phase(&name, "Succeeded");
        }
        let (kubectl, kubeconfig) = (cluster.host_kubectl_path(), self.file("kubeconfig"));
        let cache = self.file("cache");
        cluster.run(
            "lan",
            &format!(
                "{} --kubeconfig {} --cache-dir {} get nodes",
                kubectl.display(),
                kubeconfig.display(),
                cache.display()
            ),
        );
        let count_backups =
            || cluster.run(2, "kube-config --json auto-backup ls").matches("default/data").count();
        let count = count_backups();
        cluster.run(2, "kube-config auto-backup run");
        assert!(count > 0 && count_backups() > count);
    }

    /// Causes a problem, and returns the other problems that were sent before its message.
    fn wait_for_notification(&self, pod: &str) -> Vec<Value> {
        let (cluster, id) = (&self.cluster, format!("Pod/default/{pod}/PodsFail"));
        cluster.run(1, &format!("kubectl run {pod} --image absent --image-pull-policy Never"));
        cluster.wait_until("the problem is sent", |_| cluster.receiver.is_open(&id).then_some(()));
        cluster.run(1, &format!("kubectl delete pod {pod}"));
        let is_of_lab = |id: &str| PROBLEMS_OF_THE_LAB.iter().any(|kind| id.ends_with(kind.reason()));
        let messages = cluster.receiver.messages();
        let problems = messages.iter().flat_map(|message| message["problems"].as_array().expect("a list"));
        problems
            .filter(|problem| problem["id"].as_str().is_none_or(|other| other != id && !is_of_lab(other)))
            .cloned()
            .collect()
    }
}

#[test]
#[ignore = "slow: hack/test --release"]
fn all_cards_are_replaced_as_planned_and_after_their_death() {
    let household = Household::start();
    let cluster = &household.cluster;
    let nodes_with_neighbour = [(1, 2), (2, 3), (3, 1)];
    for (node, other) in nodes_with_neighbour {
        household.wait_for_writes();
        cluster.run(node, "kube-config disable-node --yes");
        cluster.wait_for_agent(other, "knows another master", |info| {
            info.master.as_ref().is_some_and(|name| *name != format!("node{node}"))
        });
        household.join_new_card(node, other);
    }
    household.wait_for_rows(&household.wait_for_writes());
    household.assert_everything_works(1);
    assert_eq!(household.wait_for_notification("planned"), [Value::Null; 0]);

    for (node, other) in nodes_with_neighbour {
        let (copied_rows, volume_node) = household.wait_for_copy(other);
        cluster.node_actions(node, "--kill");
        cluster.wait_for_not_ready_node(other, node);
        if volume_node == format!("node{node}") {
            cluster.run(other, "kube-config volume recover --yes default/data");
        }
        household.wait_for_rows(&copied_rows);
        // The rows after the last copy are lost with the card.
        std::fs::write(
            household.file("acknowledged"),
            copied_rows.iter().map(|row| format!("{row}\n")).collect::<String>(),
        )
        .unwrap();
        household.join_new_card(node, other);
    }
    household.assert_everything_works(2);
    household.wait_for_notification("unplanned");
}
