//! Parses the text of image references, such as `registry.example:5000/team/app:1.2@sha256:...`. The parser of
//! `oci_spec` needs a regular expression that takes 7 MiB of memory.

use std::net::Ipv6Addr;

use oci_spec::distribution::{ParseError, Reference};

const DEFAULT_REGISTRY: &str = "docker.io";
/// Another name of the default registry.
const LEGACY_DEFAULT_REGISTRY: &str = "index.docker.io";
const DEFAULT_TAG: &str = "latest";
const MAX_REPOSITORY_LENGTH: usize = 255;
const MAX_TAG_LENGTH: usize = 128;

/// Parses a reference and adds what it leaves out: `nginx` becomes `docker.io/library/nginx:latest`.
pub(crate) fn parse_reference(text: &str) -> Result<Reference, ParseError> {
    let (text, digest) = match text.split_once('@') {
        Some((text, digest)) => (text, Some(digest)),
        None => (text, None),
    };
    let (name, tag) = match text.rsplit_once(':') {
        // Otherwise, the colon is in the address of the registry.
        Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
        _ => (text, None),
    };
    if name.is_empty() {
        return Err(ParseError::NameEmpty);
    }
    if !is_image_name(name) || !tag.is_none_or(is_valid_tag) {
        return Err(ParseError::ReferenceInvalidFormat);
    }
    digest.map_or(Ok(()), check_digest)?;
    let (registry, repository) = split_registry(name);
    if repository.len() > MAX_REPOSITORY_LENGTH {
        return Err(ParseError::NameTooLong);
    }
    Ok(match (tag.map(str::to_owned), digest.map(str::to_owned)) {
        (Some(tag), Some(digest)) => Reference::with_tag_and_digest(registry, repository, tag, digest),
        (None, Some(digest)) => Reference::with_digest(registry, repository, digest),
        (tag, None) => {
            Reference::with_tag(registry, repository, tag.unwrap_or_else(|| DEFAULT_TAG.to_owned()))
        }
    })
}

/// Splits a valid name into the registry and the repository. The first part is only a registry if it looks like an
/// address.
fn split_registry(name: &str) -> (String, String) {
    let is_registry = |host: &str| host.contains(['.', ':']) || host == "localhost";
    let (registry, repository) = match name.split_once('/') {
        Some((host, repository)) if is_registry(host) => (host, repository),
        _ => (DEFAULT_REGISTRY, name),
    };
    let registry = if registry == LEGACY_DEFAULT_REGISTRY { DEFAULT_REGISTRY } else { registry };
    let is_official_image = registry == DEFAULT_REGISTRY && !repository.contains('/');
    let namespace = if is_official_image { "library/" } else { "" };
    (registry.to_owned(), format!("{namespace}{repository}"))
}

fn is_image_name(name: &str) -> bool {
    is_repository_path(name)
        || name.split_once('/').is_some_and(|(host, path)| is_host(host) && is_repository_path(path))
}

/// Whether the OCI distribution specification allows this name of a repository, without a registry.
pub fn is_valid_repository_name(name: &str) -> bool {
    name.len() <= MAX_REPOSITORY_LENGTH && is_repository_path(name)
}

fn is_repository_path(path: &str) -> bool {
    path.split('/').all(is_repository_component)
}

/// Whether this is a part of a repository's path: lower case letters and digits, with separators in between.
fn is_repository_component(component: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-');
    component.starts_with(is_alphanumeric)
        && component.ends_with(is_alphanumeric)
        && component.split(is_alphanumeric).all(is_separator)
}

/// Whether this is the name or address of a host, with or without a port.
fn is_host(text: &str) -> bool {
    let (host, port) = match text.rsplit_once(':') {
        // Otherwise, the colon is in an IPv6 address.
        Some((host, port)) if !port.contains(']') => (host, Some(port)),
        _ => (text, None),
    };
    let is_label = |label: &str| {
        label.starts_with(|c: char| c.is_ascii_alphanumeric())
            && label.ends_with(|c: char| c.is_ascii_alphanumeric())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let is_valid_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.split('.').all(is_label),
    };
    is_valid_host && port.is_none_or(|port| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit()))
}

/// Whether the OCI distribution specification allows this tag.
pub fn is_valid_tag(tag: &str) -> bool {
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    tag.len() <= MAX_TAG_LENGTH
        && tag.bytes().next().is_some_and(is_word)
        && tag.bytes().all(|byte| is_word(byte) || matches!(byte, b'.' | b'-'))
}

fn check_digest(digest: &str) -> Result<(), ParseError> {
    let (algorithm, hash) = digest.split_once(':').ok_or(ParseError::DigestInvalidFormat)?;
    let length = match algorithm {
        "sha256" => 64,
        "sha384" => 96,
        "sha512" => 128,
        _ => return Err(ParseError::DigestUnsupported),
    };
    if !hash.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(ParseError::DigestInvalidFormat);
    }
    if hash.len() == length { Ok(()) } else { Err(ParseError::DigestInvalidLength) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn references_are_parsed_as_by_oci_spec(
            host in "(([abA1.-]{1,4}|localhost|docker\\.io|index\\.docker\\.io)(:[0-9]{0,2})?/)?",
            path in "[a1A._-]{0,5}(/[a1._-]{0,5})?",
            tag in "(:[a1A_.-]{0,3})?",
            digest in "(@(sha256:[0f]{64}|sha512:[0f]{64}|md5:[0f]{32}|sha256:[0g]{64}))?",
        ) {
            let text = format!("{host}{path}{tag}{digest}");
            prop_assert_eq!(parse_reference(&text).ok(), text.parse::<Reference>().ok(), "{}", text);
        }
    }

    #[test]
    fn lengths_are_limited() {
        for (text, is_valid) in [
            (format!("a.b/{}", "c".repeat(255)), true),
            (format!("a.b/{}", "c".repeat(256)), false),
            (format!("a:{}", "t".repeat(128)), true),
            (format!("a:{}", "t".repeat(129)), false),
        ] {
            assert_eq!(parse_reference(&text).is_ok(), is_valid, "{text}");
            assert_eq!(text.parse::<Reference>().is_ok(), is_valid, "{text}");
        }
    }

    #[test]
    fn names_follow_the_distribution_specification() {
        for name in ["app", "team/app", "a.b_c__d-e---f/0", "blobs/uploads"] {
            assert!(is_valid_repository_name(name), "{name}");
        }
        for name in ["", "App", "a//b", "/a", "a/", "a..b", "a___b", "-a", "a-", "a._b", "ä", "../a"] {
            assert!(!is_valid_repository_name(name), "{name}");
        }
        assert!(is_valid_tag("v1.2-rc_3") && is_valid_tag("_") && is_valid_tag(&"a".repeat(128)));
        assert!(!is_valid_tag("") && !is_valid_tag(".a") && !is_valid_tag("a/b"));
        assert!(!is_valid_tag(&"a".repeat(129)));
    }
}
