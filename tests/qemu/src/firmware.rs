//! Does the work of the Raspberry Pi firmware: reads `config.txt`, and loads the files that it names.
//!
//! QEMU does not store the flag `tryboot`. The model takes it from the kernel's last message, which has the
//! argument of the reboot.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::SdCard;

/// The kernel prints this when `/init` reboots with `tryboot`.
pub(crate) const TRYBOOT_MESSAGE: &str = "Restarting system with command '0 tryboot'";

/// The settings in `config.txt` that select the files to boot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigTxt {
    /// `os_prefix=`, which is added in front of the names of all other files.
    pub os_prefix: String,
    pub kernel: String,
    pub initramfs: Option<String>,
    /// The file with the kernel's command line.
    pub cmdline: String,
}

impl ConfigTxt {
    /// Ignores filters such as `[pi4]`, because the images select no files below them.
    pub fn parse(text: &str) -> Self {
        let mut config = Self {
            os_prefix: String::new(),
            kernel: "kernel8.img".to_owned(),
            initramfs: None,
            cmdline: "cmdline.txt".to_owned(),
        };
        for line in text.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
            if let Some(value) = line.strip_prefix("os_prefix=") {
                config.os_prefix = value.to_owned();
            } else if let Some(value) = line.strip_prefix("kernel=") {
                config.kernel = value.to_owned();
            } else if let Some(value) = line.strip_prefix("cmdline=") {
                config.cmdline = value.to_owned();
            } else if let Some(value) = line.strip_prefix("initramfs ") {
                config.initramfs = value.split_whitespace().next().map(str::to_owned);
            }
        }
        config
    }
}

/// Files and the kernel command line that QEMU boots.
#[derive(Debug)]
pub struct BootFiles {
    pub kernel: PathBuf,
    pub initramfs: Option<PathBuf>,
    pub device_tree: Option<PathBuf>,
    pub cmdline: String,
}

/// Copies the files that the card's `config.txt` names, or its `tryboot.txt` if the flag is set. `dtb` is the name
/// of the board's device tree.
pub fn load_boot_files(card: &SdCard, dtb: Option<&str>, has_tryboot_flag: bool) -> Result<BootFiles> {
    let name = if has_tryboot_flag { "tryboot.txt" } else { "config.txt" };
    let config = ConfigTxt::parse(&String::from_utf8_lossy(&card.read_boot_file(name)?));
    let directory = card.directory().join("firmware");
    fs::create_dir_all(&directory)?;
    let extract_file = |name: &str| -> Result<PathBuf> {
        let target = directory.join(name);
        card.extract_boot_file(&format!("{}{name}", config.os_prefix), &target)?;
        Ok(target)
    };
    let cmdline = card
        .read_boot_file(&format!("{}{}", config.os_prefix, config.cmdline))
        .context("cannot read the kernel's command line")?;
    Ok(BootFiles {
        kernel: extract_file(&config.kernel)?,
        initramfs: config.initramfs.as_deref().map(extract_file).transpose()?,
        device_tree: dtb.map(extract_file).transpose()?,
        cmdline: String::from_utf8_lossy(&cmdline).trim().to_owned(),
    })
}

/// Replaces all `console=` parameters of a kernel command line with `console`.
pub fn replace_console(cmdline: &str, console: &str) -> String {
    let parameters = cmdline.split_whitespace().filter(|word| !word.starts_with("console="));
    let mut parameters: Vec<&str> = parameters.collect();
    parameters.push(console);
    parameters.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_txt_selects_the_boot_files() {
        let text = "# kernel=no\nos_prefix=slot-a/\r\nkernel=vmlinuz\ninitramfs initrd.img followkernel\narm_64bit=1\n";
        let expected = ConfigTxt {
            os_prefix: "slot-a/".into(),
            kernel: "vmlinuz".into(),
            initramfs: Some("initrd.img".into()),
            cmdline: "cmdline.txt".into(),
        };
        assert_eq!(ConfigTxt::parse(text), expected);
    }

    #[test]
    fn console_parameters_are_replaced() {
        assert_eq!(
            replace_console("console=tty0 quiet console=ttyS1", "console=ttyAMA0"),
            "quiet console=ttyAMA0"
        );
    }
}
