//! The manifests directory of the master, and its handover.

use k8s_openapi::api::core::v1::ConfigMap;
use kube_core::ResourceExt;
use tests::TestCluster;

use super::notifications::FAST_CLOCK;

const DIRECTORY: &str = "/var/lib/bramble/manifests";

fn config_map(name: &str, value: &str) -> String {
    format!("---\\napiVersion: v1\\nkind: ConfigMap\\nmetadata: {{name: {name}}}\\ndata: {{a: {value}}}\\n")
}

/// Replaces the file atomically, so that each step of a test sees only its own change.
fn write_manifest(cluster: &TestCluster, path: &str, text: &str) {
    write_manifest_on(cluster, 1, path, text);
}

fn write_manifest_on(cluster: &TestCluster, node: usize, path: &str, text: &str) {
    let (path, new_file) = (format!("{DIRECTORY}/{path}"), format!("{DIRECTORY}.new"));
    cluster.run(
        node,
        &format!("mkdir -p $(dirname {path}) && printf -- '{text}' >{new_file} && mv {new_file} {path}"),
    );
}

#[track_caller]
fn wait_for_names(cluster: &TestCluster, expected_names: &str) {
    wait_for_names_through(cluster, 1, expected_names);
}

#[track_caller]
fn wait_for_names_through(cluster: &TestCluster, node: usize, expected_names: &str) {
    cluster.api::<ConfigMap>().through_node(node).wait_for_list(
        &format!("the names are {expected_names:?}"),
        |maps| {
            maps.iter()
                .map(ConfigMap::name_any)
                .filter(|name| name != "kube-root-ca.crt")
                .eq(expected_names.split(' '))
        },
    );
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
fn manifests_are_followed_and_outlive_the_master() {
    let cluster =
        TestCluster::start_configured("manifests", "--nodes 3", "voter_replacement_seconds = 5", FAST_CLOCK);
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
    cluster.run(1, &format!("rm {DIRECTORY}/bad.yaml"));
    check_handovers(&cluster);
}

/// Returns the number of the master, once all of these nodes name the same node among them.
fn wait_for_master(cluster: &TestCluster, nodes: &[usize]) -> usize {
    cluster.wait_until("the nodes agree on a master", |cluster| {
        let names: Vec<_> = nodes.iter().map(|node| cluster.agent_info(*node).ok()?.master).collect();
        nodes.iter().copied().find(|node| names.iter().all(|name| *name == Some(format!("node{node}"))))
    })
}

fn list_problems_of_files(cluster: &TestCluster) -> Option<Vec<String>> {
    let list = cluster.call_agent(1, &agent_socket::ProblemQuery).ok()?;
    let ids = list.problems.iter().map(|problem| problem.id.clone());
    Some(ids.filter(|id| id.ends_with("InvalidManifest")).collect())
}

fn check_handovers(cluster: &TestCluster) {
    // The files of other programs cause no problem, but a file on a worker does.
    write_manifest(cluster, "renovate.json", r#"{"extends": []}"#);
    write_manifest(cluster, "kustomization.yaml", "resources: [one.yaml]");
    write_manifest(cluster, "one.yaml", &config_map("one", "x"));
    wait_for_names(cluster, "four one");
    cluster.run(1, "kubectl patch configmap one --type merge -p '{\"data\":{\"a\":\"changed\"}}'");
    cluster.run(1, &format!("touch {DIRECTORY}/three.yaml.skip"));
    write_manifest(cluster, "three.yaml", &config_map("skipped", "x"));
    for node in [2, 3] {
        write_manifest_on(cluster, node, "ignored.yaml", &config_map("ignored", "x"));
    }
    let expected = [2, 3].map(|node| format!("reported/File/manifests-on-node{node}/InvalidManifest"));
    cluster.wait_until_ok("only the files on the workers are problems", |cluster| {
        let ids = list_problems_of_files(cluster).unwrap_or_default();
        (ids == expected).then_some(()).ok_or_else(|| format!("{ids:?}"))
    });
    cluster.run(1, "kubectl -n kube-system delete configmap bramble-master");
    cluster
        .api::<ConfigMap>()
        .in_namespace("kube-system")
        .wait_for("bramble-master", "exists again", |_| true);
    wait_for_scan(cluster);

    // A master that was off takes the duties back.
    cluster.run_node_actions(1, "--kill");
    let successor = wait_for_master(cluster, &[2, 3]);
    let files = cluster.run(successor, &format!("cd {DIRECTORY} && echo * && ls ../manifests.unused-1"));
    assert_eq!(files, "kustomization.yaml one.yaml renovate.json three.yaml three.yaml.skip\nignored.yaml\n");
    cluster.run_node_actions(1, "--start");
    cluster.wait_until("node1 is the master again", |cluster| {
        (wait_for_master(cluster, &[1, 2, 3]) == 1).then_some(())
    });

    // A master whose files are older than those of its successor stays a worker.
    cluster.run_node_actions(1, "--kill");
    let successor = wait_for_master(cluster, &[2, 3]);
    cluster.run(successor, &format!("rm {DIRECTORY}/three.yaml*"));
    write_manifest_on(cluster, successor, "six.yaml", &config_map("six", "x"));
    wait_for_names_through(cluster, successor, "one six");
    cluster.run_node_actions(1, "--start");
    assert_eq!(wait_for_master(cluster, &[1, 2, 3]), successor);
    let masters = "kubectl get nodes -l node-role.kubernetes.io/control-plane -o name";
    cluster.wait_for_stdout(1, masters, &format!("node/node{successor}\n"));
    write_manifest_on(cluster, successor, "seven.yaml", &config_map("seven", "x"));
    wait_for_names(cluster, "one seven six");
    assert_eq!(value_of_first_map(cluster), "changed");
    assert!(cluster.run(1, "kube-config info").contains("role: worker\n"));
}
