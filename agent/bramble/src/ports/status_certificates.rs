//! Gives the status pages the list of certificates, and their own certificate from the home CA.

use std::sync::Arc;

use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ResourceApi};
use certificate_rules::{CERTIFICATES_NAMESPACE, PUBLISHED_NAME, PublishedCertificates, STATUS_PAGE_SECRET};
use cluster::pki::{self, CertificateAndKey};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::{ClientHello, NoClientAuth, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use settings_sync::NodeSettings;
use tokio::sync::watch;

#[derive(Debug)]
pub struct StatusCertificates {
    /// `None` while certificates are off, and until the API has answered.
    pub published: watch::Sender<Option<PublishedCertificates>>,
    home_certificate: Mutex<Option<Arc<CertifiedKey>>>,
    /// Has the certificate for addresses and for all other names.
    kubelet_tls: watch::Receiver<Arc<ServerConfig>>,
}

impl StatusCertificates {
    pub fn new(kubelet_tls: watch::Receiver<Arc<ServerConfig>>) -> Arc<Self> {
        Arc::new(Self {
            published: watch::Sender::default(),
            home_certificate: Mutex::default(),
            kubelet_tls,
        })
    }

    /// Asks for no client certificate, because browsers would show a dialog.
    pub fn server_config(self: Arc<Self>) -> Result<Arc<ServerConfig>, rustls::Error> {
        tls_trust::server_config(Arc::new(NoClientAuth), self).map(Arc::new)
    }

    /// Watches the API while certificates are on. Runs until the future is dropped.
    pub async fn follow(self: Arc<Self>, client: ApiClient, settings: Arc<NodeSettings>) {
        let mut settings_changes = settings.subscribe();
        loop {
            let spec = settings.current().certificates;
            if !spec.is_enabled() {
                self.published.send_replace(None);
            }
            if !spec.has_home_ca() {
                *self.home_certificate.lock() = None;
            }
            tokio::select! {
                () = self.follow_list(client.clone()), if spec.is_enabled() => {}
                () = self.follow_home_certificate(client.clone()), if spec.has_home_ca() => {}
                _ = settings_changes.changed() => {}
            }
        }
    }

    async fn follow_list(&self, client: ApiClient) {
        let store = ObjectStore::<ConfigMap>::default();
        let mut changes = ListWatch::new(ResourceApi::namespaced(client, CERTIFICATES_NAMESPACE))
            .with_field_selector(&format!("metadata.name={PUBLISHED_NAME}"))
            .store_in(&store)
            .boxed();
        while changes.next().await.is_some() {
            let parse = |map: Arc<ConfigMap>| PublishedCertificates::parse(map.data.as_ref()?).ok();
            self.published.send_replace(store.state().pop().and_then(parse));
        }
    }

    async fn follow_home_certificate(&self, client: ApiClient) {
        let store = ObjectStore::<Secret>::default();
        let mut changes = ListWatch::new(ResourceApi::namespaced(client, CERTIFICATES_NAMESPACE))
            .with_field_selector(&format!("metadata.name={STATUS_PAGE_SECRET}"))
            .store_in(&store)
            .boxed();
        while changes.next().await.is_some() {
            // The last certificate stays while the leader replaces a deleted or damaged Secret.
            if let Some(certificate) = store.state().first().and_then(|secret| read_certificate(secret)) {
                *self.home_certificate.lock() = Some(certificate);
            }
        }
    }

    fn home_certificate_for(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let certificate = self.home_certificate.lock().clone()?;
        let parsed = ParsedCertificate::try_from(certificate.cert.first()?).ok()?;
        verify_server_name(&parsed, &ServerName::try_from(host).ok()?).ok()?;
        Some(certificate)
    }
}

impl ResolvesServerCert for StatusCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let home_certificate = hello.server_name().and_then(|host| self.home_certificate_for(host));
        home_certificate.or_else(|| self.kubelet_tls.borrow().cert_resolver.resolve(hello))
    }
}

fn read_certificate(secret: &Secret) -> Option<Arc<CertifiedKey>> {
    let read = |key: &str| String::from_utf8(secret.data.as_ref()?.get(key)?.0.clone()).ok();
    let pair = CertificateAndKey { certificate: read("tls.crt")?, key: read("tls.key")? };
    pki::to_rustls_certified_key(&pair).ok().filter(|certificate| certificate.keys_match().is_ok())
}
