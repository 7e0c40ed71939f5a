//! Keeps a copy of each site's certificate in `kube-system`, so that a namespace that is created again needs no order.
//! The names have the prefix of shared certificates, so the controller deletes a copy after its expiry.

use api_client::{ApiClient, ApiError, ResourceApi};
use certificate_rules::{
    CertificateFailure, IssuedCertificate, SHARED_SECRET_PREFIX, SecretContent, SecretContents,
    TlsSecretName, WantedCertificate,
};
use k8s_openapi::api::core::v1::Namespace;
use ring::digest;

use crate::chain::ChainWithKey;
use crate::secrets::{EditedSecret, describe_write_error, system_secret_name, write_tls_secret};

/// Identifies the namespace that has last received the certificate.
const NAMESPACE_UID_ENTRY: &str = "namespace-uid";

/// Returns `None` if the namespace is missing or being deleted.
async fn read_active_namespace_uid(client: &ApiClient, name: &str) -> Result<Option<String>, ApiError> {
    let namespace = ResourceApi::<Namespace>::all(client.clone()).get_opt(name).await?.unwrap_or_default();
    Ok(namespace.metadata.uid.filter(|_| namespace.metadata.deletion_timestamp.is_none()))
}

pub(super) async fn save_copy(
    client: &ApiClient,
    secret: &TlsSecretName,
    hosts: &[String],
    chain: &ChainWithKey<'_>,
) -> Result<(), CertificateFailure> {
    if secret.is_shared() {
        return Ok(());
    }
    let uid = read_active_namespace_uid(client, &secret.namespace).await.map_err(describe_write_error)?;
    let hash = digest::digest(&digest::SHA256, hosts.join(",").as_bytes());
    let name =
        system_secret_name(&format!("{SHARED_SECRET_PREFIX}copy.{}", hex::encode(&hash.as_ref()[..16])));
    let mut copy = EditedSecret::read(client, &name).await.map_err(describe_write_error)?;
    copy.set_chain(chain, None)?;
    copy.set_entry(NAMESPACE_UID_ENTRY, uid.as_deref().unwrap_or("deleted").as_bytes());
    copy.save().await.map_err(describe_write_error)
}

/// Fills missing Secrets from their copies, and returns the certificates that may be ordered. The deletion of a namespace can
/// remove a Secret before its site, and an order for that site would use up a limit of the CA for nothing.
pub(super) async fn restore_and_select_storable(
    client: &ApiClient,
    directory: &str,
    certificates: &[WantedCertificate],
    contents: &mut SecretContents,
) -> Result<Vec<WantedCertificate>, ApiError> {
    let mut storable = Vec::new();
    for wanted in certificates {
        if contents.get(&wanted.secret) == Some(&SecretContent::Missing) {
            let Some(uid) = read_active_namespace_uid(client, &wanted.secret.namespace).await? else {
                continue;
            };
            if let Some(issued) = restore_copy(client, directory, wanted, &uid).await? {
                contents.insert(wanted.secret.clone(), SecretContent::Issued(issued));
            }
        }
        storable.push(wanted.clone());
    }
    Ok(storable)
}

async fn restore_copy(
    client: &ApiClient,
    directory: &str,
    wanted: &WantedCertificate,
    namespace_uid: &str,
) -> Result<Option<IssuedCertificate>, ApiError> {
    if wanted.secret.is_shared() {
        return Ok(None);
    }
    let usable = EditedSecret::list_managed(client).await?.into_iter().filter_map(|copy| {
        let issued = copy.chain().parse().filter(|_| !copy.entry(NAMESPACE_UID_ENTRY).is_empty())?;
        // The key of a certificate with a further host could impersonate the site of another namespace.
        let is_entitled = issued.hosts.iter().all(|host| wanted.hosts.contains(host));
        (is_entitled && issued.issuer == directory && issued.not_after > sys::unix_now())
            .then_some((issued, copy))
    });
    let best = usable.max_by_key(|(issued, _)| (issued.hosts.len(), issued.not_after));
    // An owner who deletes only the Secret wants a new key.
    let Some((issued, mut copy)) = best.filter(|(_, copy)| copy.text(NAMESPACE_UID_ENTRY) != namespace_uid)
    else {
        return Ok(None);
    };
    // If the namespace refuses the Secret, the order reports the refusal.
    if write_tls_secret(client, &wanted.secret, &copy.chain(), None).await.is_err() {
        return Ok(None);
    }
    copy.set_entry(NAMESPACE_UID_ENTRY, namespace_uid.as_bytes());
    copy.save().await?;
    Ok(Some(issued))
}

#[cfg(test)]
mod tests {
    use api_client::testing::FakeApiServer;
    use home_ca::HomeCa;
    use serde_json::json;

    use super::*;

    const DIRECTORY: &str = "https://ca.test/";

    fn wanted(namespace: &str, hosts: &[&str]) -> WantedCertificate {
        let hosts = hosts.iter().map(ToString::to_string).collect();
        WantedCertificate { secret: TlsSecretName::new(namespace, "tls"), hosts, sites: Vec::new() }
    }

    async fn read_contents(
        client: &ApiClient,
        sites: &[WantedCertificate],
    ) -> Result<SecretContents, ApiError> {
        let mut contents = SecretContents::new();
        for site in sites {
            contents
                .insert(site.secret.clone(), EditedSecret::read(client, &site.secret).await?.tls_content());
        }
        Ok(contents)
    }

    fn create_namespace(server: &FakeApiServer, name: &str) {
        server.put(&format!("/api/v1/namespaces/{name}"), json!({"metadata": {"name": name, "uid": name}}));
    }

    #[tokio::test]
    async fn certificate_is_storable_only_in_an_active_namespace() {
        let server = FakeApiServer::new();
        create_namespace(&server, "active");
        let metadata =
            json!({"name": "terminating", "uid": "1", "deletionTimestamp": "2027-01-01T00:00:00Z"});
        server.put("/api/v1/namespaces/terminating", json!({"metadata": metadata}));
        let wanted = ["active", "terminating", "deleted"].map(|namespace| wanted(namespace, &[]));
        let mut contents = read_contents(&server.client(), &wanted).await.unwrap();
        let storable = restore_and_select_storable(&server.client(), DIRECTORY, &wanted, &mut contents).await;
        assert_eq!(storable.unwrap(), wanted[..1]);
    }

    #[tokio::test]
    async fn only_a_valid_copy_with_the_sites_hosts_is_restored_and_only_once() {
        let (ca, now) = (HomeCa::create().unwrap(), sys::unix_now());
        let first = wanted("first", &["a.lan", "b.lan"]);
        for (site, directory, issued_at, is_restored) in [
            (wanted("second", &["a.lan", "b.lan"]), DIRECTORY, now, true),
            (wanted("second", &["a.lan", "b.lan", "c.lan"]), DIRECTORY, now, true),
            (wanted("second", &["a.lan"]), DIRECTORY, now, false),
            (wanted("second", &["a.lan", "b.lan"]), "https://other.test/", now, false),
            (wanted("second", &["a.lan", "b.lan"]), DIRECTORY, now - 400 * 86_400, false),
            (first.clone(), DIRECTORY, now, false),
        ] {
            let server = FakeApiServer::new();
            let client = server.client();
            create_namespace(&server, "first");
            create_namespace(&server, "second");
            let leaf = ca.issue(&first.hosts, issued_at).unwrap();
            let (chain_pem, key_pem) = (leaf.certificate_pem.as_bytes(), leaf.key_pem.as_bytes());
            let chain = ChainWithKey { chain_pem, key_pem, issuer: DIRECTORY };
            save_copy(&client, &first.secret, &first.hosts, &chain).await.unwrap();

            let sites = std::slice::from_ref(&site);
            for expects_secret in [is_restored, false] {
                let mut contents = read_contents(&client, sites).await.unwrap();
                restore_and_select_storable(&client, directory, sites, &mut contents).await.unwrap();
                assert_eq!(contents, read_contents(&client, sites).await.unwrap());
                let secret = EditedSecret::read(&client, &site.secret).await.unwrap();
                assert_eq!(secret.exists(), expects_secret, "{site:?} from {directory} at {issued_at}");
                if secret.exists() {
                    secret.delete().await.unwrap();
                }
            }
        }
    }
}
