//! Overlays, the check of drivers, and the size of a slot, with a kernel package that the test creates.

use super::*;
use crate::device_tree::nodes::DeviceNodes;
use crate::host::programs::run_program;
use std::process::Command;

/// The card's regulator is switched by a GPIO. The first cell after the reference to the GPIO controller
/// equals the phandle of the LED, which the card does not depend on.
const BASE_TREE: &str = r#"/dts-v1/;
/ {
    gpio: gpio { compatible = "acme,gpio"; #gpio-cells = <2>; };
    power: regulator { compatible = "acme,builtin"; enable-gpios = <&gpio 9 0>; };
    mmc { compatible = "acme,mmc2", "acme,mmc"; vmmc-supply = <&power>; };
    led: led { compatible = "acme,led", "acme,builtin"; phandle = <9>; };
    usb: usb { compatible = "acme,led"; status = "disabled"; };
    spi: spi { compatible = "acme,spi"; status = "disabled"; chip { compatible = "acme,chip"; }; };
};"#;
const ALL_MODULES: &str = "kernel = { modules = [\"led\"] }\ninitramfs = { modules = [\"gpio\", \"mmc\"] }\n";
const RECIPE_FILES: &str = "repo/image-builder/layers/bramble/recipes/web/files";

impl TestProject {
    /// Creates a project whose board has `test.dtb`, and `revised.dtb` with a dimmed LED.
    fn with_device_trees() -> Self {
        let project = Self::new();
        let board = TEST_BOARD.replace("\"other.dtb\"] }", "\"other.dtb\"] }, { file = \"revised.dtb\" }");
        project
            .write_file("repo/board-configs/test.toml", format!("{board}driver_check = {{}}\n").as_bytes());
        let compile = |program: &str, options: &str, source: &str| {
            project.write_file("source", source.as_bytes());
            let mut command = Command::new(program);
            command.current_dir(project.dir.path()).args(options.split(' ')).args(["-o", "result", "source"]);
            run_program(&mut command, program).unwrap();
            fs::read(project.path("result")).unwrap()
        };
        let trees = [BASE_TREE.to_owned(), format!("{BASE_TREE} &led {{ dimmed; }};")];
        let trees = trees.map(|source| compile("dtc", "-q -@ -I dts -O dtb", &source));
        let modules = ["gpio", "mmc", "led", "spi"].map(|name| {
            let alias =
                format!("__attribute__((section(\".modinfo\"))) char a[] = \"alias=of:N*T*Cacme,{name}\";");
            (format!("usr/lib/modules/1.0/kernel/{name}.ko"), compile("cc", "-c -x c", &alias))
        });
        let mut kernel = vec![0; 4096];
        kernel[56..60].copy_from_slice(b"ARMd");
        kernel[1024..1036].copy_from_slice(b"acme,builtin");
        let mut files = vec![
            TestDebFile::File("boot/vmlinuz-1", &kernel),
            TestDebFile::File("usr/lib/linux-image-1/test.dtb", &trees[0]),
            TestDebFile::File("usr/lib/linux-image-1/revised.dtb", &trees[1]),
        ];
        files.extend(modules.iter().map(|(path, bytes)| TestDebFile::File(path, bytes)));
        let firmware = [TestDebFile::File("usr/lib/raspi-firmware/start.elf", b"elf")];
        let archive =
            TestArchive { directory: "mirror", key: &project.key, version: "1.0", compression: "xz" };
        project.write_archive(
            &archive,
            &[("linux-image-test", "", &files[..]), ("raspi-firmware", "", &firmware[..])],
        );
        project
    }

    /// `fields` are further fields of `test.dtb` in the board config.
    fn describe_device_tree(&self, fields: &str) {
        let board = TEST_BOARD.replace("\"other.dtb\"] }", &format!("\"other.dtb\"], {fields} }}"));
        self.write_file("repo/board-configs/test.toml", format!("{board}driver_check = {{}}\n").as_bytes());
    }

    fn build_recipe(&self, recipe: &str) -> Result<CardContent, String> {
        self.write_recipe(recipe);
        let built_image = self.create_lock().and_then(|lock| self.build_image(&lock, "cache", "out"));
        built_image.and_then(|built| CardContent::read_image(&built.image)).map_err(|e| format!("{e:#}"))
    }

    /// Builds the overlay `hat`. `more` has further fields of the overlay, each after a comma.
    fn build_overlay(&self, source: &str, more: &str) -> Result<CardContent, String> {
        let source = format!("\u{feff}/dts-v1/;\r\n/plugin/;\r\n{source}\r\n");
        self.write_file(&format!("{RECIPE_FILES}/hat.dts"), source.as_bytes());
        self.build_recipe(&format!(
            "overlays = [{{ name = \"hat\", source = \"hat.dts\"{more} }}]\n{ALL_MODULES}\
             boot_files = [{{ path = \"overlays/own.dtbo\", text = \"compiled\" }}]\n"
        ))
    }
}

fn assert_fails_with(result: Result<CardContent, String>, message: &str) {
    let error = result.map(drop).unwrap_err();
    assert!(error.contains(message), "{error}");
}

#[test]
fn enabled_nodes_need_drivers_and_those_of_the_card_need_them_in_the_initramfs() {
    let project = TestProject::with_device_trees();
    project.build_recipe(ALL_MODULES).unwrap();
    let error = project.build_recipe("kernel = { modules = [\"gpio\", \"mmc\"] }\n").map(drop).unwrap_err();
    let problems: Vec<&str> = error.lines().filter_map(|line| line.strip_prefix("test.dtb: ")).collect();
    assert_eq!(
        problems,
        [
            "/gpio (acme,gpio): add gpio to `initramfs.modules` of a recipe",
            "/led (acme,led): add led to `kernel.modules` of a recipe",
            "/mmc (acme,mmc2): add mmc to `initramfs.modules` of a recipe",
        ]
    );
}

#[test]
fn unknown_modules_are_listed_unless_the_board_names_them() {
    let project = TestProject::with_device_trees();
    let recipe = ALL_MODULES.replace("\"led\"", "\"led\", \"one\"").replace("\"mmc\"", "\"mmc\", \"two\"");
    for name in ["one", "two"] {
        assert_fails_with(project.build_recipe(&recipe), &format!("the kernel has no module {name:?}"));
    }
    let board = format!("{TEST_BOARD}missing_modules = [\"one\", \"two\"]\n");
    project.write_file("repo/board-configs/test.toml", board.as_bytes());
    project.build_recipe(&recipe).unwrap();
}

#[test]
fn overlays_of_the_slot_are_selected_only_if_the_image_enables_one() {
    let project = TestProject::with_device_trees();
    let boot = project.build_overlay("&led { dimmed; };", "").unwrap().boot;
    assert_eq!(boot.read_file("slot-a/overlays/hat.dtbo").unwrap()[..4], [0xd0, 0x0d, 0xfe, 0xed]);
    assert!(boot.get("slot-a/overlays/README").is_none());
    assert!(!as_text(boot.read_file("config.txt")).contains("dtoverlay"));
    let boot = project.build_overlay("&led { dimmed; };", ", enabled = true").unwrap().boot;
    assert!(!boot.read_file("slot-a/overlays/README").unwrap().is_empty());
    assert!(as_text(boot.read_file("config.txt")).contains("\ndtoverlay=hat\n"));
    assert_eq!(as_text(boot.read_file("slot-a/overlays/own.dtbo")), "compiled");
}

#[test]
fn overlays_are_checked_against_each_device_tree() {
    let project = TestProject::with_device_trees();
    let enable_spi = "&spi { status = \"okay\"; };";
    for (source, more, message) in [
        ("&led { dimmed };", "", "hat.dts:3"),
        (
            "&gone { dimmed; };",
            "",
            "web.toml:1: overlays[0].name: with test.dtb: the overlay cannot be applied",
        ),
        (enable_spi, "", "with revised.dtb: /spi (acme,spi): add spi to `kernel.modules`"),
        (enable_spi, ", without_driver = [\"acme,spi\"]", "/spi/chip (acme,chip): the kernel has no driver"),
        (enable_spi, ", dtbs = [\"tset.dtb\"]", "overlays[0].dtbs[0]: the board has none of these"),
        (
            "&led { dim; };",
            ", produces = \"revised.dtb\"",
            "differs from revised.dtb in /led/dim, /led/dimmed",
        ),
    ] {
        assert_fails_with(project.build_overlay(source, more), message);
    }
    let boot = project.build_overlay("&led { dimmed; };", ", produces = \"revised.dtb\"").unwrap().boot;
    assert!(boot.get("slot-a/overlays/README").is_some());
    assert_fails_with(
        project.build_recipe("overlays = [{ name = \"a,b\", source = \"hat.dts\" }]\n"),
        "\"a,b\" is not a valid name of an overlay",
    );
}

#[test]
fn merged_overlay_supplies_the_alias_that_the_firmware_needs() {
    let project = TestProject::with_device_trees();
    project.describe_device_tree("required_node_aliases = [\"led0\"]");
    let add_alias = "&{/} { aliases { led0 = \"/led\"; }; };";
    let missing_alias = "dtbs[0].required_node_aliases[0]: test.dtb has no node with the alias led0";
    for (source, more, message) in [
        (add_alias, ", enabled = true", missing_alias),
        ("&{/} { aliases { led0 = \"/moved\"; }; };", ", merged = true", missing_alias),
        (add_alias, ", merged = true, enabled = true", "remove `enabled`"),
        ("&gone { dimmed; };", ", merged = true", "with test.dtb: the overlay cannot be applied"),
    ] {
        assert_fails_with(project.build_overlay(source, more), message);
    }
    let boot = project.build_overlay(add_alias, ", merged = true").unwrap().boot;
    for path in ["slot-a/test.dtb", "slot-a/other.dtb"] {
        let nodes = DeviceNodes::parse(boot.read_file(path).unwrap()).unwrap();
        assert_eq!(nodes.path_of_alias("led0"), Some("/led"));
    }
    assert!(boot.get("slot-a/overlays/hat.dtbo").is_none());
}

#[test]
fn nodes_that_the_firmware_enables_need_drivers() {
    let project = TestProject::with_device_trees();
    for (label, message) in [
        ("usb", "/usb (acme,led): add led to `initramfs.modules`"),
        ("spi", "/spi/chip (acme,chip): the kernel has no driver"),
        ("xhci", "test.dtb has no node with the label xhci"),
    ] {
        project.describe_device_tree(&format!("enabled_by_firmware = [{label:?}]"));
        assert_fails_with(project.build_recipe(ALL_MODULES), message);
    }
}

#[test]
fn image_whose_update_would_not_fit_is_refused() {
    let project = TestProject::new();
    let mut random_bytes = vec![0; 2 << 20];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut random_bytes).unwrap();
    project.write_file("agent", &random_bytes);
    project.write_file("init", &random_bytes);
    // Both layouts have room for the first system.
    for (old_text, new_text, message) in [
        (
            "52, size_mib = 8",
            "52, size_mib = 1",
            "a slot has 1 MiB for its root file system, but needs 3 MiB",
        ),
        ("4, size_mib = 40", "4, size_mib = 8", "a slot has 1 MiB for its boot files, but needs 3 MiB"),
    ] {
        let layout = TEST_LAYOUT.replace(old_text, new_text);
        project.write_file("repo/image-builder/layouts/small.toml", layout.as_bytes());
        assert_fails_with(project.build_recipe(TEST_RECIPE), message);
    }
}
