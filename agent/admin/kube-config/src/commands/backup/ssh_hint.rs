//! Tells the owner how to authorize this node's key on an SFTP server.

use problem_kinds::RemedyCommand;

use super::target::SSH_KEY_PATH;

pub(super) fn describe_key_authorization(target: &str) -> String {
    format!(
        "the server does not accept this node's key. Type `ssh-copy-id -i {SSH_KEY_PATH} {}`, and add `-s` if the \
         account has no shell. You can also enter {SSH_KEY_PATH}.pub in the settings of your NAS. Then repeat this command",
        format_ssh_arguments(target)
    )
}

/// Only the form `sftp://` has a port. In `sftp:HOST:22`, the number is a directory.
fn format_ssh_arguments(target: &str) -> String {
    let (account, port) = match target.strip_prefix("sftp://") {
        Some(address) => {
            let authority = address.split('/').next().unwrap_or_default();
            let parts = authority.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
            parts.map_or((authority, String::new()), |(account, port)| (account, format!("-p {port} ")))
        }
        None => (target.split(':').nth(1).unwrap_or_default(), String::new()),
    };
    format!("{port}{}", RemedyCommand::default().arg(account.replace(['[', ']'], "")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_has_the_account_and_the_port() {
        for (target, expected) in [
            ("sftp:me@nas:22", "me@nas"),
            ("sftp://me@nas:2222//var/a:1", "-p 2222 me@nas"),
            ("sftp://me@[fd00::1]/a", "me@fd00::1"),
            ("sftp:my name@nas:a", "'my name@nas'"),
        ] {
            assert_eq!(format_ssh_arguments(target), expected);
        }
    }
}
