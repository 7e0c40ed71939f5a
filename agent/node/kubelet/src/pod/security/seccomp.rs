//! Reads the seccomp profiles that users have put on the node.

use std::io;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::volumes::atomic_writer::{RelativePathError, parse_relative_path};

/// `archMap` is Docker's. Without it, programs of other architectures cannot make system calls.
const PROFILE_FIELDS: [&str; 6] =
    ["defaultAction", "defaultErrnoRet", "architectures", "flags", "syscalls", "archMap"];
const RULE_FIELDS: [&str; 5] = ["names", "action", "errnoRet", "args", "comment"];

#[derive(Debug, thiserror::Error)]
pub enum SeccompProfileError {
    #[error(transparent)]
    InvalidName(#[from] RelativePathError),
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} is not a valid profile")]
    Invalid { path: PathBuf, source: serde_json::Error },
    #[error("{path} has the field {field:?}, which this node cannot apply: remove it")]
    UnsupportedField { path: PathBuf, field: String },
}

/// Returns a profile in the format of the OCI runtime specification. Blocks.
pub(super) fn read_profile(kubelet_dir: &Path, name: &str) -> Result<Value, SeccompProfileError> {
    let path = kubelet_dir.join("seccomp").join(parse_relative_path(name)?);
    let text = text_file::read_text(&path)
        .map_err(|source| SeccompProfileError::Read { path: path.clone(), source })?;
    let parse = || runtime::check_seccomp_profile(&text).and_then(|()| serde_json::from_str(&text));
    let profile: Value =
        parse().map_err(|source| SeccompProfileError::Invalid { path: path.clone(), source })?;
    let mut rules = profile["syscalls"].as_array().into_iter().flatten();
    // A rule that Docker limits with `includes` or `excludes` would apply to every container.
    match find_unknown_field(&profile, &PROFILE_FIELDS)
        .or_else(|| rules.find_map(|rule| find_unknown_field(rule, &RULE_FIELDS)))
    {
        Some(field) => Err(SeccompProfileError::UnsupportedField { path, field }),
        None => Ok(profile),
    }
}

fn find_unknown_field(object: &Value, known_fields: &[&str]) -> Option<String> {
    let is_empty = |value: &Value| {
        value.is_null() || value == "" || value.as_object().is_some_and(|fields| fields.is_empty())
    };
    let mut fields = object.as_object()?.iter();
    fields
        .find(|(name, value)| !known_fields.contains(&name.as_str()) && !is_empty(value))
        .map(|(name, _)| name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error_message::ErrorMessage;

    #[test]
    fn profile_is_applied_completely_or_refused() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("seccomp")).unwrap();
        let read = |rule: &str| {
            let text = format!(
                "\u{feff}{{\"defaultAction\": \"SCMP_ACT_ALLOW\",\r\n\"syscalls\": [{{\"names\": [\"mkdir\"], {rule}}}]}}"
            );
            std::fs::write(directory.path().join("seccomp/p.json"), text).unwrap();
            read_profile(directory.path(), "p.json").map_err(|error| ErrorMessage::new(&error).to_string())
        };
        assert_eq!(
            read(r#""action": "SCMP_ACT_LOG", "includes": {}"#).unwrap()["syscalls"][0]["names"][0],
            "mkdir"
        );
        assert!(read(r#""action": "DENY""#).unwrap_err().contains("line 2"));
        assert!(
            read(r#""action": "SCMP_ACT_LOG", "includes": {"caps": ["CAP_SYS_ADMIN"]}"#)
                .unwrap_err()
                .contains("includes")
        );
        assert!(matches!(
            read_profile(directory.path(), "../seccomp/p.json"),
            Err(SeccompProfileError::InvalidName(_))
        ));
    }
}
