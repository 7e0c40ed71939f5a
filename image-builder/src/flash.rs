//! `image-builder flash`: writes an image to a card.
//!
//! [`disks`] lists the disks and protects those of the running system. [`bmap`] parses the list of blocks to
//! write, [`image_reader`] reads the image, [`card_writer`] writes the card and reads it back, and
//! [`card_settings`] sets the card's hostname, role and [`ssh_keys`]. The whole image is verified before the
//! card is changed. The first block of the card is written last: a card that was removed too early has no
//! partition table and does not boot.

mod bmap;
mod card_settings;
mod card_writer;
mod disks;
mod image_reader;
mod progress;
mod ssh_keys;
#[cfg(test)]
mod tests;

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};

use bmap::BlockMap;
use card_settings::CardSettings;
use disks::{DiskInfo, HostDisks};
use image_reader::ImageReader;
use progress::FlashPhase;

/// The kernel refuses to open a block device with this flag (`O_EXCL`) while it is mounted or in use.
const OPEN_EXCLUSIVE: i32 = 0o200;

#[derive(Debug, Args)]
pub struct FlashArgs {
    /// The image: .img or .img.zst. A .bmap file beside it is used.
    #[arg(required_unless_present = "list")]
    image: Option<PathBuf>,
    /// The card (sdb, /dev/mmcblk0), or a file. Without it, the command lists the cards and asks.
    target: Option<String>,
    /// Show the cards that can be written.
    #[arg(long)]
    list: bool,
    /// The node's name.
    #[arg(long, value_parser = card_settings::parse_hostname)]
    hostname: Option<String>,
    /// Role of the node at its first boot: `master`, or `worker ADDRESS`.
    #[arg(long, value_parser = card_settings::parse_role)]
    role: Option<String>,
    /// The node's time zone, such as Europe/Helsinki. The default is the image's setting, or else this computer's zone.
    #[arg(long, value_name = "ZONE", value_parser = card_settings::parse_time_zone)]
    timezone: Option<String>,
    /// File with the secret that the cards of a batch share, so that workers need no token. It is created if
    /// it does not exist.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// File with public SSH keys that may log in as root. Without it, the command offers the keys in your ~/.ssh.
    #[arg(long = "ssh-key", value_name = "FILE")]
    ssh_key_files: Vec<PathBuf>,
    /// Allow disks that are not removable, or larger than 256 GB.
    #[arg(long)]
    force: bool,
    /// The target's name, for scripts, instead of typing it.
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
}

/// Writes an image to a card and verifies it.
///
/// # Errors
/// If the target cannot be written, or does not return the written data.
pub fn flash_card(args: &FlashArgs) -> Result<()> {
    let host_disks = HostDisks::read(Path::new("/sys"))?;
    let devices = host_disks.list_disks()?;
    if args.list {
        return print_disks(&devices, args.force);
    }
    let image = args.image.as_deref().context("no image was given")?;
    let ssh_keys = ssh_keys::read_key_files(&args.ssh_key_files)?;
    let secret = args.secret_file.as_deref().map(card_settings::read_or_create_secret).transpose()?;
    let image_path = image;
    let mut image = ImageReader::open(image_path).with_context(|| image_path.display().to_string())?;
    let required_size = image.required_size().with_context(|| image_path.display().to_string())?;
    let map = BlockMap::find_for_image(image.path())?;
    if map.is_none() {
        println!("{}: there is no .bmap beside it, so every block is written", image_path.display());
    }
    let target = match &args.target {
        Some(target) => target.clone(),
        None => ask_for_disk(&devices, args.force)?,
    };
    let target = FlashTarget::find(&target, &devices, args.force)?;
    ensure!(!image.is_same_file(&target.path), "{} is the image itself: nothing was written", target.name);
    confirm_overwrite(&target, args.confirm.as_deref())?;
    let bar = PhaseProgressBar::default();
    let map = image
        .verify(map, &mut |phase, position, total| bar.update(phase, position, total))
        .with_context(|| format!("{}: nothing was written", image_path.display()))?;
    ensure!(
        map.image_size >= required_size,
        "{}: nothing was written: it ends after {}, but its partitions after {}: download it again",
        image_path.display(),
        HumanBytes(map.image_size),
        HumanBytes(required_size)
    );
    target.verify_capacity(map.image_size)?;
    target.verify_unchanged(&HostDisks::read(Path::new("/sys"))?.list_disks()?)?;
    let mut card = target.open(map.image_size)?;
    card_writer::write_and_verify(&mut image, &map, &mut card, &mut |phase, position, total| {
        bar.update(phase, position, total)
    })?;
    let host_zone = jiff::tz::TimeZone::system();
    let timezone = card_settings::select_time_zone(&card, args.timezone.as_deref(), host_zone.iana_name());
    let settings =
        CardSettings { hostname: args.hostname.clone(), role: args.role.clone(), timezone, secret, ssh_keys };
    settings.write_to_card(&card).context("setting the card's own name and role")?;
    if let Some(zone) = &settings.timezone {
        println!("The card's time zone is {zone}.");
    }
    let is_interactive = target.content.is_some() && args.confirm.is_none();
    check_access(&card, is_interactive)?;
    drop(card);
    println!("{} is written and verified; you can take it out.", target.name);
    Ok(())
}

/// If the written card has no SSH key, offers the user's own keys, or else prints a warning.
fn check_access(card: &File, is_interactive: bool) -> Result<()> {
    // An image of another system has no settings.
    let Ok(settings) = card_settings::read_effective_settings(card) else { return Ok(()) };
    let Some(warning) = ssh_keys::describe_missing_access(&settings) else { return Ok(()) };
    let (files, ssh_keys) = match ssh_keys::invoking_user_home() {
        Some(home) => ssh_keys::find_own_keys(&home),
        None => Default::default(),
    };
    if is_interactive
        && !files.is_empty()
        && ask_yes_or_no(&format!("Allow SSH logins as root with {}?", files.join(" and ")))?
    {
        let settings = CardSettings { ssh_keys, ..CardSettings::default() };
        return settings.write_to_card(card).context("adding the SSH keys to the card");
    }
    let advice =
        files.first().map_or("ssh-keygen creates a key".into(), |file| format!("Your key is {file}"));
    eprintln!("warning: {warning} {advice}.");
    Ok(())
}

/// Enter means yes, and the end of the input means no.
fn ask_yes_or_no(question: &str) -> Result<bool> {
    print!("{question} [Y/n] ");
    io::stdout().flush()?;
    let mut line = String::new();
    let length = io::stdin().read_line(&mut line)?;
    Ok(length > 0 && ["", "y", "yes"].contains(&line.trim().to_lowercase().as_str()))
}

/// The card or file to write.
#[derive(Debug)]
struct FlashTarget {
    /// The user types this name to confirm.
    name: String,
    path: PathBuf,
    /// Description of the existing content. `None` if the file does not exist yet.
    content: Option<String>,
    /// The disk to write, or `None` if the target is a file.
    device: Option<DiskInfo>,
}

impl FlashTarget {
    fn find(text: &str, devices: &[DiskInfo], force: bool) -> Result<Self> {
        // `/dev/disk/by-id/...` is a link to the disk's device.
        let device_path = if text.starts_with("/dev/") { fs::canonicalize(text).ok() } else { None };
        let path_text = device_path.as_ref().and_then(|path| path.to_str()).unwrap_or(text);
        let disk_name = path_text.strip_prefix("/dev/").unwrap_or(path_text);
        if let Some(device) = devices.iter().find(|device| device.name == disk_name) {
            if let Some(message) = device.refusal_reason(force) {
                bail!("{disk_name}: {message}");
            }
            let content = Some(device.to_string());
            let path = Path::new("/dev").join(disk_name);
            return Ok(Self { name: disk_name.to_owned(), path, content, device: Some(device.clone()) });
        }
        let path = PathBuf::from(text);
        if path.extension().is_some_and(|extension| extension == "zst") {
            bail!(
                "{text}: this is an image, not a card: give one image (a pattern with * can match several)"
            );
        }
        let name = path.file_name().context("no such card or file")?.to_string_lossy().into_owned();
        let content = match fs::metadata(&path) {
            Ok(metadata) if metadata.is_file() => Some(format!("a file of {}", HumanBytes(metadata.len()))),
            Ok(metadata) if metadata.file_type().is_block_device() => {
                bail!(
                    "{text}: not a whole card: give the disk's name (`image-builder flash --list` shows them)"
                )
            }
            Ok(_) => bail!("{text}: neither a card nor a file"),
            // Without this, a missing card or a misspelt name would create a file below /dev, which is in
            // memory.
            Err(error) if error.kind() == io::ErrorKind::NotFound && path.starts_with("/dev") => {
                bail!("{text}: no such card (`image-builder flash --list` shows them)")
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound && text.contains('/') => None,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                bail!(
                    "{text}: no such card (`image-builder flash --list` shows them); a file is written ./{text}"
                )
            }
            Err(error) => return Err(error).context(text.to_owned()),
        };
        Ok(Self { name, path, content, device: None })
    }

    /// Fails if another disk has got the card's name since the user confirmed it.
    fn verify_unchanged(&self, devices: &[DiskInfo]) -> Result<()> {
        let is_unchanged = self.device.as_ref().is_none_or(|device| devices.contains(device));
        ensure!(is_unchanged, "{}: the card was taken out or is in use now: nothing was written", self.name);
        Ok(())
    }

    fn verify_capacity(&self, image_size: u64) -> Result<()> {
        match &self.device {
            Some(DiskInfo { size, .. }) if *size < image_size => {
                bail!(
                    "{}: {} is too small for an image of {}",
                    self.name,
                    HumanBytes(*size),
                    HumanBytes(image_size)
                )
            }
            _ => Ok(()),
        }
    }

    fn open(&self, size: u64) -> Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true);
        let file = match self.device {
            Some(_) => options.custom_flags(OPEN_EXCLUSIVE).open(&self.path),
            None => options.create(true).truncate(true).open(&self.path),
        };
        let file = file.map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => anyhow::anyhow!(
                "{}: permission denied: run it with sudo (or be in the group `disk`)",
                self.path.display()
            ),
            io::ErrorKind::ResourceBusy => {
                anyhow::anyhow!("{}: something has it mounted or open; unmount it first", self.path.display())
            }
            _ => anyhow::Error::from(error).context(self.path.display().to_string()),
        })?;
        if self.device.is_none() {
            file.set_len(size).with_context(|| self.path.display().to_string())?;
        }
        Ok(file)
    }
}

fn print_disks(devices: &[DiskInfo], force: bool) -> Result<()> {
    let writable: Vec<&DiskInfo> =
        devices.iter().filter(|device| device.refusal_reason(force).is_none()).collect();
    writable.iter().for_each(|device| println!("{device}"));
    if writable.is_empty() {
        println!("No card can be written. These are all disks, with the reasons:");
        for device in devices {
            println!("{device}: {}", device.refusal_reason(force).unwrap_or_default());
        }
    }
    Ok(())
}

fn ask_for_disk(devices: &[DiskInfo], force: bool) -> Result<String> {
    print_disks(devices, force)?;
    if devices.iter().all(|device| device.refusal_reason(force).is_some()) {
        bail!("put a card in, or unmount the one that is in, and try again");
    }
    read_answer("Which one? Type its name: ", "give the card's name and `--confirm NAME`")?
        .context("nothing was chosen, nothing was written")
}

/// Asks the user to type the name of an existing target before it is overwritten. Pressing only Enter
/// cancels.
fn confirm_overwrite(target: &FlashTarget, confirmed_name: Option<&str>) -> Result<()> {
    let Some(content) = &target.content else { return Ok(()) };
    let answer = match confirmed_name {
        Some(name) => Some(name.to_owned()),
        None => {
            println!("All data on {content} will be lost.");
            let name = &target.name;
            read_answer(&format!("Type {name} to write it: "), &format!("add `--confirm {name}`"))?
        }
    };
    if answer.as_deref() != Some(&target.name) {
        bail!("{:?} is not {:?}: nothing was written", answer.unwrap_or_default(), target.name);
    }
    Ok(())
}

/// Reads a line from the terminal. Returns `None` if it is empty.
fn read_answer(question: &str, remedy_without_terminal: &str) -> Result<Option<String>> {
    if !io::stdin().is_terminal() {
        bail!("there is no terminal to ask on; {remedy_without_terminal}");
    }
    print!("{question}");
    io::stdout().flush()?;
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    Ok(Some(line.trim().to_owned()).filter(|line| !line.is_empty()))
}

/// Shows the progress of the current phase.
#[derive(Debug, Default)]
struct PhaseProgressBar(std::cell::RefCell<Option<(FlashPhase, ProgressBar)>>);

impl PhaseProgressBar {
    fn update(&self, phase: FlashPhase, position: u64, total: u64) {
        let mut current = self.0.borrow_mut();
        let is_new_phase = current.as_ref().is_none_or(|(bar_phase, _)| *bar_phase != phase);
        if is_new_phase {
            let bar = ProgressBar::new(total);
            let style = "{msg:9} {wide_bar} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left";
            // With an invalid template, the bar keeps the default style.
            if let Ok(style) = ProgressStyle::with_template(style) {
                bar.set_style(style);
            }
            bar.set_message(phase.to_string());
            *current = Some((phase, bar));
        }
        if let Some((_, bar)) = &*current {
            bar.set_position(position);
            if position >= total {
                bar.finish();
            }
        }
    }
}
