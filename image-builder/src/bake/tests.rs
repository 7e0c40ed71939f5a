//! Builds whole images from a Debian mirror that the test creates and signs.

mod device_trees;
mod layer_kernel;
mod raspberry_pi_kernel;
mod tampered_archive;

use super::*;
use crate::debian::archive_client::ArchiveClient;
use crate::debian::cache::DownloadFallback;
use crate::debian::dependencies::PackageRequest;
use crate::debian::lock_builder::{IndexMismatch, LockInputs, create_lock};
use crate::debian::test_packages::{TestArchiveKey, TestDebFile, build_test_deb};
use crate::inspect::{CardContent, describe_differences};
use crate::root_fs::file_tree::FileKind;
use crate::root_fs::preloaded_images::tests::docker_archive;
use crate::schema::{Arch, DebianSuite};
use indicatif::ProgressDrawTarget;
use std::collections::BTreeMap;
use tempfile::TempDir;

const TEST_BOARD: &str = r#"
description = "A board of the tests"
arch = "arm64"
target = "aarch64-unknown-linux-gnu"
suite = "test"
layout = "small"
kernel = "linux-image-test"
kernel_aliases = ["kernel8.img"]
dtbs = [{ file = "test.dtb", aliases = ["other.dtb"] }]
firmware = { package = "raspi-firmware", files = ["start.elf"] }
consoles = ["ttyS1,115200"]
cmdline = ["cma=64M"]
config_txt = ["arm_64bit=1"]
"#;

const TEST_LAYOUT: &str = r#"
boot_state_sectors = [64, 72]
partitions = [
  { role = "boot", label = "BRAMBLE", start_mib = 4, size_mib = 40 },
  { role = "root-a", start_mib = 44, size_mib = 8 },
  { role = "root-b", start_mib = 52, size_mib = 8 },
  { role = "data", label = "bramble-data", start_mib = 60, size_mib = 68 },
]
"#;

const TEST_RECIPE: &str = r#"
packages = ["base"]
remove = ["/usr/share/doc/**"]
keep = ["/usr/share/doc/*/copyright"]
sysusers = ["u web - \"Web server\" /opt/web"]
cmdline = ["rootwait"]
files = [
  { path = "/usr/lib/bramble/bramble", input = "agent", mode = "0755" },
  { path = "/etc/motd", text = "@VERSION@ on @BOARD@", substitute = true },
  { path = "/opt/web/index.html", source = "index.html", owner = "web", group = "web" },
]
boot_files = [{ path = "bramble.toml", text = "hostname = \"\"\n" }]
data_directories = [{ path = "var", mode = "0750" }]
units = { enable = ["web.service"], mask = ["slow.service"] }
settings = { labels = { disk = "card" } }
"#;

const TEST_UNIT: &[u8] = b"[Service]\nExecStart=/bin/true\n[Install]\nWantedBy=multi-user.target\n";

/// Where and how a test writes an archive.
struct TestArchive<'a> {
    directory: &'a str,
    key: &'a TestArchiveKey,
    /// The version of the release and of all packages.
    version: &'a str,
    /// The ending of the package index: `xz` or `gz`.
    compression: &'a str,
}

/// A repository and a signed Debian mirror in a temporary directory.
struct TestProject {
    dir: TempDir,
    key: TestArchiveKey,
}

impl TestProject {
    fn new() -> Self {
        let project = Self { dir: tempfile::tempdir().unwrap(), key: TestArchiveKey::new("archive") };
        project.write_file("repo/board-configs/test.toml", TEST_BOARD.as_bytes());
        project.write_file("repo/image-builder/layouts/small.toml", TEST_LAYOUT.as_bytes());
        project.write_file("repo/image-builder/layers/bramble/layer.toml", b"name = \"bramble\"\n");
        project.write_recipe(TEST_RECIPE);
        project.write_file("repo/image-builder/layers/bramble/recipes/web/files/index.html", b"<p>hello\n");
        project.write_file("agent", b"\x7fELF agent");
        project.write_file("init", b"\x7fELF init");
        project.write_file(
            "my.pub.pem",
            update_bundle::SigningKey::generate().unwrap().0.public_key_pem().as_bytes(),
        );
        project.write_mirror("1.0");
        project
    }

    fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join(path)
    }

    fn write_file(&self, path: &str, bytes: &[u8]) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    fn write_recipe(&self, text: &str) {
        self.write_file("repo/image-builder/layers/bramble/recipes/web/web.toml", text.as_bytes());
    }

    fn write_mirror(&self, version: &str) {
        let mut kernel = vec![0; 4096];
        kernel[56..60].copy_from_slice(b"ARMd");
        let base = [
            TestDebFile::File("bin/true", b"\x7fELF"),
            TestDebFile::File("usr/lib/systemd/system/web.service", TEST_UNIT),
            TestDebFile::File("usr/share/doc/base/README", b"long"),
            TestDebFile::File("usr/share/doc/base/copyright", b"free"),
            TestDebFile::File("etc/version", version.as_bytes()),
        ];
        let kernel = [
            TestDebFile::File("boot/vmlinuz-1", &kernel),
            TestDebFile::File("usr/lib/linux-image-1/test.dtb", b"dtb"),
        ];
        let firmware = [
            TestDebFile::File("usr/lib/raspi-firmware/start.elf", b"elf"),
            TestDebFile::File("usr/lib/firmware/brcm/wifi.bin", b"chip"),
            TestDebFile::File("usr/share/doc/raspi-firmware/copyright", b"binary"),
        ];
        let packages = [
            ("base", "libtest | base-lib", &base[..]),
            ("base-lib", "", &[TestDebFile::File("usr/lib/libtest.so", b"so")]),
            ("linux-image-test", "", &kernel),
            ("raspi-firmware", "", &firmware),
        ];
        self.write_archive(
            &TestArchive { directory: "mirror", key: &self.key, version, compression: "xz" },
            &packages,
        );
    }

    /// Writes a signed archive with the release `test`. Each package is its name, dependencies and files.
    fn write_archive(&self, archive: &TestArchive<'_>, packages: &[(&str, &str, &[TestDebFile<'_>])]) {
        let TestArchive { directory, key, version, compression } = *archive;
        let mut index = String::new();
        for (name, depends, files) in packages {
            let deb = build_test_deb(files, "xz");
            let (path, sum) = (format!("pool/{name}.deb"), hash::sha256_hex(&deb));
            self.write_file(&format!("{directory}/{path}"), &deb);
            index += &format!(
                "Package: {name}\nVersion: {version}\nArchitecture: arm64\nDepends: {depends}\nFilename: {path}\nSize: {}\nSHA256: {sum}\n\n",
                deb.len()
            );
        }
        let mut encoder: Box<dyn std::io::Read + '_> = match compression {
            "xz" => Box::new(liblzma::read::XzEncoder::new(index.as_bytes(), 1)),
            _ => Box::new(flate2::read::GzEncoder::new(index.as_bytes(), flate2::Compression::fast())),
        };
        let mut compressed_index = Vec::new();
        std::io::copy(&mut encoder, &mut compressed_index).unwrap();
        let index_path = format!("main/binary-arm64/Packages.{compression}");
        self.write_file(&format!("{directory}/dists/test/{index_path}"), &compressed_index);
        let (sum, size) = (hash::sha256_hex(&compressed_index), compressed_index.len());
        let release = format!(
            "Codename: test\nVersion: {version}\nDate: Sat, 12 Sep 2026 07:55:41 UTC\nSHA256:\n {sum} {size} {index_path}\n"
        );
        self.write_file(&format!("{directory}/dists/test/InRelease"), key.sign(&release).as_bytes());
    }

    fn mirror_suite(&self) -> DebianSuite {
        let uri = self.path("mirror").display().to_string();
        let text = format!(
            "keyring = \"k\"\nsources = [{{ uri = \"file://{uri}\", suites = [\"test\"], codename = \"test\", components = [\"main\"] }}]\n"
        );
        toml::from_str(&text).unwrap()
    }

    fn open_project(&self) -> Result<(Project, LoadedBoard)> {
        let user_layer = self.path("mine");
        Project::open_with_board(
            "test",
            &self.path("repo"),
            user_layer.exists().then_some(user_layer).as_slice(),
        )
    }

    fn create_lock(&self) -> Result<PackageLock> {
        self.create_lock_after(None, &self.mirror_suite())
    }

    fn create_lock_after(&self, previous: Option<&PackageLock>, suite: &DebianSuite) -> Result<PackageLock> {
        let (project, board) = self.open_project()?;
        let requests: BTreeMap<String, PackageRequest> =
            BTreeMap::from([("test".to_owned(), project.package_request(&board))]);
        let keyring = self.key.keyring();
        let now = jiff::Timestamp::now();
        let lock_inputs = LockInputs {
            suite_name: "test",
            suite,
            keyring: &keyring,
            arch: Arch::Arm64,
            requests: &requests,
            previous,
            now,
        };
        create_lock(&ArchiveClient::default(), &lock_inputs, &mut |_| {})
    }

    /// Downloads the packages to `cache` and writes the image to `out`.
    fn build_image(&self, lock: &PackageLock, cache: &str, out: &str) -> Result<BuiltImage> {
        let (project, board) = self.open_project()?;
        self.build_image_of_board(&project, &board, lock, cache, out)
    }

    fn build_image_of_board(
        &self,
        project: &Project,
        board: &LoadedBoard,
        lock: &PackageLock,
        cache: &str,
        out: &str,
    ) -> Result<BuiltImage> {
        let cache = PackageCache::open(&self.path(cache))?;
        let progress = MultiProgress::with_draw_target(ProgressDrawTarget::hidden());
        let fallback = DownloadFallback {
            alternative_url: &|_| None,
            advice: "run `image-builder lock test --refresh`",
        };
        cache.download_missing(
            &ArchiveClient::default(),
            &lock.deb.iter().collect::<Vec<_>>(),
            &fallback,
            &progress,
        )?;
        let build_inputs = BuildInputs {
            version: "1.2".into(),
            epoch: 1_700_000_000,
            agent: Some(self.path("agent")),
            update_keys: vec![self.path("my.pub.pem")],
            update_index: Some("https://a.example/i.json".into()),
        };
        let build = ImageBuild {
            project,
            board,
            lock,
            cache: &cache,
            build_inputs: &build_inputs,
            init: &self.path("init"),
            crates: &[],
            output_directory: &self.path(out),
            progress: &progress,
        };
        build.run()
    }
}

fn as_text(bytes: Option<&[u8]>) -> &str {
    std::str::from_utf8(bytes.unwrap()).unwrap()
}

#[test]
fn image_has_the_content_of_packages_and_recipes() {
    let project = TestProject::new();
    let built_image = project.build_image(&project.create_lock().unwrap(), "cache", "out").unwrap();
    let card = CardContent::read_image(&built_image.image).unwrap();
    let root = |path: &str| card.root.get(path);
    assert_eq!(as_text(card.root.read_file("etc/motd")), "1.2 on test");
    assert_eq!(
        as_text(card.root.read_file("usr/share/bramble/defaults.toml")),
        "[labels]\ndisk = \"card\"\n"
    );
    assert_eq!(card.root.read_file("usr/bin/true"), Some(&b"\x7fELF"[..]));
    assert_eq!(card.root.read_file("usr/lib/bramble/bramble"), Some(&b"\x7fELF agent"[..]));
    assert!(root("usr/share/doc/base/README").is_none() && root("usr/share/doc/base/copyright").is_some());
    assert!(root("usr/lib/firmware/brcm/wifi.bin").is_some() && root("usr/lib/raspi-firmware").is_none());
    assert!(root("usr/share/doc/raspi-firmware/copyright").is_some());
    let page = root("opt/web/index.html").unwrap();
    assert!(page.uid >= 300 && page.uid == page.gid);
    assert!(as_text(card.root.read_file("etc/passwd")).contains(&format!("web:x:{}:", page.uid)));
    let wants = root("etc/systemd/system/multi-user.target.wants/web.service").unwrap();
    assert_eq!(wants.kind, FileKind::Symlink("/usr/lib/systemd/system/web.service".into()));
    assert!(root("etc/bramble/update-keys/my.pub.pem").is_some());
    assert_eq!(as_text(card.root.read_file("usr/share/bramble/update-index")), "https://a.example/i.json\n");
    assert!(root("boot/vmlinuz-1").is_none(), "the kernel is on the boot partition");
    assert_eq!(
        as_text(card.boot.read_file("slot-a/cmdline.txt")),
        "console=ttyS1,115200 cma=64M rootwait bramble.slot=a\n"
    );
    let config = card.boot.read_file("config.txt").unwrap();
    assert_eq!(boot_slots::plan_slot_change(config, Slot::A), boot_slots::ConfigTxtChange::Unchanged);
    let settings = as_text(card.boot.read_file("slot-a/config-block.txt"));
    assert_eq!(settings, "kernel=kernel8.img\ninitramfs initramfs\narm_64bit=1\n");
    assert!(as_text(Some(config)).contains(settings));
    assert_eq!(card.boot.read_file("slot-a/other.dtb"), Some(&b"dtb"[..]));
    let compressed_kernel = card.boot.read_file("slot-a/kernel8.img").unwrap();
    let mut kernel = Vec::new();
    std::io::Read::read_to_end(&mut flate2::read::GzDecoder::new(compressed_kernel), &mut kernel).unwrap();
    assert_eq!(&kernel[56..60], b"ARMd");
    assert_eq!(Some(compressed_kernel), card.boot.read_file("slot-a/kernel"), "older cards name this file");
    assert!(card.boot.get("slot-b").is_some() && card.boot.get("start.elf").is_some());
    assert!(card.boot.get("bramble.toml").is_some());
    let copies = boot_slots::BOOT_STATE_OFFSETS
        .map(|offset| card.head[offset as usize..][..boot_slots::BOOT_STATE_SIZE].try_into().unwrap());
    assert_eq!(boot_slots::newest_state(&copies), Some(boot_slots::BootState::new(Slot::A)));
}

#[test]
fn builds_are_reproducible() {
    let project = TestProject::new();
    let lock = project.create_lock().unwrap();
    let first_build = project.build_image(&lock, "cache", "out").unwrap();
    // The second build has different directories, and its input files have different time stamps.
    let other_project =
        TestProject { dir: tempfile::tempdir().unwrap(), key: TestArchiveKey::new("archive") };
    copy_directory(project.dir.path(), other_project.dir.path());
    let second_build = other_project.build_image(&lock, "elsewhere/cache", "else/where/out").unwrap();
    assert_eq!(describe_differences(&first_build.image, &second_build.image).unwrap(), Vec::<String>::new());
    for ((first_file, _), (second_file, _)) in first_build.files.iter().zip(&second_build.files) {
        assert_eq!(first_file.file_name(), second_file.file_name());
        let sum = |path: &Path| hash::sha256_hex(&fs::read(path).unwrap());
        assert_eq!(sum(first_file), sum(second_file), "{}", first_file.display());
    }
}

fn copy_directory(source_directory: &Path, target_directory: &Path) {
    for entry in fs::read_dir(source_directory).unwrap() {
        let entry = entry.unwrap();
        let target = target_directory.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            fs::create_dir_all(&target).unwrap();
            copy_directory(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[test]
fn differences_between_images_are_explained() {
    let project = TestProject::new();
    let lock = project.create_lock().unwrap();
    let first_build = project.build_image(&lock, "cache", "one").unwrap();
    project.write_recipe(
        &TEST_RECIPE
            .replace("@VERSION@ on", "Release @VERSION@ on")
            .replace("\"rootwait\"", "\"rootdelay=1\""),
    );
    let second_build = project.build_image(&lock, "cache", "two").unwrap();
    let lines = describe_differences(&first_build.image, &second_build.image).unwrap();
    assert_eq!(
        lines,
        [
            "boot: /slot-a/cmdline.txt: contents differ from byte 33 on (53 and 56 bytes)",
            "root: /etc/motd: contents differ from byte 0 on (11 and 19 bytes)",
        ]
    );
}

#[test]
fn recipe_errors_name_line_and_field() {
    let project = TestProject::new();
    let lock = project.create_lock().unwrap();
    let error_after_replacing = |old_text: &str, new_text: &str| {
        project.write_recipe(&TEST_RECIPE.replace(old_text, new_text));
        let error = format!("{:#}", project.build_image(&lock, "cache", "out").map(|b| b.image).unwrap_err());
        error.split_once("web.toml:").map_or(error.clone(), |(_, rest)| rest.to_owned())
    };
    let line = |text: &str| TEST_RECIPE.lines().position(|l| l.contains(text)).unwrap() + 1;
    let expected_error = |text: &str, rest: &str| format!("{}: {rest}", line(text));
    let motd = "path = \"/etc/motd\"";
    assert_eq!(
        error_after_replacing("mode = \"0755\" }", "mod = 1 }").split(": unknown").next().unwrap(),
        expected_error("bramble/bramble", "files[0].mod")
    );
    assert!(
        error_after_replacing("\"/etc/motd\"", "\"etc/motd\"")
            .starts_with(&expected_error(motd, "files[1].path: \"etc/motd\" is not absolute"))
    );
    assert!(
        error_after_replacing("source = \"index.html\"", "source = \"../x\"")
            .starts_with(&expected_error("index.html", "files[2].source: "))
    );
    assert!(
        error_after_replacing("owner = \"web\"", "owner = \"wbe\"")
            .starts_with(&expected_error("index.html", "files[2].owner: the image has no user \"wbe\""))
    );
    assert!(
        error_after_replacing("[\"web.service\"]", "[\"wbe.service\"]")
            .starts_with(&expected_error("units = ", "units.enable[0]: no unit wbe.service"))
    );
    assert!(
        error_after_replacing("/usr/share/doc/**\"]", "/usr/[\"]")
            .starts_with(&expected_error("remove = ", "remove[0]: "))
    );
    assert!(error_after_replacing("remove = ", "when = { boards = [\"tset\"] }\nremove = ").starts_with(
        &expected_error("remove = ", "when.boards[0]: \"tset\" is not a known board: use one of test")
    ));
}

#[test]
fn user_layer_adds_and_replaces_files() {
    let project = TestProject::new();
    project.write_file("mine/layer.toml", b"name = \"mine\"\n");
    project.write_file("mine/recipes/more/files/tree/opt/run", b"#!/bin/sh\n");
    project.write_file("mine/recipes/more/files/app.tar", &docker_archive("arm64"));
    let recipe = r#"
        trees = ["tree"]
        files = [{ path = "/etc/motd", text = "mine" }]
        images = [{ archive = "app.tar" }]
        [settings]
        hostname = "pi"
        labels = { room = "cellar" }
    "#;
    project.write_file("mine/recipes/more/more.toml", recipe.as_bytes());
    project.write_file(
        "mine/recipes/more/other-boards.toml",
        b"when = { arch = [\"armhf\"] }\npackages = [\"nothing\"]\n",
    );
    let built_image = project.build_image(&project.create_lock().unwrap(), "cache", "out").unwrap();
    let root = CardContent::read_image(&built_image.image).unwrap().root;
    assert_eq!(as_text(root.read_file("etc/motd")), "mine");
    let sum = hash::sha256_hex(&docker_archive("arm64"));
    assert_eq!(as_text(root.read_file("usr/share/bramble/images.sha256")), format!("{sum}  app.tar\n"));
    assert_eq!(
        as_text(root.read_file("usr/share/bramble/defaults.toml")),
        "hostname = \"pi\"\n\n[labels]\ndisk = \"card\"\nroom = \"cellar\"\n"
    );
    assert!(root.get("opt/run").is_some() && root.get("opt/web/index.html").is_some());
    project.write_file("mine/recipes/more/files/junk.tar", b"junk");
    project.write_file("mine/recipes/more/files/homes/home/pi/x", b"");
    // Neither a symbolic link nor a path can copy a file from outside of the layer to a card.
    project.write_file("precious", b"a key");
    std::os::unix::fs::symlink(project.path("precious"), project.path("mine/recipes/more/files/link"))
        .unwrap();
    std::os::unix::fs::symlink(project.path("repo"), project.path("mine/recipes/more/files/far")).unwrap();
    for (field, recipe) in [
        ("files[0].source", "files = [{ path = \"/x\", source = \"link\" }]"),
        ("trees[0]", "trees = [\"far\"]"),
        ("images[0].archive", "images = [{ archive = \"link\" }]"),
        ("images[0].archive", "images = [{ archive = \"junk.tar\" }]"),
        // The data partition hides these files on a node.
        ("files[0].path", "files = [{ path = \"/var/lib/x\", text = \"\" }]"),
        ("symlinks[0].path", "symlinks = [{ path = \"/root/.profile\", target = \"x\" }]"),
        ("trees[0]", "trees = [\"homes\"]"),
        ("images[0].archive", "images = [{ archive = \"../../../../precious\" }]"),
        ("units.install[0]", "units = { install = [\"repo:../precious\"] }"),
        // Only the builder selects the slot.
        ("config_txt[0]", "config_txt = [\"os_prefix=slot-b/\"]"),
        // The firmware would ignore these lines silently.
        ("config_txt[0]", "config_txt = [\"dtparam=i2c_arm=on\"]"),
        ("config_txt[0]", "config_txt = [\"dtoverlay=hat,speed=1\"]"),
        // A node overwrites the first file, the builder writes the second one, and FAT does not support the
        // third name.
        ("files[0].path", "files = [{ path = \"/etc/hosts\", text = \"\" }]"),
        ("boot_files[0].path", "boot_files = [{ path = \"Config.txt\", text = \"\" }]"),
        ("boot_files[0].path", "boot_files = [{ path = \"a:b\", text = \"\" }]"),
        // Every card would refuse these settings at its first boot.
        ("settings.hostname", "settings = { hostname = \"My Pi\" }"),
        ("settings.zone", "settings = { zone = \"UTC\" }"),
    ] {
        project.write_file("mine/recipes/more/more.toml", recipe.as_bytes());
        let error = format!(
            "{:#}",
            project.create_lock().and_then(|l| project.build_image(&l, "cache", "out")).unwrap_err()
        );
        assert!(error.contains(&format!("more.toml:1: {field}: ")), "{error}");
    }
    project.write_file(
        "mine/recipes/more/more.toml",
        b"boot_files = [{ path = \"Bramble.toml\", text = \"\" }]",
    );
    let error = format!(
        "{:#}",
        project.create_lock().and_then(|l| project.build_image(&l, "cache", "out")).unwrap_err()
    );
    assert!(error.contains("ramble.toml: exists twice"), "{error}");
    project.write_file("mine/recipes/more/more.toml", b"\npackages = [\"bse\"]\n");
    let error = format!(
        "{:#}",
        project.open_project().unwrap().0.add_recipe_location(project.create_lock().unwrap_err())
    );
    assert!(error.contains("more.toml:2: packages[0]: there is no package \"bse\""), "{error}");
    project.write_file("mine/recipes/more/more.toml", b"\nunknown = 1\n");
    let error = format!("{:#}", project.create_lock().unwrap_err());
    assert!(error.contains("mine/recipes/more/more.toml:2: unknown: unknown field"), "{error}");
    // These recipes would otherwise be ignored silently.
    project.write_file("mine/recipes/more/more.toml", b"");
    project.write_file("mine/recipes/stray.toml", b"");
    let error = format!("{:#}", project.create_lock().unwrap_err());
    assert!(
        error.contains("stray.toml: a recipe needs its own directory: recipes/stray/stray.toml"),
        "{error}"
    );
    fs::rename(project.path("mine/recipes"), project.path("mine/recipe")).unwrap();
    let error = format!("{:#}", project.create_lock().unwrap_err());
    assert!(error.contains("mine: has no recipe"), "{error}");
}

#[test]
fn invalid_and_duplicate_update_keys_are_refused() {
    let project = TestProject::new();
    let key = fs::read(project.path("my.pub.pem")).unwrap();
    let install_error = |names: &[&str]| {
        let keys: Vec<PathBuf> = names.iter().map(|name| project.path(name)).collect();
        let mut tree = FileTree::default();
        format!("{:#}", builder::install_update_keys(&mut tree, &keys).unwrap_err())
    };
    project.write_file(
        "rsa.pem",
        b"-----BEGIN PUBLIC KEY-----\nMFwwDQYJKoZIhvcNAQEBBQADSwAwSAJBAA==\n-----END PUBLIC KEY-----\n",
    );
    assert!(install_error(&["rsa.pem"]).contains("not an Ed25519 public key"));
    project.write_file("my.pub", &key);
    assert!(install_error(&["my.pub"]).contains("my.pub: its name does not end in .pem"));
    project.write_file("old/my.pub.pem", &key);
    assert!(
        install_error(&["my.pub.pem", "old/my.pub.pem"])
            .contains("old/my.pub.pem: another key has the same file name")
    );
}
