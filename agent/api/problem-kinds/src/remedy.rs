//! What the owner does about a problem. Remedies are data, so that a test can follow them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ProblemKind;
use crate::RemedyCommand;

/// The limits for a remedy that another node has sent.
const MAX_STEPS: usize = 12;
const MAX_ARGUMENTS: usize = 24;

/// Work on hardware, or on a machine outside of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PhysicalTask {
    PowerOn,
    PowerCycle,
    ReplacePowerSupply,
    ImproveCooling,
    ReplaceCard,
    ReplaceDisk,
    ReconnectDisk,
    FreeDiskSpace,
    CheckNetwork,
    ConfigureRouter,
    /// Repair a server that the cluster uses, such as the target of its backups.
    CheckServer,
    AddNode,
    /// A newer agent has sent a value that this one does not know.
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum RemedyAction {
    /// A command that repairs.
    Run(RemedyCommand),
    /// A command that tells more, and changes nothing.
    Inspect(RemedyCommand),
    CorrectObject {
        kind: String,
        namespace: String,
        name: String,
    },
    CorrectFile {
        path: String,
        node: String,
    },
    Physical {
        task: PhysicalTask,
        node: String,
    },
    /// A newer agent has sent an action that this one does not know.
    #[serde(other)]
    Unknown,
}

impl RemedyAction {
    fn is_unchanged_by(&self, sanitize: impl Fn(&str) -> String) -> bool {
        let texts: Vec<&str> = match self {
            Self::Run(command) | Self::Inspect(command) => {
                command.argv.iter().map(|argument| argument.fixed_text()).chain([&*command.node]).collect()
            }
            Self::CorrectObject { kind, namespace, name } => vec![kind, namespace, name],
            Self::CorrectFile { path, node } => vec![path, node],
            Self::Physical { node, .. } => vec![node],
            Self::Unknown => Vec::new(),
        };
        // A backtick would end the command in the rendered text.
        texts.len() <= MAX_ARGUMENTS
            && texts.iter().all(|text| !text.contains('`') && sanitize(text) == *text)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RemedyStep {
    /// Whole sentences without the command. They name the object, file or hardware of any other action.
    pub text: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<RemedyAction>,
    /// True if the step completes the previous step, so that the owner must not stop between the two.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_continuation: bool,
}

impl RemedyStep {
    pub fn command(&self) -> Option<&RemedyCommand> {
        match &self.action {
            Some(RemedyAction::Run(command) | RemedyAction::Inspect(command)) => Some(command),
            _ => None,
        }
    }
}

impl fmt::Display for RemedyStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(command) = self.command() else { return f.write_str(&self.text) };
        write!(f, "{}: `{command}`", self.text.trim_end_matches('.'))?;
        if !command.node.is_empty() {
            write!(f, " on {}", command.node)?;
        }
        f.write_str(".")
    }
}

/// The least drastic step comes first, and the owner stops when the problem has ended. Users see a remedy without signing
/// in, so it has only names, numbers and the agent's own words.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
#[must_use]
pub struct Remedy {
    pub steps: Vec<RemedyStep>,
}

impl Remedy {
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a step without an action.
    pub fn advise(self, text: impl AsRef<str>) -> Self {
        self.with_step(text.as_ref(), None)
    }

    /// Adds a command that repairs.
    pub fn run(self, text: impl AsRef<str>, command: impl Into<RemedyCommand>) -> Self {
        self.with_step(text.as_ref(), Some(RemedyAction::Run(command.into())))
    }

    /// Adds a command that completes the previous step.
    pub fn then_run(self, text: impl AsRef<str>, command: impl Into<RemedyCommand>) -> Self {
        self.run(text, command).continuing_previous_step()
    }

    /// Marks the last step as a continuation.
    pub fn continuing_previous_step(mut self) -> Self {
        if let Some(step) = self.steps.last_mut() {
            step.is_continuation = true;
        }
        self
    }

    /// Adds a command that tells more.
    pub fn inspect(self, text: impl AsRef<str>, command: impl Into<RemedyCommand>) -> Self {
        self.with_step(text.as_ref(), Some(RemedyAction::Inspect(command.into())))
    }

    pub fn inspect_agent_log(self) -> Self {
        self.inspect("Read the agent's log", "journalctl -u bramble")
    }

    pub fn correct_object(self, text: impl AsRef<str>, kind: &str, namespace: &str, name: &str) -> Self {
        let [kind, namespace, name] = [kind, namespace, name].map(str::to_owned);
        self.with_step(text.as_ref(), Some(RemedyAction::CorrectObject { kind, namespace, name }))
    }

    pub fn correct_file(self, text: impl AsRef<str>, path: impl fmt::Display) -> Self {
        let action = RemedyAction::CorrectFile { path: path.to_string(), node: String::new() };
        self.with_step(text.as_ref(), Some(action))
    }

    pub fn physical(self, text: impl AsRef<str>, task: PhysicalTask) -> Self {
        self.with_step(text.as_ref(), Some(RemedyAction::Physical { task, node: String::new() }))
    }

    /// Sets the node of all steps so far that have no node. `kubectl` works on any node, and is left alone.
    pub fn on_node(mut self, name: &str) -> Self {
        for action in self.steps.iter_mut().filter_map(|step| step.action.as_mut()) {
            let node = match action {
                RemedyAction::Run(command) | RemedyAction::Inspect(command)
                    if command.program() != "kubectl" =>
                {
                    &mut command.node
                }
                RemedyAction::CorrectFile { node, .. } | RemedyAction::Physical { node, .. } => node,
                _ => continue,
            };
            if node.is_empty() {
                name.clone_into(node);
            }
        }
        self
    }

    pub fn followed_by(mut self, later: Self) -> Self {
        self.steps.extend(later.steps);
        self
    }

    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// False if a step repairs with a command, although the kind with this reason declares no command. No test would
    /// demand a drill for that command.
    pub fn is_declared_for(&self, reason: &str) -> bool {
        ProblemKind::from_reason(reason).is_none_or(ProblemKind::has_command)
            || !self.steps.iter().any(|step| matches!(step.action, Some(RemedyAction::Run(_))))
    }

    /// Limits a remedy with foreign text. An action that `sanitize` would change is removed, because a command with a
    /// shortened argument could act on another object.
    pub fn sanitized(&self, sanitize: impl Fn(&str) -> String) -> Self {
        let steps = self.steps.iter().take(MAX_STEPS).map(|step| RemedyStep {
            text: sanitize(&step.text),
            action: step.action.clone().filter(|action| action.is_unchanged_by(&sanitize)),
            is_continuation: step.is_continuation,
        });
        Self { steps: steps.collect() }
    }

    fn with_step(mut self, text: &str, action: Option<RemedyAction>) -> Self {
        self.steps.push(RemedyStep { text: as_sentence(text), action, is_continuation: false });
        self
    }
}

/// Writes whole sentences with commands in backticks.
impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.steps.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }
}

/// Adds a capital letter and a full stop to a message of the agent.
pub fn as_sentence(text: &str) -> String {
    let mut characters = text.trim_end_matches('.').chars();
    let first = characters.next().map(|character| character.to_ascii_uppercase());
    first.into_iter().chain(characters).chain(['.']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OwnerInput;

    #[test]
    fn text_has_the_commands_and_their_nodes() {
        let remedy = Remedy::new()
            .physical("Switch pi2 on", PhysicalTask::PowerOn)
            .inspect("List the pods.", RemedyCommand::kubectl("shop", "get pods"))
            .run("Join", RemedyCommand::new("kube-config enable-worker").input(OwnerInput::NodeAddress))
            .on_node("pi2");
        assert_eq!(
            remedy.to_string(),
            "Switch pi2 on. List the pods: `kubectl -n shop get pods`. Join: `kube-config enable-worker ADDRESS` on pi2."
        );
        assert_eq!(serde_json::from_value::<Remedy>(serde_json::json!(remedy)).unwrap(), remedy);
    }

    #[test]
    fn command_is_removed_instead_of_changed() {
        let sanitize = |name: &str| {
            let remedy = Remedy::new().run("Delete", RemedyCommand::new("kubectl delete pvc").arg(name));
            remedy.sanitized(|text| text.chars().take(8).collect()).to_string()
        };
        assert_eq!(sanitize("database"), "Delete: `kubectl delete pvc database`.");
        assert_eq!([sanitize("database-old"), sanitize("a`b")], ["Delete."; 2]);
    }

    #[test]
    fn steps_of_a_newer_agent_keep_their_text() {
        let json = r#"[{"text":"Wait.","action":{"type":"later","a":1}},
            {"text":"Set.","action":{"type":"run","argv":["set",{"prefix":"a=","input":"later"}]}}]"#;
        assert_eq!(serde_json::from_str::<Remedy>(json).unwrap().to_string(), "Wait. Set: `set a=VALUE`.");
    }
}
