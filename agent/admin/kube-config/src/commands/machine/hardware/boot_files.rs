//! Reads and writes the files with which the firmware loads overlays and passes kernel arguments.
//!
//! A rename on FAT needs several writes, so no file is replaced. `config.txt` only gets an `include` line at
//! its end, which leaves the letter of its slot in place. The included file and the command line are each
//! changed by a write to their first sector, which a card writes completely or not at all.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use boot_slots::card::overwrite_in_place;
use boot_slots::{Slot, added_kernel_arguments, with_kernel_arguments};

use super::trial::BootOptions;
use crate::host::boot_partition::with_writable_boot;

/// The file with the `dtoverlay=` lines, which `config.txt` includes.
pub const OVERLAY_LIST_FILE: &str = "bramble-overlays.txt";
const OVERLAY_LIST_HEADER: &str = "# Written from [hardware] of bramble.toml. Do not edit.\n";
const SECTOR_SIZE: usize = 512;

/// The files of the boot partition that belong to one slot, or to both.
#[derive(Clone, Debug)]
pub struct SlotBootFiles {
    pub boot: PathBuf,
    pub slot: Slot,
}

impl SlotBootFiles {
    fn slot_path(&self, name: &str) -> PathBuf {
        self.boot.join(self.slot.boot_directory()).join(name)
    }

    /// The image of a board has only the overlays that fit its device trees.
    pub fn has_overlay(&self, name: &str) -> bool {
        self.slot_path(&overlay_file(name)).exists()
    }

    /// Returns the options that the firmware uses when it boots this slot.
    pub fn read_options(&self) -> Result<BootOptions> {
        let list = if self.includes_overlay_list()? {
            read_text_or_empty(&self.boot.join(OVERLAY_LIST_FILE))?
        } else {
            String::new()
        };
        let overlays = list.lines().filter_map(|line| line.trim().strip_prefix("dtoverlay="));
        Ok(BootOptions {
            overlays: overlays.map(str::to_owned).collect(),
            kernel_arguments: added_kernel_arguments(&self.read_cmdline()?),
        })
    }

    /// Fails if the command line with these arguments cannot be written safely.
    pub fn check_kernel_arguments(&self, arguments: &[String]) -> Result<()> {
        let length = with_kernel_arguments(&self.read_cmdline()?, arguments).len();
        ensure!(
            arguments.is_empty() || length <= SECTOR_SIZE,
            "kernel_arguments: the command line would have {length} characters, and can have {SECTOR_SIZE}; \
             nothing was changed"
        );
        Ok(())
    }

    /// Gives the options to the following boots of this slot. Files that are already right are not written.
    pub fn write_options(&self, options: &BootOptions) -> Result<()> {
        self.share_overlays(&options.overlays)?;
        let current_options = self.read_options()?;
        if current_options.overlays != options.overlays {
            let lines: String = options.overlays.iter().map(|name| format!("dtoverlay={name}\n")).collect();
            let list = [OVERLAY_LIST_HEADER, &lines].concat();
            self.change_file(&self.boot.join(OVERLAY_LIST_FILE), |file| {
                overwrite_in_place(file, list.as_bytes())
            })?;
            if !self.includes_overlay_list()? {
                // `[all]` ends a section of the user, such as `[pi4]`.
                let lines = format!("\n[all]\ninclude {OVERLAY_LIST_FILE}\n");
                self.change_file(&self.boot.join("config.txt"), |file| {
                    file.write_all_at(lines.as_bytes(), file.metadata()?.len())
                })?;
            }
        }
        if current_options.kernel_arguments != options.kernel_arguments {
            let cmdline = with_kernel_arguments(&self.read_cmdline()?, &options.kernel_arguments);
            self.change_file(&self.slot_path("cmdline.txt"), |file| {
                overwrite_in_place(file, cmdline.as_bytes())
            })?;
        }
        // Otherwise the node would reboot again and again.
        ensure!(self.read_options()? == *options, "the boot partition does not keep the hardware settings");
        Ok(())
    }

    /// The firmware reads the overlays of a slot only if they have a `README`, and then ignores those of the
    /// user in `/overlays`. Without that file, it needs copies there.
    fn share_overlays(&self, names: &[String]) -> Result<()> {
        if self.slot_path("overlays/README").exists() {
            return Ok(());
        }
        for name in names.iter().filter(|name| self.has_overlay(name)) {
            let (source, copy) = (self.slot_path(&overlay_file(name)), self.boot.join(overlay_file(name)));
            let content = fs::read(&source).with_context(|| format!("reading {}", source.display()))?;
            if fs::read(&copy).ok().as_ref() != Some(&content) {
                self.change_file(&copy, |file| {
                    file.write_all_at(&content, 0)?;
                    file.set_len(content.len() as u64)
                })?;
            }
        }
        Ok(())
    }

    fn includes_overlay_list(&self) -> Result<bool> {
        let config = read_text(&self.boot.join("config.txt"))?;
        Ok(config.lines().any(|line| line.split_ascii_whitespace().eq(["include", OVERLAY_LIST_FILE])))
    }

    fn read_cmdline(&self) -> Result<String> {
        read_text(&self.slot_path("cmdline.txt"))
    }

    /// Opens or creates a file without truncating it, and syncs it after `change`.
    fn change_file(&self, path: &Path, change: impl FnOnce(&File) -> io::Result<()>) -> Result<()> {
        with_writable_boot(&self.boot, || {
            let directory = path.parent().unwrap_or(&self.boot);
            fs::create_dir_all(directory)?;
            let file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
            change(&file)?;
            file.sync_all()?;
            File::open(directory)?.sync_all()
        })
        .with_context(|| format!("changing {}", path.display()))
    }
}

fn overlay_file(name: &str) -> String {
    format!("overlays/{name}.dtbo")
}

fn read_text(path: &Path) -> Result<String> {
    let bytes = fs::read(path).with_context(|| format!("reading {}", path.display()))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn read_text_or_empty(path: &Path) -> Result<String> {
    if path.exists() { read_text(path) } else { Ok(String::new()) }
}
