//! For each kind of target, a card makes a backup by the clock after a power cut, and a new card restores that backup
//! with only the recovery key.

mod nas;

use anyhow::{Result, ensure};
use qemu::guest_checks::{
    MINUTE, create_pod_with_volume, load_hello_image, wait_for_pod_starts, wait_for_scheduled_backup,
    with_output_on_error,
};
use qemu::{Guest, GuestNetwork, MachineType, VirtualSwitch, X86_BOARD};

const ENABLE: &str = "kube-config auto-backup enable --yes";

struct HomeNetwork {
    test_name: &'static str,
    switch: VirtualSwitch,
}

impl HomeNetwork {
    fn new(test_name: &'static str) -> Result<Self> {
        Ok(Self { test_name, switch: VirtualSwitch::new()? })
    }

    fn create_guest(&self, name: &str, number: u8, settings: &str) -> Result<Guest> {
        let network = GuestNetwork::Switch(self.switch.socket_path(), number);
        let guest =
            Guest::new(&format!("backups-{}-{name}", self.test_name), X86_BOARD, MachineType::Virt, network)?;
        let settings =
            format!("hostname = \"{name}\"\n{settings}\n[network]\naddress = \"10.9.0.{number}/24\"\n");
        guest.card.write_boot_file("bramble.toml", settings.as_bytes())?;
        Ok(guest)
    }

    fn create_master(&self) -> Result<Guest> {
        self.create_guest("node1", 1, "role = \"master\"")
    }

    fn create_new_card(&self) -> Result<Guest> {
        self.create_guest("attic", 2, "")
    }

    fn start_master_and_nas(&self) -> Result<(Guest, Guest)> {
        let (mut card, mut nas) = (self.create_master()?, self.create_guest("nas", 9, "")?);
        nas.power_on()?;
        start_with_volume(&mut card)?;
        nas.wait_for_shell()?;
        nas::start_servers(&mut nas)?;
        Ok((card, nas))
    }
}

fn start_with_volume(card: &mut Guest) -> Result<()> {
    card.power_on()?;
    card.wait_for_shell()?;
    card.wait_for_success("kubectl wait --for=condition=Ready nodes --all", 8 * MINUTE)?;
    load_hello_image(card)?;
    create_pod_with_volume(card)?;
    wait_for_pod_starts(card, 1)
}

/// Returns the command's output.
fn run_slow_command(card: &mut Guest, command: &str) -> Result<String> {
    let result = card.run_successfully(command, 15 * MINUTE);
    with_output_on_error(result, card, "journalctl -b --no-pager -n 30")
}

fn expect_failure(card: &mut Guest, command: &str, text: &str) -> Result<()> {
    let output = card.run_command(command, 5 * MINUTE)?;
    ensure!(output.code == 1 && output.text.contains(text), "{command}: {}", output.text);
    Ok(())
}

fn cut_power(card: &mut Guest) -> Result<()> {
    card.run_successfully("sync -f /data", MINUTE)?;
    card.power_off();
    card.power_on()?;
    card.wait_for_shell().map(drop)
}

/// Only the scheduled backup has the pod's second start.
fn restore_scheduled_backup(card: &mut Guest, new_card: &mut Guest) -> Result<()> {
    wait_for_pod_starts(card, 2)?;
    wait_for_scheduled_backup(card)?;
    let key = card.run_successfully("kube-config auto-backup key", MINUTE)?;
    card.power_off();
    new_card.power_on()?;
    new_card.wait_for_shell()?;
    new_card.wait_for_json("kube-config --json info; true", 8 * MINUTE, |info| info["role"] == "none")?;
    new_card.write_file("/root/key", &key)?;
    println!("{}", run_slow_command(new_card, "kube-config auto-backup restore - </root/key")?);
    wait_for_pod_starts(new_card, 2)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_new_card_restores_from_nfs() -> Result<()> {
    let home = HomeNetwork::new("nfs")?;
    let ((card, nas), new_card) = (&mut home.start_master_and_nas()?, &mut home.create_new_card()?);
    expect_failure(card, &format!("{ENABLE} nfs://nas.local/data/nas/closed"), "may not write")?;
    run_slow_command(card, &format!("{ENABLE} nfs://nas.local/nas/open/pi"))?;
    cut_power(card)?;
    restore_scheduled_backup(card, new_card)?;
    nas.power_off();
    expect_failure(new_card, "kube-config auto-backup run", "Start the server")
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_new_card_restores_from_smb_and_fstab_waits_for_the_nas() -> Result<()> {
    let home = HomeNetwork::new("smb")?;
    let (card, _nas) = &mut home.start_master_and_nas()?;
    let enable = |password| format!("SMB_PASSWORD={password} {ENABLE} smb://root@nas.local/share/pi");
    expect_failure(card, &enable("wrong"), "Permission denied")?;
    run_slow_command(card, &enable(nas::SMB_PASSWORD))?;
    nas::write_fstab(card)?;
    home.switch.set_disconnected(true);
    cut_power(card)?;
    nas::wait_for_failed_mounts(card)?;
    home.switch.set_disconnected(false);
    with_output_on_error(
        nas::check_fstab_is_mounted(card),
        card,
        "journalctl -b -u 'mnt-*' --no-pager -n 40",
    )?;
    restore_scheduled_backup(card, &mut home.create_new_card()?)
}

/// An EFI partition, the data partition, and two partitions for [`check_repair`].
const PREPARE_DISK: &str = r"printf ',20M,U\n,200M\n,40M\n,40M\n' | sfdisk -q --label gpt /dev/sda && udevadm settle &&
    mkfs.vfat /dev/sda1 && mkntfs -Qq -L 'My Passport' /dev/sda2 && mkfs.vfat -F 32 /dev/sda3 && mkfs.exfat -q /dev/sda4";
/// Leaves the file systems mounted.
const WRITE_TO_DISK: &str = "mount -m -t ntfs3 /dev/sda2 /mnt/2 && mount -m /dev/sda3 /mnt/3 && mount -m /dev/sda4 /mnt/4 && \
    echo photo | tee /mnt/{2,3,4}/photo && sync && touch /mnt/{2,3,4}/new && sync /mnt/{2,3,4}/new /dev/sda[234]";

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_new_card_restores_from_ntfs() -> Result<()> {
    let home = HomeNetwork::new("ntfs")?;
    let (card, new_card) = (&mut home.create_master()?, &mut home.create_new_card()?);
    new_card.connect_usb_disk(&card.add_usb_disk(310 << 20)?);
    start_with_volume(card)?;
    run_slow_command(card, PREPARE_DISK)?;
    expect_failure(card, ENABLE, "ntfs \"My Passport\"")?;
    expect_failure(card, &format!("{ENABLE} /dev/sda1"), "enable /dev/sda2")?;
    let output = run_slow_command(card, &format!("{ENABLE} /dev/sda"))?;
    ensure!(output.contains("/dev/sda2 (ntfs \"My Passport\") has 19"), "{output}");
    run_slow_command(card, WRITE_TO_DISK)?;
    cut_power(card)?;
    card.wait_for_success("test -b /dev/sda2", MINUTE)?;
    // Only some power cuts leave NTFS marked as dirty. ntfsfix always sets the mark.
    run_slow_command(card, "ntfsfix /dev/sda2 && ! mount -t ntfs3 /dev/sda2 /mnt/2")?;
    restore_scheduled_backup(card, new_card)?;
    check_repair(new_card, "/dev/sda3", 65)?;
    check_repair(new_card, "/dev/sda4", 106)
}

/// Looking for backups on a partition clears its dirty flag, which the kernel alone would leave set.
fn check_repair(card: &mut Guest, device: &str, flag_offset: usize) -> Result<()> {
    let read_flag = format!("od -An -tu1 -N1 -j{flag_offset} {device} | tr -d ' '");
    ensure!(card.run_successfully(&read_flag, MINUTE)?.trim() != "0", "{device} is not dirty");
    let key = format!(
        "RESTIC_REPOSITORY=bramble-backups RESTIC_PASSWORD=a BRAMBLE_DISK_UUID=$(blkid -o value -s UUID {device})"
    );
    expect_failure(card, &format!("echo {key} | kube-config auto-backup ls --key -"), "no repository")?;
    card.wait_for_count(&read_flag, 0, MINUTE)?;
    run_slow_command(card, &format!("mount {device} /media && grep photo /media/photo && umount /media"))
        .map(drop)
}
