//! Creates the image of the test pods, so that they need no registry. It has one small file: the pods mount this
//! program and its libraries from the node.

use std::io;

use ring::digest::{SHA256, digest};
use serde_json::json;

pub(super) const IMAGE_NAME: &str = "localhost/bramble-check:1";
/// The client sends nothing, and expects the content of this file from the server.
pub(super) const GREETING_FILE: &str = "greeting";
pub(super) const GREETING: &[u8] = b"kube-config check --hardware\n";

/// Returns an archive in the format of `docker save`.
pub(super) fn create_image_archive() -> io::Result<Vec<u8>> {
    let layer = create_tar(&[(GREETING_FILE, GREETING)])?;
    let (architecture, variant) = match std::env::consts::ARCH {
        "x86_64" => ("amd64", ""),
        "aarch64" => ("arm64", ""),
        "arm" => ("arm", "v7"),
        other => (other, ""),
    };
    let config = json!({
        "os": "linux",
        "architecture": architecture,
        "variant": variant,
        "config": {},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", hex::encode(digest(&SHA256, &layer)))]},
    });
    let manifest = json!([{"Config": "config.json", "RepoTags": [IMAGE_NAME], "Layers": ["layer.tar"]}]);
    create_tar(&[
        ("manifest.json", manifest.to_string().as_bytes()),
        ("config.json", config.to_string().as_bytes()),
        ("layer.tar", &layer),
    ])
}

fn create_tar(files: &[(&str, &[u8])]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        archive.append_data(&mut header, name, *content)?;
    }
    archive.into_inner()
}
