//! OpenSSH, restic's REST server and the S3 server of SeaweedFS as targets.

use serde_json::json;
use tests::TestCluster;

use super::{SITE_FILES, deploy_site, start_new_card, wait_for_page};
use crate::lan_server::{LanServer, lan_address};

fn start_site_on_only_node(name: &str, machines: usize) -> TestCluster {
    let cluster = TestCluster::start(name, &format!("--nodes {machines} --no-enable --memory 1G"));
    cluster.wait_for_agent_without_role(1);
    cluster.run(1, "kube-config enable-master");
    deploy_site(&cluster);
    cluster.run(1, &format!("cd {SITE_FILES} && echo saved >index.html && head -c 30M /dev/urandom >video"));
    cluster
}

fn assert_key_alone_restores(cluster: &TestCluster, key: &str) {
    start_new_card(cluster, "node1", key);
    cluster.run(1, "mkdir /var/ssd && kube-config auto-backup restore key.txt");
    wait_for_page(cluster, "saved\n");
    cluster.run(1, "kube-config auto-backup run && kube-config auto-backup check");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn cluster_of_one_node_returns_from_an_sftp_server() {
    let cluster = &start_site_on_only_node("backup-sftp", 2);
    let start_server = "rm -f /root/host-key; ssh-keygen -q -t ed25519 -N '' -f /root/host-key && \
        /usr/sbin/sshd -f /dev/null -h /root/host-key -o 'Subsystem sftp internal-sftp'";
    cluster.run(
        2,
        &format!("useradd -r sshd; usermod -p '*' root; mkdir -p /run/sshd /root/.ssh; {start_server}"),
    );
    let enable =
        format!("kube-config auto-backup enable 'sftp:root@{}:/var/my backups'", cluster.node_address(2));
    cluster.wait_for_success(1, &format!("ssh-keyscan {}", cluster.node_address(2)));
    for _ in 0..10 {
        let error = cluster.expect_failure(1, &enable);
        assert!(error.contains(&format!("bramble-backups root@{}`", cluster.node_address(2))), "{error}");
    }
    let public_key = cluster.run(1, "cat /root/.ssh/bramble-backups.pub");
    cluster.run(2, &format!("echo '{public_key}' >/root/.ssh/authorized_keys"));
    assert_key_alone_restores(cluster, &cluster.run(1, &enable));

    cluster.run(2, "kill $(cat /run/sshd.pid)");
    cluster.wait_for_success(1, "kube-config auto-backup run 2>&1 | grep 'Connection refused'");
    cluster.run(2, start_server);
    cluster.wait_for_success(1, "kube-config auto-backup run 2>&1 | grep 'IDENTIFICATION HAS CHANGED'");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn cluster_of_one_node_returns_from_a_rest_server_with_a_password() {
    let cluster = &start_site_on_only_node("backup-rest", 1);
    let (nas, password) = (format!("{}:8000", lan_address(cluster)), "s3cret %41/@:#ä");
    let hash = cluster.run("lan", &format!("printf %s '{password}' | openssl sha1 -binary | base64"));
    std::fs::write(cluster.host_directory().join("users"), format!("me:{{SHA}}{hash}")).unwrap();
    let command = format!("restic-rest-server --htpasswd-file users --path nas --listen {nas}");
    let _server = LanServer::start(cluster, &command, &nas);
    let enable = |password| {
        format!("RESTIC_REST_PASSWORD='{password}' kube-config auto-backup enable rest:http://me@{nas}/")
    };
    let error = cluster.expect_failure(1, &enable("s3cret"));
    assert!(error.contains("refuses access") && !error.contains("s3cret"), "{error}");
    let error = cluster.expect_failure(1, &enable("s3cret").replace("me@", r"HOME\\me@"));
    assert!(error.contains("invalid userinfo") && !error.contains("s3cret"), "{error}");
    assert_key_alone_restores(cluster, &cluster.run(1, &enable(password)));
    assert!(!cluster.run(1, "kube-config auto-backup").contains("s3cret"));
}

#[test]
#[ignore = "slow: hack/test --release"]
fn cluster_of_one_node_returns_from_an_s3_server() {
    let cluster = &start_site_on_only_node("backup-s3", 1);
    let (address, directory) = (lan_address(cluster), cluster.host_directory());
    let user = json!({"name": "me", "credentials": [{"accessKey": "me", "secretKey": "se/cr+et"}], "actions": ["Admin"]});
    std::fs::write(directory.join("s3.json"), json!({"identities": [user]}).to_string()).unwrap();
    let command = format!(
        "weed server -dir=. -ip={address} -master.telemetry=false -master.volumeSizeLimitMB=100 -volume.max=50 -s3 -s3.config=s3.json"
    );
    let server = LanServer::start(cluster, &command, &format!("{address}:8333"));
    let enable = |secret| {
        format!(
            "AWS_ACCESS_KEY_ID=me AWS_SECRET_ACCESS_KEY={secret} kube-config auto-backup enable s3:http://{address}:8333/backups"
        )
    };
    let error = cluster.expect_failure(1, &enable("wrong"));
    assert!(error.contains("nothing was changed") && error.contains("refuses access"), "{error}");
    assert_key_alone_restores(cluster, &cluster.run(1, &enable("se/cr+et")));

    // The agent signs its own request to delete a snapshot that restic cannot decrypt.
    let file = format!("http://{address}:8888/buckets/backups/snapshots/{}", "1".repeat(64));
    cluster.run("lan", &format!("echo damaged | curl -fsS -F file=@- {file}"));
    assert!(cluster.run(1, "kube-config auto-backup check 2>&1").contains("has been repaired"));

    // Only the key continues the backups after they were turned off.
    cluster.run(1, "kube-config auto-backup disable --yes");
    assert!(cluster.expect_failure(1, &enable("se/cr+et")).contains("enable --key"));
    cluster.run(1, "kube-config auto-backup enable --key key.txt");
    drop(server);
    assert!(cluster.expect_failure(1, "kube-config auto-backup run").contains("the target is absent"));
}
