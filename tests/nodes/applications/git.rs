//! Runs the manual's page about Git: a cluster is set up from a repository, loses all cards, and is rebuilt with its data.

use std::collections::BTreeSet;
use std::fs;

use serde_json::{Value, json};
use tests::{CommandOutput, TestCluster, repository_root};

use super::tutorial::code_blocks_of;
use crate::lan_server::{LanServer, lan_address};

const PAGE: &str = include_str!("../../../docs/how-to/care/git.md");
const REFERENCE: &str = include_str!("../../../docs/reference/addons.md");
const DESCRIBE_BACKUPS: &str = "cd nas/home-1 && find . -printf '%p %s %T@\n' | LC_ALL=C sort";
const READ_ROWS: &str =
    "kubectl -n shop exec db-1 -- sh -c 'grep -qx $password /data/password && cat /data/rows'";

/// What the page's application lacks: a pushed image, a generated password, a StatefulSet, a hand-made volume, a claim that
/// no pod uses, and a pod without a controller.
fn shop_objects() -> Value {
    let metadata = |name: &str| json!({"name": name, "namespace": "shop"});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}});
    let script = "test -e /data/password || echo $password >/data/password; exec sleep 9999";
    let database = json!({"name": "db", "image": "bramble.local:5000/db:1", "command": ["sh", "-c", script],
        "envFrom": [{"secretRef": {"name": "generated"}}], "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let mut photo_claim = claim.clone();
    (photo_claim["storageClassName"], photo_claim["volumeName"]) = (json!(""), json!("photos"));
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}},
        {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata("db"), "spec": {"replicas": 2,
            "selector": {"matchLabels": {"app": "db"}}, "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
            "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"terminationGracePeriodSeconds": 0, "containers": [database]}}}},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata("exports"), "spec": claim},
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "photos", "annotations": {"bramble.io/backup": "on"}},
            "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "10Mi"}, "hostPath": {"path": "/var/photos", "type": "DirectoryOrCreate"}}},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata("photos"), "spec": photo_claim},
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata("album"), "spec": {"nodeSelector": {"kubernetes.io/hostname": "node1"},
            "terminationGracePeriodSeconds": 0, "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "photos"}}],
            "containers": [{"name": "album", "image": "busybox", "command": ["sleep", "9999"], "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}}]})
}

/// Runs a script on the reader's computer. The nodes have no SSH server, and OpenSSL has no terminal to ask in.
fn try_in_checkout(cluster: &TestCluster, checkout: &str, script: &str) -> CommandOutput {
    cluster.run_on_host(&format!(
        r#"set -e
        cd '{directory}/{checkout}'
        export GIT_CONFIG_GLOBAL=/dev/null GIT_AUTHOR_NAME=Owner GIT_COMMITTER_NAME=Owner EMAIL=owner@example.org
        ssh() {{ '{root}/hack/node' --name {name} "${{1//[^0-9]/}}" "${{@:2}}"; }}
        scp() {{ local target="${{*: -1}}"; tar -c "${{@:1:$#-1}}" | ssh "${{target%:*}}" tar -xC "${{target#*:}}"; }}
        openssl() {{ command openssl "$@" -pass pass:passphrase; }}
        {script}"#,
        directory = cluster.host_directory().display(),
        root = repository_root().display(),
        name = cluster.cluster_name(),
    ))
}

#[track_caller]
fn run_in_checkout(cluster: &TestCluster, checkout: &str, script: &str) -> String {
    let output = try_in_checkout(cluster, checkout, script);
    assert_eq!(output.code, 0, "{script}\n{output:?}");
    output.stdout
}

/// Also generates a password, as a chart does at each installation.
fn wait_for_shop(cluster: &TestCluster) {
    cluster.wait_for_success(
        1,
        "kubectl -n shop create secret generic generated --from-literal password=$(date +%N)",
    );
    cluster.wait_for_success(1, "kubectl -n shop exec album -- true && kubectl -n shop get pvc data-db-0");
}

fn create_cluster_on_new_cards(cluster: &TestCluster) {
    (1..=3).for_each(|node| cluster.run_node_actions(node, "--kill --wipe"));
    (1..=3).for_each(|node| cluster.run_node_actions(node, "--start"));
    (1..=3).for_each(|node| cluster.wait_for_agent_without_role(node));
    let output = cluster.run(1, "kube-config enable-master");
    let join = output.lines().find_map(|line| line.strip_prefix("On the other nodes: ")).expect(&output);
    (2..=3).for_each(|node| drop(cluster.run(node, join)));
    cluster.wait_for_three_voters(1);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn cluster_is_rebuilt_from_git_with_its_data_and_its_home_ca() {
    let ([settings, secrets, notes, new_target], [commit, apply, save_key, apply_clone, restore]) =
        (&code_blocks_of(PAGE, "yaml")[..], &code_blocks_of(PAGE, "sh")[..])
    else {
        panic!("the page has other code blocks than this test expects");
    };
    let cluster = &TestCluster::start("git", "--nodes 3");
    let (directory, nas) = (cluster.host_directory(), format!("{}:8000", lan_address(cluster)));
    let address = cluster.cluster_setting("SUBNET").replace(".0/24", ".50");
    let adapt = |text: &str| text.replace("192.168.1.50", &address).replace("nas.lan:8000", &nas);
    let _server =
        LanServer::start(cluster, &format!("restic-rest-server --no-auth --path nas --listen {nas}"), &nas);
    fs::create_dir(directory.join("home")).unwrap();
    let shop = shop_objects().to_string();
    for (name, text) in [("settings", *settings), ("secrets", secrets), ("notes", notes), ("shop", &shop)] {
        fs::write(directory.join(format!("home/{name}.yaml")), adapt(text)).unwrap();
    }
    run_in_checkout(cluster, "home", &format!("{commit}{apply}git clone . ../clone"));
    assert_eq!(try_in_checkout(cluster, "clone", "grep -r LONG-RANDOM .").code, 1);

    // The phone installs the home CA once.
    let curl = format!("curl -fsS --max-time 20 --noproxy '*' --connect-to ::{address}:");
    let ca = directory.join("phone.pem").display().to_string();
    cluster.wait_for_success("lan", &format!("{curl} -o {ca} http://bramble.local:8080/home-ca.pem"));
    let open_site = format!("{curl} --cacert {ca} https://notes.local/");
    let write_note = |text: &str| {
        cluster.run(1, &format!("kubectl exec deploy/notes -- sh -c 'echo {text} >/data/index.html'"));
    };
    cluster.wait_for_stdout("lan", &open_site, "No notes\n");
    write_note("Milk");
    let token = cluster.wait_for_success(1, "kubectl -n kube-system create token registry-push");
    cluster.wait_for_success(
        "lan",
        &format!(
            "skopeo copy --insecure-policy --dest-tls-verify=false --dest-creds token:{} \
         docker-archive:{}/out/images/library_busybox.docker.tar docker://{}:5000/db:1",
            token.trim(),
            repository_root().display(),
            cluster.node_address(2)
        ),
    );
    wait_for_shop(cluster);
    cluster.run(
        1,
        "kubectl -n shop delete pod db-0 && kubectl -n shop exec album -- sh -c 'echo cat >/data/photo'",
    );
    cluster.wait_for_success(1, "kubectl -n shop exec db-1 -- sh -c 'echo order >/data/rows'");
    let export = json!({"spec": {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "exports"}}],
        "containers": [{"name": "export", "image": "busybox", "command": ["touch", "/data/report"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}});
    cluster.run(
        1,
        &format!("kubectl -n shop run export --image busybox --restart Never --overrides '{export}'"),
    );
    cluster.wait_for_stdout(1, "kubectl -n shop get pod export -o jsonpath={.status.phase}", "Succeeded");
    cluster.wait_for_success(1, "kube-config auto-backup run");
    run_in_checkout(cluster, "home", save_key);
    assert!(cluster.expect_failure(1, "kube-config disable-addon registry --yes").contains("spec.addons"));

    create_cluster_on_new_cards(cluster);
    let backups = run_in_checkout(cluster, ".", DESCRIBE_BACKUPS);
    run_in_checkout(cluster, "clone", apply_clone);
    wait_for_shop(cluster);
    cluster.wait_for_stdout("lan", &format!("{curl} -k https://notes.local/"), "No notes\n");
    cluster.expect_failure("lan", &open_site);
    assert_eq!(cluster.kubectl_get("-n shop pvc exports")["status"]["phase"], "Pending");
    let new_password = cluster.kubectl_get("-n shop secret generated")["data"].clone();
    let key = fs::read_to_string(directory.join("recovery-key.txt")).unwrap();
    cluster.write_file("key.txt", &key);
    for refused in ["enable --key key.txt", "restore key.txt"] {
        let error = cluster.expect_failure(1, &format!("kube-config auto-backup {refused}"));
        assert!(error.contains("--claims --images --home-ca"), "{error}");
    }

    let output = run_in_checkout(cluster, "clone", restore);
    assert!(output.contains("shop: secret/generated") && !output.contains("skip"), "{output}");
    cluster.wait_for_stdout("lan", &open_site, "Milk\n");
    cluster.wait_for_stdout(1, READ_ROWS, "order\n");
    assert_eq!(cluster.kubectl_get("-n shop secret generated-replaced-1")["data"], new_password);
    cluster.run(1, "kubectl -n kube-system get secret bramble-home-ca-replaced");
    cluster.wait_for_stdout(1, "kubectl -n shop exec album -- cat /data/photo", "cat\n");
    let report = "ls /var/lib/bramble/volumes/*/report";
    assert!((1..=3).any(|node| cluster.try_run(node, report).code == 0));

    // A repeated command keeps what was written since.
    write_note("Bread");
    let output = run_in_checkout(cluster, "clone", restore);
    assert!(!output.contains("replace") && !output.contains("Stopping"), "{output}");
    assert_eq!(cluster.run("lan", &open_site), "Bread\n");
    cluster.run(1, "kubectl -n shop delete pvc exports");
    let output = try_in_checkout(cluster, "clone", restore);
    assert!(
        output.code == 1 && output.stderr.contains("not restored: shop: persistentvolumeclaim/exports"),
        "{output:?}"
    );
    cluster.run(1, "kube-config volume restore notes --key key.txt --yes");
    cluster.wait_for_stdout("lan", &open_site, "Milk\n");

    cluster.wait_for_success(1, "kube-config info | grep 'The settings for backups cannot be applied'");
    cluster.wait_for_success(1, "kubectl get clustersettings | grep 'choose an empty directory'");
    let old_target = secrets.split_inclusive('\n').find(|line| line.contains("RESTIC_REPOSITORY")).unwrap();
    fs::write(directory.join("clone/secrets.yaml"), adapt(&secrets.replace(old_target, new_target))).unwrap();
    run_in_checkout(cluster, "clone", &format!("{commit}{apply}"));
    cluster.wait_for_success(1, "kube-config auto-backup ls | grep default/notes");

    // A policy stops this restore between the volume and the objects.
    write_note("Tea");
    let (version, name) = ("admissionregistration.k8s.io/v1", json!({"name": "frozen"}));
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["services"]});
    let policy = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": version, "kind": "ValidatingAdmissionPolicy", "metadata": name,
            "spec": {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}]}},
        {"apiVersion": version, "kind": "ValidatingAdmissionPolicyBinding", "metadata": name,
            "spec": {"policyName": "frozen", "validationActions": ["Deny"]}}]});
    tests::pods::apply_manifest(cluster, &policy.to_string());
    let restore_namespace = "kube-config auto-backup restore --key key.txt --namespace default --yes";
    let error = cluster.expect_failure(1, &format!("kubectl delete service notes && {restore_namespace}"));
    assert!(error.contains("cannot restore service/notes"), "{error}");
    let output = cluster
        .run(1, &format!("kubectl delete validatingadmissionpolicybinding frozen && {restore_namespace}"));
    assert!(output.contains("To undo") && !output.contains("Downloading"), "{output}");
    cluster.wait_for_stdout("lan", &open_site, "Milk\n");
    assert_eq!(run_in_checkout(cluster, ".", DESCRIBE_BACKUPS), backups);

    // A restore of the whole cluster would repair this index.
    let damage = "for file in nas/home-1/index/*; do echo damaged >$file; done";
    let backups = run_in_checkout(cluster, ".", &format!("{damage}; {DESCRIBE_BACKUPS}"));
    let error = cluster
        .expect_failure(2, &format!("kube-config auto-backup restore - --home-ca <<'END'\n{key}\nEND"));
    assert!(error.contains("restic repair index"), "{error}");
    assert_eq!(run_in_checkout(cluster, ".", DESCRIBE_BACKUPS), backups);
}

/// Add-ons name their images in YAML files, and controllers in constants whose names end with `IMAGE`.
#[test]
fn manual_names_the_images_that_features_pull() {
    let pattern = r#"^ *(- )?image: *\K\S+|const \w*IMAGE: &str = "\K[^"]+"#;
    let mut grep = std::process::Command::new("grep");
    grep.args([
        "-rhoP",
        "--include=*.yaml",
        "--include=*.rs",
        "--exclude=tests.rs",
        "--exclude-dir=tests",
        pattern,
    ]);
    let output = grep.arg(repository_root().join("agent/cluster")).output().expect("grep starts");
    let in_code = String::from_utf8(output.stdout).unwrap();
    let section = REFERENCE.split("\n## ").find(|section| section.starts_with("Images\n")).unwrap();
    let in_manual = section.lines().filter_map(|row| row.strip_suffix("` |")?.rsplit('`').next());
    assert_eq!(BTreeSet::from_iter(in_manual), BTreeSet::from_iter(in_code.lines()));
}
