//! Reads a pod's registry credentials, and selects those for an image in the order in which they are tried.

use std::collections::BTreeMap;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use runtime::RegistryAuth;
use serde::Deserialize;

use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;
use crate::state_machine::types::KubernetesEvent;
use crate::volumes::object_sources::{ObjectData, ObjectSources};

/// Other host names of the registry `docker.io`.
const DOCKER_HUB_ALIASES: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];
/// The `auth` field of pull secrets often lacks the padding at its end.
const BASE64_WITH_OPTIONAL_PADDING: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// One entry of a pull secret.
#[derive(Debug)]
struct PullCredential {
    /// May contain the wildcards `*` and `?`, which match within one label.
    host: String,
    path: String,
    auth: RegistryAuth,
}

/// Returns the credentials to try for an image, the most specific first. Missing and invalid secrets are only
/// reported, because the image may be public.
pub async fn image_pull_credentials(node: &LocalNode, pod: &Pod, image: &str) -> Vec<RegistryAuth> {
    let Ok(repository) = runtime::repository_name(image) else { return Vec::new() };
    let namespace = pod.namespace().unwrap_or_default();
    let (mut credentials, mut missing_secrets, mut invalid_secrets) = (Vec::new(), Vec::new(), Vec::new());
    let names = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
    for name in names.map(|secret| &secret.name).filter(|name| !name.is_empty()) {
        match node.sources.get_secret(&namespace, name).await {
            Ok(data) => match parse_pull_secret(&data) {
                Ok(entries) => credentials.extend(entries),
                Err(error) => invalid_secrets.push(format!("{name}: {}", ErrorMessage::new(&error))),
            },
            Err(error) => {
                tracing::debug!(namespace, name, %error, "cannot read pull secret");
                missing_secrets.push(name.clone());
            }
        }
    }
    let report = |names: Vec<String>, action: &str| {
        if !names.is_empty() {
            let message = format!(
                "Unable to {action} some image pull secrets ({}); attempting to pull the image may not succeed.",
                names.join(", ")
            );
            let reason = "FailedToRetrieveImagePullSecret".into();
            node.record_pod_event(
                pod,
                KubernetesEvent { is_warning: true, reason, message, container: None },
            );
        }
    };
    report(missing_secrets, "retrieve");
    report(invalid_secrets, "use");
    select_credentials(credentials, &repository)
}

#[derive(Deserialize)]
struct DockerConfig {
    #[serde(default)]
    auths: Option<BTreeMap<String, DockerConfigEntry>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DockerConfigEntry {
    username: Option<String>,
    password: Option<String>,
    /// Base64 of `username:password`.
    auth: Option<String>,
    identitytoken: Option<String>,
}

/// Why a pull secret cannot be used.
#[derive(Debug, thiserror::Error)]
enum PullSecretError {
    #[error(".dockerconfigjson")]
    DockerConfigJson(#[source] serde_json::Error),
    #[error(".dockercfg")]
    DockerCfg(#[source] serde_json::Error),
    #[error("the secret has neither .dockerconfigjson nor .dockercfg")]
    NoCredentials,
}

/// Parses a secret of the type `kubernetes.io/dockerconfigjson` or `kubernetes.io/dockercfg`.
fn parse_pull_secret(data: &ObjectData) -> Result<Vec<PullCredential>, PullSecretError> {
    let entries = if let Some(text) = data.get(".dockerconfigjson") {
        let config: DockerConfig = serde_json::from_slice(text).map_err(PullSecretError::DockerConfigJson)?;
        config.auths.unwrap_or_default()
    } else if let Some(text) = data.get(".dockercfg") {
        serde_json::from_slice(text).map_err(PullSecretError::DockerCfg)?
    } else {
        return Err(PullSecretError::NoCredentials);
    };
    let credentials = entries.into_iter().filter_map(|(key, entry)| {
        let (host, path) = split_registry_key(&key);
        Some(PullCredential { host, path, auth: parse_registry_auth(entry)? })
    });
    Ok(credentials.collect())
}

fn parse_registry_auth(entry: DockerConfigEntry) -> Option<RegistryAuth> {
    let non_empty = |value: Option<String>| value.filter(|text| !text.is_empty());
    if let Some(password) = non_empty(entry.identitytoken) {
        return Some(RegistryAuth { username: String::new(), password });
    }
    let basic_auth = non_empty(entry.auth).and_then(|auth| {
        let pair = String::from_utf8(BASE64_WITH_OPTIONAL_PADDING.decode(auth.trim()).ok()?).ok()?;
        let (username, password) = pair.split_once(':')?;
        // Some tools append null bytes to the password.
        let password = password.trim_end_matches('\0').to_owned();
        Some(RegistryAuth { username: username.to_owned(), password })
    });
    basic_auth.or_else(|| {
        let (username, password) = (non_empty(entry.username)?, entry.password.unwrap_or_default());
        Some(RegistryAuth { username, password })
    })
}

/// Splits the key of an entry into host and path. A key may be a URL: `https://index.docker.io/v1/`,
/// `*.example.com`, `ghcr.io/org`.
fn split_registry_key(key: &str) -> (String, String) {
    let key = key.trim().trim_start_matches("https://").trim_start_matches("http://");
    let (host, path) = key.split_once('/').map_or((key, ""), |(host, path)| (host, path));
    let host = host.to_lowercase();
    // Old clients included the version of the registry API in the key.
    let path = match path.split_once('/') {
        Some(("v1" | "v2", rest)) => rest,
        _ if matches!(path, "v1" | "v2") => "",
        _ => path,
    };
    let host = if DOCKER_HUB_ALIASES.contains(&host.as_str()) { "docker.io".to_owned() } else { host };
    (host, path.to_owned())
}

/// Returns the credentials for a repository: the longest path first, then exact hosts before patterns, then
/// in their original order.
fn select_credentials(mut credentials: Vec<PullCredential>, repository: &str) -> Vec<RegistryAuth> {
    let (registry, path) = repository.split_once('/').unwrap_or((repository, ""));
    credentials
        .retain(|c| registry_host_matches(&c.host, &registry.to_lowercase()) && path.starts_with(&c.path));
    credentials.sort_by_key(|c| (std::cmp::Reverse(c.path.len()), c.host.contains(['*', '?'])));
    let mut auths: Vec<RegistryAuth> = Vec::new();
    for credential in credentials {
        if !auths.contains(&credential.auth) {
            auths.push(credential.auth);
        }
    }
    auths
}

/// Whether a host, with or without a port, matches a pattern. Each label is compared separately.
fn registry_host_matches(pattern: &str, host: &str) -> bool {
    let split = |text: &str| -> (Vec<String>, String) {
        let (name, port) = match text.rsplit_once(':') {
            Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => (name, port),
            _ => (text, ""),
        };
        (name.split('.').map(str::to_owned).collect(), port.to_owned())
    };
    let ((patterns, pattern_port), (labels, port)) = (split(pattern), split(host));
    pattern_port == port
        && patterns.len() == labels.len()
        && patterns
            .iter()
            .zip(&labels)
            .all(|(pattern, label)| wildcard_matches(pattern.as_bytes(), label.as_bytes()))
}

/// Matches the wildcards `*` and `?`. It does not backtrack exponentially, because users choose the pattern.
fn wildcard_matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut p, mut t) = (0, 0);
    // Where to continue after a mismatch: behind the last `*` of the pattern, which then matches one more
    // byte of the text.
    let mut star: Option<(usize, usize)> = None;
    while t < text.len() {
        match pattern.get(p) {
            Some(b'*') => {
                star = Some((p + 1, t));
                p += 1;
            }
            Some(byte) if *byte == b'?' || *byte == text[t] => (p, t) = (p + 1, t + 1),
            _ => {
                let Some((after_star, star_end)) = star else { return false };
                star = Some((after_star, star_end + 1));
                (p, t) = (after_star, star_end + 1);
            }
        }
    }
    pattern[p..].iter().all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected_usernames(secrets: &[(&str, &str)], image: &str) -> Vec<String> {
        let mut credentials = Vec::new();
        for (key, text) in secrets {
            let data = ObjectData::from([((*key).to_owned(), text.as_bytes().to_vec())]);
            credentials.extend(parse_pull_secret(&data).unwrap());
        }
        let repository = runtime::repository_name(image).unwrap();
        select_credentials(credentials, &repository).into_iter().map(|auth| auth.username).collect()
    }

    #[test]
    fn all_matching_credentials_are_tried_most_specific_first() {
        let dockerconfigjson = r#"{"auths": {"r.example": {"username": "all", "password": "p"},
            "https://r.example/team/app": {"username": "app", "password": "p"},
            "*.example": {"username": "any", "password": "p"},
            "r.example:5000": {"username": "port", "password": "p"}}}"#;
        let dockercfg = r#"{"r.example": {"auth": "c2Vjb25kOnA"}, "r.example/team": {"auth": "dGVhbTpw"}}"#;
        let secrets = [(".dockerconfigjson", dockerconfigjson), (".dockercfg", dockercfg)];
        for (image, expected_usernames) in [
            ("r.example/team/app:1", &["app", "team", "all", "second", "any"][..]),
            ("r.example/other", &["all", "second", "any"]),
            ("s.example/other", &["any"]),
            ("a.b.example/other", &[]),
            ("r.example:5000/team/app", &["port"]),
            ("nginx", &[]),
        ] {
            assert_eq!(selected_usernames(&secrets, image), expected_usernames, "{image}");
        }
    }

    #[test]
    fn wildcards_match_within_one_label() {
        for (pattern, host, expected) in [
            ("*.example", "r.example", true),
            ("*.example", "r.example:5000", false),
            ("*.example:5000", "r.example:5000", true),
            ("r?.*a*b.example", "r1.xaxbxb.example", true),
            ("r?.example", "r.example", false),
            ("*", "r.example", false),
        ] {
            assert_eq!(registry_host_matches(pattern, host), expected, "{pattern} {host}");
        }
        assert!(!wildcard_matches("*a".repeat(40).as_bytes(), "a".repeat(63).replace("aa", "ab").as_bytes()));
    }

    #[test]
    fn docker_hub_has_several_names() {
        for key in [
            "docker.io",
            "index.docker.io",
            "registry-1.docker.io",
            "https://index.docker.io/v1/",
            "https://index.docker.io/v1",
            "https://registry-1.docker.io/v2/",
        ] {
            let text = format!(r#"{{"auths": {{"{key}": {{"username": "u", "password": "p"}}}}}}"#);
            for image in ["nginx", "me/app:1", "docker.io/me/app", "index.docker.io/me/app"] {
                assert_eq!(
                    selected_usernames(&[(".dockerconfigjson", &text)], image),
                    ["u"],
                    "{key} {image}"
                );
            }
            assert!(selected_usernames(&[(".dockerconfigjson", &text)], "ghcr.io/me/app").is_empty());
        }
    }

    #[test]
    fn all_credential_formats_are_parsed() {
        let parse = |text: &str| {
            parse_registry_auth(serde_json::from_str(text).unwrap())
                .map(|auth| (auth.username, auth.password))
        };
        let pair = |username: &str, password: &str| Some((username.to_owned(), password.to_owned()));
        assert_eq!(parse(r#"{"auth": "YTpiOmM="}"#), pair("a", "b:c"));
        assert_eq!(parse(r#"{"auth": "YTpiOmM", "username": "old", "password": null}"#), pair("a", "b:c"));
        assert_eq!(parse(r#"{"auth": "?", "username": "u", "password": "p"}"#), pair("u", "p"));
        assert_eq!(parse(r#"{"auth": "MDAwOg==", "identitytoken": "t"}"#), pair("", "t"));
        assert_eq!(parse(r#"{"email": "a@b"}"#), None);
        assert!(parse_pull_secret(&ObjectData::from([("password".into(), vec![])])).is_err());
        assert!(
            parse_pull_secret(&ObjectData::from([(".dockerconfigjson".into(), b"junk".to_vec())])).is_err()
        );
    }
}
