//! Builds the repository's layer `raspberry-pi-kernel` with its board configs and kernel recipes. An archive on loopback
//! has the names and the layout of Raspberry Pi's packages of Linux 6.18, but not their content.

use super::layer_kernel::serve_directory;
use super::*;
use crate::artifacts::bundle::{BundleInfo, write_bundle_of_image};
use crate::host::programs::run_program;
use std::io::Read;
use std::process::Command;

const RELEASE: &str = "6.18.60+rpt-rpi-v8";
const FINGERPRINT: &str = "CF8A1AF502A2AA2D763BAE7E82B129927FA3303E";
const BOARDS: [&str; 4] = ["rpi-3", "rpi-zero-2", "rpi-4", "rpi-5"];
/// The directories of the recipes that are written for Debian's kernel.
const KERNEL_RECIPES: [&str; 4] = ["kernel", "power", "overlays", "overlays-pi-5"];
/// The package also has the trees with mainline's names, such as the last one.
const DEVICE_TREES: &str = "bcm2710-rpi-3-b bcm2710-rpi-3-b-plus bcm2710-rpi-zero-2-w bcm2711-rpi-4-b bcm2711-rpi-400 \
    bcm2711-rpi-cm4 bcm2712-rpi-5-b bcm2712-d-rpi-5-b bcm2712d0-rpi-5-b bcm2712-rpi-500 bcm2712-rpi-cm5-cm4io \
    bcm2712-rpi-cm5-cm5io bcm2712-rpi-cm5l-cm4io bcm2712-rpi-cm5l-cm5io bcm2837-rpi-3-b";
const MODULES: &str = "fs/squashfs/squashfs fs/overlayfs/overlay net/ipv6/ipv6 net/sched/sch_fq_codel net/rose/rose \
    net/netfilter/nf_tables crypto/aes_generic drivers/hwmon/raspberrypi-hwmon drivers/char/raspberrypi-gpiomem";
/// More than the package has. An update bundle limits the number of its files.
const OVERLAY_COUNT: usize = 420;

/// A copy of the layer, whose addresses and fingerprint are those of the test's archive.
struct RaspberryPiProject {
    files: TestProject,
    archive_key: TestArchiveKey,
}

impl RaspberryPiProject {
    fn new() -> Self {
        let project = Self { files: TestProject::new(), archive_key: TestArchiveKey::new("raspberry") };
        project.copy_repository();
        project.write_debian_archive();
        project.write_raspberry_pi_archive();
        let address = serve_directory(project.files.path("raspberrypi"));
        let layer = fs::read_to_string(project.files.path("layer/layer.toml")).unwrap();
        let layer = layer
            .replace("https://archive.raspberrypi.com", &address)
            .replace("http://archive.raspberrypi.com", &address)
            .replace(FINGERPRINT, &project.archive_key.fingerprint());
        assert!(!layer.contains("raspberrypi.com"), "the test must not use the real archive");
        project.files.write_file("layer/layer.toml", layer.as_bytes());
        project
    }

    fn copy_repository(&self) {
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let copy = |source: &str, target: &str| {
            let mut cp = Command::new("cp");
            run_program(cp.arg("-rT").arg(repository.join(source)).arg(self.files.path(target)), "coreutils")
                .unwrap();
        };
        copy("image-builder/layers/raspberry-pi-kernel", "layer");
        copy("board-configs", "repo/board-configs");
        copy("systemd", "repo/systemd");
        for name in KERNEL_RECIPES {
            let directory = format!("image-builder/layers/bramble/recipes/{name}");
            copy(&directory, &format!("repo/{directory}"));
        }
        self.files.write_file("repo/image-builder/layouts/sd.toml", TEST_LAYOUT.as_bytes());
        let suite = format!(
            r#"keyring = "k"
            sources = [{{ uri = "file://{}", suites = ["test"], codename = "test", components = ["main"] }}]"#,
            self.files.path("mirror").display()
        );
        for name in ["trixie", "trixie-backports"] {
            self.files.write_file(&format!("repo/image-builder/suites/{name}.toml"), suite.as_bytes());
        }
        self.files.write_recipe("exclude = [\"initramfs-tools\", \"linux-base\"]\n");
    }

    fn write_debian_archive(&self) {
        let project = Project::open(&self.files.path("repo"), &[]).unwrap();
        let firmware = BOARDS.iter().filter_map(|name| project.load_board(name).unwrap().board.firmware);
        let names = firmware.flat_map(|firmware| firmware.files);
        let mut paths: Vec<String> =
            names.map(|name| format!("usr/lib/raspi-firmware/{}", name.get_ref())).collect();
        paths.sort();
        paths.dedup();
        let firmware: Vec<_> = paths.iter().map(|path| TestDebFile::File(path, b"of Debian")).collect();
        self.files.write_archive(
            &TestArchive { directory: "mirror", key: &self.files.key, version: "1.0", compression: "xz" },
            &[("raspi-firmware", "", &firmware), ("kmod", "", &[TestDebFile::File("usr/bin/kmod", b"kmod")])],
        );
    }

    fn write_raspberry_pi_archive(&self) {
        let files = self.files_of_kernel_package();
        let mut image: Vec<_> = files.iter().map(|(path, bytes)| TestDebFile::File(path, bytes)).collect();
        let (old_directory, new_directory) =
            (format!("usr/lib/linux-image-{RELEASE}"), format!("modules/{RELEASE}/dtb"));
        image.push(TestDebFile::Symlink(&old_directory, &new_directory));
        let (image_name, base_name) = (format!("linux-image-{RELEASE}"), format!("linux-base-{RELEASE}"));
        let version = "1:6.18.60-1+rpt1";
        let meta_dependencies = format!("linux-base-rpi-v8 (= {version}), {image_name} (= {version})");
        let image_dependencies =
            format!("{base_name}, kmod, linux-base (>= 4.12~), initramfs-tools | linux-initramfs-tool");
        let config_path = format!("boot/config-{RELEASE}");
        let packages: [(&str, &str, &[TestDebFile<'_>]); 6] = [
            ("linux-image-rpi-v8", &meta_dependencies, &[]),
            ("linux-base-rpi-v8", &base_name, &[]),
            (&image_name, &image_dependencies, &image),
            (&base_name, "", &[TestDebFile::File(&config_path, b"CONFIG_ARM64_4K_PAGES=y\n")]),
            ("linux-image-rpi-2712", "", &[]),
            ("raspi-firmware", "", &[]),
        ];
        let directory = "raspberrypi/debian";
        let archive = TestArchive { directory, key: &self.archive_key, version, compression: "gz" };
        self.files.write_archive(&archive, &packages);
        // `write_archive` has written the release `test`.
        let dists = self.files.path(directory).join("dists");
        fs::rename(dists.join("test"), dists.join("trixie")).unwrap();
        let path = dists.join("trixie/InRelease");
        let release =
            self.archive_key.keyring().verify_cleartext(&fs::read_to_string(&path).unwrap()).unwrap().text;
        fs::write(path, self.archive_key.sign(&release.replace("Codename: test", "Codename: trixie")))
            .unwrap();
        let key = self.archive_key.run_gpg(&["--armor", "--export"], b"");
        self.files.write_file("raspberrypi/debian/raspberrypi.gpg.key", &key);
    }

    fn files_of_kernel_package(&self) -> Vec<(String, Vec<u8>)> {
        let mut image = vec![7; 4096];
        image[56..60].copy_from_slice(b"ARMd");
        let kernel = read_all(flate2::read::GzEncoder::new(&image[..], flate2::Compression::fast()));
        let module = read_all(liblzma::read::XzEncoder::new(&self.compile_module()[..], 1));
        let mut files = vec![("modules.builtin".to_owned(), b"kernel/fs/ext4/ext4.ko\n".to_vec())];
        files.extend(MODULES.split_whitespace().map(|name| (format!("kernel/{name}.ko.xz"), module.clone())));
        files.extend(
            DEVICE_TREES.split_whitespace().map(|name| (format!("dtb/broadcom/{name}.dtb"), name.into())),
        );
        let overlays = ["README", "overlay_map.dtb", "bcm2712d0.dtbo"].map(str::to_owned).into_iter();
        let overlays = overlays.chain((0..OVERLAY_COUNT).map(|number| format!("hat-{number}.dtbo")));
        files.extend(overlays.map(|name| (format!("dtb/overlays/{name}"), b"of Raspberry Pi".to_vec())));
        let files =
            files.into_iter().map(|(path, bytes)| (format!("usr/lib/modules/{RELEASE}/{path}"), bytes));
        files.chain([(format!("boot/vmlinuz-{RELEASE}"), kernel)]).collect()
    }

    /// Returns an object file that depmod accepts as a module.
    fn compile_module(&self) -> Vec<u8> {
        let source = r#"const char license[] __attribute__((section(".modinfo"))) = "license=GPL";"#;
        self.files.write_file("module.c", source.as_bytes());
        run_program(Command::new("cc").args(["-c", "module.c"]).current_dir(self.files.path("")), "gcc")
            .unwrap();
        fs::read(self.files.path("module.o")).unwrap()
    }

    fn open(&self, board: &str) -> (Project, LoadedBoard) {
        Project::open_with_board(board, &self.files.path("repo"), &[self.files.path("layer")]).unwrap()
    }

    fn create_lock(&self, board: &str) -> Result<PackageLock> {
        let (project, board) = self.open(board);
        let lock_inputs = LockInputs {
            suite_name: &board.board.suite,
            suite: &project.load_suite(&board.board.suite)?.0,
            keyring: &self.files.key.keyring(),
            arch: board.board.arch,
            requests: &BTreeMap::from([(board.name.clone(), project.package_request(&board))]),
            previous: None,
            now: jiff::Timestamp::now(),
        };
        create_lock(&ArchiveClient::default(), &lock_inputs, &mut |_| {})
    }

    fn build_image(&self, board: &str) -> PathBuf {
        let lock = self.create_lock(board).unwrap();
        let (project, board) = self.open(board);
        self.files.build_image_of_board(&project, &board, &lock, "cache", "out").unwrap().image
    }
}

fn read_all(mut reader: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes).unwrap();
    bytes
}

#[test]
fn lock_takes_only_the_kernel_from_raspberry_pi() {
    let project = RaspberryPiProject::new();
    for board in BOARDS {
        let lock = project.create_lock(board).unwrap();
        let debs = lock.deb.iter().filter(|deb| deb.uri.starts_with("http://127.0.0.1:"));
        let names: Vec<String> = debs.map(|deb| deb.name.replace(RELEASE, "RELEASE")).collect();
        let expected =
            ["linux-base-RELEASE", "linux-base-rpi-v8", "linux-image-RELEASE", "linux-image-rpi-v8"];
        assert_eq!(names, expected, "{board}");
    }
}

#[test]
fn every_board_gets_the_kernel_or_is_refused() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let layers = [root.join("image-builder/layers/raspberry-pi-kernel")];
    for name in Project::open(&root, &[]).unwrap().board_names().unwrap() {
        let result = Project::open_with_board(&name, &root, &layers).map(|(_, board)| board);
        if BOARDS.contains(&name.as_str()) {
            assert!(result.unwrap().has_kernel_of_layer(), "{name}");
        } else {
            let error = format!("{:#}", result.map(drop).unwrap_err());
            assert!(error.contains(&format!("build {name} without this layer")), "{error}");
        }
    }
}

#[test]
fn archive_with_another_key_is_refused() {
    let mut project = RaspberryPiProject::new();
    project.archive_key = TestArchiveKey::new("other");
    fs::remove_dir_all(project.files.path("raspberrypi")).unwrap();
    project.write_raspberry_pi_archive();
    let error = format!("{:#}", project.create_lock("rpi-4").unwrap_err());
    assert!(error.contains("has signed, but the source's `fingerprint` is"), "{error}");
    fs::remove_file(project.files.path("raspberrypi/debian/raspberrypi.gpg.key")).unwrap();
    let error = format!("{:#}", project.create_lock("rpi-4").unwrap_err());
    assert!(error.contains("downloading the archive's key: http://127.0.0.1:"), "{error}");
}

#[test]
fn cards_have_nothing_that_is_written_for_the_kernel_of_debian() {
    let project = RaspberryPiProject::new();
    for (board, tree, console) in [
        ("rpi-3", "bcm2710-rpi-3-b-plus", "ttyS0"),
        ("rpi-4", "bcm2711-rpi-4-b", "ttyS0"),
        ("rpi-5", "bcm2712-rpi-5-b", "ttyAMA10"),
    ] {
        let image = project.build_image(board);
        let card = CardContent::read_image(&image).unwrap();
        let slot_file = |name: &str| as_text(card.boot.read_file(&format!("slot-a/{name}")));
        assert_eq!(slot_file(&format!("{tree}.dtb")), tree, "the tree has to be unchanged");
        assert!(card.boot.get("slot-a/bcm2837-rpi-3-b.dtb").is_none());
        assert!(card.boot.get("slot-a/overlays/README").is_some());
        for (path, _) in
            card.boot.iter().filter(|(path, _)| path.contains("/overlays/") && !path.ends_with("README"))
        {
            assert_eq!(as_text(card.boot.read_file(path)), "of Raspberry Pi", "{path}");
        }
        assert_eq!(slot_file("overlays/overlay_map.dtb"), "of Raspberry Pi");
        let cmdline = slot_file("cmdline.txt");
        for argument in [&format!("console={console},115200"), "cgroup_enable=memory", "psi=1"] {
            assert!(cmdline.split_whitespace().any(|word| word == argument), "{cmdline}");
        }
        let config = as_text(card.boot.read_file("config.txt"));
        assert_eq!(
            config.lines().rfind(|line| line.starts_with("upstream_kernel=")),
            Some("upstream_kernel=0")
        );
        assert!(!config.contains("\ndtoverlay="), "{config}");
        // A line below the block would stay after an update, and override the block of the new version.
        assert_eq!(config.len(), 512, "{config}");
        assert!(slot_file(boot_slots::SLOT_SETTINGS_FILE).ends_with("upstream_kernel=0\n"));
        let has_module =
            |name: &str| card.root.iter().any(|(path, _)| path.ends_with(&format!("/{name}.ko")));
        assert!(["ipv6", "nf_tables", "aes_generic", "raspberrypi-hwmon"].into_iter().all(has_module));
        assert!(!["rose", "bramble-rpi-power"].into_iter().any(has_module));
        let info = BundleInfo { board, arch: "arm64", version: "1.2", notices: &[] };
        let key = update_bundle::SigningKey::generate().unwrap().0;
        let manifest = write_bundle_of_image(&image, &info, &key, &project.files.path("update")).unwrap();
        assert!(manifest.files.len() > OVERLAY_COUNT);
    }
}
