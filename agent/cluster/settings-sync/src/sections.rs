//! Lets the sections publish their values, repeats failed attempts, and notices edits of published values.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::{ApiClient, ApiError};
use cluster_settings::{SettingsSection, SettingsSpec};
use problem_kinds::ObjectFault;
use store::Revision;
use sys::{doubled_delay, format_error_chain};
use tokio::time::Instant;

use crate::rules::faults::{describe_failure, describe_undone_edit};

pub(crate) const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
/// An attempt to open the target of backups takes a Pi several seconds.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// An owner who has edited by mistake needs no change of the settings, so the problem also ends after this time.
const UNDONE_EDIT_LIFETIME: Duration = Duration::from_secs(3600);

/// Everything with which the owner can change the published values.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct SectionInputs {
    pub spec: SettingsSpec,
    /// The revisions of the Secrets that the spec selects.
    pub secret_revisions: Vec<Option<Revision>>,
    pub command_time: Option<String>,
}

/// What the sections have done with the current inputs.
#[derive(Default)]
pub(crate) struct SectionAttempts {
    inputs: SectionInputs,
    /// By the name of the section.
    sections: BTreeMap<&'static str, SectionProgress>,
}

#[derive(Default)]
struct SectionProgress {
    has_published: bool,
    failed_attempts: u32,
    failure: Option<TimedFault>,
    undone_edit: Option<TimedFault>,
}

struct TimedFault {
    fault: ObjectFault,
    /// The time of the next attempt, or of the end of the fault.
    until: Instant,
}

impl SectionAttempts {
    pub fn set_inputs(&mut self, inputs: SectionInputs) {
        if self.inputs != inputs {
            *self = Self { inputs, sections: BTreeMap::new() };
        }
    }

    /// Keeps the repair of a damaged published object from being reported as an undone edit.
    pub fn forget(&mut self, section: &dyn SettingsSection) {
        self.sections.remove(section.name());
    }

    pub async fn apply(&mut self, client: &ApiClient, section: &dyn SettingsSection) {
        let (name, now) = (section.name(), Instant::now());
        let progress = self.sections.entry(name).or_default();
        progress.undone_edit.take_if(|edit| edit.until <= now);
        if progress.failure.as_ref().is_some_and(|failure| now < failure.until) {
            return;
        }
        match section.apply(client, &self.inputs.spec).await {
            Ok(has_changed) => {
                if has_changed && progress.has_published {
                    tracing::warn!(object = section.published_object(), "undid edit of published settings");
                    let fault = describe_undone_edit(name, section.published_object());
                    progress.undone_edit = Some(TimedFault { fault, until: now + UNDONE_EDIT_LIFETIME });
                } else if has_changed {
                    tracing::info!(section = %name, "applied settings");
                }
                (progress.has_published, progress.failed_attempts, progress.failure) = (true, 0, None);
            }
            Err(error) => {
                let delay = doubled_delay(MIN_RETRY_DELAY, progress.failed_attempts, MAX_RETRY_DELAY);
                let fault = describe_failure(name, &describe_error(&*error));
                progress.failure = Some(TimedFault { fault, until: Instant::now() + delay });
                progress.failed_attempts += 1;
            }
        }
    }

    pub fn list_failures(&self) -> impl Iterator<Item = ObjectFault> {
        self.sections.values().flat_map(|progress| &progress.failure).map(|failure| failure.fault.clone())
    }

    pub fn list_undone_edits(&self) -> impl Iterator<Item = ObjectFault> {
        self.sections.values().flat_map(|progress| &progress.undone_edit).map(|edit| edit.fault.clone())
    }

    /// Returns when an attempt has to be repeated or a fault ends.
    pub fn next_deadline(&self) -> Option<Instant> {
        let faults = self.sections.values().flat_map(|progress| [&progress.failure, &progress.undone_edit]);
        Some(faults.flatten().map(|fault| fault.until).min()?.max(Instant::now() + MIN_RETRY_DELAY))
    }
}

/// For a refused request, this is only the message of the API server.
pub(crate) fn describe_error(error: &(dyn std::error::Error + 'static)) -> String {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    let refusal = causes.find_map(|error| error.downcast_ref::<ApiError>());
    refusal.map_or_else(|| format_error_chain(error), ApiError::user_message)
}
