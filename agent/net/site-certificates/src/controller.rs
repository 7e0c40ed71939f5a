//! Plans after each change, signs home certificates, and publishes the list and the faults. This loop never waits for
//! another machine's server. The ACME worker runs beside it.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_client::{ApiClient, ApiError, ResourceApi};
use certificate_rules::{
    AcmePolicy, CERTIFICATES_NAMESPACE, CertificateIssuer, CertificatePlan, CertificatePolicy,
    HOME_CA_SECRET, PUBLISHED_NAME, PublishedCertificates, SHARED_SECRET_PREFIX, SecretContent,
    SecretContents, SharedCertificate, SiteSnapshot, TlsSecretName, plan_certificates,
};
use cluster::members::ClusterMember;
use cluster_settings::{
    AcmeSpec, CERTIFICATE_RETRY_ANNOTATION, CertificatesSpec, OBJECT_NAME, OBJECT_STORE_KEY, SettingValues,
    settings_api,
};
use futures::future::select_all;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube_core::ResourceExt;
use kube_core::params::ListParams;
use problem_kinds::{FaultRegistry, ObjectFault, ProblemKind, scale_problem_delay};
use ring::digest;
use serde_json::json;
use store::{Kv, Revision};
use sys::Backoff;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::acme::{AcmeInputs, AcmeProgress, AcmeWorker, read_clock};
use crate::faults::{describe_storage_error, find_faults};
use crate::home::{load_or_create_home_ca, renew_home_certificates};
use crate::published::{PublishedConfigMap, keep_previous_failures};
use crate::secret_cache::{SecretCache, secret_names, secret_store_key};
use crate::secrets::{CA_ENTRY, EditedSecret, system_secret_name};

const NAMESPACE_KEY_PREFIX: &str = "/registry/core/namespaces/";
const HOME_CA_CONFIG_MAP: &str = "bramble-home-ca.crt";
/// The leader restores a deleted settings object, or an omitted section, within this time.
const SETTINGS_RESTORE_DELAY: Duration = Duration::from_secs(5);
/// The objects of one applied file arrive within this time.
const SETTLE_DELAY: Duration = Duration::from_millis(200);
/// Each pass can write the list of all certificates, so the pause before the next pass grows with that list.
const PAUSE_PER_DEPENDENCY: Duration = Duration::from_millis(10);
/// The CA's challenges wait for a pass too.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// Certificates become due, and clocks are set, without an event.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// A token's Secret can arrive a moment after the settings that name it.
const FAULT_DELAY: Duration = Duration::from_secs(60);

pub struct CertificateController {
    /// Needs the rights of an administrator.
    pub client: ApiClient,
    /// The leader's replica. The controller uses only its keys, and reads and writes objects through the API.
    pub kv: Arc<dyn Kv>,
    pub sites: watch::Receiver<SiteSnapshot>,
    pub members: watch::Receiver<Arc<Vec<ClusterMember>>>,
    /// The name under which any node serves the status page.
    pub cluster_host: &'static str,
    /// A copy of the counted requests, which the restore of a backup does not roll back.
    pub budget_file: PathBuf,
    pub faults: FaultRegistry,
}

/// What the next pass waits for.
#[derive(Default)]
struct PassDependencies {
    store_keys: BTreeSet<String>,
    /// `None` while certificates are off.
    sites: Option<watch::Receiver<SiteSnapshot>>,
}

impl PassDependencies {
    fn add_secret(&mut self, name: &TlsSecretName) {
        self.store_keys.insert(secret_store_key(name));
    }

    fn add_config_map(&mut self, namespace: &str, name: &str) {
        self.store_keys.insert(format!("/registry/core/configmaps/{namespace}/{name}"));
    }

    async fn wait_for_change(self, kv: &dyn Kv, revision: Revision) {
        let keys = self.store_keys.iter().map(String::as_str).chain([OBJECT_STORE_KEY]);
        let Ok(mut watches) = keys.map(|key| kv.watch(key, revision)).collect::<Result<Vec<_>, _>>() else {
            return;
        };
        let is_enabled = self.sites.is_some();
        tokio::select! {
            _ = select_all(watches.iter_mut().map(|watch| watch.next())) => {}
            Some(()) = async { self.sites?.changed().await.ok() } => {}
            () = sleep(scale_problem_delay(CHECK_INTERVAL)), if is_enabled => {}
        }
    }
}

impl CertificateController {
    /// The leader runs this future until its term ends.
    pub async fn run(&self) {
        let worker = AcmeWorker::new(
            self.client.clone(),
            SecretCache::new(self.kv.clone()),
            self.budget_file.clone(),
            self.sites.clone(),
        );
        tokio::join!(
            worker.run(),
            self.reconcile_after_changes(&worker),
            self.publish_home_ca_after_changes()
        );
    }

    async fn publish_home_ca_after_changes(&self) {
        let new_backoff = || Backoff::new(SETTLE_DELAY, MAX_RETRY_DELAY);
        let mut backoff = new_backoff();
        loop {
            let (revision, mut dependencies) = (self.kv.revision(), PassDependencies::default());
            let result = Box::pin(self.publish_home_ca(&mut dependencies)).await;
            match &result {
                Ok(()) => backoff = new_backoff(),
                Err(error) => tracing::debug!(error = error.user_message(), "cannot publish home CA yet"),
            }
            tokio::select! {
                () = dependencies.wait_for_change(&*self.kv, revision) => {}
                () = sleep(backoff.next_delay()), if result.is_err() => {}
            }
            sleep(SETTLE_DELAY).await;
        }
    }

    /// Gives each namespace a ConfigMap with the home CA's certificate. This continues after the home CA is turned off,
    /// because sites keep their certificates, and pods that mount a missing ConfigMap do not start.
    async fn publish_home_ca(&self, dependencies: &mut PassDependencies) -> Result<(), ApiError> {
        let secret = system_secret_name(HOME_CA_SECRET);
        dependencies.add_secret(&secret);
        let pem = EditedSecret::read(&self.client, &secret).await?.text(CA_ENTRY).to_owned();
        if pem.is_empty() {
            return Ok(());
        }
        dependencies.store_keys.insert(NAMESPACE_KEY_PREFIX.to_owned());
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": HOME_CA_CONFIG_MAP}, "data": {CA_ENTRY: pem}});
        let namespaces =
            ResourceApi::<Namespace>::all(self.client.clone()).list(&ListParams::default()).await?;
        let params = ListParams::default().fields(&format!("metadata.name={HOME_CA_CONFIG_MAP}"));
        let mut current = ResourceApi::<ConfigMap>::all(self.client.clone()).list(&params).await?.items;
        current.retain(|map| map.data.as_ref().and_then(|data| data.get(CA_ENTRY)) == Some(&pem));
        let mut result = Ok(());
        for namespace in namespaces.iter().filter(|namespace| namespace.metadata.deletion_timestamp.is_none())
        {
            dependencies.add_config_map(&namespace.name_any(), HOME_CA_CONFIG_MAP);
            if current.iter().any(|map| map.metadata.namespace == namespace.metadata.name) {
                continue;
            }
            let api = ResourceApi::<ConfigMap>::namespaced(self.client.clone(), &namespace.name_any());
            // The quota of one namespace must not keep the certificate from the other namespaces.
            result = result.and(api.apply(HOME_CA_CONFIG_MAP, "bramble-home-ca", &object).await.map(drop));
        }
        result
    }

    async fn reconcile_after_changes(&self, worker: &AcmeWorker) {
        let reporter = self.faults.add_reporter(FAULT_DELAY).judging(&[ProblemKind::CertificateNotIssued]);
        let (mut progress, mut members) = (worker.progress.subscribe(), self.members.clone());
        let new_backoff = || Backoff::new(SETTLE_DELAY, MAX_RETRY_DELAY);
        let (mut backoff, mut faults) = (new_backoff(), Vec::new());
        loop {
            let (revision, mut dependencies) = (self.kv.revision(), PassDependencies::default());
            progress.mark_unchanged();
            let mut retry_delay = None;
            match Box::pin(self.reconcile(worker, &faults, &mut dependencies)).await {
                Ok(None) => {}
                Ok(Some(found)) => {
                    (backoff, faults) = (new_backoff(), found);
                    reporter.set(faults.clone());
                }
                Err(error) => {
                    let error = error.user_message();
                    tracing::debug!(error, "cannot update certificates yet");
                    if dependencies.sites.is_some() {
                        reporter.set([faults.clone(), vec![describe_storage_error(&error)]].concat());
                    }
                    retry_delay = Some(backoff.next_delay());
                }
            }
            let pause = sleep(MAX_PAUSE.min(PAUSE_PER_DEPENDENCY * dependencies.store_keys.len() as u32));
            tokio::select! {
                () = dependencies.wait_for_change(&*self.kv, revision) => {}
                Ok(()) = progress.changed() => {}
                Ok(()) = members.changed() => {}
                () = sleep(retry_delay.unwrap_or_default()), if retry_delay.is_some() => {}
            }
            tokio::join!(pause, sleep(SETTLE_DELAY));
        }
    }

    /// Returns the faults, or `None` while the sites or the ACME record are not known yet.
    async fn reconcile(
        &self,
        worker: &AcmeWorker,
        previous_faults: &[ObjectFault],
        dependencies: &mut PassDependencies,
    ) -> Result<Option<Vec<ObjectFault>>, ApiError> {
        let client = &self.client;
        let config_map = PublishedConfigMap::read(client).await?;
        let previous = config_map.parse().unwrap_or_default();
        let (policy, acme_spec) = self.read_policy(&previous, dependencies).await?;
        worker.stop_unless_configured_as(acme_spec.as_ref());
        if policy.acme.is_none() && !policy.home_ca {
            self.delete_expired_secrets(&worker.secrets, &SecretContents::new(), &previous.shared).await?;
            if config_map.exists() {
                config_map
                    .write(&PublishedCertificates { shared: previous.shared, ..Default::default() })
                    .await?;
            }
            return Ok(Some(Vec::new()));
        }
        dependencies.add_config_map(CERTIFICATES_NAMESPACE, PUBLISHED_NAME);
        let sites = dependencies.sites.insert(self.sites.clone());
        let Some(plan) = plan_certificates(&policy, &sites.borrow_and_update()) else { return Ok(None) };
        plan.acme.iter().chain(&plan.home).for_each(|wanted| dependencies.add_secret(&wanted.secret));

        let mut contents = worker.secrets.read_contents(client, &secret_names(&plan.acme)).await?;
        if let Some((spec, policy)) = acme_spec.zip(policy.acme.clone()) {
            worker.set_inputs(AcmeInputs {
                spec,
                policy,
                wanted: plan.acme.clone(),
                contents: contents.clone(),
            });
        }
        let mut published = PublishedCertificates::default();
        if policy.home_ca {
            dependencies.add_secret(&system_secret_name(HOME_CA_SECRET));
            contents.extend(worker.secrets.read_contents(client, &secret_names(&plan.home)).await?);
            let ca = load_or_create_home_ca(client).await;
            published.certificates =
                renew_home_certificates(client, &worker.secrets, &ca, &plan, &mut contents).await;
            published.home_ca = ca.map(|ca| ca.certificate_pem().to_owned()).ok().or(previous.home_ca);
        }
        published.shared = self.list_shared(previous.shared, &policy, &plan, &mut contents).await?;
        let mut faults = Vec::new();
        if let Some(policy) = &policy.acme {
            let AcmeProgress { machine, is_idle, http_answers, storage_error } = &*worker.progress.borrow();
            if machine.is_none() && storage_error.is_none() {
                return Ok(None);
            }
            let list =
                machine.as_ref().map(|machine| machine.list(policy, &plan.acme, &contents, read_clock()));
            let mut list = list.unwrap_or_default();
            if !is_idle {
                keep_previous_failures(&mut list, &previous.certificates);
            }
            published.certificates.extend(list);
            published.http_answers = http_answers.clone().unwrap_or(previous.http_answers);
            faults.extend(storage_error.as_deref().map(describe_storage_error));
        }
        published.certificates.extend(plan.refused);
        published.certificates.extend(plan.unmanaged);
        faults.extend(find_faults(&published.certificates, previous_faults, sys::unix_now()));
        config_map.write(&published).await?;
        self.delete_expired_secrets(&worker.secrets, &contents, &published.shared).await?;
        Ok(Some(faults))
    }

    /// An unused shared certificate stays until it expires, so that a site that returns needs no new order.
    async fn delete_expired_secrets(
        &self,
        secrets: &SecretCache,
        planned: &SecretContents,
        served: &[SharedCertificate],
    ) -> Result<(), ApiError> {
        let prefix = secret_store_key(&system_secret_name(SHARED_SECRET_PREFIX));
        let records = self.kv.list(&prefix, None, 0).records;
        let names = records.iter().filter_map(|record| record.key.rsplit('/').next());
        let unused = names.filter(|name| served.iter().all(|shared| shared.secret_name != *name));
        let unused =
            Vec::from_iter(unused.map(system_secret_name).filter(|name| !planned.contains_key(name)));
        let is_expired = |content: &SecretContent| {
            content.certificate().is_some_and(|issued| issued.not_after < sys::unix_now())
        };
        for (name, _) in
            secrets.read_contents(&self.client, &unused).await?.iter().filter(|entry| is_expired(entry.1))
        {
            let secret = EditedSecret::read(&self.client, name).await?;
            if is_expired(&secret.tls_content()) {
                secret.delete().await?;
            }
        }
        Ok(())
    }

    async fn list_shared(
        &self,
        previous: Vec<SharedCertificate>,
        policy: &CertificatePolicy,
        plan: &CertificatePlan,
        contents: &mut SecretContents,
    ) -> Result<Vec<SharedCertificate>, ApiError> {
        let mut without_issuer = Vec::new();
        for shared in previous {
            let Entry::Vacant(entry) = contents.entry(system_secret_name(&shared.secret_name)) else {
                continue;
            };
            let content = EditedSecret::read(&self.client, entry.key()).await?.tls_content();
            if content.certificate().is_some_and(|issued| {
                policy.keeps_without_renewal(issued, &self.sites.borrow(), sys::unix_now())
            }) {
                without_issuer.push(shared);
            } else {
                entry.insert(content);
            }
        }
        Ok([plan.shared(contents), without_issuer].concat())
    }

    /// Also returns the annotation that `kube-config certificates retry` sets.
    async fn read_settings(&self) -> Result<(CertificatesSpec, Option<String>), ApiError> {
        let Some(object) = settings_api(&self.client).get_opt(OBJECT_NAME).await? else {
            return Ok(Default::default());
        };
        let spec =
            SettingValues::from_json(&object.data["spec"]).to_spec().map_err(ApiError::InvalidResponse)?;
        Ok((spec.certificates, object.annotations().get(CERTIFICATE_RETRY_ANNOTATION).cloned()))
    }

    async fn read_policy(
        &self,
        previous: &PublishedCertificates,
        dependencies: &mut PassDependencies,
    ) -> Result<(CertificatePolicy, Option<AcmeSpec>), ApiError> {
        let (mut settings, mut retry_marker) = self.read_settings().await?;
        let is_section_missing = previous.certificates.iter().any(|listed| match listed.issuer {
            CertificateIssuer::Acme { .. } => settings.acme.is_none(),
            CertificateIssuer::HomeCa => settings.home_ca.is_none(),
            CertificateIssuer::Unmanaged { .. } => false,
        });
        if is_section_missing {
            sleep(SETTINGS_RESTORE_DELAY).await;
            (settings, retry_marker) = self.read_settings().await?;
        }
        let mut cluster_names = vec![self.cluster_host.to_owned()];
        cluster_names.extend(self.members.borrow().iter().map(|member| format!("{}.local", member.name)));
        let mut policy = CertificatePolicy { acme: None, home_ca: settings.has_home_ca(), cluster_names };
        let Some(spec) = settings.active_acme() else { return Ok((policy, None)) };

        // The contents of the Secrets count instead of their versions, because a restore must not end the back-off.
        let mut revision = digest::Context::new(&digest::SHA256);
        revision.update(json!([spec, retry_marker]).to_string().as_bytes());
        let secret_names =
            [spec.dns.as_ref().map(|dns| &dns.secret_name), spec.external_account_secret_name.as_ref()];
        for name in secret_names {
            let Some(name) = name.map(|name| system_secret_name(name)) else { continue };
            dependencies.add_secret(&name);
            for (key, value) in EditedSecret::read(&self.client, &name).await?.entries() {
                revision.update(key.as_bytes());
                revision.update(value);
            }
        }
        policy.acme = Some(AcmePolicy {
            directory: spec.directory_url().to_owned(),
            domains: spec.domains.clone(),
            has_dns_provider: spec.dns.is_some(),
            wildcard: spec.wildcard,
            revision: hex::encode(revision.finish()),
        });
        Ok((policy, Some(spec.clone())))
    }
}
