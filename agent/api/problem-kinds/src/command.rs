//! The commands in remedies. They are lists of arguments, so that a name never becomes syntax of the shell.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A value that only the owner of the cluster knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum OwnerInput {
    BackupTarget,
    BackupFile,
    NotificationUrl,
    HeartbeatUrl,
    CertificateFile,
    KeyFile,
    ImageArchive,
    /// The device of a disk, such as `/dev/sda`.
    Disk,
    /// The address of a node that is in the cluster.
    NodeAddress,
    NodeName,
    /// An address that the router does not give to other machines.
    FreeAddress,
    FreeAddressRange,
    /// A newer agent has sent a value that this one does not know.
    #[serde(other)]
    Unknown,
}

impl OwnerInput {
    fn placeholder(self) -> &'static str {
        match self {
            Self::BackupTarget => "TARGET",
            Self::BackupFile | Self::CertificateFile | Self::KeyFile | Self::ImageArchive => "FILE",
            Self::Disk => "DEVICE",
            Self::NotificationUrl | Self::HeartbeatUrl => "URL",
            Self::NodeAddress | Self::FreeAddress => "ADDRESS",
            Self::NodeName => "NODE",
            Self::FreeAddressRange => "FIRST-LAST",
            Self::Unknown => "VALUE",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub enum CommandArgument {
    Text(String),
    /// The owner's value follows `prefix`, as in `bramble.io/copy-node=NODE`.
    Input {
        prefix: String,
        input: OwnerInput,
    },
}

impl CommandArgument {
    pub(super) fn fixed_text(&self) -> &str {
        let (Self::Text(text) | Self::Input { prefix: text, .. }) = self;
        text
    }
}

/// Quotes the argument for a POSIX shell.
impl fmt::Display for CommandArgument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.fixed_text();
        if text.chars().all(|character| character.is_ascii_alphanumeric() || "-_./:=,@+".contains(character))
        {
            f.write_str(text)?;
        } else {
            write!(f, "'{}'", text.replace('\'', r"'\''"))?;
        }
        match self {
            Self::Input { input, .. } => f.write_str(input.placeholder()),
            Self::Text(_) if text.is_empty() => f.write_str("''"),
            Self::Text(_) => Ok(()),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct RemedyCommand {
    /// The program and its arguments.
    pub argv: Vec<CommandArgument>,
    /// The node on which to type the command. It is empty if any working node will do.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
}

impl RemedyCommand {
    /// Splits `words` at spaces. They are static, because a variable value belongs into [`Self::arg`].
    pub fn new(words: &'static str) -> Self {
        Self::default().words(words)
    }

    /// Returns `kubectl -n NAMESPACE WORDS`. The namespace is empty for objects of the whole cluster.
    pub fn kubectl(namespace: &str, words: &'static str) -> Self {
        match namespace {
            "" => Self::new("kubectl").words(words),
            _ => Self::new("kubectl -n").arg(namespace).words(words),
        }
    }

    #[must_use]
    pub fn words(self, words: &'static str) -> Self {
        words.split_whitespace().fold(self, Self::arg)
    }

    #[must_use]
    pub fn arg(mut self, argument: impl fmt::Display) -> Self {
        self.argv.push(CommandArgument::Text(argument.to_string()));
        self
    }

    #[must_use]
    pub fn input(self, input: OwnerInput) -> Self {
        self.prefixed_input("", input)
    }

    #[must_use]
    pub fn prefixed_input(mut self, prefix: &str, input: OwnerInput) -> Self {
        self.argv.push(CommandArgument::Input { prefix: prefix.to_owned(), input });
        self
    }

    #[must_use]
    pub fn on_node(self, node: &str) -> Self {
        Self { node: node.to_owned(), ..self }
    }

    pub fn program(&self) -> &str {
        self.argv.first().map_or("", CommandArgument::fixed_text)
    }
}

impl From<&'static str> for RemedyCommand {
    fn from(words: &'static str) -> Self {
        Self::new(words)
    }
}

/// Writes the line to type, without the node.
impl fmt::Display for RemedyCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.argv.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reads_each_argument_unchanged() {
        let arguments = ["a b", "it's", "$HOME", "", "*", "~", "a;b", r#"{"a":1}"#];
        let command = arguments.iter().fold(RemedyCommand::new("printf %s|"), RemedyCommand::arg);
        let output = std::process::Command::new("sh").args(["-c", &command.to_string()]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), arguments.join("|") + "|");
    }
}
