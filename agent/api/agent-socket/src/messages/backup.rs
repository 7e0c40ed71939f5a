//! The messages of `kube-config backup` and `kube-config restore`. Archives are encoded as base64.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The body of `POST /backup`. The result is the archive with the cluster's state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BackupRequest {
    /// Announce in the manifest that the archive of this node's volumes follows.
    #[serde(default)]
    pub volumes: bool,
}

/// The body of `POST /restore`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// The archive with the cluster's state.
    pub archive: String,
    /// This node's own address, if it has several.
    #[serde(default)]
    pub address: Option<IpAddr>,
    /// The name of a lost node that this one replaces.
    #[serde(default)]
    pub replaced_node: Option<String>,
    /// Restore the backup although the cluster still runs.
    #[serde(default)]
    pub force: bool,
}

/// Describes an age in its largest unit, as in "5 hours".
#[must_use]
pub fn describe_age(age: Duration) -> String {
    let units = [("day", 24 * 3600), ("hour", 3600), ("minute", 60)];
    match units.into_iter().find(|(_, seconds)| age.as_secs() >= *seconds) {
        Some((unit, seconds)) => {
            let count = age.as_secs() / seconds;
            format!("{count} {unit}{}", if count == 1 { "" } else { "s" })
        }
        None => "less than a minute".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_is_described_in_its_largest_unit() {
        let describe = |seconds| describe_age(Duration::from_secs(seconds));
        assert_eq!(
            [describe(59), describe(60), describe(7200)],
            ["less than a minute", "1 minute", "2 hours"]
        );
        assert_eq!(describe(3 * 24 * 3600 + 5), "3 days");
    }
}
