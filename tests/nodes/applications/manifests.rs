//! The manifests directory of the first node.

use tests::TestCluster;

const DIRECTORY: &str = "/var/lib/bramble/manifests";

fn config_map(name: &str, value: &str) -> String {
    format!("---\\napiVersion: v1\\nkind: ConfigMap\\nmetadata: {{name: {name}}}\\ndata: {{a: {value}}}\\n")
}

fn write_manifest(cluster: &TestCluster, path: &str, text: &str) {
    cluster
        .run(1, &format!("mkdir -p $(dirname {DIRECTORY}/{path}) && printf -- '{text}' >{DIRECTORY}/{path}"));
}

fn wait_for_names(cluster: &TestCluster, expected_names: &str) {
    let list = "kubectl get configmaps -o name | grep -v kube-root-ca | sed s,configmap/,, | xargs";
    cluster.wait_until(&format!("the ConfigMaps are {expected_names:?}"), |cluster| {
        (cluster.try_run(1, list).stdout.trim() == expected_names).then_some(())
    });
}

#[test]
fn manifests_are_followed_while_other_nodes_lead() {
    let cluster = TestCluster::start("manifests", "--nodes 3");
    cluster.wait_for_three_voters(1);
    write_manifest(&cluster, "apps/two.yaml", &(config_map("one", "x") + &config_map("two", "x")));
    wait_for_names(&cluster, "one two");
    // Another node leads while the first one restarts. Nothing is applied again.
    let version = "kubectl get configmap one -o jsonpath={.metadata.resourceVersion}";
    let old_version = cluster.run(1, version);
    cluster.run(1, "kubectl patch configmap one --type merge -p '{\"data\":{\"a\":\"changed\"}}'");
    assert_ne!(cluster.run(1, version), old_version);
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
    assert_eq!(cluster.run(1, "kubectl get configmap one -o jsonpath={.data.a}"), "changed");

    // A removed document, an ignored change, and a removed file.
    write_manifest(&cluster, "apps/two.yaml", &config_map("one", "x"));
    wait_for_names(&cluster, "one three");
    assert_eq!(cluster.run(1, "kubectl get configmap one -o jsonpath={.data.a}"), "x");
    cluster.run(1, &format!("touch {DIRECTORY}/three.yaml.skip && rm {DIRECTORY}/apps/two.yaml"));
    write_manifest(&cluster, "three.yaml", &config_map("four", "x"));
    wait_for_names(&cluster, "three");
    cluster.run(1, &format!("rm {DIRECTORY}/three.yaml.skip"));
    wait_for_names(&cluster, "four");

    write_manifest(
        &cluster,
        "bad.yaml",
        &(config_map("five", "x") + "---\\napiVersion: v1\\nkind: Secret\\n"),
    );
    let text = "bad.yaml: document 2: metadata.name is missing";
    cluster.wait_for_output(1, "kubectl describe node node1", text, 30);
    wait_for_names(&cluster, "four");
}
