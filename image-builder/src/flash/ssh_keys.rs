//! Reads the public SSH keys for a card, and says when a card has no way to log in.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use card_settings::{CardNodeSettings, validate_ssh_key};
use nix::unistd::User;

/// Reads files such as `id_ed25519.pub`, each with one or more keys.
pub(super) fn read_key_files(files: &[PathBuf]) -> Result<Vec<String>> {
    let keys: Result<Vec<_>> = files.iter().map(|file| read_key_file(file)).collect();
    Ok(keys?.concat())
}

fn read_key_file(file: &Path) -> Result<Vec<String>> {
    let text = text_file::read_text(file).with_context(|| file.display().to_string())?;
    let mut keys = Vec::new();
    for (index, line) in text.lines().map(str::trim).enumerate() {
        if !line.is_empty() && !line.starts_with('#') {
            validate_ssh_key(line)
                .map_err(|error| anyhow!("{}: line {} {error}", file.display(), index + 1))?;
            keys.push(line.to_owned());
        }
    }
    ensure!(
        !keys.is_empty(),
        "{} has no SSH key: name a .pub file, which ssh-keygen creates",
        file.display()
    );
    Ok(keys)
}

/// Returns the home directory of the user who typed the command. Under `sudo`, `HOME` is root's directory.
pub(super) fn invoking_user_home() -> Option<PathBuf> {
    match std::env::var("SUDO_USER") {
        Ok(name) => User::from_name(&name).ok().flatten().map(|user| user.dir),
        Err(_) => std::env::home_dir(),
    }
}

/// Returns the paths and the keys of the valid files `.ssh/id_*.pub`. Other `.pub` files may be other people's.
pub(super) fn find_own_keys(home: &Path) -> (Vec<String>, Vec<String>) {
    let (mut files, mut keys) = (Vec::new(), Vec::new());
    for file in sys::list_directory(&home.join(".ssh")) {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with("id_")
            && name.ends_with(".pub")
            && let Ok(file_keys) = read_key_file(&file)
        {
            files.push(file.display().to_string());
            keys.extend(file_keys);
        }
    }
    (files, keys)
}

/// Returns the warning for a card without an SSH key.
pub(super) fn describe_missing_access(settings: &CardNodeSettings) -> Option<String> {
    let consequence = if settings.console == Some(false) {
        "and has console = false, so no login is possible"
    } else {
        "so you can log in only with a screen and a keyboard, or on the serial line"
    };
    settings.ssh_keys.is_empty().then(|| {
        format!(
            "this card has no SSH key, {consequence}. Add a key under [ssh] in bramble.toml on the card, or write \
             the card again with --ssh-key FILE."
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flash::tests::SSH_KEY;

    #[test]
    fn only_valid_public_keys_of_the_user_are_offered() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join(".ssh");
        std::fs::create_dir(&directory).unwrap();
        for (name, text) in [
            ("id_ed25519.pub", format!("# Mine.\r\n{SSH_KEY}\r\n")),
            ("id_ed25519", "-----BEGIN OPENSSH PRIVATE KEY-----\n".to_owned()),
            ("id_rsa.pub", "ssh-rsa AAAA\n".to_owned()),
            ("id_empty.pub", String::new()),
            ("friend.pub", SSH_KEY.to_owned()),
        ] {
            std::fs::write(directory.join(name), text).unwrap();
        }
        let own_file = directory.join("id_ed25519.pub").display().to_string();
        assert_eq!(find_own_keys(home.path()), (vec![own_file], vec![SSH_KEY.to_owned()]));
        for (name, reason) in [("id_ed25519", "line 1 is a private key"), ("id_empty.pub", "has no SSH key")]
        {
            let error = read_key_files(&[directory.join(name)]).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn card_without_a_key_gets_a_warning() {
        let describe =
            |text: &str| describe_missing_access(&card_settings::parse_settings(text, &|_| true).settings);
        assert!(describe("").unwrap().contains("only with a screen"));
        assert!(describe("console = false").unwrap().contains("no login is possible"));
        assert_eq!(describe(&format!("console = false\nssh.keys = ['{SSH_KEY}']")), None);
    }
}
