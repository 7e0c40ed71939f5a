//! The notices in `image-builder/notices` hold the automatic update of a cluster that runs the previous release.

use std::fs::{self, File};
use std::path::Path;

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use tests::TestCluster;
use update_bundle::{BundleManifest, MANIFEST_FORMAT, ROOT_FILE_NAME, ReleaseNotice, SigningKey};

use super::old_agent_path;

/// The system of a card that `hack/image` has built from the previous release.
const OLD_SYSTEM: &str = "Bramble 0.1.0-g25db34d3bb-deb20270101.1f3a9c (rpi-3)";
const NOTICE_VERSION: &str = "0.1.0";
const NOTICE: &str = include_str!("../../../../image-builder/notices/0.1.0.txt");

/// Writes a signed bundle of this version with the notice, its index, and the public key.
fn publish_release(directory: &Path) {
    let version = env!("CARGO_PKG_VERSION");
    let notice_name = ReleaseNotice { version: NOTICE_VERSION.into(), text: NOTICE.into() }.file_name();
    let content = |name: &str| if name == notice_name { NOTICE.as_bytes() } else { &b"bramble.slot=a"[..] };
    let names = [notice_name.as_str(), "boot/cmdline.txt", ROOT_FILE_NAME];
    let manifest = BundleManifest {
        format: MANIFEST_FORMAT.into(),
        version: version.into(),
        board: "rpi-3".into(),
        arch: "arm64".into(),
        files: names.map(|name| update_bundle::describe_file(name, content(name)).unwrap()).into(),
    };
    let (key, _) = SigningKey::generate().unwrap();
    let output = File::create(directory.join("bramble.update")).unwrap();
    update_bundle::write_bundle(output, &manifest, &key, |file| Ok(content(&file.name))).unwrap();
    let bundle = json!({"version": version, "board": "rpi-3", "url": "bramble.update"});
    let index = json!({"format": "bramble-update-index/1", "bundles": [bundle]});
    fs::write(directory.join("index.json"), index.to_string()).unwrap();
    fs::write(directory.join("key.pem"), key.public_key_pem()).unwrap();
}

#[test]
#[ignore = "needs BRAMBLE_OLD_BIN, an older agent: hack/test --release"]
fn automatic_update_waits_until_the_owner_agrees() {
    let arguments = format!("--nodes 1 --no-workload --bin {}", old_agent_path().display());
    let cluster = TestCluster::start("old-notice", &arguments);
    publish_release(&cluster.working_dir_on_host(1));
    cluster.run(1, "install -D key.pem /etc/bramble/update-keys/key.pem");
    cluster.run(1, "setsid python3 -m http.server --bind 127.0.0.1 8000 >/dev/null 2>&1 &");
    cluster.run(1, &format!("rm /etc/os-release && echo 'PRETTY_NAME=\"{OLD_SYSTEM}\"' >/etc/os-release"));
    cluster.run_node_actions(1, "--restart-agent");
    cluster.api::<Node>().wait_for("node1", "is Ready with the system of a card", |node| {
        api_client::node::is_node_ready(node) && json!(node.status)["nodeInfo"]["osImage"] == OLD_SYSTEM
    });
    let read_window =
        || -> Value { serde_json::from_str(&cluster.run(1, "kube-config upgrade --window --json")).unwrap() };

    let options =
        r#"--window "$(LC_ALL=C date -u '+%a %H:%M') UTC" --index http://127.0.0.1:8000/index.json"#;
    cluster.wait_for_success(1, &format!("kube-config upgrade {options}"));
    cluster.wait_for_success(1, "kube-config upgrade --window --json | grep -q heldBack");
    let window = read_window();
    assert_eq!(window["lastResult"]["notices"], json!([NOTICE_VERSION]), "{window}");
    assert_eq!(window["running"], Value::Null);
    assert_eq!(
        cluster.kubectl_get("node node1")["metadata"]["annotations"]["bramble.io/upgrade"],
        Value::Null
    );
    let (output, agree) =
        (cluster.run(1, "kube-config upgrade --window"), format!("--agree {NOTICE_VERSION}"));
    assert!(NOTICE.lines().all(|line| output.contains(line)) && output.contains(&agree), "{output}");

    // The update now begins, unless the machine's clock is not synchronized.
    cluster.run(1, &format!("kube-config upgrade {agree}"));
    cluster.wait_for_success(
        1,
        "kube-config upgrade --window --json | grep -Eq 'currentNode|No time server|installed'",
    );
    assert_eq!(read_window()["agreedNotices"], json!([NOTICE_VERSION]));
}
