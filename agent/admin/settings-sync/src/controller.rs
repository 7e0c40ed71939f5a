//! The leader's task, which keeps the object, the record and the working copies in line.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::{ApiClient, ApiError};
use cluster_settings::{
    OBJECT_NAME, OBJECT_STORE_KEY, SectionError, SettingValues, SettingsSecret, SettingsSection,
    SettingsSpec, ensure_definition, new_object, read_referenced_secret, settings_api, validate_spec,
};
use futures::future::select_all;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use kube_core::DynamicObject;
use machine_monitor::{ObjectFault, ObjectFaultRegistry};
use serde_json::json;
use store::{Kv, Revision};
use sys::{Backoff, doubled_delay, format_error_chain};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::record::{RECORD_NAME, RegistryLogin, SettingsRecord, allow_nodes_to_read};
use crate::rules::faults::{describe_failure, find_cluster_faults};
use crate::rules::merge::{find_vanished_copies, merge};
use crate::rules::node_values::{NodeAnswer, NodeAnswers};
use crate::rules::status::StatusInputs;

const SECRET_KEY_PREFIX: &str = "/registry/core/secrets/kube-system/";
const WATCHED_KEYS: [&str; 5] = [
    OBJECT_STORE_KEY,
    SECRET_KEY_PREFIX,
    "/registry/apiextensions.k8s.io/customresourcedefinitions/clustersettings.bramble.io",
    "/registry/rbac.authorization.k8s.io/roles/kube-system/bramble-settings",
    "/registry/rbac.authorization.k8s.io/rolebindings/kube-system/bramble-settings",
];
/// The writes of one command or one applied file arrive within this time.
const SETTLE_DELAY: Duration = Duration::from_millis(100);
/// `kubectl replace --force` deletes the object, and fails if the leader creates it first.
const RECREATION_DELAY: Duration = Duration::from_secs(2);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
/// An attempt to open the target of backups takes a Pi several seconds.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// A restarted or rolled back agent causes no event, so the leader asks the nodes. Each request costs a TLS handshake.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The first interval after the status has changed to list a node. It doubles up to the idle interval.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A Secret can arrive a moment after the object that names it.
const FAULT_DELAY: Duration = Duration::from_secs(10);

/// What the controller needs from the agent.
#[async_trait::async_trait]
pub trait SettingsHost: Send + Sync {
    fn own_name(&self) -> &str;
    async fn create_administrator_client(&self) -> std::io::Result<ApiClient>;
    /// Returns an answer for each member, including this node.
    async fn ask_nodes(&self) -> BTreeMap<String, NodeAnswer>;
    async fn wait_for_change_of_members(&self);
}

#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error("cannot create a client of the API")]
    Client(#[from] std::io::Error),
    #[error("cannot use the API")]
    Api(#[from] ApiError),
    #[error("the Secret kube-system/{0} needs the keys username and password")]
    IncompleteLogin(String),
}

/// A failed attempt to apply a section. It is repeated after a delay, or when its inputs change.
struct SectionFailure {
    /// The spec, and the revisions of the Secrets that it names.
    inputs: (SettingsSpec, Vec<Option<Revision>>),
    message: String,
    attempts: u32,
    retry_at: Instant,
}

/// By the name of the section.
type SectionFailures = BTreeMap<&'static str, SectionFailure>;

#[derive(Default)]
struct SectionReadings {
    /// By the name of the section. A section that cannot be read has a fault instead.
    working_copies: BTreeMap<String, SettingValues>,
    /// The sections' fields of the status.
    results: SettingValues,
    faults: Vec<ObjectFault>,
}

#[derive(Default)]
struct SyncOutcome {
    faults: Vec<ObjectFault>,
    /// True if the status lists a node.
    is_waiting: bool,
}

pub struct SettingsController {
    pub host: Box<dyn SettingsHost>,
    /// The leader's replica. The controller only waits for its changes, and reads and writes through the API.
    pub kv: Arc<dyn Kv>,
    /// They are applied in this order.
    pub sections: Vec<Arc<dyn SettingsSection>>,
    pub faults: ObjectFaultRegistry,
}

impl SettingsController {
    /// The leader runs this future until its term ends.
    pub async fn run(&self) {
        let nodes = watch::Sender::new(self.host.ask_nodes().await);
        let poll_request = Notify::new();
        tokio::join!(
            self.poll_nodes(&nodes, &poll_request),
            self.sync_after_changes(nodes.subscribe(), &poll_request)
        );
    }

    async fn poll_nodes(&self, nodes: &watch::Sender<NodeAnswers>, request: &Notify) {
        let mut interval = IDLE_POLL_INTERVAL;
        loop {
            interval = tokio::select! {
                () = sleep(interval) => IDLE_POLL_INTERVAL.min(interval * 2),
                () = request.notified() => MIN_POLL_INTERVAL,
                () = self.host.wait_for_change_of_members() => MIN_POLL_INTERVAL,
            };
            let answers = self.host.ask_nodes().await;
            nodes.send_if_modified(|known| std::mem::replace(known, answers) != *known);
        }
    }

    async fn sync_after_changes(&self, mut nodes: watch::Receiver<NodeAnswers>, poll_request: &Notify) {
        let (reporter, mut failures) = (self.faults.add_reporter(FAULT_DELAY), SectionFailures::new());
        let section_keys = self.sections.iter().flat_map(|section| section.store_keys());
        let keys: Vec<&str> = section_keys.chain(&WATCHED_KEYS).copied().collect();
        let new_backoff = || Backoff::new(SETTLE_DELAY, IDLE_POLL_INTERVAL);
        let (mut backoff, mut has_synced) = (new_backoff(), false);
        loop {
            let (revision, answers) = (self.kv.revision(), nodes.borrow_and_update().clone());
            let retry_at = match Box::pin(self.sync(&answers, has_synced, &mut failures)).await {
                Ok(outcome) => {
                    if outcome.is_waiting {
                        poll_request.notify_one();
                    }
                    reporter.set(outcome.faults);
                    (backoff, has_synced) = (new_backoff(), true);
                    let next_attempt = failures.values().map(|failure| failure.retry_at).min();
                    next_attempt.map(|time| time.max(Instant::now() + MIN_RETRY_DELAY))
                }
                Err(error) => {
                    let error = describe_error(&error);
                    tracing::debug!(error, "cannot apply settings yet");
                    reporter.set([describe_failure("the cluster", &error)]);
                    Some(Instant::now() + backoff.next_delay())
                }
            };
            let existed = self.kv.get(OBJECT_STORE_KEY).is_some();
            tokio::select! {
                () = self.wait_for_change(&keys, revision) => {}
                _ = nodes.changed() => {}
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {}
            }
            let is_deleted = existed && self.kv.get(OBJECT_STORE_KEY).is_none();
            sleep(if is_deleted { RECREATION_DELAY } else { SETTLE_DELAY }).await;
        }
    }

    async fn wait_for_change(&self, prefixes: &[&str], revision: Revision) {
        let watches: Result<Vec<_>, _> =
            prefixes.iter().map(|prefix| self.kv.watch(prefix, revision)).collect();
        if let Ok(mut watches) = watches {
            select_all(watches.iter_mut().map(|watch| watch.next())).await;
        }
    }

    async fn sync(
        &self,
        nodes: &NodeAnswers,
        has_synced_in_term: bool,
        failures: &mut SectionFailures,
    ) -> Result<SyncOutcome, SyncError> {
        let client = &self.host.create_administrator_client().await?;
        allow_nodes_to_read(client).await?;
        ensure_definition(client).await?;
        let mut secret = SettingsSecret::read(client, RECORD_NAME).await?;
        // Commands write the working copy first, so the object that is read first cannot be ahead of it.
        let (revision, stored) = (self.kv.revision(), settings_api(client).get_opt(OBJECT_NAME).await?);
        let mut previous =
            secret.parse().or_else(|| stored.is_none().then(initial_record)).unwrap_or_default();
        let SectionReadings { working_copies, results, mut faults } = self.read_sections(client).await;
        let stored_spec = stored.as_ref().map(|object| SettingValues::from_json(&object.data["spec"]));
        // Only the command of an earlier agent deletes a working copy without changing the object. If no such agent can
        // have run, the deletion was a mistake, and the working copy is created again.
        let vanished = find_vanished_copies(&previous, stored_spec.as_ref(), &working_copies);
        let is_earlier = |answer: &NodeAnswer| matches!(answer, NodeAnswer::EarlierVersion { .. });
        if has_synced_in_term && !vanished.is_empty() && !self.host.ask_nodes().await.values().any(is_earlier)
        {
            previous.working_copies.extend(vanished);
        }
        let mut record = merge(&previous, stored_spec.as_ref(), &working_copies, nodes);
        let mut object = match (validate_spec(&record.spec.to_json()).pop(), stored) {
            // A leader of an earlier version checks only the schema.
            (Some(cause), Some(object)) => {
                faults.push(describe_failure("the cluster", &format!("{}: {}", cause.field, cause.message)));
                record = SettingsRecord { working_copies, ..previous };
                object
            }
            (_, stored) => {
                let object = store_spec(client, stored, &record.spec).await?;
                let spec = record.spec.to_spec().map_err(ApiError::InvalidResponse)?;
                faults.extend(update_logins(client, &spec, &mut record).await?);
                secret.write(&record).await?;
                let revision = api_client::resource_version_number(&object).max(revision);
                for section in
                    self.sections.iter().filter(|section| working_copies.contains_key(section.name()))
                {
                    tokio::select! {
                        () = self.apply_section(client, &**section, &spec, &mut record, failures) => {}
                        // A target of backups that does not answer must not delay the owner's next change.
                        () = async {
                            self.wait_for_change(&[OBJECT_STORE_KEY], revision).await;
                            sleep(MIN_RETRY_DELAY).await;
                        } => return Ok(SyncOutcome::default()),
                    }
                    secret.write(&record).await?;
                }
                object
            }
        };
        faults.extend(failures.iter().map(|(name, failure)| describe_failure(name, &failure.message)));
        faults.extend(find_cluster_faults(&record, nodes));
        let (generation, leader) = (object.metadata.generation, self.host.own_name());
        let inputs =
            StatusInputs { record: &record, generation, leader, nodes, faults: &faults, results: &results };
        let status = inputs.to_status(&object.data["status"], Timestamp::now());
        let is_waiting = status.get("nodes").is_some();
        if status != object.data["status"] {
            object.data["status"] = status;
            settings_api(client).replace_status(OBJECT_NAME, &object).await?;
        }
        Ok(SyncOutcome { faults, is_waiting })
    }

    async fn read_sections(&self, client: &ApiClient) -> SectionReadings {
        let mut readings = SectionReadings::default();
        for section in &self.sections {
            match section.read(client).await {
                Ok(state) => {
                    let values = SettingValues::from_spec(&state.in_effect);
                    readings.working_copies.insert(section.name().to_owned(), values);
                    readings.results.append(&mut SettingValues::from_json(&state.status));
                }
                Err(error) => {
                    readings.faults.push(describe_failure(section.name(), &describe_error(&*error)))
                }
            }
        }
        readings
    }

    async fn apply_section(
        &self,
        client: &ApiClient,
        section: &dyn SettingsSection,
        spec: &SettingsSpec,
        record: &mut SettingsRecord,
        failures: &mut SectionFailures,
    ) {
        let read_revision = |name| Some(self.kv.get(&format!("{SECRET_KEY_PREFIX}{name}"))?.mod_revision);
        let inputs = (spec.clone(), spec.secret_names().map(read_revision).collect());
        let attempts = match failures.get(section.name()).filter(|failure| failure.inputs == inputs) {
            Some(failure) if Instant::now() < failure.retry_at => return,
            failure => failure.map_or(0, |failure| failure.attempts),
        };
        let known = record.working_copies.entry(section.name().to_owned()).or_default();
        match apply_unless_changed(client, section, spec, known).await {
            Ok(()) => drop(failures.remove(section.name())),
            Err(error) => {
                let retry_at = Instant::now() + doubled_delay(MIN_RETRY_DELAY, attempts, MAX_RETRY_DELAY);
                let message = describe_error(&*error);
                failures.insert(
                    section.name(),
                    SectionFailure { inputs, message, attempts: attempts + 1, retry_at },
                );
            }
        }
    }
}

/// Returns when a leader has created the object and put it into effect.
pub async fn wait_for_first_status(client: &ApiClient) {
    while !settings_api(client).get(OBJECT_NAME).await.is_ok_and(|object| object.data["status"].is_object()) {
        sleep(SETTLE_DELAY / 2).await;
    }
}

/// Leaves a working copy alone that a command has changed since the merge. The next merge adopts that change.
async fn apply_unless_changed(
    client: &ApiClient,
    section: &dyn SettingsSection,
    spec: &SettingsSpec,
    known: &mut SettingValues,
) -> Result<(), SectionError> {
    let present = SettingValues::from_spec(&section.read(client).await?.in_effect);
    if present == *known && section.apply(client, spec).await? {
        tracing::info!(section = %section.name(), "applied settings");
        *known = SettingValues::from_spec(&section.read(client).await?.in_effect);
    }
    Ok(())
}

/// A cluster begins with the time zone of its leader, which a card has from `bramble.toml`.
fn initial_record() -> SettingsRecord {
    let zone = TimeZone::system();
    let spec = json!({"timeZone": zone.iana_name().filter(|name| !name.ends_with("UTC"))});
    let spec = if validate_spec(&spec).is_empty() {
        SettingValues::from_json(&spec)
    } else {
        SettingValues::default()
    };
    SettingsRecord { spec, ..SettingsRecord::default() }
}

async fn store_spec(
    client: &ApiClient,
    stored: Option<DynamicObject>,
    spec: &SettingValues,
) -> Result<DynamicObject, ApiError> {
    match stored {
        Some(object) if SettingValues::from_json(&object.data["spec"]) == *spec => Ok(object),
        Some(mut object) => {
            object.data["spec"] = spec.to_json();
            settings_api(client).replace(OBJECT_NAME, &object).await
        }
        None => settings_api(client).create(&new_object(spec)).await,
    }
}

/// A registry keeps its last login while its Secret is missing.
async fn update_logins(
    client: &ApiClient,
    spec: &SettingsSpec,
    record: &mut SettingsRecord,
) -> Result<Vec<ObjectFault>, ApiError> {
    let (mut previous, mut faults) = (std::mem::take(&mut record.logins), Vec::new());
    for (host, registry) in &spec.registries {
        let Some(name) = &registry.secret_name else { continue };
        let login = match read_login(client, name).await {
            Ok(login) => Some(login),
            Err(SyncError::Api(error)) if error.status_code() != Some(404) => return Err(error),
            Err(error) => {
                faults.push(describe_failure("registries", &describe_error(&error)));
                previous.remove(host)
            }
        };
        record.logins.extend(login.map(|login| (host.clone(), login)));
    }
    Ok(faults)
}

async fn read_login(client: &ApiClient, name: &str) -> Result<RegistryLogin, SyncError> {
    let entries = read_referenced_secret(client, name).await?;
    serde_json::from_value(json!(entries)).map_err(|_| SyncError::IncompleteLogin(name.to_owned()))
}

/// For a refused request, this is only the message of the API server.
fn describe_error(error: &(dyn std::error::Error + 'static)) -> String {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    let refusal = causes.find_map(|error| error.downcast_ref::<ApiError>());
    refusal.map_or_else(|| format_error_chain(error), ApiError::user_message)
}
