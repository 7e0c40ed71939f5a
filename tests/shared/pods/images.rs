//! Unusual archives for `kube-config load`, and a private registry.

use std::process::Child;

use tests::TestCluster;
use tests::image_archive::{append_file, create_image_archive, read_busybox};
use tests::pods::{apply_manifest, wait_for_container_exit};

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
        let request = format!("curl -s -o /dev/null -w '%{{http_code}}' http://{}/v2/", Self::ADDRESS);
        cluster.wait_for_stdout(1, &request, "401");
        registry
    }
}

impl Drop for PrivateRegistry {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn archive_from_macos_runs_with_the_volume_of_its_image() {
    let cluster = &TestCluster::shared("macos-archive", "");
    let archive = cluster.working_dir_on_host(1).join("mac.tar");
    std::fs::write(archive, macos_image_archive("odd/mac:1")).expect("the node's disk");
    let output = cluster.run(1, "kube-config load mac.tar");
    assert!(output.contains("odd/mac:1"), "{output}");
    let pod = "
apiVersion: v1
kind: Pod
metadata: {name: mac}
spec:
  nodeName: node1
  restartPolicy: Never
  containers:
  - name: c
    image: odd/mac:1
    imagePullPolicy: Never
    command: [/bin/busybox, sh, -c, 'cat /data/seed && touch /data/new']
    securityContext: {readOnlyRootFilesystem: true}
";
    apply_manifest(cluster, pod);
    assert_eq!(wait_for_container_exit(cluster, "mac"), "Completed 0");
    assert_eq!(cluster.run(1, "kubectl logs mac"), "from the image\n");
}

#[test]
fn pull_tries_each_secret_of_the_pod() {
    let cluster = &TestCluster::shared("pull-secrets", "");
    let _registry = PrivateRegistry::start(cluster);
    let server = PrivateRegistry::ADDRESS;
    for (user_name, password) in [("alice", "a"), ("bob", "secret")] {
        let account =
            format!("--docker-server={server} --docker-username={user_name} --docker-password={password}");
        cluster.run(1, &format!("kubectl create secret docker-registry {user_name} {account}"));
    }
    let pod = format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: private}}
spec:
  nodeName: node1
  restartPolicy: Never
  imagePullSecrets: [{{name: lost}}, {{name: alice}}, {{name: bob}}]
  containers: [{{name: c, image: '{server}/library/busybox', command: ['true']}}]
"
    );
    apply_manifest(cluster, &pod);
    assert_eq!(wait_for_container_exit(cluster, "private"), "Completed 0");
    let message = cluster.wait_for_event("private", "FailedToRetrieveImagePullSecret");
    assert!(message.contains("image pull secrets (lost)"), "{message}");
}

#[test]
fn invalid_archives_and_images_for_another_architecture_are_refused() {
    let cluster = &TestCluster::shared("invalid-archives", "");
    cluster.write_file("bad.tar", "nonsense");
    for archive in ["bad.tar", "nowhere.tar"] {
        let error = cluster.expect_failure(1, &format!("kube-config load {archive}"));
        assert!(error.contains(archive), "{error}");
    }
    let archive = tests::repository_root().join("out/images/bramble_arm-single.oci.tar");
    std::fs::copy(archive, cluster.working_dir_on_host(1).join("arm.tar")).expect("hack/images made it");
    let error = cluster.expect_failure(1, "kube-config load arm.tar");
    assert!(error.contains("amd64") || error.contains("x86_64") || error.contains("arm64"), "{error}");
}
