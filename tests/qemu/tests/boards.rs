//! Checks that card images contain the files that the board's firmware needs, under the right names. QEMU
//! does not run the firmware.

use std::fs;
use std::io::Read;
use std::os::unix::fs::FileExt;

use anyhow::{Result, ensure};
use qemu::{SdCard, bake_for_board};
use ruzstd::decoding::StreamingDecoder;

/// What the firmware of a board needs, according to its manufacturers' documentation.
struct BoardRequirements {
    board: &'static str,
    /// Files in the root directory of the boot partition.
    firmware_files: &'static [&'static str],
    /// Files in the directory of the boot slot.
    device_trees: &'static [&'static str],
    /// Drivers that `/init` needs to read the card.
    modules: &'static [&'static str],
    /// Lines of `config.txt` that only this board has.
    config_lines: &'static [&'static str],
    /// Name of the chip in the list `compatible` of a device tree.
    compatible_chip: &'static str,
    console: &'static str,
    /// Whether the kernel's command line has to set the memory for the 3D driver (`cma=`). That is necessary
    /// on boards with little memory.
    needs_cma: bool,
}

const BOARDS_WITH_REQUIREMENTS: [BoardRequirements; 2] = [
    BoardRequirements {
        board: "rpi-4",
        // The first boot stage is in a chip on the board, so `bootcode.bin` is not needed.
        firmware_files: &["fixup4.dat", "start4.elf"],
        device_trees: &[
            "bcm2711-rpi-4-b.dtb",
            "bcm2711-rpi-400.dtb",
            "bcm2711-rpi-cm4-io.dtb",
            "bcm2711-rpi-cm4.dtb",
        ],
        // The two regulators control the card's power supply. A Compute Module boots from USB with xhci-plat-hcd.
        modules: &["sdhci-iproc", "fixed", "gpio-regulator", "xhci-plat-hcd"],
        config_lines: &["arm_boost=1"],
        compatible_chip: "brcm,bcm2711",
        console: "ttyS1,115200",
        needs_cma: false,
    },
    BoardRequirements {
        board: "rpi-zero-2",
        firmware_files: &["bootcode.bin", "fixup.dat", "start.elf"],
        device_trees: &["bcm2837-rpi-zero-2-w.dtb", "bcm2710-rpi-zero-2-w.dtb", "bcm2710-rpi-zero-2.dtb"],
        modules: &["bcm2835"],
        config_lines: &[],
        compatible_chip: "brcm,bcm2837",
        console: "ttyS1,115200",
        needs_cma: true,
    },
];

#[test]
#[ignore = "slow: hack/test --release"]
fn images_contain_the_files_that_the_firmware_needs() -> Result<()> {
    for requirements in BOARDS_WITH_REQUIREMENTS {
        let (_directory, image) = bake_for_board(requirements.board)?;
        check_boot_partition(&SdCard::from_image(image)?, &requirements)?;
        println!("{}: all files are present", requirements.board);
    }
    Ok(())
}

fn check_boot_partition(card: &SdCard, requirements: &BoardRequirements) -> Result<()> {
    let root_files: Vec<String> =
        card.list_boot_directory("")?.into_iter().filter(|name| !name.ends_with('/')).collect();
    let mut expected_files = vec!["bramble.toml", "config.txt", "issue.txt"];
    expected_files.extend(requirements.firmware_files);
    expected_files.sort_unstable();
    assert_eq!(root_files, expected_files);
    for name in requirements.firmware_files {
        ensure!(card.read_boot_file(name)?.len() > 4096, "{name} is empty");
    }
    let config = String::from_utf8(card.read_boot_file("config.txt")?)?;
    let common_lines = [
        "os_prefix=slot-a/",
        "kernel=kernel8.img",
        "initramfs initramfs",
        "arm_64bit=1",
        "enable_uart=1",
        "upstream_kernel=1",
        // A lower value needs the firmware files with `cd` in their names.
        "gpu_mem=32",
    ];
    for &line in common_lines.iter().chain(requirements.config_lines) {
        ensure!(
            config.lines().any(|config_line| config_line == line),
            "{line} is not in config.txt:\n{config}"
        );
    }
    check_slot_a(card, requirements)?;
    ensure!(card.list_boot_directory("slot-b")?.is_empty(), "slot B has to be empty before the first update");
    check_partitions(card)
}

fn check_slot_a(card: &SdCard, requirements: &BoardRequirements) -> Result<()> {
    let mut expected_files =
        vec!["cmdline.txt", "config-block.txt", "initramfs", "kernel", "kernel8.img", "overlays/"];
    expected_files.extend(requirements.device_trees);
    expected_files.sort_unstable();
    assert_eq!(card.list_boot_directory("slot-a")?, expected_files);
    let cmdline = String::from_utf8(card.read_boot_file("slot-a/cmdline.txt")?)?;
    let parameters: Vec<&str> = cmdline.split_whitespace().collect();
    assert_eq!(cmdline.trim().lines().count(), 1, "the firmware reads only one line of cmdline.txt");
    // `/dev/console` is the last console on the command line.
    let last_console = parameters.iter().rfind(|word| word.starts_with("console="));
    assert_eq!(last_console.copied(), Some(format!("console={}", requirements.console).as_str()));
    for word in [
        "bramble.slot=a",
        "cgroup_enable=memory",
        "net.ifnames=0",
        "console=tty0",
        "transparent_hugepage=never",
    ] {
        ensure!(parameters.contains(&word), "{word} is not in {cmdline}");
    }
    assert_eq!(parameters.iter().any(|word| word.starts_with("cma=")), requirements.needs_cma, "{cmdline}");
    let kernel = card.read_boot_file("slot-a/kernel8.img")?;
    ensure!(kernel.starts_with(&[0x1f, 0x8b]), "the kernel is not compressed with gzip");
    ensure!(kernel.len() < 32 << 20, "older bootloaders cannot read a kernel of {} bytes", kernel.len());
    let initramfs = card.read_boot_file("slot-a/initramfs")?;
    let mut uncompressed_initramfs = Vec::new();
    StreamingDecoder::new(&initramfs[..])?.read_to_end(&mut uncompressed_initramfs)?;
    for name in requirements.modules {
        let name = format!("/{name}.ko");
        ensure!(
            uncompressed_initramfs.windows(name.len()).any(|bytes| bytes == name.as_bytes()),
            "{name} is not in the initramfs"
        );
    }
    for name in requirements.device_trees {
        let tree = card.read_boot_file(&format!("slot-a/{name}"))?;
        assert_eq!(tree[..4], [0xd0, 0x0d, 0xfe, 0xed], "{name} has to be a device tree");
        let chip = requirements.compatible_chip.as_bytes();
        ensure!(
            tree.windows(chip.len()).any(|bytes| bytes == chip),
            "{name} is not for {}",
            requirements.compatible_chip
        );
    }
    Ok(())
}

/// Checks that the partition table is an MBR whose first partition has a type that the chip's boot ROM
/// supports, and that the second one contains a squashfs.
fn check_partitions(card: &SdCard) -> Result<()> {
    let file = fs::File::open(card.card_path())?;
    let mut mbr = [0; 512];
    file.read_exact_at(&mut mbr, 0)?;
    assert_eq!(mbr[510..], [0x55, 0xaa]);
    assert_eq!(mbr[446 + 4], 0x0c, "FAT32 with LBA");
    let root_offset = u64::from(u32::from_le_bytes(mbr[470..474].try_into()?)) * 512;
    let mut magic = [0; 4];
    file.read_exact_at(&mut magic, root_offset)?;
    assert_eq!(&magic, b"hsqs");
    Ok(())
}
