//! Tests loading images from archives, with unusual and malicious content.

use std::io::Write;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::common::{
    OciArchive, TarBuilder, TestImage, TestNode, list_layer_files, with_name, with_platform,
};
use runtime::{ContainerRuntime, RegistryConfigs, RuntimeError};
use tar::EntryType;

/// Loads an image and returns the directories of its layers, lowest layer first.
async fn load_layers(node: &TestNode, image: &TestImage) -> Result<Vec<PathBuf>, RuntimeError> {
    let archive = node.dir.path().join("image.tar");
    std::fs::write(&archive, image.to_docker_save("t:1")).unwrap();
    let image = node.runtime.load_image_archive(&archive).await?.remove(0);
    let record: serde_json::Value =
        serde_json::from_slice(&std::fs::read(node.dir.path().join("lib/images/images.json")).unwrap())
            .unwrap();
    let record = record.as_array().unwrap().iter().find(|r| r["image"]["id"] == image.id.as_str()).unwrap();
    let names = record["layers"].as_array().unwrap();
    Ok(names.iter().map(|n| node.dir.path().join("lib/layers").join(n.as_str().unwrap())).collect())
}

fn file_mode(path: &Path) -> u32 {
    std::fs::symlink_metadata(path).unwrap().permissions().mode() & 0o7777
}

#[tokio::test]
async fn all_tar_entry_types_are_unpacked() {
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let lower_layer = TarBuilder::new()
        .dir("opt", 0o2750)
        .dir("gone", 0o755)
        .file("gone/x", 0o644, b"")
        .file("old", 0o644, b"");
    // The layer has no entry for the parent directory of `opt/new`. No layer has one for those of
    // `deep/er/file`.
    let upper_layer = TarBuilder::new()
        .owned_file("opt/new", 0o4755, 33, 34, b"suid")
        .file("deep/er/file", 0o600, b"d")
        .link("hard", "opt/new", true)
        .link("soft", "../../../etc/passwd", false)
        .device("null", EntryType::Char, 1, 3)
        .device("pipe", EntryType::Fifo, 0, 0)
        .file(".wh.old", 0o644, b"")
        .file(".wh.gone", 0o644, b"")
        .dir("gone", 0o700)
        .dir("swap", 0o755)
        .file("swap/inner", 0o644, b"")
        .file("swap", 0o644, b"now a file")
        .file("opaque/.wh..wh..opq", 0o644, b"")
        // `cap_net_raw+ep` in the binary format of revision 2.
        .file_with_xattr(
            "ping",
            0o755,
            "security.capability",
            &[1, 0, 0, 2, 0, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
        )
        .file_with_xattr("sly", 0o755, "trusted.overlay.redirect", b"/etc");
    let dirs = load_layers(&node, &TestImage::new(vec![lower_layer.into_bytes(), upper_layer.into_bytes()]))
        .await
        .unwrap();
    let path_in_layer = |name: &str| dirs[1].join(name);
    assert_eq!(
        file_mode(&path_in_layer("opt")),
        0o2750,
        "a directory without an entry has the mode of the layer below"
    );
    assert_eq!(file_mode(&path_in_layer("deep/er")), 0o755);
    let metadata = std::fs::metadata(path_in_layer("opt/new")).unwrap();
    assert_eq!(
        (file_mode(&path_in_layer("opt/new")), metadata.uid(), metadata.gid(), metadata.mtime()),
        (0o4755, 33, 34, 1_600_000_000)
    );
    assert_eq!(metadata.ino(), std::fs::metadata(path_in_layer("hard")).unwrap().ino());
    assert_eq!(std::fs::read_link(path_in_layer("soft")).unwrap(), Path::new("../../../etc/passwd"));
    let kind = |name: &str| std::fs::symlink_metadata(path_in_layer(name)).unwrap();
    assert!(kind("null").file_type().is_char_device() && kind("null").rdev() == 0x103);
    assert!(kind("pipe").file_type().is_fifo());
    assert!(kind("old").file_type().is_char_device() && kind("old").rdev() == 0, "a whiteout");
    assert_eq!(std::fs::read(path_in_layer("swap")).unwrap(), b"now a file");
    let xattr = |name: &str, attribute: &str| {
        let mut value = [0; 64];
        rustix::fs::lgetxattr(path_in_layer(name), attribute, &mut value).map(|n| value[..n].to_vec())
    };
    assert_eq!(xattr("gone", "trusted.overlay.opaque").unwrap(), b"y", "deleted and created again");
    assert_eq!(xattr("opaque", "trusted.overlay.opaque").unwrap(), b"y");
    assert_eq!(xattr("ping", "security.capability").unwrap().len(), 20);
    assert!(
        xattr("sly", "trusted.overlay.redirect").is_err(),
        "images cannot set the attributes of overlayfs"
    );
    node.clean_up().await;
}

#[tokio::test]
async fn malicious_layers_cannot_write_outside_their_directory() {
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let canary = node.dir.path().join("canary");
    let canary_path = canary.display().to_string();
    let huge = {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(EntryType::Regular);
        header.set_mode(0o644);
        header.set_mtime(0);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(1 << 40);
        TarBuilder::new().raw_entry("huge", header, b"little")
    };
    for (description, tar) in [
        ("dot dot", TarBuilder::new().file("../../../canary", 0o644, b"x")),
        ("dot dot inside", TarBuilder::new().file("a/../../canary", 0o644, b"x")),
        ("hard link out", TarBuilder::new().link("h", "../../../../../../etc/passwd", true)),
        (
            "hard link to the host's file",
            TarBuilder::new().link("h", "/etc/passwd", true).file("h", 0o644, b"owned"),
        ),
        ("whiteout of the parent", TarBuilder::new().file("a/.wh...", 0o644, b"")),
        ("the root as a file", TarBuilder::new().file(".", 0o644, b"x")),
        ("a file as a directory", TarBuilder::new().file("f", 0o644, b"").file("f/x", 0o644, b"")),
        ("longer than it is", huge),
    ] {
        let error = load_layers(&node, &TestImage::new(vec![tar.into_bytes()])).await;
        assert!(error.is_err(), "{description} was accepted");
        assert!(!canary.exists(), "{description} wrote outside the layer's directory");
        assert!(
            list_layer_files(&node).iter().all(|n| n.ends_with(".size")),
            "{description} left {:?}",
            list_layer_files(&node)
        );
    }
    assert!(node.runtime.list_images().await.is_empty());
    // Symbolic links to directories are followed, but only inside the layer. If the directory does not exist
    // there, it is created.
    let layer = TarBuilder::new().link("l", &canary_path, false).file("l/x", 0o644, b"in");
    let dirs = load_layers(&node, &TestImage::new(vec![layer.into_bytes()])).await.unwrap();
    assert!(!canary.exists());
    assert_eq!(std::fs::read(dirs[0].join(canary_path.trim_start_matches('/')).join("x")).unwrap(), b"in");
    std::fs::create_dir(&canary).unwrap();
    let layer = TarBuilder::new()
        .link("l", &canary_path, false)
        .dir(canary_path.trim_start_matches('/'), 0o755)
        .file("l/x", 0o644, b"in");
    let dirs = load_layers(&node, &TestImage::new(vec![layer.into_bytes()])).await.unwrap();
    assert!(!canary.join("x").exists());
    assert_eq!(std::fs::read(dirs[0].join(canary_path.trim_start_matches('/')).join("x")).unwrap(), b"in");
    node.clean_up().await;
}

/// Tests layers that build tools on other systems, or scripts, produce.
#[tokio::test]
async fn unusual_layers_are_unpacked() {
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let lower_layer = TarBuilder::new().dir("opt/v2", 0o2750).file("opt/v2/a", 0o644, b"a");
    let upper_layer = TarBuilder::new()
        .dir("./", 0o700)
        // macOS adds such extended attributes. The second one is large.
        .file_with_xattr("app", 0o755, "com.apple.provenance", &[1, 0, 0])
        .file_with_xattr("app2", 0o755, "com.apple.ResourceFork", &vec![7; 100_000])
        .file_with_xattr("app3", 0o755, "user.note", b"kept")
        .file("usr/bin/../lib/tool", 0o755, b"tool")
        .link("tool", "usr/lib/x/../tool", true)
        // The directory that this link refers to is only in the layer below.
        .link("opt/current", "/opt/v2", false)
        .file("opt/current/b", 0o644, b"b")
        .link("opt/next", "../opt/./current/../v3", false)
        .file("opt/next/deep/c", 0o644, b"c")
        .file("opt/current/.wh.a", 0o644, b"");
    let dirs = load_layers(&node, &TestImage::new(vec![lower_layer.into_bytes(), upper_layer.into_bytes()]))
        .await
        .unwrap();
    let read = |path: &str| std::fs::read(dirs[1].join(path)).unwrap();
    assert_eq!((read("app"), read("app2")), (b"x".to_vec(), b"x".to_vec()));
    let mut value = [0; 8];
    assert_eq!(rustix::fs::lgetxattr(dirs[1].join("app3"), "user.note", &mut value), Ok(4));
    assert_eq!((read("usr/lib/tool"), read("tool")), (b"tool".to_vec(), b"tool".to_vec()));
    assert_eq!((read("opt/v2/b"), read("opt/v3/deep/c")), (b"b".to_vec(), b"c".to_vec()));
    assert_eq!(file_mode(&dirs[1].join("opt/v2")), 0o2750, "the mode is the same as in the layer below");
    assert!(std::fs::symlink_metadata(dirs[1].join("opt/v2/a")).unwrap().file_type().is_char_device());
    assert_eq!(file_mode(&dirs[1]), 0o755, "the mode of the root directory is not taken from the layer");
    node.clean_up().await;
}

#[tokio::test]
async fn archives_with_nested_indexes_and_artifacts_load() {
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let load = async |name: &str, bytes: Vec<u8>| {
        let path = node.dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        node.runtime.load_image_archive(&path).await
    };
    let image =
        |content: &[u8]| TestImage::new(vec![TarBuilder::new().file("f", 0o644, content).into_bytes()]);
    let node_architecture = image(b"own").architecture;

    let mut archive = OciArchive::default();
    let manifest = with_platform(archive.add_image(&image(b"nested")), &node_architecture);
    let inner_index = archive.add_image_index(&[manifest]);
    let outer_index = with_name(archive.add_image_index(&[inner_index]), "docker.io/odd/ii:latest");
    let images = load("nested", archive.into_tar(&[outer_index])).await.unwrap();
    assert_eq!(images[0].tags, ["docker.io/odd/ii:latest"]);

    // One archive contains an image and an SBOM, and the other one only the SBOM.
    let mut archive = OciArchive::default();
    let entry = with_name(archive.add_image(&image(b"with sbom")), "odd/sbom:1");
    let empty = archive.add_blob("application/vnd.oci.empty.v1+json", b"{}".to_vec());
    let sbom = serde_json::json!({
        "schemaVersion": 2, "artifactType": "application/vnd.example.sbom", "config": empty, "layers": [empty],
    });
    let sbom = archive.add_blob("application/vnd.oci.image.manifest.v1+json", sbom.to_string().into_bytes());
    let only_sbom = OciArchive(archive.0.clone()).into_tar(std::slice::from_ref(&sbom));
    let images = load("sbom", archive.into_tar(&[sbom, entry])).await.unwrap();
    assert_eq!(images.iter().map(|image| &image.tags).collect::<Vec<_>>(), [&["docker.io/odd/sbom:1"]]);
    let error = load("only-sbom", only_sbom).await.unwrap_err().to_string();
    assert!(error.contains("application/vnd.example.sbom"), "{error}");

    // The platform of an index entry has priority over the one in the image's config. If several images have
    // the same name, the one with the best platform gets it.
    let mut foreign_image = image(b"cross-built");
    foreign_image.architecture = "s390x".into();
    let second_best = if node_architecture == "amd64" { "386" } else { "arm" };
    let mut archive = OciArchive::default();
    let best_entry =
        with_name(with_platform(archive.add_image(&foreign_image), &node_architecture), "odd/cross:1");
    let other_entry =
        with_name(with_platform(archive.add_image(&image(b"32 bits")), second_best), "odd/cross:1");
    let images = load("cross", archive.into_tar(&[best_entry, other_entry])).await.unwrap();
    assert_eq!(images.iter().map(|image| &image.id).collect::<Vec<_>>(), [&foreign_image.image_id()]);
    node.clean_up().await;
}

#[tokio::test]
async fn archives_of_all_formats_load() {
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let image = TestImage::new(vec![TarBuilder::new().file("a", 0o644, b"one").into_bytes()]);
    let plain = image.to_docker_save("forms:1");
    let mut gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gz.write_all(&plain).unwrap();
    let zstd = ruzstd::encoding::compress_to_vec(&plain[..], ruzstd::encoding::CompressionLevel::Fastest);
    let oci = {
        let mut archive = OciArchive::default();
        let entry = with_platform(archive.add_image(&image), &image.architecture);
        let mut other_entry = with_platform(entry.clone(), "s390x");
        other_entry["digest"] = format!("sha256:{}", "0".repeat(64)).into();
        let index = with_name(archive.add_image_index(&[other_entry, entry]), "docker.io/library/oci:2");
        archive.into_tar(&[index])
    };
    for (name, bytes) in
        [("plain", plain.clone()), ("gzip", gz.finish().unwrap()), ("zstd", zstd), ("oci", oci)]
    {
        let path = node.dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        let images = node.runtime.load_image_archive(&path).await.unwrap();
        assert_eq!(images[0].id, image.image_id(), "{name}");
        assert_eq!(images[0].size, 3);
    }
    let stored_image = node.runtime.get_image("forms:1").await.unwrap();
    assert_eq!(stored_image.env, ["PATH=/bin", "FROM_IMAGE=yes"]);
    assert_eq!(stored_image.tags, ["docker.io/library/forms:1", "docker.io/library/oci:2"]);
    assert_eq!(node.runtime.get_image(&stored_image.id).await.unwrap(), stored_image);

    let mut foreign_image = image.clone();
    foreign_image.architecture = "s390x".into();
    let path = node.dir.path().join("foreign");
    std::fs::write(&path, foreign_image.to_docker_save("foreign:1")).unwrap();
    let error = node.runtime.load_image_archive(&path).await.unwrap_err();
    assert!(
        matches!(&error, RuntimeError::WrongArchitecture { offered, .. } if offered == "linux/s390x"),
        "{error}"
    );
    std::fs::write(&path, b"no archive at all, but long enough to look at").unwrap();
    assert!(node.runtime.load_image_archive(&path).await.is_err());
    let mut corrupt_archive = image.to_docker_save("lying:1");
    let index = corrupt_archive.windows(3).position(|w| w == b"one").unwrap();
    corrupt_archive[index] = b'O';
    std::fs::write(&path, corrupt_archive).unwrap();
    node.runtime.remove_image(&stored_image.id).await.unwrap();
    let error = node.runtime.load_image_archive(&path).await.unwrap_err().to_string();
    assert!(error.contains("layer content is"), "{error}");
    assert!(
        list_layer_files(&node).iter().all(|n| n.ends_with(".size")),
        "unused layers stay: {:?}",
        list_layer_files(&node)
    );
    node.clean_up().await;
}

#[tokio::test]
async fn oversized_tar_headers_are_refused() {
    let node = TestNode::without_image(RegistryConfigs::default()).await;
    let comment = vec![b'x'; 4 << 20];
    let layer_with_large_header = || TarBuilder::new().pax_header("comment", &comment).file("f", 0o644, b"x");
    let error =
        load_layers(&node, &TestImage::new(vec![layer_with_large_header().into_bytes()])).await.unwrap_err();
    assert!(error.to_string().contains("headers of more than"), "{error}");
    // The agent itself reads the headers of the archive that contains the layers.
    let archive = node.dir.path().join("image.tar");
    let image =
        TestImage::new(vec![TarBuilder::new().file("f", 0o644, b"x").into_bytes()]).to_docker_save("t:1");
    std::fs::write(&archive, [&layer_with_large_header().into_bytes()[..], &image[..]].concat()).unwrap();
    let error = node.runtime.load_image_archive(&archive).await.unwrap_err();
    assert!(error.to_string().contains("headers of more than"), "{error}");
    node.clean_up().await;
}

#[tokio::test]
async fn incomplete_data_is_deleted_when_the_runtime_starts() {
    let mut node = TestNode::new().await;
    let layers = node.dir.path().join("lib/layers");
    let name = list_layer_files(&node).into_iter().find(|n| !n.ends_with(".size")).unwrap();
    // A partly unpacked layer, a layer that no image uses, and a downloaded blob.
    std::fs::create_dir_all(layers.join(format!(".tmp-{name}/half"))).unwrap();
    std::fs::create_dir(layers.join("0123456789abcdef01234567")).unwrap();
    std::fs::write(node.dir.path().join("lib/images/ingest/abc"), b"x").unwrap();
    node.restart_runtime().await;
    assert_eq!(list_layer_files(&node).len(), 2, "{:?}", list_layer_files(&node));
    assert!(!node.dir.path().join("lib/images/ingest/abc").exists());
    assert!(node.runtime.get_image("base:1").await.is_some());
    // An image is removed from the list if one of its layers is missing.
    std::fs::remove_dir_all(layers.join(name)).unwrap();
    node.restart_runtime().await;
    assert!(node.runtime.list_images().await.is_empty());
    node.clean_up().await;
}
