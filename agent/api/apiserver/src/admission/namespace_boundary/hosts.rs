//! Keeps the users of a namespace away from the sites of other namespaces, and from the keys for names that are not theirs.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::LimitedWrite;
use crate::admission::AdmissionAttributes;
use crate::authorization::rbac::{binding_rules, rule_allows};
use crate::authorization::{RBAC_GROUP, RequestAttributes};
use crate::object::{array_at, str_at};
use crate::storage::ObjectStorage;

/// The hosts and wildcards that an administrator gives to a namespace, separated by commas. `*` gives all.
pub(super) const HOSTS_ANNOTATION: &str = "bramble.io/hosts";
const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";
/// The group, a served version and the plural of each kind that defines sites.
const SITE_KINDS: [(&str, &str, &str); 6] = [
    ("networking.k8s.io", "v1", "ingresses"),
    (GATEWAY_GROUP, "v1", "gateways"),
    (GATEWAY_GROUP, "v1", "httproutes"),
    (GATEWAY_GROUP, "v1", "grpcroutes"),
    ("traefik.io", "v1alpha1", "ingressroutes"),
    ("traefik.containo.us", "v1alpha1", "ingressroutes"),
];
const ALL_HOSTS: &str = "*";

/// A host or wildcard, and what an object does with it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HostUse {
    host: String,
    /// Tells two rules for the same host apart.
    rule: String,
    /// True if the object names a Secret, in which Bramble would store the host's key.
    wants_key: bool,
}

pub(super) fn has_hosts(group: &str, plural: &str) -> bool {
    SITE_KINDS.iter().any(|(own_group, _, own_plural)| (*own_group, *own_plural) == (group, plural))
}

pub(super) fn check_hosts(write: &LimitedWrite<'_>) -> Option<String> {
    let (namespace, plural) = (write.namespace_object(), &*write.attributes.kind.plural);
    let added: Vec<HostUse> = write
        .added(|object| list_uses(plural, object))
        .filter(|new| !is_given(&namespace, &new.host))
        .collect();
    let taken_hosts = if added.is_empty() { BTreeSet::new() } else { list_hosts_of_others(write) };
    added.into_iter().find_map(|HostUse { host, wants_key, .. }| {
        let reason = if host.starts_with('*') {
            "cannot serve a wildcard or all hosts, which would include the sites of other namespaces. Name each host"
        } else if taken_hosts.iter().any(|taken| covers(taken, &host)) {
            "cannot use a host of another namespace. Choose another host"
        } else if wants_key {
            "cannot have the key for a host, which could be the name of any machine. Leave out the name of the Secret"
        } else {
            return None;
        };
        Some(format!(
            "{reason}, or ask an administrator to add {host:?} to the annotation {HOSTS_ANNOTATION} of the namespace {}",
            write.namespace
        ))
    })
}

/// Refuses a host that the editors of another namespace have taken first, because their paths would get the visitors and
/// cookies of the new site. A namespace that already has the host keeps it, also for the routes of ACME challenges.
pub(super) fn check_hosts_of_editors(
    storage: &ObjectStorage,
    attributes: &AdmissionAttributes<'_>,
) -> Option<String> {
    if !has_hosts(&attributes.kind.group, &attributes.kind.plural) || !attributes.subresource().is_empty() {
        return None;
    }
    let hosts_of = |object: Option<&Value>| -> BTreeSet<String> {
        let uses = object.into_iter().flat_map(|object| list_uses(&attributes.kind.plural, object));
        uses.map(|used| used.host).collect()
    };
    let added_hosts = &hosts_of(attributes.object) - &hosts_of(attributes.old_object);
    if added_hosts.is_empty() {
        return None;
    }
    let (namespace, bindings) =
        (attributes.namespace()?, storage.list_objects(RBAC_GROUP, "rolebindings", ""));
    let mut rules_by_namespace = BTreeMap::<&str, Vec<_>>::new();
    for binding in &bindings {
        let other = str_at(binding, "/metadata/namespace");
        if other != namespace {
            rules_by_namespace.entry(other).or_default().extend(binding_rules(binding, other, storage));
        }
    }
    rules_by_namespace.into_iter().find_map(|(other, rules)| {
        let is_editable = |group: &str, plural: &str| {
            ["create", "update", "patch"].into_iter().any(|verb| {
                let request = RequestAttributes { verb, group, plural, ..RequestAttributes::default() };
                rules.iter().any(|rule| rule_allows(rule, &request))
            })
        };
        let host = list_hosts(storage, NamespaceSelection::Only(other), is_editable).into_iter().find(|host| {
            added_hosts.contains(host)
                && !is_given(&storage.get_object("", "namespaces", "", other).unwrap_or_default(), host)
                && !list_hosts(storage, NamespaceSelection::Only(namespace), has_hosts).contains(host)
        })?;
        Some(format!(
            "the namespace {other} already uses the host {host}, and its editors could take the visitors of this site. Choose \
             another host, or delete the other site. To share the host, add {host:?} to the annotation {HOSTS_ANNOTATION} of \
             the namespace {other}"
        ))
    })
}

fn is_given(namespace: &Value, host: &str) -> bool {
    let given =
        namespace["metadata"]["annotations"][HOSTS_ANNOTATION].as_str().unwrap_or_default().to_lowercase();
    given.split([',', ' ', '\n']).any(|pattern| covers(pattern, host))
}

#[derive(Clone, Copy)]
enum NamespaceSelection<'a> {
    Only(&'a str),
    AllExcept(&'a str),
}

/// `is_listed` selects kinds by group and plural. Rules for all hosts do not count, because they only get the requests that no
/// site takes.
fn list_hosts(
    storage: &ObjectStorage,
    namespaces: NamespaceSelection<'_>,
    is_listed: impl Fn(&str, &str) -> bool,
) -> BTreeSet<String> {
    let (namespace, excluded) = match namespaces {
        NamespaceSelection::Only(name) => (name, None),
        NamespaceSelection::AllExcept(name) => ("", Some(name)),
    };
    let mut hosts = BTreeSet::new();
    for (group, version, plural) in
        SITE_KINDS.into_iter().filter(|(group, _, plural)| is_listed(group, plural))
    {
        let Some(kind) = storage.find_kind(group, version, plural) else { continue };
        for object in storage.list_objects_of_kind(&kind, namespace) {
            if excluded != Some(str_at(&object, "/metadata/namespace")) {
                hosts.extend(list_uses(plural, &object).into_iter().map(|used| used.host));
            }
        }
    }
    hosts.remove(ALL_HOSTS);
    hosts
}

fn list_hosts_of_others(write: &LimitedWrite<'_>) -> BTreeSet<String> {
    let is_route = write.attributes.kind.group == GATEWAY_GROUP && write.attributes.kind.plural != "gateways";
    // A Gateway itself says which namespaces may serve its hosts.
    let is_listed = |_: &str, plural: &str| !(is_route && plural == "gateways");
    list_hosts(write.storage, NamespaceSelection::AllExcept(write.namespace), is_listed)
}

fn covers(pattern: &str, host: &str) -> bool {
    pattern.strip_prefix('*').map_or(pattern == host, |domain| host.ends_with(domain))
}

fn list_uses(plural: &str, object: &Value) -> BTreeSet<HostUse> {
    let mut uses = BTreeSet::new();
    let mut add = |host: &str, rule: &str, wants_key| {
        let host = if host.is_empty() { ALL_HOSTS } else { host.trim_end_matches('.') };
        uses.insert(HostUse { host: host.to_lowercase(), rule: rule.to_owned(), wants_key });
    };
    match plural {
        "ingresses" => add_uses_of_ingress(object, &mut add),
        "gateways" => {
            for listener in array_at(object, "/spec/listeners") {
                add(
                    str_at(listener, "/hostname"),
                    "",
                    !array_at(listener, "/tls/certificateRefs").is_empty(),
                );
            }
        }
        "ingressroutes" => {
            let wants_key = !str_at(object, "/spec/tls/secretName").is_empty();
            for rule in array_at(object, "/spec/routes").iter().map(|route| str_at(route, "/match")) {
                hosts_of_traefik_rule(rule).for_each(|host| add(host, rule, wants_key));
            }
            for domain in array_at(object, "/spec/tls/domains") {
                texts(domain, "/sans")
                    .chain([str_at(domain, "/main")])
                    .for_each(|host| add(host, "", wants_key));
            }
        }
        _ => {
            let matches = array_at(object, "/spec/rules").iter().flat_map(|rule| array_at(rule, "/matches"));
            let rules: Vec<String> = matches.map(Value::to_string).chain([String::new()]).collect();
            // A route without hosts gets all those of its Gateway.
            let is_foreign = |parent: &Value| {
                !["", str_at(object, "/metadata/namespace")].contains(&str_at(parent, "/namespace"))
            };
            let takes_all = array_at(object, "/spec/hostnames").is_empty()
                && array_at(object, "/spec/parentRefs").iter().any(is_foreign);
            for host in texts(object, "/spec/hostnames").chain(takes_all.then_some(ALL_HOSTS)) {
                rules.iter().for_each(|rule| add(host, rule, false));
            }
        }
    }
    uses
}

fn add_uses_of_ingress(ingress: &Value, add: &mut impl FnMut(&str, &str, bool)) {
    let rules = array_at(ingress, "/spec/rules");
    let hosts: Vec<String> = rules.iter().map(|rule| str_at(rule, "/host").to_owned()).collect();
    if rules.is_empty() {
        add(ALL_HOSTS, "", false);
    }
    for rule in rules {
        let paths = array_at(rule, "/http/paths").iter().map(|path| str_at(path, "/path"));
        paths.chain([""]).for_each(|path| add(str_at(rule, "/host"), path, false));
    }
    let names_secret = |tls: &Value| !str_at(tls, "/secretName").is_empty();
    let tls = array_at(ingress, "/spec/tls");
    for entry in tls {
        let listed: Vec<&str> = texts(entry, "/hosts").collect();
        let covered = if listed.is_empty() { hosts.iter().map(String::as_str).collect() } else { listed };
        covered.into_iter().for_each(|host| add(host, "", names_secret(entry)));
    }
    for (key, value) in ingress["metadata"]["annotations"].as_object().into_iter().flatten() {
        let names =
            value.as_str().unwrap_or_default().split([',', ' ', '\n']).filter(|name| !name.is_empty());
        if key.ends_with("/server-alias") || key.contains("/router.tls.domains.") {
            names.for_each(|name| add(name, "", key.contains("tls") && tls.iter().any(names_secret)));
        } else if key.ends_with("/from-to-www-redirect") {
            for host in &hosts {
                add(
                    &host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned),
                    "",
                    false,
                );
            }
        }
    }
}

/// A rule that does not begin each of its alternatives with `Host` counts as one for all hosts.
fn hosts_of_traefik_rule(rule: &str) -> impl Iterator<Item = &str> {
    let is_limited = !rule.contains('!')
        && rule.split("||").all(|part| part.trim_start_matches([' ', '(']).starts_with("Host("));
    let arguments = rule.split("Host(").skip(1).filter_map(|rest| rest.split(')').next());
    let hosts = arguments.flat_map(|list| list.split(',')).map(|host| host.trim().trim_matches(['`', '"']));
    hosts.chain((!is_limited).then_some(ALL_HOSTS))
}

fn texts<'a>(object: &'a Value, pointer: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    array_at(object, pointer).iter().filter_map(Value::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hosts_are_found_in_each_kind_of_site() {
        let traefik = |rule: &str| json!({"spec": {"routes": [{"match": rule}]}});
        let annotations = json!({"nginx.ingress.kubernetes.io/server-alias": "B.lan, c.lan",
            "nginx.ingress.kubernetes.io/from-to-www-redirect": "true"});
        let ingress =
            json!({"metadata": {"annotations": annotations}, "spec": {"rules": [{"host": "a.lan"}]}});
        for (plural, object, hosts) in [
            ("ingresses", ingress, "a.lan b.lan c.lan www.a.lan"),
            ("ingresses", json!({"spec": {"defaultBackend": {}}}), "*"),
            ("gateways", json!({"spec": {"listeners": [{"hostname": "a.lan"}, {}]}}), "* a.lan"),
            ("httproutes", json!({"spec": {"parentRefs": [{"namespace": "other"}]}}), "*"),
            ("httproutes", json!({"spec": {"hostnames": ["a.lan"]}}), "a.lan"),
            ("ingressroutes", traefik("(Host(`a.lan`) || Host(`b.lan`)) && Path(`/`)"), "a.lan b.lan"),
            ("ingressroutes", traefik("Host(`a.lan`) || PathPrefix(`/login`)"), "* a.lan"),
            ("ingressroutes", traefik("HostRegexp(`.*`)"), "*"),
        ] {
            let found = BTreeSet::from_iter(list_uses(plural, &object).into_iter().map(|used| used.host));
            assert_eq!(Vec::from_iter(found).join(" "), hosts, "{object}");
        }
    }
}
