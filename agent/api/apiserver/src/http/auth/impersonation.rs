//! Impersonation: lets users with the permission `impersonate` act as another user (`kubectl --as`).

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderValue};
use resources::validation::names::{validate_dns_label, validate_dns_subdomain};

use crate::authorization::{
    ANONYMOUS_USER, AuthorizationData, RequestAttributes, UNAUTHENTICATED_GROUP, User, ensure_authorized,
};
use crate::http::route::percent_decode_text;
use crate::status::{Result, Status};

const HEADER_PREFIX: &str = "impersonate-";
const EXTRA_HEADER_PREFIX: &str = "impersonate-extra-";

/// Returns the user that the `Impersonate-*` headers name, if the sender may act as that user. Returns `None`
/// if they name none.
pub(in crate::http) fn impersonated_user(
    user: &User,
    headers: &HeaderMap,
    facts: &dyn AuthorizationData,
) -> Result<Option<User>> {
    if !headers.keys().any(|name| name.as_str().starts_with(HEADER_PREFIX)) {
        return Ok(None);
    }
    let name = header_values(headers, "impersonate-user")?.first().copied().unwrap_or_default();
    let groups = header_values(headers, "impersonate-group")?;
    let uid = header_values(headers, "impersonate-uid")?.first().copied().filter(|uid| !uid.is_empty());
    let extra = extra_fields(headers)?;
    if name.is_empty() {
        return if groups.is_empty() && uid.is_none() && extra.is_empty() {
            Ok(None)
        } else {
            Err(Status::bad_request(
                "groups, uid or extra fields were requested without impersonating a user",
            ))
        };
    }
    let ensure_may_impersonate = |group: &str,
                                  plural: &str,
                                  subresource: &str,
                                  namespace: &str,
                                  name: &str| {
        let attributes =
            RequestAttributes { verb: "impersonate", group, plural, subresource, namespace, name, path: "" };
        ensure_authorized(user, &attributes, facts)
    };
    let account = split_service_account_username(name);
    match account {
        Some((namespace, name)) => ensure_may_impersonate("", "serviceaccounts", "", namespace, name)?,
        None => ensure_may_impersonate("", "users", "", "", name)?,
    }
    for group in &groups {
        ensure_may_impersonate("", "groups", "", "", group)?;
    }
    if let Some(uid) = uid {
        ensure_may_impersonate("authentication.k8s.io", "uids", "", "", uid)?;
    }
    for (key, values) in &extra {
        for value in values {
            ensure_may_impersonate("authentication.k8s.io", "userextras", key, "", value)?;
        }
    }
    let mut groups: Vec<String> = match account {
        Some((namespace, _)) if groups.is_empty() => {
            vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")]
        }
        _ => groups.into_iter().map(str::to_owned).collect(),
    };
    let mut is_unauthenticated = groups.iter().any(|group| group == UNAUTHENTICATED_GROUP);
    if name == ANONYMOUS_USER && !is_unauthenticated {
        groups.push(UNAUTHENTICATED_GROUP.to_owned());
        is_unauthenticated = true;
    }
    let user = User { name: name.to_owned(), groups, uid: uid.map(str::to_owned), extra };
    Ok(Some(if is_unauthenticated { user } else { user.with_authenticated_group() }))
}

/// Returns the namespace and the name of a service account. Other names with the same prefix belong to
/// ordinary users.
fn split_service_account_username(username: &str) -> Option<(&str, &str)> {
    let (namespace, name) = username.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    let is_valid = validate_dns_label(namespace).is_empty() && validate_dns_subdomain(name).is_empty();
    is_valid.then_some((namespace, name))
}

/// Returns the extra fields of the impersonated user. Header names cannot contain a slash, so clients
/// percent-encode the keys. As upstream, an invalid encoding is taken literally.
fn extra_fields(headers: &HeaderMap) -> Result<BTreeMap<String, Vec<String>>> {
    let mut extra: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for header in headers.keys() {
        let Some(key) = header.as_str().strip_prefix(EXTRA_HEADER_PREFIX) else { continue };
        let key = percent_decode_text(key).unwrap_or_else(|| key.to_owned());
        let values = header_values(headers, header.as_str())?;
        extra.entry(key).or_default().extend(values.into_iter().map(str::to_owned));
    }
    Ok(extra)
}

/// Returns the values of a header. Unreadable values are rejected: without one of them, a request could have
/// more permissions than intended.
fn header_values<'a>(headers: &'a HeaderMap, name: &str) -> Result<Vec<&'a str>> {
    let read = |value: &'a HeaderValue| {
        std::str::from_utf8(value.as_bytes())
            .map_err(|_| Status::bad_request(format!("the header {name} is not UTF-8")))
    };
    headers.get_all(name).iter().map(read).collect()
}
