//! Takes over the home CA of a backup. The leader then replaces the certificates that another CA has signed.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use api_client::ApiClient;
use certificate_rules::{CERTIFICATES_NAMESPACE, HOME_CA_SECRET};
use cluster_settings::{read_settings, write_referenced_secret};
use home_ca::HomeCa;
use k8s_openapi::api::core::v1::Secret;
use namespace_restore::ClusterObjects;

pub(super) const REPLACED_CA_SECRET: &str = "bramble-home-ca-replaced";

pub(super) struct StoredHomeCa {
    entries: BTreeMap<String, String>,
    pub fingerprint: String,
}

impl StoredHomeCa {
    /// Returns `None` unless the state has a CA that can sign.
    pub(super) fn find(state: &ClusterObjects) -> Option<Self> {
        let mut secrets = state.parse_all::<Secret>(("core", "secrets"), CERTIFICATES_NAMESPACE);
        let secret = secrets.find(|secret| secret.metadata.name.as_deref() == Some(HOME_CA_SECRET))?;
        let entries =
            secret.data?.into_iter().map(|(name, value)| Some((name, String::from_utf8(value.0).ok()?)));
        let entries: BTreeMap<_, _> = entries.collect::<Option<_>>()?;
        let ca = HomeCa::load(entries.get("ca.crt")?, entries.get("ca.key")?).ok()?;
        Some(Self { fingerprint: home_ca::fingerprint(ca.certificate_pem())?, entries })
    }

    /// Returns what happens next.
    pub(super) async fn install(&self, client: &ApiClient, present: Option<&Self>) -> Result<&'static str> {
        if let Some(present) = present {
            write_referenced_secret(client, REPLACED_CA_SECRET, &present.entries)
                .await
                .context("cannot keep the present home CA")?;
        }
        write_referenced_secret(client, HOME_CA_SECRET, &self.entries)
            .await
            .context("cannot store the home CA")?;
        Ok(match read_settings(client).await?.certificates.has_home_ca() {
            true => "The home CA is back. The sites get its certificates within a minute",
            false => "The home CA is back, but is turned off: `kube-config certificates home-ca` turns it on",
        })
    }
}
