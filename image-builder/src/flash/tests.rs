//! Tests of `image-builder flash` with files instead of cards, and with simulated faulty cards.

use std::io::Read;

use super::bmap::{BlockMap, ImageExtent};
use super::card_writer::{FlashDevice, write_and_verify};
use super::image_reader::ImageReader;
use super::*;
use crate::disk::boot_partition::BootPartition;
use crate::disk::test_card::{self, TEST_SETTINGS};
use crate::host::hash::sha256_hex;
use proptest::prelude::*;

pub(super) const SSH_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl me@laptop";

fn flash_args(image: &Path, target: &Path) -> FlashArgs {
    FlashArgs {
        image: Some(image.to_owned()),
        target: Some(target.display().to_string()),
        list: false,
        hostname: None,
        role: None,
        timezone: None,
        secret_file: None,
        ssh_key_files: Vec::new(),
        force: false,
        confirm: None,
    }
}

fn block_map_text(size: u64, ranges: &str) -> String {
    let zeros = "0".repeat(64);
    let text = format!(
        "<?xml version=\"1.0\" ?>\n<bmap version=\"2.0\">\n<ImageSize> {size} </ImageSize>\n\
         <BlockSize> 4096 </BlockSize>\n<BlocksCount> 9 </BlocksCount>\n<MappedBlocksCount> 2 </MappedBlocksCount>\n\
         <ChecksumType> sha256 </ChecksumType>\n<BmapFileChecksum> {zeros} </BmapFileChecksum>\n\
         <BlockMap>\n{ranges}</BlockMap>\n</bmap>\n"
    );
    let sum = sha256_hex(text.as_bytes());
    text.replacen(&zeros, &sum, 1)
}

fn block_map_range(first: u64, last: u64, content: &[u8]) -> String {
    format!("<Range chksum=\"{}\"> {first}-{last} </Range>\n", sha256_hex(content))
}

#[test]
fn image_is_written_to_a_file() {
    let directory = tempfile::tempdir().unwrap();
    let image = test_card::write_test_image(directory.path());
    let target = directory.path().join("target");
    flash_card(&flash_args(&image, &target)).unwrap();
    assert!(fs::read(&image).unwrap() == fs::read(&target).unwrap());
}

#[test]
fn compressed_image_is_written_with_block_map_and_card_settings() {
    let directory = tempfile::tempdir().unwrap();
    let image = test_card::write_test_image(directory.path());
    let content = fs::read(&image).unwrap();
    let compressed_path = directory.path().join("b.img.zst");
    fs::write(&compressed_path, zstd::encode_all(content.as_slice(), 1).unwrap()).unwrap();
    let blocks = content.len() as u64 / 4096;
    let ranges = block_map_range(0, 10, &content[..11 * 4096])
        + &block_map_range(1024, blocks - 1, &content[1024 * 4096..]);
    fs::write(directory.path().join("b.img.bmap"), block_map_text(content.len() as u64, &ranges)).unwrap();
    let target = directory.path().join("target");
    let mut args = flash_args(&compressed_path, &target);
    args.hostname = Some("node2".to_owned());
    args.role = Some("worker 192.168.1.102".to_owned());
    args.ssh_key_files = vec![directory.path().join("key.pub")];
    fs::write(&args.ssh_key_files[0], SSH_KEY).unwrap();
    flash_card(&args).unwrap();

    let card = File::open(&target).unwrap();
    let boot = BootPartition::open(&card).unwrap();
    let mut text = String::new();
    boot.root_directory().open_file("bramble.toml").unwrap().read_to_string(&mut text).unwrap();
    let settings: toml::Table = text.parse().unwrap();
    assert_eq!(settings["hostname"].as_str(), Some("node2"));
    assert_eq!(settings["role"].as_str(), Some("worker 192.168.1.102"));
    assert_eq!(settings["ssh"]["keys"][0].as_str(), Some(SSH_KEY));
    assert!(text.contains("# Settings of this card."), "{text}");
    assert_ne!(text, TEST_SETTINGS);
    let mut kernel = Vec::new();
    boot.root_directory().open_file("slot-a/vmlinuz").unwrap().read_to_end(&mut kernel).unwrap();
    assert!(kernel == vec![3; 70_000]);
}

#[test]
fn damaged_image_is_refused_before_the_card_is_changed() {
    let directory = tempfile::tempdir().unwrap();
    let image = test_card::write_test_image(directory.path());
    let content = fs::read(&image).unwrap();
    fs::write(
        directory.path().join("card.bmap"),
        block_map_text(content.len() as u64, &block_map_range(0, 3, &content[..5])),
    )
    .unwrap();
    let target = directory.path().join("target");
    fs::write(&target, "precious").unwrap();
    let mut args = flash_args(&image, &target);
    args.confirm = Some("target".to_owned());
    let error = format!("{:#}", flash_card(&args).unwrap_err());
    assert!(error.contains("card.img: nothing was written: damaged"), "{error}");
    assert_eq!(fs::read(&target).unwrap(), b"precious");
}

#[test]
fn image_cannot_be_written_to_itself() {
    let directory = tempfile::tempdir().unwrap();
    let image = test_card::write_test_image(directory.path());
    let content = fs::read(&image).unwrap();
    let link = directory.path().join("link");
    std::os::unix::fs::symlink(&image, &link).unwrap();
    for target in [&image, &link] {
        let mut args = flash_args(&image, target);
        args.confirm = target.file_name().unwrap().to_str().map(str::to_owned);
        let error = format!("{:#}", flash_card(&args).unwrap_err());
        assert!(error.contains("the image itself"), "{error}");
        assert!(fs::read(&image).unwrap() == content);
    }
}

#[test]
fn invalid_image_is_refused_before_the_card_is_changed() {
    let directory = tempfile::tempdir().unwrap();
    let target = directory.path().join("target");
    fs::write(&target, "precious").unwrap();
    let compressed_zeros = zstd::encode_all(&[0; 100_000][..], 1).unwrap();
    let truncated_file = {
        let content = fs::read(test_card::write_test_image(directory.path())).unwrap();
        let compressed_image = zstd::encode_all(content.as_slice(), 1).unwrap();
        compressed_image[..compressed_image.len() - 100].to_vec()
    };
    let half_image = fs::read(directory.path().join("card.img")).unwrap()[..45 << 20].to_vec();
    for (name, bytes) in [
        ("empty.img", &b""[..]),
        ("x.img.xz", b"\xfd7zXZ\0 and so on"),
        ("not-packed.img.zst", &[7; 4096]),
        ("zeros.img.zst", &compressed_zeros),
        ("cut.img.zst", &truncated_file),
        ("half.img", &half_image),
    ] {
        let image = directory.path().join(name);
        fs::write(&image, bytes).unwrap();
        let mut args = flash_args(&image, &target);
        args.confirm = Some("target".to_owned());
        let error = format!("{:#}", flash_card(&args).unwrap_err());
        assert!(error.contains(name), "{error}");
        assert_eq!(fs::read(&target).unwrap(), b"precious", "{name}");
    }
}

#[test]
fn existing_target_is_only_overwritten_after_confirmation() {
    let directory = tempfile::tempdir().unwrap();
    let image = test_card::write_test_image(directory.path());
    let target = directory.path().join("target");
    fs::write(&target, "precious").unwrap();
    // Without a name and a terminal, and with wrong names.
    assert!(flash_card(&flash_args(&image, &target)).is_err());
    for name in ["", "Target", "y"] {
        let mut args = flash_args(&image, &target);
        args.confirm = Some(name.to_owned());
        assert!(flash_card(&args).is_err(), "{name}");
    }
    assert_eq!(fs::read(&target).unwrap(), b"precious");
    let error = flash_card(&flash_args(&image, Path::new("sdz9"))).unwrap_err().to_string();
    assert!(error.contains("no such card"), "{error}");
    // A reader without a card: no file may be created in /dev.
    let device = Path::new("/dev/bramble-no-card");
    let error = flash_card(&flash_args(&image, device)).unwrap_err().to_string();
    assert!(error.contains("no such card") && !device.exists(), "{error}");
    // The shell has expanded a pattern to two images.
    let error = flash_card(&flash_args(&image, &directory.path().join("b.img.zst"))).unwrap_err().to_string();
    assert!(error.contains("give one image"), "{error}");
}

#[test]
fn invalid_block_maps_are_refused() {
    let valid_map = block_map_text(8192, &block_map_range(0, 0, b"x"));
    assert_eq!(BlockMap::parse(&valid_map).unwrap().extents[0].len, 4096);
    let parse_error = |text: &str| BlockMap::parse(text).unwrap_err().to_string();
    assert!(parse_error(&valid_map.replace("> 0-0 <", "> 1-1 <")).contains("damaged"));
    assert!(parse_error(&block_map_text(8192, &block_map_range(2, 3, b"x"))).contains("does not fit"));
    assert!(parse_error(&block_map_text(8192, &block_map_range(1, 0, b"x"))).contains("does not fit"));
    assert!(
        parse_error(&block_map_text(8192, &(block_map_range(1, 1, b"x") + &block_map_range(0, 0, b"x"))))
            .contains("does not fit")
    );
    assert!(parse_error(&block_map_text(8192, "<Range> 0-0 </Range>")).contains("checksum"));
    assert!(parse_error("<x/>").contains("not a block map"));
    assert!(BlockMap::parse("hello").is_err());
    assert!(BlockMap::parse(&block_map_text(8192, &block_map_range(0, u64::MAX, b"x"))).is_err());
}

/// A card in memory whose writes fail or are lost.
struct FaultyCard {
    bytes: Vec<u8>,
    writes_left: usize,
    error: i32,
    /// Writes at this offset and after it are lost, as with a card that reports a larger size than it has.
    real_size: u64,
}

impl FaultyCard {
    fn new(len: usize, writes_left: usize) -> Self {
        Self { bytes: vec![0xee; len], writes_left, error: 5, real_size: u64::MAX }
    }
}

impl FlashDevice for FaultyCard {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.writes_left == 0 {
            return Err(io::Error::from_raw_os_error(self.error));
        }
        self.writes_left -= 1;
        if offset < self.real_size {
            self.bytes[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        }
        Ok(())
    }

    fn read_at(&mut self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        bytes.copy_from_slice(&self.bytes[offset as usize..][..bytes.len()]);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn open_test_image(directory: &Path) -> (ImageReader, BlockMap) {
    let path = test_card::write_test_image(directory);
    let mut image = ImageReader::open(&path).unwrap();
    let map = image.verify(None, &mut |_, _, _| {}).unwrap();
    (image, map)
}

#[test]
fn removed_card_is_reported_and_cannot_boot() {
    let directory = tempfile::tempdir().unwrap();
    let (mut image, map) = open_test_image(directory.path());
    let mut failure_count = 0;
    for writes in 0.. {
        let mut card = FaultyCard::new(map.image_size as usize, writes);
        match write_and_verify(&mut image, &map, &mut card, &mut |_, _, _| {}) {
            Ok(()) => break,
            Err(error) => {
                let error = error.to_string();
                assert!(error.contains("pulled out") && error.contains("flash it again"), "{error}");
                assert_ne!(card.bytes[510..512], [0x55, 0xaa], "an incomplete card must not boot");
                failure_count += 1;
            }
        }
    }
    assert!(failure_count > 3, "{failure_count}");
    let mut card = FaultyCard::new(map.image_size as usize, 1);
    card.error = 28;
    let error =
        format!("{:#}", write_and_verify(&mut image, &map, &mut card, &mut |_, _, _| {}).unwrap_err());
    assert!(error.contains("No space left"), "{error}");
}

#[test]
fn card_with_wrong_size_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let (mut image, map) = open_test_image(directory.path());
    let mut card = FaultyCard::new(map.image_size as usize, usize::MAX);
    card.real_size = 40 << 20;
    let error = write_and_verify(&mut image, &map, &mut card, &mut |_, _, _| {}).unwrap_err().to_string();
    assert!(error.contains("use another"), "{error}");
    assert_ne!(card.bytes[510..512], [0x55, 0xaa], "it must not boot");
}

#[test]
fn without_block_map_the_whole_card_is_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let (mut image, map) = open_test_image(directory.path());
    let mut card = FaultyCard::new(map.image_size as usize, usize::MAX);
    write_and_verify(&mut image, &map, &mut card, &mut |_, _, _| {}).unwrap();
    assert!(card.bytes == fs::read(image.path()).unwrap(), "blocks of zeros must be written, too");
}

#[test]
fn with_block_map_only_its_blocks_are_written() {
    let directory = tempfile::tempdir().unwrap();
    let content = fs::read(test_card::write_test_image(directory.path())).unwrap();
    let blocks = |first: usize, last: usize| {
        block_map_range(first as u64, last as u64, &content[first * 4096..(last + 1) * 4096])
    };
    let text = block_map_text(content.len() as u64, &(blocks(0, 255) + &blocks(10_240, 10_242)));
    fs::write(directory.path().join("card.bmap"), text).unwrap();
    let mut image = ImageReader::open(&directory.path().join("card.img")).unwrap();
    let map = BlockMap::find_for_image(image.path()).unwrap();
    let map = image.verify(map, &mut |_, _, _| {}).unwrap();
    let mut card = FaultyCard::new(map.image_size as usize, usize::MAX);
    let mut phases = Vec::new();
    write_and_verify(&mut image, &map, &mut card, &mut |phase, position, total| {
        phases.push((phase, position, total))
    })
    .unwrap();
    assert!(map.mapped_size() < map.image_size / 10, "{} of {}", map.mapped_size(), map.image_size);
    assert!(phases.contains(&(FlashPhase::Writing, map.mapped_size(), map.mapped_size())));
    assert!(phases.contains(&(FlashPhase::Verifying, map.mapped_size(), map.mapped_size())));
    let content = fs::read(image.path()).unwrap();
    let mut mapped_bytes = vec![false; content.len()];
    for ImageExtent { start, len, .. } in &map.extents {
        mapped_bytes[*start as usize..][..*len as usize].fill(true);
    }
    for (offset, is_mapped) in mapped_bytes.into_iter().enumerate().skip(4096) {
        assert_eq!(card.bytes[offset], if is_mapped { content[offset] } else { 0xee }, "{offset}");
    }
}

/// Creates the sysfs files of a machine: a system disk with an encrypted volume, a data disk, cards and
/// readers.
fn simulate_disks(sys: &Path) -> HostDisks {
    let disk = |name: &str, size: u64, removable: &str, extra: &[(&str, &str)]| {
        let directory = sys.join("devices").join(name);
        fs::create_dir_all(directory.join("device")).unwrap();
        fs::create_dir_all(directory.join("slaves")).unwrap();
        fs::create_dir_all(directory.join("holders")).unwrap();
        for (file, text) in [("size", &*(size / 512).to_string()), ("removable", removable), ("ro", "0")] {
            fs::write(directory.join(file), format!("{text}\n")).unwrap();
        }
        for (file, text) in extra {
            fs::write(directory.join(file), format!("{text}\n")).unwrap();
        }
        for kind in ["block", "class/block"] {
            fs::create_dir_all(sys.join(kind)).unwrap();
            std::os::unix::fs::symlink(&directory, sys.join(kind).join(name)).unwrap();
        }
        directory
    };
    let partition = |disk: &Path, name: &str, number: &str| {
        let directory = disk.join(name);
        fs::create_dir_all(directory.join("holders")).unwrap();
        fs::write(directory.join("partition"), "1\n").unwrap();
        fs::create_dir_all(sys.join("dev/block")).unwrap();
        std::os::unix::fs::symlink(&directory, sys.join("dev/block").join(number)).unwrap();
        std::os::unix::fs::symlink(&directory, sys.join("class/block").join(name)).unwrap();
        directory
    };
    let nvme = disk("nvme0n1", 512_000_000_000, "0", &[("device/model", "Fast 980")]);
    let encrypted_partition = partition(&nvme, "nvme0n1p2", "259:2");
    let volume = disk("dm-0", 511_000_000_000, "0", &[]);
    std::os::unix::fs::symlink(&encrypted_partition, volume.join("slaves/nvme0n1p2")).unwrap();
    std::os::unix::fs::symlink(&volume, encrypted_partition.join("holders/dm-0")).unwrap();
    std::os::unix::fs::symlink(&volume, sys.join("dev/block/253:0")).unwrap();
    disk("sda", 2_000_000_000_000, "0", &[("device/vendor", "USB"), ("device/model", "Backup")]);
    let stick = disk("sdb", 32_000_000_000, "1", &[("device/vendor", "Generic"), ("device/model", "Reader")]);
    partition(&stick, "sdb1", "8:17");
    disk("sdc", 0, "1", &[("device/model", "Empty slot")]);
    disk("sdd", 400_000_000_000, "1", &[("device/model", "Huge")]);
    disk("mmcblk0", 31_900_000_000, "0", &[("device/type", "SD"), ("device/name", "SC32G")]);
    disk("mmcblk1", 31_900_000_000, "0", &[("device/type", "MMC"), ("device/name", "eMMC")]);
    disk("sde", 8_000_000_000, "1", &[("device/model", "Locked"), ("ro", "1")]);
    disk("loop0", 4096, "0", &[]);
    disk("sr0", 700_000_000, "1", &[]);
    let mountinfo = "22 1 253:0 / / rw - ext4 /dev/mapper/root rw\n\
                     23 22 0:22 / /proc rw - proc proc rw\n\
                     40 22 8:17 / /media/me/BRAMBLE rw - vfat /dev/sdb1 rw\n"
        .to_owned();
    HostDisks { sysfs: sys.to_owned(), mountinfo, swaps: "Filename Type\n".to_owned() }
}

#[test]
fn disks_that_must_not_be_overwritten_are_refused() {
    let sys = tempfile::tempdir().unwrap();
    let host_disks = simulate_disks(sys.path());
    let disks = host_disks.list_disks().unwrap();
    let names: Vec<&str> = disks.iter().map(|d| d.name.as_str()).collect();
    assert_eq!(names, ["mmcblk0", "mmcblk1", "nvme0n1", "sda", "sdb", "sdc", "sdd", "sde"]);
    let refusal = |name: &str, force| {
        let disk = disks.iter().find(|d| d.name == name).unwrap();
        disk.refusal_reason(force).unwrap_or_else(|| "fit".to_owned())
    };
    assert_eq!(refusal("mmcblk0", false), "fit");
    assert_eq!(disks[0].to_string(), "mmcblk0: SC32G, 29.71 GiB");
    for force in [false, true] {
        assert!(refusal("nvme0n1", force).contains("running system"), "{}", refusal("nvme0n1", force));
        assert!(refusal("sdb", force).contains("/media/me/BRAMBLE"));
        assert!(refusal("sdc", force).contains("no card"));
        assert!(refusal("sde", force).contains("write-protected"));
    }
    for name in ["mmcblk1", "sda", "sdd"] {
        assert!(refusal(name, false).contains("--force"), "{name}");
        assert_eq!(refusal(name, true), "fit");
    }
}

#[test]
fn card_that_was_replaced_after_the_question_is_refused() {
    let sys = tempfile::tempdir().unwrap();
    let host_disks = simulate_disks(sys.path());
    let target = FlashTarget::find("/dev/mmcblk0", &host_disks.list_disks().unwrap(), false).unwrap();
    target.verify_unchanged(&host_disks.list_disks().unwrap()).unwrap();
    fs::write(sys.path().join("devices/mmcblk0/diskseq"), "12\n").unwrap();
    let error = target.verify_unchanged(&host_disks.list_disks().unwrap()).unwrap_err().to_string();
    assert!(error.contains("taken out"), "{error}");
}

#[test]
fn disk_with_root_or_swap_is_a_system_disk() {
    let sys = tempfile::tempdir().unwrap();
    let mut host_disks = simulate_disks(sys.path());
    host_disks.mountinfo = "22 1 0:40 / / rw - btrfs /dev/sdb1 rw\n".to_owned();
    let disk = |host_disks: &HostDisks, name: &str| {
        host_disks.list_disks().unwrap().into_iter().find(|d| d.name == name).unwrap()
    };
    assert!(disk(&host_disks, "sdb").is_system_disk);
    host_disks.mountinfo = String::new();
    host_disks.swaps = "Filename Type Size\n/dev/sdb1 partition 100\n".to_owned();
    assert!(disk(&host_disks, "sdb").is_system_disk);
    assert!(disk(&host_disks, "nvme0n1").has_open_volumes, "an open volume that is not mounted");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn invalid_block_maps_do_not_panic(text in "(<bmap>|<Range>|[0-9]{0,20}|-|<|>| ){0,20}", a: u64, b: u64) {
        let _ = BlockMap::parse(&text);
        if let Ok(map) = BlockMap::parse(&block_map_text(1 << 30, &block_map_range(a, b, b""))) {
            prop_assert!(map.mapped_size() <= map.image_size);
        }
    }
}
