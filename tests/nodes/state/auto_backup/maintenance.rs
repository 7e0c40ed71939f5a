//! The schedule, and the weekly check on a REST server that is damaged, full, append-only, or counts its requests.

use tests::TestCluster;

use super::{SITE_FILES, deploy_site, list_backups, start_new_card, wait_for_page};
use crate::lan_server::{LanServer, lan_address};

const RUN: &str = "kube-config auto-backup run";
const CHECK: &str = "kube-config auto-backup check 2>&1";

fn start_site(name: &str, create_files: &str) -> TestCluster {
    let cluster = TestCluster::start(name, "--nodes 1 --memory 1G");
    deploy_site(&cluster);
    cluster.run(1, &format!("cd {SITE_FILES} && echo saved >index.html && {create_files}"));
    cluster
}

fn start_server(cluster: &TestCluster, options: &str) -> LanServer {
    let address = format!("{}:8000", lan_address(cluster));
    let command =
        format!("restic-rest-server --no-auth --path nas --log requests --listen {address} {options}");
    LanServer::start(cluster, command.trim(), &address)
}

fn enable_command(cluster: &TestCluster, scheme: &str) -> String {
    format!(
        "kube-config auto-backup enable rest:{scheme}://{}:8000/ --at $(date -d -1hour +%R)",
        lan_address(cluster)
    )
}

fn run_on_server(cluster: &TestCluster, script: &str) -> String {
    let output = cluster.run_on_host(&format!("cd {} && {script}", cluster.host_directory().display()));
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}

fn run_stock_restic(cluster: &TestCluster, arguments: &str) -> String {
    cluster.run(1, &format!("eval \"$(kube-config auto-backup key)\"; restic --no-cache {arguments}"))
}

#[test]
fn schedule_saves_changed_files() {
    let cluster = &start_site("backup-schedule", "true");
    let _server = start_server(cluster, "");
    cluster.run(1, &enable_command(cluster, "http"));
    // Unlike the list of backups, the status needs no run of restic.
    let read_time = || {
        let status = cluster.run(1, "kube-config auto-backup --json");
        let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
        status["backups"]["claims"][0]["savedAt"].as_i64()
    };
    let first_time = cluster.wait_until("the site has its first backup", |_| read_time());
    cluster.run(1, &format!("cd {SITE_FILES} && echo changed >index.html"));
    cluster.run(1, "kube-config auto-backup enable --at $(date -d 70sec +%R)");
    cluster.wait_until("the site has a later backup", |_| read_time().filter(|time| *time > first_time));
    let command = "dump latest --tag claim=default/site default/site/index.html";
    assert_eq!(run_stock_restic(cluster, command), "changed\n");
}

#[test]
fn repair_stores_damaged_data_again() {
    let cluster = &start_site("backup-repair", "head -c 2M /dev/urandom >video");
    let _server = start_server(cluster, "");
    let key = cluster.run(1, &enable_command(cluster, "http"));
    let overwrite = |file| format!("echo wrong | dd of={file} bs=1 seek=99 conv=notrunc");
    for damage in [
        overwrite("$(ls -S nas/data/*/* | head -n1)"),
        overwrite("$(ls nas/index/* | head -n1)") + " && rm $(ls -S nas/data/*/* | head -n1)",
        overwrite("$(ls -t nas/snapshots/* | head -n1)"),
    ] {
        run_on_server(cluster, &damage);
        let output = cluster.run(1, CHECK);
        assert!(output.contains("has been repaired"), "{damage}: {output}");
        run_stock_restic(cluster, "check --read-data");
    }
    let first = list_backups(cluster, "default/site").remove(0);
    run_stock_restic(cluster, &format!("dump {first} default/site/video | cmp - {SITE_FILES}/video"));
    assert!(cluster.run(1, "kube-config auto-backup").contains("has been repaired"));

    run_on_server(cluster, &overwrite("$(ls nas/index/* | head -n1)"));
    start_new_card(cluster, "node1", &key);
    cluster.run(1, "mkdir /var/ssd && kube-config auto-backup restore key.txt");
    wait_for_page(cluster, "saved\n");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn backup_that_has_lost_a_file_names_it_and_returns_the_others() {
    let cluster = &start_site("backup-losses", "true");
    let _server = start_server(cluster, "");
    cluster.run(1, &enable_command(cluster, "http"));
    let name = r#""$(printf 'video, $HOME [*]\n\377 ')""#;
    cluster.run(1, &format!("cd {SITE_FILES} && head -c 2M /dev/urandom >{name} && {RUN} && rm video*"));
    run_on_server(cluster, "truncate -s -9999 $(ls -S nas/data/*/* | head -n1)");
    let output = cluster.run(1, CHECK);
    assert!(output.contains("affected 1 of the earlier backups"), "{output}");
    run_stock_restic(cluster, "check --read-data");

    let damaged = list_backups(cluster, "default/site").remove(1);
    assert!(!run_stock_restic(cluster, "snapshots --tag bramble").contains(&damaged));
    cluster
        .run(1, &format!("kube-config auto-backup ls | grep {damaged} | grep damaged && rm {SITE_FILES}/*"));
    let error = cluster.expect_failure(1, &format!("kube-config volume restore --yes site --at {damaged}"));
    assert!(error.contains("video, $HOME"), "{error}");
    assert_eq!(cluster.run(1, &format!("ls {SITE_FILES}")).trim(), "index.html");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn directories_cost_no_requests_and_may_exceed_the_cache() {
    let cluster = &start_site(
        "backup-requests",
        "mkdir $(seq 2000) && for i in $(seq 2000); do echo $i >$i/photo; done",
    );
    let _server = start_server(cluster, "");
    cluster.run(1, &enable_command(cluster, "http"));
    for command in [RUN, CHECK] {
        // The restart empties the cache, as a day would.
        cluster.run_node_actions(1, "--restart-agent");
        cluster.wait_for_healthy_agent(1);
        run_on_server(cluster, ": >requests");
        cluster.run(1, command);
        let count = run_on_server(cluster, "cat requests").lines().count();
        println!("{command}: {count} requests");
        assert!((1..200).contains(&count));
    }
    assert!(!cluster.run(1, "kube-config auto-backup").contains("none yet"));
    cluster.wait_for_success(1, "curl -sS localhost:8080 | grep 'restore tested'");

    // The targets of links are a part of their directories, which now need 100 MB.
    let links =
        "for i in range(34000): os.symlink(base64.b64encode(os.urandom(3000)), f\"{i % 2000 + 1}/{i}\")";
    cluster.run(1, &format!("cd {SITE_FILES} && python3 -c 'import base64, os\n{links}'"));
    cluster.run(1, RUN);
    cluster.run(1, CHECK);
    assert!(run_on_server(cluster, "cat requests").lines().count() > 2000);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn check_frees_a_server_that_refuses_even_a_lock() {
    let cluster = &start_site("backup-full", "true");
    run_on_server(cluster, "mkdir nas");
    cluster.run(1, &format!("cd {SITE_FILES} && head -c 1M /dev/urandom >photo"));
    let mut server = start_server(cluster, "");
    cluster.run(1, &enable_command(cluster, "http"));
    let pack = run_on_server(cluster, "ls -S nas/data/*/* | head -n1");
    let damage = format!("echo wrong | dd bs=1 seek=99 conv=notrunc of={pack}");
    for (damage, expected) in [("true", "Deleting unused data"), (&damage, "has been repaired")] {
        drop(server);
        server = start_server(cluster, "--max-size 20000000");
        cluster.run(1, &format!("cd {SITE_FILES} && head -c 30M /dev/urandom >video"));
        assert!(cluster.expect_failure(1, RUN).contains("the target is full"));
        drop(server);
        run_on_server(cluster, damage);
        server = start_server(cluster, "--max-size 6000000");
        let output = cluster.run(1, &format!("rm {SITE_FILES}/video && {CHECK} && {RUN}"));
        assert!(output.contains(expected), "{output}");
    }
    run_stock_restic(cluster, "check --read-data");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn cluster_returns_from_an_append_only_server_with_a_private_ca() {
    let cluster = &start_site("backup-append", "head -c 12M /dev/urandom >video");
    let create_certificate = format!(
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=nas -addext subjectAltName=IP:{} -keyout nas.key | tee nas.crt",
        lan_address(cluster)
    );
    cluster.write_file("ca.crt", &run_on_server(cluster, &create_certificate));
    let _server = start_server(cluster, "--append-only --tls --tls-cert nas.crt --tls-key nas.key");
    let enable = enable_command(cluster, "https");
    assert!(cluster.expect_failure(1, &enable).contains("RESTIC_CACERT=FILE"));
    let key = cluster.run(1, &format!("RESTIC_CACERT=ca.crt {enable}"));
    cluster.run(1, CHECK);
    let status = cluster.run(1, "kube-config auto-backup");
    assert!(status.contains("allows no deletion") && !status.contains("problem"), "{status}");
    start_new_card(cluster, "node1", &key);
    cluster.run(1, "mkdir /var/ssd && kube-config auto-backup restore key.txt");
    wait_for_page(cluster, "saved\n");
}
