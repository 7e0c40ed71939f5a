//! Rehearsals and old cards that use the repository of the real cluster.

use tests::TestCluster;

use super::{SITE_FILES, deploy_site, list_backups, start_new_card};
use crate::lan_server::{LanServer, lan_address};

const RUN: &str = "kube-config auto-backup run";

/// Returns the server and the recovery key.
fn enable_backups(cluster: &TestCluster) -> (LanServer, String) {
    let nas = format!("{}:8000", lan_address(cluster));
    let server =
        LanServer::start(cluster, &format!("restic-rest-server --no-auth --path nas --listen {nas}"), &nas);
    (
        server,
        cluster
            .run(1, &format!("kube-config auto-backup enable rest:http://{nas}/ --at $(date -d -1hour +%R)")),
    )
}

#[test]
#[ignore = "slow: hack/test --release"]
fn rehearsal_keeps_its_backups_apart() {
    let cluster = &TestCluster::start("backup-twin", "--nodes 2 --no-enable");
    cluster.run(1, "mkdir -p /var/ssd && kube-config enable-master");
    deploy_site(cluster);
    cluster.run(1, &format!("cd {SITE_FILES} && echo January >index.html"));
    let (_server, key) = enable_backups(cluster);
    cluster.run(2, &format!("cat >key.txt <<'END'\n{key}\nEND"));
    let restore = "kube-config auto-backup restore key.txt";
    cluster.run(
        2,
        &format!("ip route add unreachable {} && mkdir -p /var/ssd && {restore}", cluster.node_address(1)),
    );
    cluster.run(1, &format!("cd {SITE_FILES} && echo June >index.html && {RUN}"));
    let error = cluster.expect_failure(2, &format!("{restore} --at \"$(date '+%F %T')\""));
    assert!(error.contains("the state of another backup"), "{error}");
    cluster.run(2, RUN);

    cluster.run(1, &format!("rm {SITE_FILES}/index.html && kube-config volume restore --yes site"));
    assert_eq!(cluster.run(1, &format!("cat {SITE_FILES}/index.html")), "June\n");
    cluster.run(1, &format!("rm {SITE_FILES}/index.html && {RUN}"));
    assert!(cluster.run(1, "kube-config auto-backup").contains("A second copy of this cluster"));
    assert!(cluster.run(1, "kube-config volume restore --yes site 2>&1").contains("emptied by mistake"));
    cluster.run(2, "kube-config auto-backup disable --yes");
    assert!(!cluster.run(1, &format!("{RUN} && kube-config auto-backup")).contains("second copy"));

    start_new_card(cluster, "attic", &key);
    let error = cluster.expect_failure(1, restore);
    assert!(error.contains("more than one history") && error.contains("restored from history"), "{error}");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn old_cards_make_no_backups_after_a_restore() {
    let cluster = &TestCluster::start("backup-old", "--nodes 3");
    cluster.wait_for_three_voters(1);
    let (_server, key) = enable_backups(cluster);
    cluster.run_node_actions(2, "--kill");
    cluster.run_node_actions(3, "--kill");
    start_new_card(cluster, "attic", &key);
    cluster.run(1, "kube-config auto-backup restore key.txt");
    let backups = list_backups(cluster, "");
    cluster.run_node_actions(2, "--start");
    cluster.run_node_actions(3, "--start");
    cluster.wait_for_success(2, &format!("{RUN} 2>&1 | grep 'has replaced this cluster'"));
    assert!(cluster.expect_failure(3, "kube-config auto-backup check").contains("has replaced this cluster"));
    assert_eq!(list_backups(cluster, ""), backups);
    // The power cut of the old leader has left a damaged lock.
    std::fs::write(cluster.host_directory().join("nas/locks").join("a".repeat(64)), [0; 150])
        .expect("a lock");
    cluster.run(1, RUN);
}
