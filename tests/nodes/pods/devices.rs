//! Devices of the plugin in `tests/plugins`, and built-in ones. `tests/qemu/tests/hardware.rs` has a real USB device.

use api_client::pod::{assigned_node, container_restarts, is_pod_ready};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::json;
use tests::TestCluster;
use tests::pods::{apply_manifest, plugin_manifest};

const RESOURCE: &str = "test.bramble.io/disk";

fn wait_for_devices(cluster: &TestCluster, node: &str, resource: &str, capacity: &str, allocatable: &str) {
    cluster.api::<Node>().wait_for(node, &format!("has {allocatable} of {capacity} {resource}"), |node| {
        let status = node.status.clone().unwrap_or_default();
        [(status.capacity, capacity), (status.allocatable, allocatable)].into_iter().all(|(all, expected)| {
            all.is_some_and(|all| all.get(resource).is_some_and(|count| count.0 == expected))
        })
    });
}

fn pod_spec(resource: &str, script: &str) -> serde_json::Value {
    json!({"terminationGracePeriodSeconds": 0, "securityContext": {"runAsUser": 1000}, "containers": [{"name": "main",
        "image": "busybox", "command": ["sh", "-c", format!("{script}; exec sleep 10000")], "resources": {"limits": {resource: 1}}}]})
}

#[test]
fn pods_keep_the_devices_of_a_plugin() {
    let cluster = &TestCluster::start("device-plugin", "--nodes 1");
    apply_manifest(cluster, &plugin_manifest("device_plugin.py", "/mnt"));
    wait_for_devices(cluster, "node1", RESOURCE, "2", "2");
    let create_pod = |name: &str| {
        let script = "echo $DISK $(cat /firmware) $(cat /dev/disk >/dev/null && echo reads) $( (: >>/dev/disk) 2>&- || echo only)";
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": pod_spec(RESOURCE, script)});
        apply_manifest(cluster, &pod.to_string());
    };
    let wait_for_device =
        |pod: &str, device: &str| cluster.wait_for_log_line(pod, &format!("{device} node1 reads only"));
    let plugin = cluster.wait_for_ready_pods("app=plugin", 1).remove(0).metadata.name.unwrap();
    create_pod("first");
    wait_for_device("first", "loop1");
    cluster.wait_for_log_line(&plugin, "prepared loop1");

    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_log(&plugin, "shows the second registration", |log| {
        log.lines().any(|line| line.starts_with("registered as /var/lib/kubelet"))
    });
    create_pod("second");
    wait_for_device("second", "loop0");
    let list =
        cluster.run(1, "kubectl exec daemonset/plugin -- python3 -B /scripts/device_plugin.py pod-resources");
    let list: serde_json::Value = serde_json::from_str(&list).unwrap();
    let first = list["pods"].as_array().unwrap().iter().find(|pod| pod["name"] == "first").unwrap();
    assert_eq!(
        first["containers"][0]["devices"],
        json!([{"resource_name": RESOURCE, "device_ids": ["loop1"]}])
    );
    create_pod("third");
    cluster.wait_for_event_message("third", "FailedScheduling", |message| {
        message.contains("Insufficient test.bramble.io/disk")
    });
    cluster.run(1, "kubectl delete pod first");
    wait_for_device("third", "loop1");
    cluster.wait_for_ready_pod("third");
    cluster.wait_for_ready_pod("second");

    cluster.run_node_actions(1, "--kill --start");
    for (pod, device) in [("second", "loop0"), ("third", "loop1")] {
        cluster
            .api()
            .wait_for(pod, "is ready again", |pod| container_restarts(pod) == 1 && is_pod_ready(pod));
        wait_for_device(pod, device);
    }
    cluster.api().wait_for(&plugin, "is ready again", |pod| container_restarts(pod) > 0 && is_pod_ready(pod));
    cluster.run(1, "kubectl exec daemonset/plugin -- touch /tmp/loop0.broken");
    wait_for_devices(cluster, "node1", RESOURCE, "2", "1");
    cluster.run(1, "kubectl delete daemonset plugin");
    wait_for_devices(cluster, "node1", RESOURCE, "2", "0");
}

/// Each node gets its own list of USB devices. The file of the stick is one that every machine has.
const PLUG_IN: &str = "mount -t tmpfs usb /sys/bus && mkdir -p /sys/bus/usb/devices/1-2 && cd /sys/bus/usb/devices/1-2 && \
    echo 10c4 >idVendor && echo ea60 >idProduct && echo 5 >devnum && echo DEVNAME=loop-control >uevent";
const UNPLUG: &str = "umount /sys/bus";
const SEND_UEVENT: &str = "echo change >/sys/class/misc/loop-control/uevent";

#[test]
fn pod_follows_its_usb_stick() {
    let cluster =
        &TestCluster::start_with_settings("usb-stick", "--nodes 2", "devices.zigbee.usb_id = \"10C4:EA60\"");
    let mut spec = pod_spec("bramble.io/zigbee", "(: <>/dev/bramble/zigbee) && echo opened");
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "zigbee"}, "spec": {
        "selector": {"matchLabels": {"app": "zigbee"}}, "template": {"metadata": {"labels": {"app": "zigbee"}}, "spec": spec}}});
    // This pod waits on its node. The host's file of the stick is open to root only.
    (spec["nodeName"], spec["hostUsers"]) = (json!("node1"), json!(false));
    let replica_set = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "pinned"}, "spec": {
        "selector": {"matchLabels": {"app": "pinned"}}, "template": {"metadata": {"labels": {"app": "pinned"}}, "spec": spec}}});
    apply_manifest(cluster, &replica_set.to_string());
    let pinned_pods = cluster.api::<Pod>().with_labels("app=pinned");
    let pinned = pinned_pods.wait_for_any("a pod exists", |_| true).metadata.name.unwrap();
    cluster
        .wait_for_event_message(&pinned, "Failed", |message| message.contains("but 0 are free and healthy"));
    // A user namespace can mount sysfs only if the node has one without hidden files.
    cluster.run(1, &format!("mkdir /mnt/sys && mount -t sysfs sysfs /mnt/sys && {PLUG_IN} && {SEND_UEVENT}"));
    cluster.wait_for_log_line(&pinned, "opened");
    assert_eq!(pinned_pods.list().len(), 1);
    cluster.run(
        1,
        &format!("kubectl delete replicaset pinned --cascade=foreground && {UNPLUG} && {SEND_UEVENT}"),
    );
    wait_for_devices(cluster, "node1", "bramble.io/zigbee", "0", "0");

    apply_manifest(cluster, &deployment.to_string());
    let pods = cluster.api::<Pod>().with_labels("app=zigbee");
    for node in [2, 1] {
        cluster.run(node, &format!("{PLUG_IN} && {SEND_UEVENT}"));
        let pod = pods.wait_for_any(&format!("a pod is ready on node{node}"), |pod| {
            is_pod_ready(pod) && assigned_node(pod) == Some(&format!("node{node}"))
        });
        let pod = pod.metadata.name.unwrap();
        cluster.wait_for_log_line(&pod, "opened");
        cluster.run(node, &format!("{UNPLUG} && {SEND_UEVENT}"));
        wait_for_devices(cluster, &format!("node{node}"), "bramble.io/zigbee", "0", "0");
        pods.wait_for(&pod, "has lost its device", |pod| {
            pod.status.as_ref().and_then(|status| status.reason.as_deref()) == Some("DeviceUnplugged")
        });
    }
}
