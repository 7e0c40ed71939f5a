//! `[registries]`: options of container registries.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::toml_reader::{Diagnostics, SettingValue, TableReader};

/// Settings of a registry, with the keys of the agent's `config.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ImageRegistrySettings {
    /// Allows plain HTTP.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub insecure: bool,
    /// Uses HTTPS, but accepts any certificate.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub insecure_skip_verify: bool,
    /// Other registries, which are tried in this order before the registry itself. `None` selects those of the host `*`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mirrors: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
}

pub fn read_registries(
    diagnostics: &mut Diagnostics<'_>,
    table: &TableReader<'_, '_>,
) -> BTreeMap<String, ImageRegistrySettings> {
    let mut registries = BTreeMap::new();
    for host in table.keys() {
        let is_wildcard = host.value == "*";
        if !is_wildcard && !is_registry_host(&host.value) {
            diagnostics.report(
                &host,
                "is not a registry: write host or host:port, in quotes, as in [registries.\"10.0.0.5:5000\"]",
            );
            continue;
        }
        let Some(mut registry_table) = table.read_table_of_user_key(diagnostics, &host.value) else {
            continue;
        };
        let (insecure, mirrors) = (
            registry_table.read_bool(diagnostics, "insecure"),
            registry_table.read_strings(diagnostics, "mirrors"),
        );
        let has_mirrors = registry_table.keys().any(|key| key.value == "mirrors");
        let insecure_skip_verify = registry_table.read_bool(diagnostics, "insecure_skip_verify");
        let username = registry_table.read_string(diagnostics, "username");
        let password = registry_table
            .read_secret_string(diagnostics, "password")
            .map(|password| diagnostics.record_secret(password));
        if username.is_none()
            && let Some(password) = &password
        {
            diagnostics.report(password, "needs a username as well");
        }
        if is_wildcard && (username.is_some() || insecure.as_ref().is_some_and(|setting| setting.value)) {
            diagnostics
                .report(&host, "takes only mirrors and insecure_skip_verify: write other keys for each host");
        }
        for mirror in mirrors.iter().filter(|mirror| !is_mirror_url(&mirror.value)) {
            diagnostics.report(
                mirror,
                "is not a registry: write host or host:port, with http:// in front for plain HTTP",
            );
        }
        registry_table.report_unknown_keys(diagnostics);
        let non_empty = |setting: Option<SettingValue<String>>| {
            setting.map(|setting| setting.value).filter(|text| !text.is_empty())
        };
        let registry = ImageRegistrySettings {
            insecure: insecure.is_some_and(|setting| setting.value),
            insecure_skip_verify: insecure_skip_verify.is_some_and(|setting| setting.value),
            mirrors: has_mirrors.then(|| mirrors.into_iter().map(|setting| setting.value).collect()),
            username: non_empty(username),
            password: non_empty(password),
        };
        registries.insert(host.value, registry);
    }
    registries
}

/// Whether a text is valid as the mirror of a registry: a host, with or without a scheme.
fn is_mirror_url(url: &str) -> bool {
    match url.split_once("://") {
        Some((scheme, host)) => ["http", "https"].contains(&scheme) && is_registry_host(host),
        None => is_registry_host(url),
    }
}

fn is_registry_host(text: &str) -> bool {
    !text.is_empty()
        && text.len() <= 255
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte))
}
