//! An SD card: a copy of an image that is as large as a real card. mtools reads and writes its boot
//! partition.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;

/// Size of the smallest cards that are sold. QEMU requires a power of two.
const CARD_SIZE: u64 = 2 << 30;

/// An SD card as a file in a temporary directory.
#[derive(Debug)]
pub struct SdCard {
    directory: TempDir,
    /// The image from which the card was created.
    image: PathBuf,
    /// First byte of the boot partition.
    boot_partition_offset: u64,
}

impl SdCard {
    /// Creates a card from an image of this board: `BRAMBLE_IMAGE`, or the newest one from `hack/image
    /// BOARD`.
    pub fn for_board(board: &str) -> Result<Self> {
        let image = match std::env::var_os("BRAMBLE_IMAGE") {
            Some(path) => PathBuf::from(path),
            None => newest_image(&crate::output_directory(), board)?,
        };
        Self::from_image(image)
    }

    pub fn from_image(image: PathBuf) -> Result<Self> {
        let directory =
            tempfile::Builder::new().prefix("bramble-card-").tempdir_in(card_parent_directory()?)?;
        let path = directory.path().join("card.img");
        copy_sparse_file(&image, &path)?;
        let file = OpenOptions::new().read(true).write(true).open(&path)?;
        ensure!(file.metadata()?.len() <= CARD_SIZE, "{} is larger than a card of 2 GiB", image.display());
        file.set_len(CARD_SIZE)?;
        let boot = first_partition_offset(&file).with_context(|| image.display().to_string())?;
        Ok(Self { directory, image, boot_partition_offset: boot })
    }

    pub fn copy_card(&self) -> Result<Self> {
        let directory =
            tempfile::Builder::new().prefix("bramble-card-").tempdir_in(card_parent_directory()?)?;
        copy_sparse_file(&self.card_path(), &directory.path().join("card.img"))?;
        Ok(Self { directory, image: self.image.clone(), boot_partition_offset: self.boot_partition_offset })
    }

    /// Opens the card for reading and writing.
    pub fn open_file(&self) -> Result<File> {
        Ok(OpenOptions::new().read(true).write(true).open(self.card_path())?)
    }

    /// The range of bytes that a partition uses.
    pub fn partition_range(&self, number: u8) -> Result<std::ops::Range<u64>> {
        let (start, length) = read_partition(&self.open_file()?, number.into())?;
        Ok(start..start + length)
    }

    /// Whether a boot slot has the same root file system and the same boot files as on another card.
    pub fn has_same_slot(&self, other: &Self, slot: boot_slots::Slot) -> Result<bool> {
        Ok(self.boot_files(slot)? == other.boot_files(slot)? && self.has_same_root(other, slot)?)
    }

    fn has_same_root(&self, other: &Self, slot: boot_slots::Slot) -> Result<bool> {
        let (mut own_block, mut other_block) = (vec![0; 1 << 20], vec![0; 1 << 20]);
        let (own_file, other_file, range) =
            (self.open_file()?, other.open_file()?, self.partition_range(slot.root_partition_number())?);
        for offset in range.clone().step_by(own_block.len()) {
            let length = own_block.len().min(usize::try_from(range.end - offset)?);
            own_file.read_exact_at(&mut own_block[..length], offset)?;
            other_file.read_exact_at(&mut other_block[..length], offset)?;
            if own_block[..length] != other_block[..length] {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads a slot's boot files by name. The result is empty if their directory is missing or cannot be
    /// read.
    fn boot_files(&self, slot: boot_slots::Slot) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
        let target = tempfile::tempdir_in(self.directory.path())?;
        let mut command = Command::new("mcopy");
        command
            .args(["-s", "-n", "-o", "-i", &self.mtools_drive(), &format!("::{}", slot.boot_directory())])
            .arg(target.path());
        let mut files = BTreeMap::new();
        if run_mtools(&mut command).is_ok() {
            read_directory_tree(target.path(), Path::new(""), &mut files)?;
        }
        Ok(files)
    }

    pub fn source_image(&self) -> &Path {
        &self.image
    }

    /// The update bundle that was created with the image: `BRAMBLE_UPDATE`, or the file next to the image.
    pub fn update_bundle(&self) -> Result<PathBuf> {
        let path = match std::env::var_os("BRAMBLE_UPDATE") {
            Some(path) => PathBuf::from(path),
            None => self.image.with_extension("update"),
        };
        ensure!(path.exists(), "there is no update bundle {}, run hack/image", path.display());
        Ok(path)
    }

    pub fn card_path(&self) -> PathBuf {
        self.directory.path().join("card.img")
    }

    /// A temporary directory that is deleted with the card.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The boot partition, in the form that mtools' option `-i` expects.
    fn mtools_drive(&self) -> String {
        format!("{}@@{}", self.card_path().display(), self.boot_partition_offset)
    }

    /// Reads a file of the boot partition.
    pub fn read_boot_file(&self, name: &str) -> Result<Vec<u8>> {
        run_mtools(Command::new("mtype").args(["-i", &self.mtools_drive(), &format!("::{name}")]))
            .with_context(|| format!("reading {name} from the boot partition"))
    }

    /// Returns the names in a directory of the boot partition, sorted. Those of directories end in `/`.
    pub fn list_boot_directory(&self, directory: &str) -> Result<Vec<String>> {
        let listing = run_mtools(Command::new("mdir").args([
            "-b",
            "-i",
            &self.mtools_drive(),
            &format!("::{directory}"),
        ]))
        .with_context(|| format!("listing {directory} of the boot partition"))?;
        let text = String::from_utf8_lossy(&listing).into_owned();
        let prefix = if directory.is_empty() { "::/".to_owned() } else { format!("::/{directory}/") };
        let mut names: Vec<String> =
            text.lines().filter_map(|line| line.trim().strip_prefix(&prefix)).map(str::to_owned).collect();
        names.sort();
        Ok(names)
    }

    pub fn has_boot_file(&self, name: &str) -> bool {
        run_mtools(Command::new("mdir").args(["-b", "-i", &self.mtools_drive(), &format!("::{name}")]))
            .is_ok()
    }

    /// Copies a file from the boot partition to the host.
    pub fn extract_boot_file(&self, name: &str, target: &Path) -> Result<()> {
        let mut command = Command::new("mcopy");
        command.args(["-n", "-o", "-i", &self.mtools_drive(), &format!("::{name}")]).arg(target);
        run_mtools(&mut command).map(drop).with_context(|| format!("copying {name} from the boot partition"))
    }

    /// Writes a file to the boot partition, as a user does with the card in a card reader.
    pub fn write_boot_file(&self, name: &str, content: &[u8]) -> Result<()> {
        let local_file = self.directory.path().join("to-write");
        fs::write(&local_file, content)?;
        let mut command = Command::new("mcopy");
        command.args(["-o", "-i", &self.mtools_drive()]).arg(&local_file).arg(format!("::{name}"));
        run_mtools(&mut command).map(drop).with_context(|| format!("writing {name} to the boot partition"))
    }

    pub fn boot_state(&self) -> Result<Option<boot_slots::BootState>> {
        Ok(boot_slots::card::read_boot_state(&File::open(self.card_path())?)?)
    }

    pub fn set_boot_state(&self, state: &boot_slots::BootState) -> Result<()> {
        let card = OpenOptions::new().read(true).write(true).open(self.card_path())?;
        Ok(boot_slots::card::write_boot_state(&card, state)?)
    }

    /// Overwrites the beginning of a slot's root file system.
    pub fn damage_root(&self, slot: boot_slots::Slot) -> Result<()> {
        let card = OpenOptions::new().read(true).write(true).open(self.card_path())?;
        let root_partition = read_partition(&card, slot.root_partition_number().into())?;
        Ok(card.write_all_at(&[0; 4096], root_partition.0)?)
    }

    /// Copies slot A to slot B: the root file system and the boot files. The kernel's command line gets the
    /// name of the new slot.
    pub fn copy_slot_a_to_b(&self) -> Result<()> {
        let card = OpenOptions::new().read(true).write(true).open(self.card_path())?;
        let (source_partition, target_partition) = (read_partition(&card, 2)?, read_partition(&card, 3)?);
        let mut buffer = vec![0; 1 << 20];
        let mut offset = 0;
        while offset < source_partition.1.min(target_partition.1) {
            let length = buffer.len().min(usize::try_from(source_partition.1 - offset)?);
            card.read_exact_at(&mut buffer[..length], source_partition.0 + offset)?;
            card.write_all_at(&buffer[..length], target_partition.0 + offset)?;
            offset += length as u64;
        }
        let local_directory = self.directory.path().join("slot-a");
        let mut command = Command::new("mcopy");
        run_mtools(
            command
                .args(["-s", "-n", "-o", "-i", &self.mtools_drive(), "::slot-a"])
                .arg(self.directory.path()),
        )?;
        let line = fs::read_to_string(local_directory.join("cmdline.txt"))?
            .replace("bramble.slot=a", "bramble.slot=b");
        fs::write(local_directory.join("cmdline.txt"), line)?;
        if !self.has_boot_file("slot-b") {
            run_mtools(Command::new("mmd").args(["-i", &self.mtools_drive(), "::slot-b"]))?;
        }
        for entry in fs::read_dir(&local_directory)? {
            let path = entry?.path();
            let mut command = Command::new("mcopy");
            run_mtools(command.args(["-o", "-s", "-i", &self.mtools_drive()]).arg(&path).arg("::slot-b/"))?;
        }
        fs::remove_dir_all(&local_directory)?;
        Ok(())
    }
}

/// Cards are large and sparse files. They are stored next to the image, because the host's /tmp may be in
/// memory.
fn card_parent_directory() -> Result<PathBuf> {
    let directory = crate::output_directory().join("qemu");
    fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
    Ok(directory)
}

fn copy_sparse_file(source: &Path, target: &Path) -> Result<()> {
    let status = Command::new("cp").args(["--sparse=always"]).arg(source).arg(target).status()?;
    ensure!(status.success(), "{} cannot be copied", source.display());
    Ok(())
}

fn read_directory_tree(
    root: &Path,
    subdirectory: &Path,
    files: &mut BTreeMap<PathBuf, Vec<u8>>,
) -> Result<()> {
    for entry in fs::read_dir(root.join(subdirectory))? {
        let entry = entry?;
        let name = subdirectory.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            read_directory_tree(root, &name, files)?;
        } else {
            files.insert(name, fs::read(entry.path())?);
        }
    }
    Ok(())
}

fn newest_image(directory: &Path, board: &str) -> Result<PathBuf> {
    let prefix = format!("bramble-{board}-");
    let images = fs::read_dir(directory).into_iter().flatten().flatten().filter(|entry| {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        name.starts_with(&prefix) && name.ends_with(".img")
    });
    let newest_entry = images.max_by_key(|entry| entry.metadata().and_then(|data| data.modified()).ok());
    newest_entry
        .map(|entry| entry.path())
        .with_context(|| format!("there is no image of {board} in out/, run hack/image {board}"))
}

/// Returns the first byte and the length of a partition in bytes.
fn read_partition(card: &File, number: u64) -> Result<(u64, u64)> {
    let mut entry = [0; 16];
    card.read_exact_at(&mut entry, 446 + 16 * (number - 1))?;
    let read_u32 = |offset: usize| -> Result<u64> {
        Ok(u32::from_le_bytes(entry[offset..offset + 4].try_into()?).into())
    };
    ensure!(entry[4] != 0, "there is no partition {number}");
    Ok((read_u32(8)? * 512, read_u32(12)? * 512))
}

fn first_partition_offset(card: &File) -> Result<u64> {
    Ok(read_partition(card, 1)?.0)
}

fn run_mtools(command: &mut Command) -> Result<Vec<u8>> {
    // The images have no valid disk geometry, which mtools would otherwise refuse.
    let output = command
        .env("MTOOLS_SKIP_CHECK", "1")
        .output()
        .context("mtools cannot be started, run hack/setup --image")?;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(output.stdout)
}
