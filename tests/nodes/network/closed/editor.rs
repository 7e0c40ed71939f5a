//! What a user with the role `edit` in one namespace can do.

use tests::TestCluster;

const KID: &str = "kubectl --as kid -n kid";
const LABEL: &str = "pod-security.kubernetes.io/enforce=privileged";
const HOST_PATH: &str = r#"{"volumes": [{"name": "v", "hostPath": {"path": "/var/lib/bramble"}}]}"#;
const CAMERA: &str =
    r#"{"containers": [{"name": "busybox", "resources": {"limits": {"bramble.io/camera": "1"}}}]}"#;
const NFS: &str = r#"{"volumes": [{"name": "v", "nfs": {"server": "nas.lan", "path": "/"}}]}"#;

pub fn check_editor(cluster: &TestCluster) {
    cluster.run(
        1,
        "kubectl create namespace kid
         kubectl -n kid create rolebinding kid --clusterrole edit --user kid
         kubectl -n kid create rolebinding lead --clusterrole cluster-admin --user lead",
    );
    cluster.wait_for_success(1, &format!("{KID} get serviceaccount default"));
    let run_pod = |spec: &str| {
        format!(r#"{KID} run tool --image busybox --dry-run=server --overrides '{{"spec": {spec}}}'"#)
    };
    let patch_template = |name: &str, spec: &str| {
        format!(r#"{KID} patch deployment {name} -p '{{"spec": {{"template": {{"spec": {spec}}}}}}}'"#)
    };
    let site = |rule: &str| format!("{KID} create ingress site --dry-run=server --rule '{rule}'");
    let alias = |target: &str| {
        format!("{KID} create service externalname alias --dry-run=server --external-name {target}")
    };
    let class = r#"{"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "other"},
        "spec": {"controller": "example.org/other"}}"#;
    cluster.write_file("class.json", class);
    let balancer = |name: &str| {
        let options = "--name balancer --port 80 --type LoadBalancer --dry-run=server";
        format!("{KID} expose deployment game {options} --labels app.kubernetes.io/name={name}")
    };
    let as_owner = |command: String| command.replace("--as kid", "");
    let as_lead = |arguments: &str| format!("kubectl --as lead -n kid {arguments}");
    let endpoints = r#"{"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "e"},
        "subsets": [{"addresses": [{"ip": "10.1.1.2"}], "ports": [{"port": 80}]}]}"#;
    let pull_policy =
        format!("{KID} get deployment game -o 'jsonpath={{..imagePullPolicy}}' | grep -x Always");
    // Each refusal has to contain the text, which is a part of the way to allow the request.
    for (command, refusal) in [
        (format!("{KID} create deployment game --image busybox:1 --replicas 0"), None),
        (pull_policy.clone(), None),
        (
            patch_template("game", r#"{"containers": [{"name": "busybox", "imagePullPolicy": "Never"}]}"#),
            None,
        ),
        (pull_policy, None),
        (run_pod("{}"), None),
        (run_pod(HOST_PATH), Some(LABEL)),
        (run_pod(NFS), Some(LABEL)),
        (run_pod(r#"{"hostNetwork": true}"#), Some(LABEL)),
        (patch_template("game", HOST_PATH), Some(LABEL)),
        (patch_template("game", CAMERA), Some(LABEL)),
        // The editor can still change the workload to which the owner has given a path.
        (as_owner(patch_template("game", &HOST_PATH.replace("/var/lib/bramble", "/srv"))), None),
        (format!("{KID} set env deployment/game LEVEL=2"), None),
        (patch_template("game", HOST_PATH), Some(LABEL)),
        (format!("{KID} expose deployment game --port 80"), None),
        (
            format!("{KID} expose deployment game --name nas --port 80 --external-ip 192.168.1.5"),
            Some("LoadBalancer"),
        ),
        ("kubectl create -f class.json".to_owned(), None),
        (balancer("game"), None),
        (balancer("other"), Some("app.kubernetes.io/name")),
        (alias("db.example.org"), None),
        (alias("game.kid.svc.cluster.local"), None),
        (alias("web.default.svc.cluster.local"), Some("administrator")),
        (alias("web.default.svc.kid.svc"), Some("administrator")),
        (alias("web.default"), Some("administrator")),
        (alias("10.0.0.1"), Some("administrator")),
        (alias("node1.local"), Some("administrator")),
        (site("game.lan/*=game:80"), None),
        (site("game.lan/*=game:80,tls"), None),
        (site("vault.lan/login*=game:80"), Some("bramble.io/hosts")),
        (site("*.lan/*=game:80"), Some("bramble.io/hosts")),
        (site("/login=game:80"), Some("bramble.io/hosts")),
        (site("router.lan/*=game:80,tls=router"), Some("bramble.io/hosts")),
        (format!("{KID} create ingress early --rule 'early.lan/login*=game:80'"), None),
        (
            "kubectl create ingress late --dry-run=server --rule 'early.lan/*=web:80'".to_owned(),
            Some("bramble.io/hosts"),
        ),
        (format!("{KID} delete ingress early"), None),
        (as_lead(&format!("label namespace kid {LABEL}")), Some("administrator")),
        (as_lead("annotate namespace kid 'bramble.io/hosts=*'"), Some("administrator")),
        (format!("echo '{endpoints}' | {}", as_lead("create -f -")), Some("administrator")),
        (format!("kubectl label --overwrite namespace kid {LABEL}"), None),
        ("kubectl annotate namespace kid 'bramble.io/hosts=vault.lan, *.kid.lan'".to_owned(), None),
        (run_pod(HOST_PATH), None),
        (site("vault.lan/login*=game:80"), None),
        (site("game.kid.lan/*=game:80,tls=game"), None),
        (site("router.lan/*=game:80,tls=router"), Some("bramble.io/hosts")),
    ] {
        let output = cluster.try_run(1, &command);
        let is_expected =
            refusal.map_or(output.code == 0, |text| output.code != 0 && output.stderr.contains(text));
        assert!(is_expected, "{command}: {output:#?}");
    }
}
