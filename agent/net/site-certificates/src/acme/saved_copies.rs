//! Keeps a copy of each site's certificate in `kube-system`, so that a namespace that is created again needs no order.
//! The names have the prefix of shared certificates, so the controller deletes a copy after its expiry.

use std::collections::BTreeMap;

use api_client::{ApiClient, ApiError, ResourceApi};
use certificate_rules::{
    IssuedCertificate, SHARED_SECRET_PREFIX, SecretContent, SecretContents, TlsSecretName, WantedCertificate,
};
use k8s_openapi::api::core::v1::Namespace;
use ring::digest;
use store::Revision;

use crate::secrets::{EditedSecret, system_secret_name, write_tls_secret};

/// Identifies the namespace that has last had the certificate.
const NAMESPACE_UID_ENTRY: &str = "namespace-uid";

pub(super) struct SavedCopies<'a> {
    client: &'a ApiClient,
    /// The URL of the CA's directory.
    directory: &'a str,
    /// The revision of each site's Secret when it was last copied.
    copied_revisions: BTreeMap<TlsSecretName, Option<Revision>>,
}

impl<'a> SavedCopies<'a> {
    pub fn new(client: &'a ApiClient, directory: &'a str) -> Self {
        Self { client, directory, copied_revisions: BTreeMap::new() }
    }

    /// Copies changed Secrets, fills missing Secrets from their copies, and returns the certificates that may be ordered. The
    /// deletion of a namespace can remove a Secret before its site, and an order for that site would use up a limit of the CA.
    pub async fn synchronize(
        &mut self,
        certificates: &[WantedCertificate],
        contents: &mut SecretContents,
        revision_of: impl Fn(&TlsSecretName) -> Option<Revision>,
    ) -> Result<Vec<WantedCertificate>, ApiError> {
        let mut storable = Vec::new();
        for wanted @ WantedCertificate { secret, .. } in certificates {
            if contents.get(secret) == Some(&SecretContent::Missing) && !secret.is_shared() {
                let Some(uid) = self.read_active_namespace_uid(secret).await? else { continue };
                if let Some(issued) = self.restore_copy(wanted, &uid).await? {
                    contents.insert(secret.clone(), SecretContent::Issued(issued));
                }
            }
            let (issued, revision) =
                (contents.get(secret).and_then(SecretContent::certificate), revision_of(secret));
            if issued.is_some_and(|issued| issued.issuer == self.directory)
                && !secret.is_shared()
                && self.copied_revisions.get(secret) != Some(&revision)
            {
                match self.save_copy(secret).await {
                    Ok(()) => drop(self.copied_revisions.insert(secret.clone(), revision)),
                    Err(error) => {
                        tracing::warn!(%secret, error = error.user_message(), "cannot save copy of certificate")
                    }
                }
            }
            storable.push(wanted.clone());
        }
        Ok(storable)
    }

    /// Returns `None` if the Secret's namespace is missing or being deleted.
    async fn read_active_namespace_uid(&self, secret: &TlsSecretName) -> Result<Option<String>, ApiError> {
        let namespaces = ResourceApi::<Namespace>::all(self.client.clone());
        let metadata = namespaces.get_opt(&secret.namespace).await?.unwrap_or_default().metadata;
        Ok(metadata.uid.filter(|_| metadata.deletion_timestamp.is_none()))
    }

    async fn read_copy(&self, secret: &TlsSecretName) -> Result<EditedSecret, ApiError> {
        let hash = digest::digest(&digest::SHA256, secret.to_string().as_bytes());
        let name = format!("{SHARED_SECRET_PREFIX}copy.{}", hex::encode(&hash.as_ref()[..16]));
        EditedSecret::read(self.client, &system_secret_name(&name)).await
    }

    async fn save_copy(&self, secret: &TlsSecretName) -> Result<(), ApiError> {
        let Some(uid) = self.read_active_namespace_uid(secret).await? else { return Ok(()) };
        let (original, mut copy) =
            (EditedSecret::read(self.client, secret).await?, self.read_copy(secret).await?);
        if original.tls_content().certificate().is_some() && copy.set_chain(&original.chain(), None).is_ok() {
            copy.set_entry(NAMESPACE_UID_ENTRY, uid.as_bytes());
        }
        copy.save().await
    }

    async fn restore_copy(
        &self,
        wanted: &WantedCertificate,
        namespace_uid: &str,
    ) -> Result<Option<IssuedCertificate>, ApiError> {
        let copy = self.read_copy(&wanted.secret).await?;
        // An owner who deletes only the Secret wants a new key, so the old key must never return.
        if copy.text(NAMESPACE_UID_ENTRY) == namespace_uid {
            return copy.delete().await.map(|()| None);
        }
        let issued = copy.tls_content().certificate().cloned().filter(|issued| {
            // The key of a certificate with a further host could impersonate the site of another namespace.
            let is_entitled = issued.hosts.iter().all(|host| wanted.hosts.contains(host));
            is_entitled && issued.issuer == self.directory && issued.not_after > sys::unix_now()
        });
        // If the namespace refuses the Secret, the order reports the refusal.
        let is_restored = issued.is_some()
            && write_tls_secret(self.client, &wanted.secret, &copy.chain(), None).await.is_ok();
        Ok(issued.filter(|_| is_restored))
    }
}

#[cfg(test)]
mod tests {
    use api_client::testing::FakeApiServer;
    use home_ca::HomeCa;
    use serde_json::json;

    use super::*;
    use crate::chain::ChainWithKey;

    const DIRECTORY: &str = "https://ca.test/";
    const HOSTS: &[&str] = &["a.lan", "b.lan"];

    fn wanted(namespace: &str, hosts: &[&str]) -> WantedCertificate {
        let hosts = hosts.iter().map(ToString::to_string).collect();
        WantedCertificate { secret: TlsSecretName::new(namespace, "tls"), hosts, sites: Vec::new() }
    }

    fn create_namespace(server: &FakeApiServer, name: &str, uid: &str) {
        server.put(&format!("/api/v1/namespaces/{name}"), json!({"metadata": {"name": name, "uid": uid}}));
    }

    /// Returns whether the site may get an order, and whether it has a certificate afterwards.
    async fn synchronize(server: &FakeApiServer, directory: &str, site: &WantedCertificate) -> (bool, bool) {
        let client = server.client();
        let read = async || EditedSecret::read(&client, &site.secret).await.unwrap().tls_content();
        let mut contents = SecretContents::from([(site.secret.clone(), read().await)]);
        let mut copies = SavedCopies::new(&client, directory);
        let storable = copies.synchronize(std::slice::from_ref(site), &mut contents, |_| None).await.unwrap();
        assert_eq!(contents[&site.secret], read().await);
        (!storable.is_empty(), read().await.certificate().is_some())
    }

    async fn store_certificate(server: &FakeApiServer, issued_at: i64) {
        let site = wanted("blog", HOSTS);
        let leaf = HomeCa::create().unwrap().issue(&site.hosts, issued_at).unwrap();
        let (chain_pem, key_pem) = (leaf.certificate_pem.as_bytes(), leaf.key_pem.as_bytes());
        let chain = ChainWithKey { chain_pem, key_pem, issuer: DIRECTORY };
        write_tls_secret(&server.client(), &site.secret, &chain, None).await.unwrap();
        assert_eq!(synchronize(server, DIRECTORY, &site).await, (true, true));
    }

    async fn delete_secret(server: &FakeApiServer) {
        let secret = EditedSecret::read(&server.client(), &wanted("blog", HOSTS).secret).await.unwrap();
        secret.delete().await.unwrap();
    }

    #[tokio::test]
    async fn certificate_is_storable_only_in_an_active_namespace() {
        let server = FakeApiServer::new();
        create_namespace(&server, "active", "1");
        let metadata =
            json!({"name": "terminating", "uid": "2", "deletionTimestamp": "2027-01-01T00:00:00Z"});
        server.put("/api/v1/namespaces/terminating", json!({"metadata": metadata}));
        for (namespace, is_storable) in [("active", true), ("terminating", false), ("deleted", false)] {
            assert_eq!(
                synchronize(&server, DIRECTORY, &wanted(namespace, HOSTS)).await,
                (is_storable, false)
            );
        }
    }

    #[tokio::test]
    async fn only_a_valid_copy_with_the_sites_hosts_returns_to_its_own_namespace() {
        let now = sys::unix_now();
        for (site, directory, issued_at, is_restored) in [
            (wanted("blog", HOSTS), DIRECTORY, now, true),
            (wanted("blog", &["a.lan", "b.lan", "c.lan"]), DIRECTORY, now, true),
            (wanted("blog", &["a.lan"]), DIRECTORY, now, false),
            (wanted("blog", HOSTS), "https://other.test/", now, false),
            (wanted("blog", HOSTS), DIRECTORY, now - 400 * 86_400, false),
            (wanted("other", HOSTS), DIRECTORY, now, false),
        ] {
            let server = FakeApiServer::new();
            create_namespace(&server, "blog", "first");
            store_certificate(&server, issued_at).await;
            delete_secret(&server).await;
            create_namespace(&server, &site.secret.namespace, "second");
            assert_eq!(
                synchronize(&server, directory, &site).await,
                (true, is_restored),
                "{site:?} {directory} {issued_at}"
            );
        }
    }

    #[tokio::test]
    async fn key_of_a_deleted_secret_never_returns() {
        for is_restored_by_owner in [false, true] {
            let (server, site) = (FakeApiServer::new(), wanted("blog", HOSTS));
            create_namespace(&server, "blog", "first");
            store_certificate(&server, sys::unix_now()).await;
            create_namespace(&server, "blog", "second");
            if !is_restored_by_owner {
                delete_secret(&server).await;
            }
            assert_eq!(synchronize(&server, DIRECTORY, &site).await, (true, true));
            delete_secret(&server).await;
            for uid in ["second", "third"] {
                create_namespace(&server, "blog", uid);
                assert_eq!(synchronize(&server, DIRECTORY, &site).await, (true, false), "{uid}");
            }
        }
    }
}
