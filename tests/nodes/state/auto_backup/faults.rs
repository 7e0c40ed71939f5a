//! Backups of a volume on node2 to a disk on node1, while the power, the disk and the memory fail.

use std::process::Command;

use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use tests::TestCluster;
use tests::pods::assert_container_kept_running;

use super::{SITE_FILES, deploy_site, list_backups, start_new_card, wait_for_page};

const RUN: &str = "kube-config auto-backup run";
const CHECK: &str = "kube-config auto-backup check";

/// A loop device, which all nodes see.
struct UsbDisk(String);

impl UsbDisk {
    fn connect(cluster: &TestCluster) -> Self {
        let script = "test -e usb.img || mkfs.ext4 -q -m0 usb.img 80M >&2; losetup --find --show usb.img";
        let output = cluster.run_on_host(&format!("cd {}; {script}", cluster.host_directory().display()));
        assert_eq!(output.code, 0, "{output:?}");
        Self(output.stdout.trim().to_owned())
    }

    /// Returns a script for a node that runs `script` in the root of the disk, with the variables of the recovery key.
    fn in_root(&self, script: &str) -> String {
        format!(
            "unshare -m sh -e <<'END'\nmkdir -p /run/usb; mount {} /run/usb; cd /run/usb; eval \"$(kube-config auto-backup key)\"\n{script}\nEND",
            self.0
        )
    }
}

impl Drop for UsbDisk {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

fn start_site(name: &str) -> (TestCluster, UsbDisk, String) {
    let cluster = TestCluster::start(name, "--nodes 2 --memory 1G");
    let disk = UsbDisk::connect(&cluster);
    cluster.run(1, "kubectl cordon node1");
    deploy_site(&cluster);
    cluster.run(2, &format!("cd {SITE_FILES} && echo first >index.html"));
    assert!(cluster.expect_failure(1, "kube-config auto-backup enable /var/backups").contains("own storage"));
    let key =
        cluster.run(1, &format!("kube-config auto-backup enable {} --at $(date -d -1hour +%R)", disk.0));
    (cluster, disk, key)
}

fn cut_power_during(cluster: &TestCluster, disk: &UsbDisk, node: usize, command: &str, subcommand: &str) {
    stop_restic_during(cluster, disk, node, command, subcommand);
    cluster.run_node_actions(node, "--kill");
}

/// Runs a command until the node's restic is caught with a lock in `subcommand`, and leaves restic stopped.
fn stop_restic_during(cluster: &TestCluster, disk: &UsbDisk, node: usize, command: &str, subcommand: &str) {
    let (has_lock, restic) =
        ("test -n \"$(ls bramble-backups/locks)\"", format!("-f '^restic .* {subcommand} '"));
    let script = format!(
        "{command} >/dev/null 2>&1 &\nwhile kill -0 $!; do sleep 0.02; if {has_lock} && pkill -STOP {restic}; then \
         if {has_lock}; then exit; fi; pkill -CONT {restic}; fi; done; exit 1"
    );
    cluster.wait_for_success(node, &disk.in_root(&script));
}

/// Creates `/tmp/filler` on node2, which evicts pods below 100 MiB.
fn fill_memory(cluster: &TestCluster, remaining_mib: u32) {
    let summary = cluster.get_from_api(1, "/api/v1/nodes/node2/proxy/stats/summary").expect("statistics");
    let summary: serde_json::Value = serde_json::from_str(&summary).expect("JSON");
    let available = &summary["node"]["memory"]["availableBytes"];
    cluster.run(2, &format!("fallocate -l $(({available} - {remaining_mib} * 1048576)) /tmp/filler"));
}

/// Adds one snapshot in the cluster's name for each word of `tag_lists`.
fn add_snapshots(cluster: &TestCluster, disk: &UsbDisk, day: &str, tag_lists: &str) {
    let script = format!(
        "host=$(restic --no-cache snapshots --json | grep -o '\"hostname\":\"[^\"]*' | head -n1 | cut -c13-)\n\
         for tags in {tag_lists}; do restic --no-cache backup --host $host --tag $tags --time '{day} 00:00:00' /etc/passwd; done"
    );
    cluster.run(1, &disk.in_root(&script));
}

fn expect_problem(cluster: &TestCluster, command: &str, text: &str) {
    let error = cluster.expect_failure(1, command);
    assert!(error.contains(text), "{error}");
    cluster.wait_for_success(2, &format!("kube-config info | grep '{text}'"));
}

#[test]
#[ignore = "slow: hack/test --release"]
fn backups_continue_after_power_cuts() {
    let (cluster, disk, key) = &start_site("backup-power");
    cluster.run(2, &format!("cd {SITE_FILES} && echo second >index.html && head -c 20M /dev/urandom >video"));
    for (node, command, subcommand) in [(2, RUN, "backup"), (1, CHECK, "prune")] {
        cut_power_during(cluster, disk, node, command, subcommand);
        cluster.run_node_actions(node, "--start");
        [1, 2].into_iter().for_each(|node| cluster.wait_for_healthy_agent(node));
    }
    cluster.run(1, RUN);
    cluster.run(1, &disk.in_root("restic --no-cache check --read-data"));

    // The last node leaves an exclusive lock.
    cluster.run_node_actions(2, "--kill");
    cut_power_during(cluster, disk, 1, CHECK, "check");
    start_new_card(cluster, "node2", key);
    cluster.run(1, "mkdir /var/ssd && kube-config auto-backup restore key.txt");
    wait_for_page(cluster, "second\n");
    assert!(cluster.run(1, "kube-config auto-backup").contains(" on node2, every day"));
    cluster.run(1, RUN);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn failures_are_problems_until_a_backup_succeeds() {
    let (cluster, disk, _) = start_site("backup-faults");
    let cluster = &cluster;
    let device = disk.0.clone();
    drop(disk);
    cluster.wait_for_success(1, &format!("! losetup {device} | grep {}/", cluster.cluster_name()));
    expect_problem(cluster, RUN, "the target is absent");
    let disk = UsbDisk::connect(cluster);

    cluster.run(2, &format!("cd {SITE_FILES} && head -c 90M /dev/urandom >video"));
    expect_problem(cluster, RUN, "the target is full");
    cluster.run(2, &format!("rm {SITE_FILES}/video && {CHECK}"));

    // The node has little more memory than its threshold for evictions.
    let pod = cluster.api::<Pod>().with_labels("app=site").list().remove(0);
    fill_memory(cluster, 180);
    expect_problem(cluster, RUN, "too little free memory");
    assert_container_kept_running(cluster, 1, &pod);
    cluster.run(2, &format!("kube-config kubeconfig && kubectl annotate pvc site bramble.io/backup=off && {RUN} && rm /tmp/filler"));
    assert_eq!(list_backups(cluster, "default/site").len(), 1);

    // The schedule makes the next backup.
    cluster.run(1, "kubectl annotate pvc site bramble.io/backup- && kube-config auto-backup enable --at $(date -d 65sec +%R)");
    cluster.wait_until("the site has a second backup", |_| {
        (list_backups(cluster, "default/site").len() == 2).then_some(())
    });
    assert!(!cluster.run(1, "kube-config auto-backup").contains("problem"));

    // Retention deletes an old backup of the cluster, and no snapshot of the user.
    add_snapshots(cluster, &disk, "2020-01-01", "bramble,state own");
    cluster.run(
        1,
        &format!(
            "kube-config auto-backup enable --yes --keep-daily 1 --keep-weekly 0 --keep-monthly 0 && {CHECK}"
        ),
    );
    let old_snapshots = cluster.run(1, &disk.in_root("restic --no-cache snapshots | grep 2020-01-01"));
    assert!(old_snapshots.contains(" own ") && old_snapshots.lines().count() == 1, "{old_snapshots}");
    assert_eq!(list_backups(cluster, "default/site").len(), 2);

    cluster.run(1, &disk.in_root("truncate -s -1 $(find bramble-backups/data -type f | head -n1)"));
    cluster.run(1, &disk.in_root("touch bramble-backups/snapshots/$(printf %064d 1)"));
    cluster.run(1, CHECK);
    cluster.wait_for_success(2, "kube-config info | grep 'has been repaired'");
    cluster.run(1, "kube-config auto-backup disable --yes");
    cluster.wait_until_ok("no problem of the backups remains", |_| {
        let output = cluster.try_run(1, "kube-config info --json");
        let info: Value = serde_json::from_str(&output.stdout).map_err(|_| output.stderr)?;
        let problems = info["clusterProblems"]["problems"].as_array().ok_or("no list of problems")?;
        let mut reasons = problems.iter().map(|problem| problem["key"]["reason"].as_str().expect("a reason"));
        reasons.find(|reason| reason.starts_with("Backup")).map_or(Ok(()), |reason| Err(reason.to_owned()))
    });
}

/// Makes the restic of the tests fail where it skips a snapshot, as restic does since its commit 62991338e.
const INSTALL_FAILING_RESTIC: &str = r#"mv /usr/local/bin/restic /usr/local/bin/restic-old
cat >/usr/local/bin/restic <<'END'
#!/bin/sh
case " $* " in *" snapshots --no-lock "*) ;; *) exec restic-old "$@" ;; esac
restic-old "$@" >.list 2>.messages
status=$?
grep -v '^Ignoring ' .messages >&2
error=$(sed -n 's/^Ignoring "[^"]*": //p' .messages | head -n 1)
[ -n "$error" ] || { cat .list; exit $status; }
printf '{"message_type":"exit_error","code":1,"message":"%s"}\n' "$error" >&2
exit 1
END
chmod +x /usr/local/bin/restic"#;

#[test]
fn damaged_snapshots_do_not_block_the_list() {
    let (cluster, disk, _) = &start_site("backup-snapshots");
    let list = || cluster.run(1, "kube-config auto-backup ls 2>&1");
    add_snapshots(cluster, disk, "2020-01-01", "own");
    let intact = list();
    assert!(intact.contains("default/site") && !intact.contains("damaged"), "{intact}");
    cluster.run(
        1,
        &disk.in_root("cd bramble-backups/snapshots; for i in 0 f; do seq 99 >$(printf $i%063d 1); done"),
    );
    let with_old_restic = list();
    assert!(with_old_restic.contains("some backups are damaged"), "{with_old_restic}");
    assert!(with_old_restic.ends_with(&intact), "{with_old_restic}");
    cluster.run(1, INSTALL_FAILING_RESTIC);
    let error = cluster.expect_failure(1, &disk.in_root("restic --no-cache snapshots --no-lock"));
    assert!(error.contains("failed to load snapshot"), "{error}");
    assert_eq!(list(), with_old_restic);

    cluster.run(1, CHECK);
    assert!(!list().contains("damaged"));
    cluster.run(1, &disk.in_root("truncate -s -1 bramble-backups/snapshots/*"));
    let output = cluster.try_run(1, "kube-config auto-backup ls 2>&1").stdout;
    assert!(output.contains("some backups are damaged") && !output.contains("default/site"), "{output}");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn backup_from_the_future_makes_the_user_choose() {
    let (cluster, disk, key) = &start_site("backup-future");
    add_snapshots(cluster, disk, "2200-01-01", "bramble,state bramble,claim=default/site,volume=pvc-1");
    let restore_first_choice = |command: &str| {
        let error = cluster.expect_failure(1, command);
        assert!(error.contains("is in the future") && !error.contains("deleted claim"), "{error}");
        let choice = error.lines().find(|line| line.starts_with("  --at")).expect(&error);
        cluster.run(1, &format!("{command} {choice}"));
        wait_for_page(cluster, "first\n");
    };
    cluster.run(2, &format!("cd {SITE_FILES} && echo second >index.html"));
    restore_first_choice("kube-config volume restore --yes site");
    cluster.run_node_actions(2, "--kill");
    start_new_card(cluster, "node2", key);
    restore_first_choice("mkdir -p /var/ssd && kube-config auto-backup restore key.txt");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn repository_on_the_card_is_restored_and_gets_no_new_backups() {
    let (cluster, disk, key) = &start_site("backup-card");
    let enable_changed_key = |edit: &str| {
        let command = format!(
            "kube-config auto-backup key | sed 's/bramble-backups/other/;{edit}' | kube-config auto-backup enable --yes --key -"
        );
        cluster.expect_failure(2, &command)
    };
    assert!(enable_changed_key("").contains("RESTIC_REPOSITORY differs"));
    assert!(enable_changed_key("/checksums/d").contains("has no backups"));
    cluster.run_node_actions(2, "--kill");
    let key = key.lines().filter(|line| line.contains("RESTIC_")).collect::<Vec<_>>().join("\n");
    start_new_card(cluster, "node2", &key.replace("bramble-backups", "/var/copy"));
    cluster
        .run(1, &format!("unshare -m sh -c 'mount {} /tmp && cp -a /tmp/bramble-backups /var/copy'", disk.0));
    cluster.run(1, "mkdir /var/ssd && kube-config auto-backup restore key.txt");
    wait_for_page(cluster, "first\n");
    assert!(cluster.expect_failure(1, RUN).contains("own storage"));
}

#[test]
#[ignore = "slow: hack/test --release"]
fn old_files_are_read_in_place_and_again_if_they_change() {
    let (cluster, disk, _) = &start_site("backup-resting");
    cluster.run(2, &format!("cd {SITE_FILES} && mkdir old && head -c 9M /dev/urandom | tee old/video >table && ln -s video old/link"));
    cluster.wait_for_success(2, &format!("test $(($(date +%s) - $(stat -c %Z {SITE_FILES}/old))) -gt 61"));
    let assert_backup_is_current = || {
        let restore = "rm -rf /var/restored; restic --no-cache restore latest --tag claim=default/site --target /var/restored";
        cluster.run(
            2,
            &disk.in_root(&format!(
                "{restore}; diff -r --no-dereference {SITE_FILES} /var/restored/default/site"
            )),
        );
    };
    cluster.run(2, &format!("cd {SITE_FILES} && echo second >index.html && {RUN}"));
    assert_backup_is_current();

    stop_restic_during(cluster, disk, 2, RUN, "backup");
    assert_eq!(cluster.run(2, "find /var/ssd/.copies -size +1M"), "");
    cluster.run(2, &format!("cd {SITE_FILES} && echo third | tee index.html 1<>table && pkill -CONT restic"));
    // This waits for the end of the backup.
    list_backups(cluster, "default/site");
    assert_backup_is_current();

    // restic has to go when other programs need its memory.
    stop_restic_during(cluster, disk, 2, RUN, "backup");
    let pod = cluster.api::<Pod>().with_labels("app=site").list().remove(0);
    fill_memory(cluster, 95);
    cluster.wait_for_success(2, "! pgrep -x restic && rm /tmp/filler");
    cluster.wait_for_success(1, "kube-config auto-backup | grep 'to make room for pods'");
    assert_container_kept_running(cluster, 1, &pod);

    // The newest backup of a claim that was created again is empty.
    cluster.run(1, "kubectl delete deployment,service,ingress,pvc site");
    deploy_site(cluster);
    cluster.run(1, RUN);
    let choices = cluster.expect_failure(1, "kube-config volume restore --yes site");
    let choice = choices.lines().rfind(|line| line.ends_with("of the deleted claim")).expect(&choices);
    cluster.run(1, &format!("kube-config volume restore --yes site {choice}"));
    wait_for_page(cluster, "third\n");
}
