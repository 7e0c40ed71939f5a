//! A layer adds an archive on loopback with its own key, and takes the kernel from it.

use super::*;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

/// Serves a directory until the test ends. Returns its address.
pub(super) fn serve_directory(directory: PathBuf) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };
            let (status, body) = match fs::read(directory.join(&path[1..])) {
                Ok(body) => ("200 OK", body),
                Err(_) => ("404 Not Found", Vec::new()),
            };
            let head =
                format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
            let _ = stream.write_all(&[head.as_bytes(), &body].concat());
        }
    });
    address
}

/// A project whose layer `mine` takes the kernel from the archive of a vendor.
struct VendorProject {
    project: TestProject,
    vendor_key: TestArchiveKey,
    layer: String,
}

impl VendorProject {
    fn new(vendor_version: &str) -> Self {
        let (project, vendor_key) = (TestProject::new(), TestArchiveKey::new("vendor"));
        let mut kernel = vec![7; 4096];
        kernel[56..60].copy_from_slice(b"ARMd");
        // The kernel is split as in Debian's packages from Linux 6.19 on.
        let packages: [(&str, &str, &[TestDebFile<'_>]); 5] = [
            ("linux-image-vendor", "linux-binary-9, linux-base-9", &[]),
            ("linux-binary-9", "", &[TestDebFile::File("usr/lib/modules/9.0/vmlinuz", &kernel)]),
            (
                "linux-base-9",
                "",
                &[
                    TestDebFile::File("usr/lib/modules/9.0/modules.builtin", b"kernel/fs/ext4.ko\n"),
                    TestDebFile::File("usr/lib/modules/9.0/dtb/acme/vendor.dtb", b"vendor's tree"),
                    TestDebFile::File("usr/lib/modules/9.0/dtb/overlays/fan.dtbo", b"vendor's overlay"),
                ],
            ),
            ("base", "", &[TestDebFile::File("etc/version", b"vendor")]),
            ("base-lib", "", &[TestDebFile::File("usr/lib/libtest.so", b"vendor")]),
        ];
        let archive =
            TestArchive { directory: "vendor", key: &vendor_key, version: vendor_version, compression: "gz" };
        project.write_archive(&archive, &packages);
        let source = r#"suites = ["test"], codename = "test", components = ["main"]"#;
        let mirror = project.path("mirror").display().to_string();
        let suite = format!("keyring = \"k\"\nsources = [{{ uri = \"file://{mirror}\", {source} }}]\n");
        project.write_file("repo/image-builder/suites/test.toml", suite.as_bytes());
        project.write_file("mine/vendor.gpg", &vendor_key.certificate());
        let uri = serve_directory(project.path("vendor"));
        let layer = format!(
            r#"name = "mine"
            sources = [{{ uri = "{uri}", {source}, keyring = "vendor.gpg", packages = ["linux-*"] }}]
            kernels = [{{ boards = ["test"], package = "linux-image-vendor", dtbs = [{{ file = "vendor.dtb" }}] }}]
            "#
        );
        Self { project, vendor_key, layer }
    }

    fn create_lock(&self, layer: &str) -> Result<PackageLock> {
        self.project.write_file("mine/layer.toml", layer.as_bytes());
        let (suite, _) = self.project.open_project()?.0.load_suite("test")?;
        self.project.create_lock_after(None, &suite)
    }
}

fn locked_version<'a>(lock: &'a PackageLock, name: &str) -> &'a str {
    &lock.deb.iter().find(|deb| deb.name == name).unwrap().version
}

#[test]
fn layer_takes_the_kernel_from_its_own_source() {
    let vendor = VendorProject::new("2.0");
    let project = &vendor.project;
    // Neither the module nor the overlay of the board's own kernel fits that of the vendor.
    project.write_file("repo/image-builder/layers/bramble/recipes/web/files/x.dts", b"not compiled");
    project.write_recipe(&format!(
        "{TEST_RECIPE}kernel = {{ modules = [\"ext4\", \"gone\"] }}\n\
         overlays = [{{ name = \"x\", source = \"x.dts\", enabled = true }}]\n"
    ));
    let lock = vendor.create_lock(&vendor.layer).unwrap();
    assert_eq!(locked_version(&lock, "linux-binary-9"), "2.0");
    assert_eq!(locked_version(&lock, "base"), "1.0", "the source's list does not have it");
    let card = CardContent::read_image(&project.build_image(&lock, "cache", "out").unwrap().image).unwrap();
    let kernel = flate2::read::GzDecoder::new(card.boot.read_file("slot-a/kernel").unwrap());
    assert!(std::io::read_to_string(kernel).unwrap().starts_with('\x07'));
    assert_eq!(as_text(card.boot.read_file("slot-a/vendor.dtb")), "vendor's tree");
    assert_eq!(as_text(card.boot.read_file("slot-a/overlays/fan.dtbo")), "vendor's overlay");
    assert!(card.boot.get("slot-a/overlays/README").is_some() && card.boot.get("slot-a/test.dtb").is_none());
    assert!(!as_text(card.boot.read_file("config.txt")).contains("dtoverlay"));
    assert_eq!(as_text(card.root.read_file("etc/version")), "1.0");
    assert!(card.root.get("usr/lib/modules/9.0/modules.builtin").is_some());
    assert!(
        ["vmlinuz", "dtb"].iter().all(|name| card.root.get(&format!("usr/lib/modules/9.0/{name}")).is_none())
    );
    // The layer's own recipes are written for its kernel.
    project.write_file("mine/recipes/fan/fan.toml", b"kernel = { modules = [\"pwm-fna\"] }\n");
    let error = format!("{:#}", project.build_image(&lock, "cache", "out").unwrap_err());
    assert!(error.contains("fan.toml:1: kernel.modules[0]: the kernel has no module \"pwm-fna\""), "{error}");
}

#[test]
fn listed_package_comes_from_its_source_even_if_it_is_older() {
    let vendor = VendorProject::new("0.5");
    let first_lock = vendor.create_lock(&vendor.layer).unwrap();
    let lock = vendor.create_lock(&vendor.layer.replace("\"linux-*\"", "\"linux-*\", \"base-lib\"")).unwrap();
    assert_eq!((locked_version(&lock, "base-lib"), locked_version(&lock, "base")), ("0.5", "1.0"));
    let (project, board) = vendor.project.open_project().unwrap();
    let request = project.package_request(&board);
    assert!(lock.matches_request("test", &request) && !first_lock.matches_request("test", &request));
}

#[test]
fn invalid_sources_and_kernels_of_a_layer_are_refused() {
    let vendor = VendorProject::new("2.0");
    for (old_text, new_text, message) in [
        (", packages = [\"linux-*\"]", "", "layer.toml:2: sources[0].uri: a layer's source needs `packages`"),
        ("\"linux-*\"", "\"linux-*\", \"bse\"", "has no package that matches \"bse\""),
        ("keyring = \"vendor.gpg\", ", "", "no signature is valid"),
        (
            "keyring = ",
            "key = { url = \"u\", fingerprint = \"F\" }, keyring = ",
            "only one of `keyring` and `key`",
        ),
        ("vendor.gpg", "missing.gpg", "mine/missing.gpg"),
        ("boards = [\"test\"]", "boards = [\"tset\"]", "kernels[0].boards[0]: \"tset\" is not a known board"),
    ] {
        let error =
            format!("{:#}", vendor.create_lock(&vendor.layer.replace(old_text, new_text)).unwrap_err());
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn key_of_a_layer_is_not_valid_for_other_sources() {
    let vendor = VendorProject::new("2.0");
    let archive =
        TestArchive { directory: "mirror", key: &vendor.vendor_key, version: "1.0", compression: "xz" };
    vendor.project.write_archive(&archive, &[]);
    let error = format!("{:#}", vendor.create_lock(&vendor.layer).unwrap_err());
    assert!(error.contains("mirror/dists/test/InRelease: no signature is valid"), "{error}");
}
