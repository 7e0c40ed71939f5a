//! Why a directive or an option cannot be used.

use crate::CustomNameError;

#[derive(Debug, thiserror::Error)]
pub(super) enum DirectiveError {
    #[error("forward needs the address of a name server")]
    NoServer,
    #[error("a }}}} is missing")]
    UnclosedAction,
    #[error(
        "{{{{ {action} }}}} is not supported, only .Name, .Zone, .Class, .Type, .Group.NAME and index .Match N"
    )]
    UnknownAction { action: String },
    #[error("match has no group {group}")]
    NoGroupInMatch { group: String },
    #[error("{text:?} is not a record such as \"NAME 60 IN A 192.168.1.2\"")]
    InvalidRecord { text: String },
    #[error("records of the type or class {word} are not supported")]
    UnknownRecordType { word: String },
    #[error("{from} has no group {{{index}}}")]
    NoGroup { from: String, index: String },
    #[error("{match_type} is not exact, prefix, suffix, substring or regex")]
    UnknownMatchType { match_type: String },
    #[error("unexpected {word} after the replacement")]
    UnexpectedWord { word: String },
    #[error("answer needs auto, name FROM TO, or value FROM TO")]
    InvalidAnswerRule,
    #[error("{text} is not a regular expression: {reason}")]
    InvalidRegex { text: String, reason: String },
    #[error("{option} needs a value")]
    MissingValue { option: String },
    #[error("{option} is not supported")]
    UnknownOption { option: String },
    #[error("rcode {text} is not supported")]
    UnknownResponseCode { text: String },
    #[error(transparent)]
    Name(#[from] CustomNameError),
}
