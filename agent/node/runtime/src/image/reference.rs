//! Parses image references, and determines the registries and mirrors that an image is pulled from. Does no
//! I/O.

use std::net::IpAddr;

use oci_spec::distribution::Reference;

use crate::api::{RegistryAuth, RuntimeError};
use crate::config::{ANY_REGISTRY, RegistryConfigs};
use crate::image::reference_parser::parse_reference;

/// Maximum length of a reference in bytes. Longer references are refused before they are parsed.
const MAX_REFERENCE_LENGTH: usize = 512;

/// Parses an image reference and adds what it leaves out: `nginx` becomes `docker.io/library/nginx:latest`.
pub(crate) fn parse_image_reference(reference: &str) -> Result<Reference, RuntimeError> {
    let invalid_reference = |why: String| RuntimeError::InvalidReference {
        reference: reference.chars().take(MAX_REFERENCE_LENGTH).collect(),
        why,
    };
    if reference.len() > MAX_REFERENCE_LENGTH {
        return Err(invalid_reference(format!("longer than {MAX_REFERENCE_LENGTH} bytes")));
    }
    parse_reference(reference).map_err(|error| invalid_reference(error.to_string()))
}

/// Returns the registry and the repository of a reference: `docker.io/library/nginx` for `nginx:1.27`.
pub fn repository_name(reference: &str) -> Result<String, RuntimeError> {
    parse_image_reference(reference)
        .map(|reference| format!("{}/{}", reference.registry(), reference.repository()))
}

/// Returns `registry/repository:tag`, or `None` if the reference has a digest. The CRI calls this
/// `repo_tags`.
pub(crate) fn repo_tag(reference: &Reference) -> Option<String> {
    match (reference.tag(), reference.digest()) {
        (Some(tag), None) => Some(format!("{}/{}:{tag}", reference.registry(), reference.repository())),
        _ => None,
    }
}

/// Returns `registry/repository@digest`. The CRI calls this `repo_digests`.
pub(crate) fn repo_digest(reference: &Reference, digest: &str) -> String {
    format!("{}/{}@{digest}", reference.registry(), reference.repository())
}

/// A registry, or a mirror of it, from which an image can be pulled.
#[derive(Clone, Debug)]
pub(crate) struct RegistryEndpoint {
    /// The registry of which this endpoint is a mirror. `None` if it is the registry itself.
    pub(crate) mirror_of: Option<String>,
    pub(crate) use_plain_http: bool,
    pub(crate) host: String,
    pub(crate) repository: String,
    pub(crate) auth: Option<RegistryAuth>,
    pub(crate) trust: RegistryTrust,
}

/// Which certificates of a registry are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RegistryTrust {
    SystemAuthorities,
    /// Those of the system's authorities, and of the authorities in this file.
    CaFile(std::path::PathBuf),
    AnyCertificate,
}

/// Returns the endpoints to try in this order: the mirrors, then the registry. Only the registry gets the
/// pull's credentials.
pub(crate) fn registry_endpoints(
    reference: &Reference,
    registries: &RegistryConfigs,
    auth: Option<RegistryAuth>,
) -> Vec<RegistryEndpoint> {
    let mirrors_of = |host: &str| registries.hosts.get(host)?.mirrors.as_ref();
    let mirrors = mirrors_of(reference.registry()).or_else(|| mirrors_of(ANY_REGISTRY));
    let mut endpoints: Vec<RegistryEndpoint> =
        mirrors.into_iter().flatten().map(|url| mirror_endpoint(url, reference, registries)).collect();
    let mut endpoint =
        configured_endpoint(reference.registry(), reference.repository().to_owned(), registries);
    if reference.registry() == "docker.io" {
        "registry-1.docker.io".clone_into(&mut endpoint.host);
    }
    endpoint.auth = auth.or(endpoint.auth);
    endpoints.push(endpoint);
    endpoints
}

/// Returns an endpoint with the settings of its host. Credentials and plain HTTP never come from [`ANY_REGISTRY`], because
/// the author of a pod chooses the host.
fn configured_endpoint(host: &str, repository: String, registries: &RegistryConfigs) -> RegistryEndpoint {
    let config = registries.hosts.get(host).cloned().unwrap_or_default();
    let has_own_settings = config.has_tls_settings() || config.auth.is_some();
    let tls_config = registries.hosts.get(ANY_REGISTRY).filter(|_| !has_own_settings).unwrap_or(&config);
    let trust = match &tls_config.ca_file {
        _ if tls_config.skip_tls_verification => RegistryTrust::AnyCertificate,
        Some(path) => RegistryTrust::CaFile(path.clone()),
        None => RegistryTrust::SystemAuthorities,
    };
    RegistryEndpoint {
        mirror_of: None,
        use_plain_http: config.use_plain_http || !config.has_tls_settings() && is_loopback_host(host),
        host: host.to_owned(),
        repository,
        auth: config.auth,
        trust,
    }
}

/// Whether a registry runs on this node. It usually has no certificate, so plain HTTP is used, as other
/// container runtimes do.
pub(crate) fn is_loopback_host(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    };
    let address = name.trim_start_matches('[').trim_end_matches(']');
    name == "localhost" || address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn mirror_endpoint(url: &str, reference: &Reference, registries: &RegistryConfigs) -> RegistryEndpoint {
    let repository = reference.repository();
    // Errors and the records of images name the host, so the host must not contain the URL's password.
    let url_auth = url_credentials::read_credentials(url)
        .map(|credentials| RegistryAuth { username: credentials.user, password: credentials.password });
    let url = &*url_credentials::hide_credentials(url);
    let (scheme, rest) = url.split_once("://").map_or((None, url), |(scheme, rest)| (Some(scheme), rest));
    let rest = rest.trim_end_matches('/');
    let (host, repository) = match rest.split_once('/') {
        Some((host, prefix)) => (host, format!("{prefix}/{repository}")),
        None => (rest, repository.to_owned()),
    };
    let endpoint = configured_endpoint(host, repository, registries);
    RegistryEndpoint {
        mirror_of: Some(reference.registry().to_owned()),
        // If the URL has no scheme, the mirror's own registry configuration decides.
        use_plain_http: scheme.map_or(endpoint.use_plain_http, |scheme| scheme == "http"),
        auth: url_auth.or(endpoint.auth),
        ..endpoint
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RegistryConfig;

    #[test]
    fn short_references_get_default_registry_and_tag() {
        for (reference, expected) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("nginx:1.27", "docker.io/library/nginx:1.27"),
            ("luxas/nginx", "docker.io/luxas/nginx:latest"),
            ("127.0.0.1:5000/a/b:c", "127.0.0.1:5000/a/b:c"),
            ("localhost/x", "localhost/x:latest"),
            ("[::1]:5000/a/b", "[::1]:5000/a/b:latest"),
            ("[fd00::7]/a:1", "[fd00::7]/a:1"),
        ] {
            assert_eq!(
                repo_tag(&parse_image_reference(reference).unwrap()).as_deref(),
                Some(expected),
                "{reference}"
            );
        }
        let digest = format!("[::1]:5000/a@sha256:{}", "0".repeat(64));
        assert_eq!(parse_image_reference(&digest).unwrap().to_string(), digest);
        for reference in ["UPPER case", "[::1]", "[::1]:5000", "[127.0.0.1]/a", "[::1/a"] {
            assert!(parse_image_reference(reference).is_err(), "{reference}");
        }
        assert_eq!(repository_name("nginx:1.27").unwrap(), "docker.io/library/nginx");
        assert!(parse_image_reference(&"a".repeat(4096)).is_err());
    }

    #[test]
    fn loopback_registries_use_plain_http() {
        let mut registries = RegistryConfigs::default();
        let tls_registry = RegistryConfig { ca_file: Some("/ca.pem".into()), ..RegistryConfig::default() };
        registries.hosts.insert("localhost:5443".into(), tls_registry);
        for (name, plain_http) in [
            ("localhost:5000/a", true),
            ("localhost/a", true),
            ("127.0.0.1:5000/a", true),
            ("127.8.9.1/a", true),
            ("[::1]:5000/a", true),
            ("[::1]/a", true),
            ("localhost:5443/a", false),
            ("localhost.example:5000/a", false),
            ("192.168.1.1:5000/a", false),
            ("[fd00::1]:5000/a", false),
            ("nginx", false),
        ] {
            let endpoint =
                registry_endpoints(&parse_image_reference(name).unwrap(), &registries, None).remove(0);
            assert_eq!(endpoint.use_plain_http, plain_http, "{name}");
        }
    }

    #[test]
    fn wildcard_applies_to_registries_without_settings_of_their_own() {
        let auth = Some(RegistryAuth { username: "u".into(), password: "p".into() });
        let mirrors = |urls: &[&str]| Some(urls.iter().map(|url| (*url).to_owned()).collect());
        let wildcard = RegistryConfig {
            mirrors: mirrors(&["cache.example"]),
            skip_tls_verification: true,
            use_plain_http: true,
            auth: auth.clone(),
            ca_file: None,
        };
        let hosts = [
            (ANY_REGISTRY, wildcard),
            ("login.example", RegistryConfig { auth, ..Default::default() }),
            (
                "direct.example",
                RegistryConfig { mirrors: mirrors(&[]), ca_file: Some("/ca".into()), ..Default::default() },
            ),
            ("own.example", RegistryConfig { mirrors: mirrors(&["localhost:1"]), ..Default::default() }),
            ("localhost:1", RegistryConfig { skip_tls_verification: true, ..Default::default() }),
        ];
        let registries =
            RegistryConfigs { hosts: hosts.map(|(host, config)| (host.to_owned(), config)).into() };
        let cache = "cache.example AnyCertificate";
        for (name, expected) in [
            ("nginx", &[cache, "registry-1.docker.io AnyCertificate"][..]),
            ("login.example/a", &[cache, "login.example SystemAuthorities credentials"]),
            ("direct.example/a", &["direct.example CaFile(\"/ca\")"]),
            ("own.example/a", &["localhost:1 AnyCertificate", "own.example AnyCertificate"]),
        ] {
            let endpoints = registry_endpoints(&parse_image_reference(name).unwrap(), &registries, None);
            assert!(endpoints.iter().all(|endpoint| !endpoint.use_plain_http), "{name}");
            let describe = |e: &RegistryEndpoint| {
                format!("{} {:?}{}", e.host, e.trust, if e.auth.is_some() { " credentials" } else { "" })
            };
            assert_eq!(endpoints.iter().map(describe).collect::<Vec<_>>(), expected, "{name}");
        }
    }

    #[test]
    fn mirrors_come_first_and_get_no_credentials() {
        let mut registries = RegistryConfigs::default();
        registries.hosts.insert(
            "docker.io".into(),
            RegistryConfig {
                mirrors: [
                    "http://10.0.0.9:5000",
                    "https://m/cache/",
                    "plain:5000",
                    "https://plain:5000",
                    "other:5000",
                ]
                .map(String::from)
                .to_vec()
                .into(),
                ..Default::default()
            },
        );
        let plain_http_registry = RegistryConfig { use_plain_http: true, ..Default::default() };
        registries.hosts.insert("plain:5000".into(), plain_http_registry);
        let auth = RegistryAuth { username: "u".into(), password: "p".into() };
        let registry_endpoints =
            registry_endpoints(&parse_image_reference("nginx").unwrap(), &registries, Some(auth));
        let summary: Vec<_> = registry_endpoints
            .iter()
            .map(|e| (e.use_plain_http, e.host.as_str(), e.repository.as_str(), e.auth.is_some()))
            .collect();
        assert_eq!(
            summary,
            [
                (true, "10.0.0.9:5000", "library/nginx", false),
                (false, "m", "cache/library/nginx", false),
                (true, "plain:5000", "library/nginx", false),
                (false, "plain:5000", "library/nginx", false),
                (false, "other:5000", "library/nginx", false),
                (false, "registry-1.docker.io", "library/nginx", true),
            ]
        );
    }

    #[test]
    fn password_of_a_mirror_is_no_part_of_its_host() {
        let reference = parse_image_reference("nginx").unwrap();
        let endpoint =
            mirror_endpoint("https://me:p@ss#1%2F@m/cache", &reference, &RegistryConfigs::default());
        assert_eq!((endpoint.host.as_str(), endpoint.repository.as_str()), ("m", "cache/library/nginx"));
        assert_eq!(endpoint.auth.unwrap().password, "p@ss#1/");
    }
}
