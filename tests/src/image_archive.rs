//! Archives of images that tests create, for `kube-config load`.

use ring::digest::{SHA256, digest};

/// Adds a file with a mode and an owner to an archive.
pub fn append_file(
    archive: &mut tar::Builder<Vec<u8>>,
    path: &str,
    (mode, owner): (u32, u64),
    content: &[u8],
) {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(mode);
    header.set_uid(owner);
    header.set_gid(owner);
    header.set_mtime(1);
    archive.append_data(&mut header, path, content).expect("a tar in memory");
}

/// Creates a docker-save archive of an image with one layer. `settings` is the field `config` of its config.
pub fn create_image_archive(image_name: &str, layer: &[u8], settings: &serde_json::Value) -> Vec<u8> {
    let diff_id = hex::encode(digest(&SHA256, layer));
    let architecture = if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" };
    let config = serde_json::json!({
        "architecture": architecture, "os": "linux", "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{diff_id}")]},
    });
    let config = config.to_string().into_bytes();
    let manifest =
        serde_json::json!([{"Config": "config.json", "RepoTags": [image_name], "Layers": ["layer.tar"]}])
            .to_string();
    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in
        [("config.json", &config[..]), ("layer.tar", layer), ("manifest.json", manifest.as_bytes())]
    {
        append_file(&mut archive, path, (0o644, 0), content);
    }
    archive.into_inner().expect("a tar in memory")
}

/// Creates a layer with these files: path, mode and content of each.
pub fn create_layer(files: &[(&str, u32, &[u8])]) -> Vec<u8> {
    let mut layer = tar::Builder::new(Vec::new());
    for (path, mode, content) in files {
        append_file(&mut layer, path, (*mode, 0), content);
    }
    layer.into_inner().expect("a tar in memory")
}

/// Reads a program that runs in an image without libraries.
pub fn read_busybox() -> Vec<u8> {
    std::fs::read("/bin/busybox").expect("hack/setup --test installs busybox-static")
}
