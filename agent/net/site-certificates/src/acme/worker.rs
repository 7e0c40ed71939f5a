//! The loop that asks the `AcmeMachine` for the next step and executes the step.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_client::{ApiClient, ApiError};
use certificate_rules::{AcmeStep, OrderRequest, SiteSnapshot};
use cluster_settings::AcmeSpec;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::connection::CaConnection;
use super::dns_records::remove_remaining_dns_records;
use super::order::OrderAttempt;
use super::record::AcmeRecordStore;
use super::saved_copies::SavedCopies;
use super::state::{AcmeInputs, AcmeProgress, read_clock};
use crate::secret_cache::{SecretCache, secret_names};

const STORAGE_RETRY_DELAY: Duration = Duration::from_secs(10);

pub(crate) struct AcmeWorker {
    client: ApiClient,
    pub secrets: SecretCache,
    budget_file: PathBuf,
    sites: watch::Receiver<SiteSnapshot>,
    /// `None` while nothing may be sent.
    inputs: watch::Sender<Option<Arc<AcmeInputs>>>,
    pub progress: watch::Sender<AcmeProgress>,
}

impl AcmeWorker {
    pub fn new(
        client: ApiClient,
        secrets: SecretCache,
        budget_file: PathBuf,
        sites: watch::Receiver<SiteSnapshot>,
    ) -> Self {
        Self {
            client,
            secrets,
            budget_file,
            sites,
            inputs: watch::Sender::default(),
            progress: watch::Sender::default(),
        }
    }

    pub fn set_inputs(&self, inputs: AcmeInputs) {
        self.inputs.send_if_modified(|current| current.replace(Arc::new(inputs)) != *current);
    }

    pub fn stop_unless_configured_as(&self, spec: Option<&AcmeSpec>) {
        self.inputs
            .send_if_modified(|current| current.take_if(|inputs| Some(&inputs.spec) != spec).is_some());
    }

    pub async fn run(&self) {
        let mut inputs = self.inputs.subscribe();
        while inputs.wait_for(Option::is_some).await.is_ok() {
            if let Err(error) = Box::pin(self.execute_steps()).await {
                self.progress.send_modify(|progress| progress.storage_error = Some(error.user_message()));
                sleep(STORAGE_RETRY_DELAY).await;
            } else {
                self.progress.send_replace(AcmeProgress::default());
            }
        }
    }

    /// Returns when the settings have changed, or when an order was interrupted.
    async fn execute_steps(&self) -> Result<(), ApiError> {
        let mut changes = self.inputs.subscribe();
        let Some(spec) = changes.borrow().as_ref().map(|inputs| inputs.spec.clone()) else { return Ok(()) };
        let mut store = AcmeRecordStore::load(&self.client, &self.budget_file, &self.progress).await?;
        let mut ca = CaConnection::new(&self.client, &spec);
        let mut copies = SavedCopies::new(&self.client, spec.directory_url());
        let mut is_cleanup_due = true;
        loop {
            let Some(inputs) = changes.borrow_and_update().clone().filter(|inputs| inputs.spec == spec)
            else {
                break;
            };
            // The inputs can still lack the certificate that the previous step has stored.
            let mut contents =
                self.secrets.read_contents(&self.client, &secret_names(&inputs.wanted)).await?;
            let wanted = copies
                .synchronize(&inputs.wanted, &mut contents, |name| self.secrets.revision_of(name))
                .await?;
            let step = store.machine.next_step(&inputs.policy, &wanted, &contents, read_clock());
            self.progress.send_modify(|progress| progress.is_idle = matches!(step, AcmeStep::Wait(_)));
            store.save().await?;
            match step {
                AcmeStep::Wait(mut delay) => {
                    if wanted.len() < inputs.wanted.len() {
                        // A namespace can be created again so soon that the inputs do not change.
                        delay = delay.min(STORAGE_RETRY_DELAY);
                    }
                    if std::mem::take(&mut is_cleanup_due) {
                        self.clean_up(&mut store, &mut ca).await?;
                    }
                    let _ = timeout(delay, changes.changed()).await;
                    continue;
                }
                AcmeStep::CheckDirectory => {
                    let result = ca.check_directory().await;
                    store.machine.directory_checked(result, read_clock());
                }
                AcmeStep::CreateAccount => {
                    let result = Box::pin(ca.create_account()).await;
                    store.machine.account_created(result, read_clock());
                }
                AcmeStep::AskRenewalInfo { secret, certificate_id } => {
                    let window = ca.fetch_renewal_window(store.machine.account(), &certificate_id).await;
                    store.machine.renewal_info_received(&secret, &certificate_id, window, read_clock());
                }
                AcmeStep::Order(request) => {
                    let attempt = OrderAttempt {
                        request: &request,
                        store: &mut store,
                        ca: &mut ca,
                        sites: &self.sites,
                        progress: &self.progress,
                    };
                    let result = tokio::select! {
                        // A namespace that has lost a host must not get a key for the host.
                        biased;
                        _ = changes.wait_for(|inputs| !is_wanted(&request, &spec, inputs.as_deref())) => break,
                        result = Box::pin(attempt.run()) => result,
                    };
                    if let Err(failure) = &result {
                        let cause = failure.cause.description();
                        tracing::warn!(secret = %request.secret, cause, detail = failure.detail, "cannot get certificate");
                    }
                    store.machine.order_finished(
                        &request.secret,
                        result.as_ref().map_err(Clone::clone),
                        read_clock(),
                    );
                }
            }
            is_cleanup_due = true;
            store.save().await?;
        }
        // The next settings may have another DNS provider.
        self.clean_up(&mut store, &mut ca).await
    }

    async fn clean_up(
        &self,
        store: &mut AcmeRecordStore<'_>,
        ca: &mut CaConnection<'_>,
    ) -> Result<(), ApiError> {
        Box::pin(remove_remaining_dns_records(ca, &mut store.dns_records)).await;
        ca.close();
        store.save().await?;
        self.progress.send_modify(|progress| {
            progress.http_answers = Some(BTreeMap::new());
            progress.storage_error = None;
        });
        Ok(())
    }
}

fn is_wanted(request: &OrderRequest, spec: &AcmeSpec, inputs: Option<&AcmeInputs>) -> bool {
    let Some(inputs) = inputs.filter(|inputs| inputs.spec == *spec) else { return false };
    let wanted = inputs.wanted.iter().find(|wanted| wanted.secret == request.secret);
    wanted.is_some_and(|wanted| request.hosts.iter().all(|host| wanted.hosts.contains(host)))
}
