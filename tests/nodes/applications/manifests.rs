//! The manifests directory of the first node.

use k8s_openapi::api::core::v1::ConfigMap;
use kube_core::ResourceExt;
use tests::TestCluster;

const DIRECTORY: &str = "/var/lib/bramble/manifests";

fn config_map(name: &str, value: &str) -> String {
    format!("---\\napiVersion: v1\\nkind: ConfigMap\\nmetadata: {{name: {name}}}\\ndata: {{a: {value}}}\\n")
}

/// Replaces the file atomically, so that each step of a test sees only its own change.
fn write_manifest(cluster: &TestCluster, path: &str, text: &str) {
    let (path, new_file) = (format!("{DIRECTORY}/{path}"), format!("{DIRECTORY}.new"));
    cluster.run(
        1,
        &format!("mkdir -p $(dirname {path}) && printf -- '{text}' >{new_file} && mv {new_file} {path}"),
    );
}

#[track_caller]
fn wait_for_names(cluster: &TestCluster, expected_names: &str) {
    cluster.api::<ConfigMap>().wait_for_list(&format!("the names are {expected_names:?}"), |maps| {
        maps.iter()
            .map(ConfigMap::name_any)
            .filter(|name| name != "kube-root-ca.crt")
            .eq(expected_names.split(' '))
    });
}

/// Waits until the agent has handled all earlier changes of the directory.
fn wait_for_scan(cluster: &TestCluster) {
    write_manifest(cluster, "zz-barrier.yaml", &config_map("barrier", "x"));
    cluster.api::<ConfigMap>().wait_for("barrier", "exists", |_| true);
    cluster.run(1, &format!("rm {DIRECTORY}/zz-barrier.yaml"));
    cluster.api::<ConfigMap>().wait_for_deletion("barrier");
}

fn value_of_first_map(cluster: &TestCluster) -> String {
    cluster.api::<ConfigMap>().get("one").data.unwrap_or_default().remove("a").unwrap_or_default()
}

#[test]
fn manifests_are_followed_while_other_nodes_lead() {
    let cluster = TestCluster::start("manifests", "--nodes 3");
    cluster.wait_for_three_voters(1);
    write_manifest(&cluster, "apps/two.yaml", &(config_map("one", "x") + &config_map("two", "x")));
    wait_for_names(&cluster, "one two");
    // Another node leads while the first one restarts. Nothing is applied again.
    cluster.run(1, "kubectl patch configmap one --type merge -p '{\"data\":{\"a\":\"changed\"}}'");
    cluster.run_node_actions(1, "--kill-agent");
    cluster.wait_until("another node leads", |cluster| {
        let is_elected_again = cluster.leader_name(1)? == "node1";
        // Node 1 can win the election if its agent is back before the others have finished it.
        if is_elected_again {
            cluster.run_node_actions(1, "--kill-agent");
        }
        (!is_elected_again).then_some(())
    });
    write_manifest(&cluster, "three.yaml", &config_map("three", "x"));
    wait_for_names(&cluster, "one three two");
    assert_eq!(value_of_first_map(&cluster), "changed");

    // A removed document, an ignored change, and a removed file.
    write_manifest(&cluster, "apps/two.yaml", &config_map("one", "x"));
    wait_for_scan(&cluster);
    wait_for_names(&cluster, "one three");
    assert_eq!(value_of_first_map(&cluster), "x");
    cluster.run(1, &format!("touch {DIRECTORY}/three.yaml.skip && rm {DIRECTORY}/apps/two.yaml"));
    write_manifest(&cluster, "three.yaml", &config_map("four", "x"));
    wait_for_scan(&cluster);
    wait_for_names(&cluster, "three");
    cluster.run(1, &format!("rm {DIRECTORY}/three.yaml.skip"));
    wait_for_names(&cluster, "four");

    write_manifest(
        &cluster,
        "bad.yaml",
        &(config_map("five", "x") + "---\\napiVersion: v1\\nkind: Secret\\n"),
    );
    let text = "bad.yaml: document 2: metadata.name is missing";
    cluster.wait_for_event_message("node1", "InvalidManifest", |message| message.contains(text));
    wait_for_scan(&cluster);
    wait_for_names(&cluster, "four");
}
