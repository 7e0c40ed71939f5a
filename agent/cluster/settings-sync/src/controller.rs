//! The leader's task, which checks the object, publishes its values, and writes its status.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_client::{ApiClient, ApiError};
use cluster_settings::{
    COMMAND_TIME_ANNOTATION, OBJECT_NAME, OBJECT_STORE_KEY, RECORD_NAME, SectionError, SettingValues,
    SettingsSecret, SettingsSection, SettingsSpec, ensure_definition, new_object, read_referenced_secret,
    settings_api, validate_spec,
};
use futures::future::select_all;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use kube_core::{DynamicObject, ResourceExt};
use problem_kinds::{FaultRegistry, ObjectFault};
use serde_json::json;
use store::{Kv, Revision};
use sys::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::record::{RegistryLogin, SettingsRecord};
use crate::rules::faults::describe_failure;
use crate::rules::next_spec::{complete_spec, create_initial_spec, import_published_values};
use crate::rules::node_values::NodeAnswers;
use crate::rules::status::StatusInputs;
use crate::sections::{MIN_RETRY_DELAY, SectionAttempts, SectionInputs, describe_error};

const SECRET_KEY_PREFIX: &str = "/registry/core/secrets/kube-system/";
const WATCHED_KEYS: [&str; 3] = [
    OBJECT_STORE_KEY,
    SECRET_KEY_PREFIX,
    "/registry/apiextensions.k8s.io/customresourcedefinitions/clustersettings.bramble.io",
];
/// The writes of one command or one applied file arrive within this time.
const SETTLE_DELAY: Duration = Duration::from_millis(100);
/// `kubectl replace --force` deletes the object, and fails if the leader creates it first.
const RECREATION_DELAY: Duration = Duration::from_secs(2);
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
    /// Returns an answer for each member, including this node. Asks only the members that have no report in `known`.
    async fn ask_nodes(&self, known: NodeAnswers) -> NodeAnswers;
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
    #[error("cannot read the earlier settings")]
    Import(#[source] SectionError),
}

#[derive(Default)]
struct SectionReadings {
    published: SettingValues,
    /// The sections' fields of the status.
    results: SettingValues,
    faults: Vec<ObjectFault>,
}

#[derive(Default)]
struct SyncOutcome {
    faults: Vec<ObjectFault>,
    /// The answers of these nodes are expected to change.
    awaited_nodes: BTreeSet<String>,
}

pub struct SettingsController {
    pub host: Box<dyn SettingsHost>,
    /// The leader's replica. The controller only waits for its changes, and reads and writes through the API.
    pub kv: Arc<dyn Kv>,
    /// They are applied in this order.
    pub sections: Vec<Arc<dyn SettingsSection>>,
    pub faults: FaultRegistry,
}

impl SettingsController {
    /// The leader runs this future until its term ends.
    pub async fn run(&self) {
        let nodes = watch::Sender::new(self.host.ask_nodes(NodeAnswers::new()).await);
        let awaited = watch::Sender::default();
        tokio::join!(
            poll_nodes(&*self.host, &nodes, awaited.subscribe()),
            self.sync_after_changes(nodes.subscribe(), &awaited)
        );
    }

    async fn sync_after_changes(
        &self,
        mut nodes: watch::Receiver<NodeAnswers>,
        awaited: &watch::Sender<BTreeSet<String>>,
    ) {
        let (reporter, mut attempts) = (self.faults.add_reporter(FAULT_DELAY), SectionAttempts::default());
        let section_keys = self.sections.iter().flat_map(|section| section.store_keys());
        let keys: Vec<&str> = section_keys.chain(&WATCHED_KEYS).copied().collect();
        let new_backoff = || Backoff::new(SETTLE_DELAY, IDLE_POLL_INTERVAL);
        let mut backoff = new_backoff();
        loop {
            let (revision, answers) = (self.kv.revision(), nodes.borrow_and_update().clone());
            let retry_at = match Box::pin(self.sync(&answers, &mut attempts)).await {
                Ok(outcome) => {
                    awaited.send_if_modified(|names| {
                        *names = outcome.awaited_nodes;
                        !names.is_empty()
                    });
                    reporter.set(outcome.faults);
                    backoff = new_backoff();
                    attempts.next_deadline()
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
        attempts: &mut SectionAttempts,
    ) -> Result<SyncOutcome, SyncError> {
        let client = &self.host.create_administrator_client().await?;
        ensure_definition(client).await?;
        let mut secret = SettingsSecret::read(client, RECORD_NAME).await?;
        let (revision, stored) = (self.kv.revision(), settings_api(client).get_opt(OBJECT_NAME).await?);
        let stored_spec = stored.as_ref().map(|object| SettingValues::from_json(&object.data["spec"]));
        let previous: Option<SettingsRecord> = secret.parse();
        let values = match &previous {
            Some(previous) => complete_spec(stored_spec.as_ref(), &previous.spec, nodes),
            None => self.import_values(client, stored_spec, nodes).await?,
        };
        let (mut record, mut faults) = (previous.unwrap_or_default(), Vec::new());
        let mut object = match (validate_spec(&values.to_json()).pop(), stored) {
            // A leader of another version can have accepted the value. The last valid values stay in effect.
            (Some(cause), Some(object)) => {
                faults.push(describe_failure("the cluster", &format!("{}: {}", cause.field, cause.message)));
                object
            }
            (_, stored) => {
                let object = store_spec(client, stored, &values).await?;
                let spec = values.to_spec().map_err(ApiError::InvalidResponse)?;
                record.spec = values;
                faults.extend(update_logins(client, &spec, &mut record).await?);
                secret.write(&record).await?;
                attempts.set_inputs(self.read_inputs(spec, &object));
                let revision = api_client::resource_version_number(&object).max(revision);
                for section in &self.sections {
                    tokio::select! {
                        () = attempts.apply(client, &**section) => {}
                        // A target of backups that does not answer must not delay the owner's next change.
                        () = async {
                            self.wait_for_change(&[OBJECT_STORE_KEY], revision).await;
                            sleep(MIN_RETRY_DELAY).await;
                        } => return Ok(SyncOutcome::default()),
                    }
                }
                object
            }
        };
        let readings = self.read_sections(client, attempts).await;
        faults.extend(readings.faults.into_iter().chain(attempts.list_failures()));
        let inputs = StatusInputs {
            spec: &record.spec,
            published: &readings.published,
            generation: object.metadata.generation,
            leader: self.host.own_name(),
            nodes,
            faults: &faults,
            results: &readings.results,
        };
        let status = inputs.to_status(&object.data["status"], Timestamp::now());
        let awaited_nodes = nodes.iter().filter(|(name, answer)| {
            status["nodes"][name].is_object()
                || answer.as_ref().is_some_and(|report| report.keeps_page_closed)
        });
        let awaited_nodes = awaited_nodes.map(|(name, _)| name.clone()).collect();
        if status != object.data["status"] {
            object.data["status"] = status;
            settings_api(client).replace_status(OBJECT_NAME, &object).await?;
        }
        faults.extend(attempts.list_undone_edits());
        Ok(SyncOutcome { faults, awaited_nodes })
    }

    /// Returns the spec of a cluster without a record: a new cluster, or data from before the object. A card has its time zone
    /// from `bramble.toml`.
    async fn import_values(
        &self,
        client: &ApiClient,
        object: Option<SettingValues>,
        nodes: &NodeAnswers,
    ) -> Result<SettingValues, SyncError> {
        let mut spec = object.unwrap_or_else(|| create_initial_spec(TimeZone::system().iana_name(), nodes));
        for section in &self.sections {
            let state = section.read(client).await.map_err(SyncError::Import)?;
            import_published_values(&mut spec, &SettingValues::from_spec(&state.in_effect));
        }
        Ok(spec)
    }

    fn read_inputs(&self, spec: SettingsSpec, object: &DynamicObject) -> SectionInputs {
        let read_revision = |name| Some(self.kv.get(&format!("{SECRET_KEY_PREFIX}{name}"))?.mod_revision);
        let secrets = self.sections.iter().filter_map(|section| section.input_secret(&spec));
        SectionInputs {
            secret_revisions: secrets.map(read_revision).collect(),
            command_time: object.annotations().get(COMMAND_TIME_ANNOTATION).cloned(),
            spec,
        }
    }

    async fn read_sections(&self, client: &ApiClient, attempts: &mut SectionAttempts) -> SectionReadings {
        let mut readings = SectionReadings::default();
        for section in &self.sections {
            match section.read(client).await {
                Ok(state) => {
                    readings.published.append(&mut SettingValues::from_spec(&state.in_effect));
                    readings.results.append(&mut SettingValues::from_json(&state.status));
                }
                Err(error) => {
                    attempts.forget(&**section);
                    readings.faults.push(describe_failure(section.name(), &describe_error(&*error)));
                }
            }
        }
        readings
    }
}

/// Asks all nodes once in `IDLE_POLL_INTERVAL`. The polls in between ask only the new and the awaited nodes, because each node
/// that joins would otherwise cost several TLS handshakes with every other node.
async fn poll_nodes(
    host: &dyn SettingsHost,
    nodes: &watch::Sender<NodeAnswers>,
    mut awaited: watch::Receiver<BTreeSet<String>>,
) {
    let (mut interval, mut full_poll_at) = (IDLE_POLL_INTERVAL, Instant::now() + IDLE_POLL_INTERVAL);
    loop {
        interval = tokio::select! {
            () = sleep_until(full_poll_at.min(Instant::now() + interval)) => IDLE_POLL_INTERVAL.min(interval * 2),
            Ok(()) = awaited.changed() => MIN_POLL_INTERVAL,
            () = host.wait_for_change_of_members() => MIN_POLL_INTERVAL,
        };
        let mut known = nodes.borrow().clone();
        known.retain(|name, _| !awaited.borrow().contains(name));
        if Instant::now() >= full_poll_at {
            (known, full_poll_at) = (NodeAnswers::new(), Instant::now() + IDLE_POLL_INTERVAL);
        }
        let answers = host.ask_nodes(known).await;
        nodes.send_if_modified(|known| std::mem::replace(known, answers) != *known);
    }
}

/// Returns the spec when a leader has created the object and put it into effect.
pub async fn wait_for_first_status(client: &ApiClient) -> SettingValues {
    loop {
        match settings_api(client).get(OBJECT_NAME).await {
            Ok(object) if object.data["status"].is_object() => {
                return SettingValues::from_json(&object.data["spec"]);
            }
            _ => sleep(SETTLE_DELAY / 2).await,
        }
    }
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

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[derive(Default)]
    struct CountingHost {
        members: watch::Sender<Vec<&'static str>>,
        asked: Mutex<Vec<&'static str>>,
    }

    #[async_trait::async_trait]
    impl SettingsHost for CountingHost {
        fn own_name(&self) -> &str {
            "a"
        }

        async fn create_administrator_client(&self) -> std::io::Result<ApiClient> {
            Err(std::io::ErrorKind::Unsupported.into())
        }

        async fn ask_nodes(&self, known: NodeAnswers) -> NodeAnswers {
            let members = self.members.borrow();
            self.asked.lock().extend(members.iter().filter(|name| !known.contains_key(**name)));
            members.iter().map(|name| (name.to_string(), Some(Default::default()))).collect()
        }

        async fn wait_for_change_of_members(&self) {
            let _ = self.members.subscribe().changed().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_new_and_awaited_nodes_are_asked_between_full_polls() {
        let (host, awaited) = (CountingHost::default(), watch::Sender::default());
        host.members.send_replace(vec!["a", "b"]);
        let nodes = watch::Sender::new(host.ask_nodes(NodeAnswers::new()).await);
        let asked_within = async |duration| {
            sleep(duration).await;
            std::mem::take(&mut *host.asked.lock())
        };
        let check = async {
            assert_eq!(asked_within(MIN_POLL_INTERVAL).await, ["a", "b"]);
            host.members.send_replace(vec!["a", "b", "c"]);
            assert_eq!(asked_within(IDLE_POLL_INTERVAL / 2).await, ["c"]);
            awaited.send_replace(BTreeSet::from(["b".to_owned()]));
            assert_eq!(asked_within(MIN_POLL_INTERVAL * 2).await, ["b", "b"]);
            awaited.send_replace(BTreeSet::new());
            assert_eq!(asked_within(IDLE_POLL_INTERVAL / 2).await, ["a", "b", "c"]);
        };
        tokio::select! {
            () = poll_nodes(&host, &nodes, awaited.subscribe()) => unreachable!(),
            () = check => {}
        }
    }
}
