//! The settings of a cluster during a rolling upgrade, after a rollback, and after the restore of an old backup.

use serde_json::{Value, json};
use tests::TestCluster;
use tests::web::CURL;

use super::{install_agent, make_leader, old_agent_path, upgrade_agent};
use crate::applications::notifications::{FAST_CLOCK, NtfyServer};
use crate::state::certificate_settings::{ENABLE_COMMAND, read_certificates};
use crate::state::settings::{
    free_address, patch_command, read_page_status, start_backup_server, wait_for_value, wait_until_applied,
};

/// Sets every section with the commands of the old agent, or else with kubectl. Returns the recovery key.
fn set_everything(cluster: &TestCluster, notification_url: &str, repository: &str, window: &str) -> String {
    let [address, pool] = [50, 60].map(|host| free_address(cluster, host));
    cluster.run(1, &format!("kube-config cluster-address {address} && kube-config address-pool {pool}"));
    cluster.run(1, &format!("kube-config notify {notification_url}"));
    cluster.run(1, &format!("{ENABLE_COMMAND} && kube-config certificates home-ca"));
    let key = cluster.run(1, &format!("kube-config auto-backup enable {repository} --keep-daily 30"));
    cluster.run(1, "kubectl create deployment web --image luxas/nginx-test && kubectl create service loadbalancer web --tcp 82:80");
    cluster.run(1, "kubectl create ingress web --rule 'web.test/*=web:82'");
    let spec = json!({
        "timeZone": "Asia/Tokyo", "updates": {"window": window}, "mutedProblems": ["Pod/default/a/PodsFail"],
        "volumes": {"keepDeleted": false}, "registries": {"nas.test": {"mirrors": ["mirror.test"]}},
        "nodeMonitorGraceSeconds": 20, "podEvictionSeconds": 60, "voterReplacementSeconds": 600, "loadBalancer": true,
        "ingress": {"httpPort": 81, "trustedProxies": ["192.0.2.1/32"]}, "audit": {"log": "/var/log/audit.log"},
    });
    cluster.run(1, &patch_command(&spec));
    wait_for_value(cluster, "/status/inEffect/timeZone", "Asia/Tokyo");
    cluster.run(3, "kube-config backup /root/open.backup");
    cluster.run(1, &patch_command(&json!({"statusPage": {"anonymous": false}})));
    for node in 1..=3 {
        cluster.wait_for_success(node, "grep -q anonymous /var/lib/bramble/cluster-settings.json");
        cluster.run_node_actions(node, "--restart-agent");
        cluster.wait_for_healthy_agent(node);
    }
    key
}

fn read_spec(cluster: &TestCluster) -> Value {
    wait_until_applied(cluster)["spec"].take()
}

#[test]
#[ignore = "slow: hack/test --release"]
fn settings_keep_working_through_an_upgrade_and_a_rollback() {
    let arguments = format!("--nodes 3 --no-workload --bin {}", old_agent_path().display());
    let cluster = &TestCluster::start_with_environment("old-settings", &arguments, FAST_CLOCK);
    let (ntfy, (_nas, repository)) = (NtfyServer::start(cluster), start_backup_server(cluster));
    let [address, next_address, pool] = [50, 51, 60].map(|host| free_address(cluster, host));
    cluster.wait_for_three_voters(1);
    cluster.copy_kubeconfig_to(3);
    let window = format!("{} 03:00", cluster.run(1, "LC_ALL=C date -d +3days +%A").trim());
    let key = set_everything(cluster, &ntfy.topic_url(), &repository, &window);
    let (old_spec, old_certificates) = (read_spec(cluster), read_certificates(cluster));

    let check_everything = |stage: &str, address: &str| {
        println!("{stage}");
        for host in (1..=3).map(|node| cluster.node_address(node)).chain([address.to_owned()]) {
            cluster.wait_for_success("lan", &format!("{CURL} -f -H 'Host: web.test' http://{host}:81/"));
            assert_eq!(read_page_status(cluster, &host), "401", "{stage}: {host}");
        }
        cluster.wait_for_success("lan", &format!("{CURL} -f http://{pool}:82/"));
        cluster.run(1, &format!("kubectl run {stage} --image absent --image-pull-policy Never"));
        cluster.run(2, "kube-config auto-backup run");
        assert!(key.contains(&cluster.run(3, "kube-config auto-backup key | grep ^export")));
        assert!(cluster.run(3, "kube-config upgrade --window").contains(&format!("{window} Asia/Tokyo")));
        assert_eq!(read_certificates(cluster)["homeCa"], old_certificates["homeCa"]);
        ntfy.wait_for_message(cluster, stage);
        cluster.run(1, &format!("kubectl delete pod {stage} --wait=false"));
        read_spec(cluster)
    };
    upgrade_agent(cluster, 1);
    make_leader(cluster, 1);
    assert_eq!(check_everything("one-upgraded", &address), old_spec);
    (2..=3).for_each(|node| upgrade_agent(cluster, node));
    assert_eq!(check_everything("all-upgraded", &address), old_spec);

    // The object still has the name of the published Secret.
    cluster.run(1, "kubectl -n kube-system delete secret bramble-backups");
    cluster.wait_for_success(
        1,
        "kube-config info | grep 'An edit of the Secret kube-system/bramble-backups was undone'",
    );

    // The key and the URL of the old commands outlive the published Secrets.
    for enabled in [false, true] {
        let section = json!({"enabled": enabled});
        cluster.run(1, &patch_command(&json!({"backups": section, "notifications": section})));
        wait_for_value(cluster, "/status/inEffect/backups/enabled", enabled);
    }
    cluster.run(2, &format!("kube-config cluster-address {next_address}"));
    let changed_spec = read_spec(cluster);
    install_agent(cluster, 3, &old_agent_path());
    make_leader(cluster, 3);
    assert_eq!(check_everything("rolled-back", &next_address), changed_spec);

    // Commands of both versions work with a leader of the other version.
    cluster
        .run(2, &format!("kube-config cluster-address {address} && kube-config notify {}", ntfy.topic_url()));
    cluster.run(2, "kube-config auto-backup enable --keep-weekly 9");
    make_leader(cluster, 1);
    cluster.run(3, "kube-config auto-backup enable --yes --keep-monthly 2");
    let spec = check_everything("new-leader", &address);
    assert!(spec["backups"]["keepWeekly"] == 9 && spec["backups"]["keepMonthly"] == 2, "{spec}");
    cluster.run(3, &format!("kube-config notify --heartbeat {}-beat", ntfy.topic_url()));
    cluster.wait_for_success(
        1,
        "kubectl -n kube-system get secret bramble-notification-urls -o jsonpath={.data.heartbeat} | grep .",
    );

    upgrade_agent(cluster, 3);
    cluster.run(
        3,
        "kube-config disable-node --yes --skip-drain && kube-config restore --force --yes /root/open.backup",
    );
    assert_eq!(read_page_status(cluster, &cluster.node_address(3)), "401");
    wait_for_value(cluster, "/spec", old_spec);
}
