//! The parameters of the kernel's command line that `/init` reads.

use boot_slots::{Slot, TRYBOOT_PROBE_MARKER};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KernelCmdline {
    /// `bramble.slot=`: the slot that the firmware booted.
    pub slot: Option<Slot>,
    /// `bramble.card=`: the name of the disk to boot from. Without it, `/init` searches for a Bramble card.
    pub card: Option<String>,
    /// `init=`: the program to start instead of systemd.
    pub init: Option<String>,
    /// `bramble.probe`: the firmware has booted the good slot from `tryboot.txt`.
    pub is_tryboot_probe: bool,
}

impl KernelCmdline {
    /// Parses `/proc/cmdline`. As in the kernel, the last value of a repeated parameter counts.
    pub fn parse(text: &str) -> Self {
        let mut cmdline = Self { slot: Slot::from_cmdline(text), ..Self::default() };
        for word in text.split_ascii_whitespace() {
            match word.split_once('=') {
                Some(("bramble.card", disk)) => cmdline.card = parse_disk_name(disk),
                Some(("init", program)) if program.starts_with('/') => {
                    cmdline.init = Some(program.to_owned())
                }
                None if word == TRYBOOT_PROBE_MARKER => cmdline.is_tryboot_probe = true,
                _ => {}
            }
        }
        cmdline
    }
}

/// Accepts `/dev/sda` and `sda`, but no path to another directory.
fn parse_disk_name(word: &str) -> Option<String> {
    let name = word.strip_prefix("/dev/").unwrap_or(word);
    (!name.is_empty() && !name.starts_with('.') && !name.contains('/')).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_parameters_are_parsed() {
        let line = "bramble.probe console=tty0 bramble.slot=b bramble.card=/dev/sda init=/bin/sh rw\n";
        let expected = KernelCmdline {
            slot: Some(Slot::B),
            card: Some("sda".into()),
            init: Some("/bin/sh".into()),
            is_tryboot_probe: true,
        };
        assert_eq!(KernelCmdline::parse(line), expected);
        assert_eq!(KernelCmdline::parse("quiet"), KernelCmdline::default());
    }

    #[test]
    fn invalid_disk_names_and_relative_init_paths_are_ignored() {
        for line in
            ["bramble.card=", "bramble.card=../x", "bramble.card=/dev/", "bramble.card=a/b", "init=sh"]
        {
            assert_eq!(KernelCmdline::parse(line), KernelCmdline::default(), "{line}");
        }
    }
}
