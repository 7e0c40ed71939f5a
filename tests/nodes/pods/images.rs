//! Images without a public registry: loaded archives, a private registry, `kube-config image`, and a full disk.

use std::process::Child;

use tests::TestCluster;
use tests::image_archive::{append_file, create_image_archive, read_busybox};

/// Creates a docker-save archive like Docker on macOS, with an extended attribute that Linux does not
/// support. The image declares a volume.
fn macos_image_archive(image_name: &str) -> Vec<u8> {
    let mut layer = tar::Builder::new(Vec::new());
    for (path, attributes, content) in
        [("bin/busybox", (0o755, 0), &read_busybox()[..]), ("data/seed", (0o644, 33), b"from the image\n")]
    {
        let provenance = [("SCHILY.xattr.com.apple.provenance", &[1, 2, 0][..])];
        layer.append_pax_extensions(provenance).expect("a tar in memory");
        append_file(&mut layer, path, attributes, content);
    }
    let layer = layer.into_inner().expect("a tar in memory");
    let settings = serde_json::json!({"User": null, "Env": null, "Volumes": {"/data": {}}});
    create_image_archive(image_name, &layer, &settings)
}

/// A registry on node 1's loopback address that serves the test cluster's images, and requires a password.
struct PrivateRegistry(Child);

impl PrivateRegistry {
    const ADDRESS: &str = "127.0.0.1:5001";

    /// The user name is `bob`, and the password is `secret`.
    fn start(cluster: &TestCluster) -> Self {
        let directory = cluster.host_directory();
        let (password_file, config) =
            (directory.join("registry/users"), directory.join("registry/private.yml"));
        let password_hash = "$2b$04$6VqT9YZGjrdgb/ZUn.dunO9K61kIe0/vfaCjx.UDvL0tST1PlhVt2";
        std::fs::write(&password_file, format!("bob:{password_hash}\n")).expect("the cluster's directory");
        let text = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: \"{}\"}}\n\
             auth: {{htpasswd: {{realm: lab, path: {}}}}}\n",
            directory.join("registry/data").display(),
            Self::ADDRESS,
            password_file.display(),
        );
        std::fs::write(&config, text).expect("the cluster's directory");
        let line = format!(
            "exec nsenter --net=/run/netns/{}-n1 -- out/tools/docker-registry serve {} >{1}.log 2>&1",
            cluster.cluster_name(),
            config.display(),
        );
        let registry = Self(cluster.host_command(&line).spawn().expect("bash starts"));
        cluster.wait_for_output(
            1,
            &format!("curl -s -o /dev/null -w '%{{http_code}}' http://{}/v2/", Self::ADDRESS),
            "401",
            30,
        );
        registry
    }
}

impl Drop for PrivateRegistry {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn check_macos_archive_and_private_registry(cluster: &TestCluster) {
    let archive = cluster.host_directory().join("n1/disk/root/mac.tar");
    std::fs::write(archive, macos_image_archive("odd/mac:1")).expect("the node's disk");
    let output = cluster.run(1, "kube-config load /root/mac.tar");
    assert!(output.contains("odd/mac:1"), "{output}");
    let registry = PrivateRegistry::start(cluster);
    for (user_name, password) in [("alice", "a"), ("bob", "secret")] {
        let server = PrivateRegistry::ADDRESS;
        let account =
            format!("--docker-server={server} --docker-username={user_name} --docker-password={password}");
        cluster.run(1, &format!("kubectl create secret docker-registry {user_name} {account}"));
    }
    let script = "cat /data/seed && touch /data/new && echo written";
    cluster.write_file(
        "odd.yaml",
        &format!(
            r#"
apiVersion: v1
kind: Pod
metadata: {{name: mac}}
spec:
  restartPolicy: Never
  containers:
  - name: c
    image: odd/mac:1
    imagePullPolicy: Never
    command: [/bin/busybox, sh, -c, "{script}"]
    securityContext: {{readOnlyRootFilesystem: true}}
---
apiVersion: v1
kind: Pod
metadata: {{name: private}}
spec:
  restartPolicy: Never
  imagePullSecrets: [{{name: lost}}, {{name: alice}}, {{name: bob}}]
  containers:
  - {{name: c, image: "{}/library/busybox", command: [echo, "bob may"]}}
"#,
            PrivateRegistry::ADDRESS
        ),
    );
    cluster.run(1, "kubectl create -f /root/odd.yaml");
    let text = cluster.wait_for_output(1, "kubectl logs mac", "written", 60);
    assert!(text.contains("from the image"), "{text}");
    cluster.wait_for_output(1, "kubectl logs private", "bob may", 60);
    cluster.wait_for_output(1, "kubectl describe pod private", "image pull secrets (lost)", 30);
    drop(registry);
}

/// Pins and removes the image of the pod `loaded`, which runs on node 1.
fn check_image_commands(cluster: &TestCluster) {
    let name = "hypriot/rpi-nano-httpd";
    let error = cluster.expect_failure(1, &format!("kube-config image rm {name}"));
    assert!(error.contains("default/loaded"), "{error}");
    cluster.run(1, &format!("kube-config image pin {name}"));
    let table = cluster.run(1, "kube-config image ls");
    assert!(table.starts_with("NAME") && table.contains(name), "{table}");
    cluster.run_node_actions(1, "--kill-agent");
    let output = cluster.wait_for_output(1, "kube-config image ls --json", name, 60);
    let document: serde_json::Value = serde_json::from_str(&output).expect("one JSON document");
    let mut images = document["images"].as_array().expect("a list of images").iter();
    let image = images.find(|image| image["tags"].to_string().contains(name)).expect("the loaded image");
    assert_eq!(image["pinned"], true);
    assert_eq!(image["pods"], serde_json::json!(["default/loaded"]));
    cluster.run(1, &format!("kube-config image unpin {name}"));
    cluster.wait_for_output(1, "kubectl delete pod loaded --now", "deleted", 60);
    cluster.wait_for_output(1, &format!("kube-config image rm {name}"), "Removed image", 60);
    let table = cluster.run(1, "kube-config image ls");
    assert!(!table.contains(name), "{table}");
}

#[test]
fn loaded_images_run_without_a_registry() {
    let cluster = TestCluster::start("images", "--nodes 1");
    check_macos_archive_and_private_registry(&cluster);
    let images_directory =
        std::fs::canonicalize(tests::repository_root().join("out/images")).expect("hack/images made them");
    // `kube-config load` accepts compressed docker-save archives and OCI layouts.
    let docker_archive = images_directory.join("hypriot_rpi-nano-httpd.docker.tar");
    let oci_archive = images_directory.join("bramble_web.oci.tar");
    let output = cluster.run(
        1,
        &format!("gzip -c {} > /root/i.tar.gz && kube-config load /root/i.tar.gz", docker_archive.display()),
    );
    assert!(output.contains("Loaded image") && output.contains("rpi-nano-httpd"), "{output}");
    let output = cluster.run(1, &format!("kube-config load {}", oci_archive.display()));
    assert!(output.contains("bramble/web"), "{output}");
    let output =
        cluster.run_on_host(&format!("kill $(cat {}/registry.pid)", cluster.host_directory().display()));
    assert_eq!(output.code, 0, "{output:?}");
    cluster.run(
        1,
        "kubectl run loaded --image=hypriot/rpi-nano-httpd --image-pull-policy=IfNotPresent --restart=Never",
    );
    cluster.wait_for_output(1, "kubectl get pod loaded", "Running", 60);
    check_image_commands(&cluster);
    // Images that were not loaded cannot be pulled now.
    cluster.run(1, "kubectl run away --image=bramble/curl --restart=Never");
    let text = cluster.wait_for_output(1, "kubectl describe pod away", "Failed to pull image", 60);
    assert!(text.contains("refused"), "{text}");

    // Invalid archives are refused, and so are images for another architecture.
    cluster.run(1, "echo nonsense > /root/bad.tar");
    let error = cluster.expect_failure(1, "kube-config load /root/bad.tar");
    assert!(error.contains("bad.tar"), "{error}");
    let error = cluster.expect_failure(
        1,
        &format!("kube-config load {}", images_directory.join("bramble_arm-single.oci.tar").display()),
    );
    assert!(error.contains("amd64") || error.contains("x86_64") || error.contains("arm64"), "{error}");
    let error = cluster.expect_failure(1, "kube-config load /root/nowhere.tar");
    assert!(error.contains("nowhere.tar"), "{error}");
}

#[test]
fn full_disk_refuses_writes_and_loses_no_data() {
    let cluster = TestCluster::start("full", "--nodes 1");
    cluster.run(1, "kubectl create configmap before --from-literal=a=b");
    // Moves the Raft store to a small file system, which the agent uses after a restart. A running agent
    // would change the files while they are copied.
    cluster.run(
        1,
        "kill -STOP $(cat /run/agent.pid) && cp -a /var/lib/bramble/raft /root/raft && \
         mount -t tmpfs -o size=24m tmpfs /var/lib/bramble/raft && cp -a /root/raft/. /var/lib/bramble/raft/",
    );
    cluster.run_node_actions(1, "--kill-agent");
    cluster.wait_until("the API is back", |cluster| {
        (cluster.try_run(1, "kubectl get configmap before").code == 0).then_some(())
    });
    cluster.try_run(1, "head -c 100m /dev/zero > /var/lib/bramble/raft/filler");
    let message = cluster.wait_until("a write is refused", |cluster| {
        let output = cluster.try_run(1, "kubectl --request-timeout=5s create configmap c-$(date +%N) --from-literal=a=$(head -c 20000 /dev/zero | tr '\\0' x)");
        (output.code != 0).then_some(output.stderr)
    });
    assert!(!message.is_empty());
    cluster.run(1, "kubectl get configmap before");
    cluster.run(1, "rm /var/lib/bramble/raft/filler");
    cluster.wait_until("writes succeed again", |cluster| {
        (cluster.try_run(1, "kubectl --request-timeout=5s create configmap after --from-literal=a=b").code
            == 0
            || cluster.try_run(1, "kubectl get configmap after").code == 0)
            .then_some(())
    });
    cluster.run(1, "kubectl get configmap before after");
}
