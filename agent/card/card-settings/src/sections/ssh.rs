//! `[ssh]`: the keys that may log in.

use base64::Engine;

use crate::toml_reader::{Diagnostics, SettingValue, TableReader, reject_value};

pub fn read_ssh_keys(diagnostics: &mut Diagnostics<'_>, mut table: TableReader<'_, '_>) -> Vec<String> {
    let keys = table
        .read_strings(diagnostics, "keys")
        .into_iter()
        .filter_map(|key| read_ssh_key(diagnostics, key))
        .collect();
    table.report_unknown_keys(diagnostics);
    keys
}

fn read_ssh_key(diagnostics: &mut Diagnostics<'_>, key: SettingValue<String>) -> Option<String> {
    let text = key.value.trim();
    match validate_ssh_key(text) {
        Ok(()) => Some(text.to_owned()),
        Err(error) => reject_value(diagnostics, &key, error.to_string()),
    }
}

/// Why a text is not a public SSH key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SshKeyError {
    #[error("is a private key: use the public key, which is the line in the .pub file")]
    PrivateKey,
    #[error("must be one line that begins with ssh-ed25519, ssh-rsa or ecdsa-sha2-nistp..., without options")]
    UnknownType,
    #[error("is incomplete: copy the whole line from the .pub file")]
    Incomplete,
}

/// Checks the line of a `.pub` file.
///
/// # Errors
/// If the line is not one whole public key.
pub fn validate_ssh_key(text: &str) -> Result<(), SshKeyError> {
    let mut words = text.split(' ');
    let (kind, data) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    if text.contains("PRIVATE KEY") {
        return Err(SshKeyError::PrivateKey);
    }
    let key_types =
        ["ssh-ed25519", "ssh-rsa", "sk-ssh-ed25519@openssh.com", "sk-ecdsa-sha2-nistp256@openssh.com"];
    if !key_types.contains(&kind) && !kind.starts_with("ecdsa-sha2-nistp") {
        return Err(SshKeyError::UnknownType);
    }
    // The base64 data begins with the key type again. This detects a line that was truncated or wrapped.
    let is_complete = base64::engine::general_purpose::STANDARD.decode(data).is_ok_and(|bytes| {
        let length = u32::try_from(kind.len()).unwrap_or_default().to_be_bytes();
        bytes.len() > 4 + kind.len() + 16 && bytes[..4] == length && bytes[4..].starts_with(kind.as_bytes())
    });
    if !is_complete || text.chars().any(char::is_control) {
        return Err(SshKeyError::Incomplete);
    }
    Ok(())
}
