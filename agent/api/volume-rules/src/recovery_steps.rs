//! Tells the owner how to continue with the claims of a lost node.

use problem_kinds::{Remedy, RemedyCommand};
use resources::values::time::format_duration_without_years;

/// A remedy names this many claims with a copy, and as many without one, so that its text is not truncated.
pub const MAX_NAMED_CLAIMS: usize = 4;

/// A claim whose volume is on a node that is lost.
pub struct StrandedClaim {
    /// `NAMESPACE/NAME`.
    pub name: String,
    pub copy: CopyState,
    pub backup_age_seconds: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyState {
    Complete {
        age_seconds: u64,
    },
    /// The node that keeps the copy has sent no report.
    Unknown,
    Missing,
}

/// Returns the steps that bring the claims of a lost node to other nodes. Copies come first, because a copy determines
/// its node, and `volume restore` then chooses the node that has the other volumes of the same pods.
pub fn plan_recovery(claims: &[StrandedClaim]) -> Remedy {
    let (mut recoveries, mut restores, mut names_without_data) = (Vec::new(), Vec::new(), Vec::new());
    let mut fallbacks = Remedy::new();
    for StrandedClaim { name, copy, backup_age_seconds } in claims {
        let recover = RemedyCommand::new("kube-config volume recover").arg(name);
        let restore = RemedyCommand::new("kube-config volume restore").arg(name);
        match (*copy, backup_age_seconds.map(format_duration_without_years)) {
            (CopyState::Complete { age_seconds }, backup_age) => {
                let age_seconds = i64::try_from(age_seconds).unwrap_or(i64::MAX);
                let age = format_duration_without_years(age_seconds);
                recoveries.push((format!("the copy of {name}, which is {age} old"), recover));
                // The copy stays the first choice, because the disk of the backups can be on the lost node.
                if let Some(age) = backup_age.filter(|_| *backup_age_seconds < Some(age_seconds)) {
                    fallbacks = fallbacks
                        .run(format!("Or use the newer backup of {name}, which is {age} old"), restore);
                }
            }
            (CopyState::Unknown, backup_age) => {
                recoveries.push((format!("the copy of {name}, whose node has not answered"), recover));
                if let Some(age) = backup_age {
                    fallbacks = fallbacks.run(
                        format!(
                            "Only if the node of the copy is lost too, use the backup, which is {age} old"
                        ),
                        restore,
                    );
                }
            }
            (CopyState::Missing, Some(age)) => {
                restores.push((format!("the backup of {name}, which is {age} old"), restore))
            }
            (CopyState::Missing, None) => names_without_data.push(name.as_str()),
        }
    }
    let has_more = (recoveries.len() + restores.len()).max(names_without_data.len()) > MAX_NAMED_CLAIMS;
    let mut remedy = Remedy::new();
    for (source, command) in recoveries.into_iter().chain(restores).take(MAX_NAMED_CLAIMS) {
        remedy = match remedy.is_empty() {
            true => remedy.run(
                format!(
                    "If the node cannot be repaired, give up the later changes, and continue with {source}"
                ),
                command,
            ),
            false => remedy.then_run(format!("Then continue with {source}"), command),
        };
    }
    if !names_without_data.is_empty() {
        names_without_data.truncate(MAX_NAMED_CLAIMS);
        let names = names_without_data.join(", ");
        remedy = remedy
            .advise(format!("There is no copy of {names}, so only the node or a backup file has that data"));
    }
    if has_more {
        return remedy.inspect("See the other claims", "kube-config volume ls");
    }
    remedy.followed_by(fallbacks)
}
