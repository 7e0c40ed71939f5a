//! Rights within namespaces give nothing outside of them.
//!
//! The plugin judges the writer, and only what the write adds. Users who may write the kind in all namespaces are exempt.
//! So the owner's charts, operators and controllers are not affected, and neither are stored objects. Only the rule against
//! sharing a host with editors applies to all writers.

mod hosts;
mod pods;

use std::collections::BTreeSet;
use std::net::IpAddr;

use resources::rules::ingress_classes::is_service_of_controller;
use serde::Deserialize;
use serde_json::Value;

use super::{AdmissionAttributes, AdmissionOperation, AdmissionPlugin, MutationRequest, ValidationRequest};
use crate::authorization::{RequestAttributes, is_allowed_without_node_authorizer};
use crate::object::{array_at, str_at};
use crate::status::Result;
use crate::storage::ObjectStorage;

pub(super) struct NamespaceBoundary;

/// A write of a user who has rights only in some namespaces.
struct LimitedWrite<'a> {
    storage: &'a ObjectStorage,
    attributes: &'a AdmissionAttributes<'a>,
    namespace: &'a str,
    new: &'a Value,
    /// `Null` if the object is created.
    old: &'a Value,
}

impl<'a> LimitedWrite<'a> {
    /// Returns `None` if the request writes no object, or if its user is exempt.
    fn new(storage: &'a ObjectStorage, attributes: &'a AdmissionAttributes<'a>) -> Option<Self> {
        let (context, new) = (attributes.context, attributes.object?);
        let verbs: &[&str] = match attributes.operation {
            AdmissionOperation::Create => &["create"],
            AdmissionOperation::Update => &["update", "patch"],
            AdmissionOperation::Delete | AdmissionOperation::Connect => return None,
        };
        let is_allowed_everywhere = |verb: &&str| {
            let (group, plural, subresource) =
                (&attributes.kind.group, &attributes.kind.plural, attributes.subresource());
            let request =
                RequestAttributes { verb, group, plural, subresource, ..RequestAttributes::default() };
            is_allowed_without_node_authorizer(&context.user, &request, storage)
        };
        // NodeRestriction judges nodes.
        let is_exempt = context.is_internal
            || context.user.node_name().is_some()
            || verbs.iter().any(is_allowed_everywhere);
        let (namespace, old) =
            (attributes.namespace().unwrap_or_default(), attributes.old_object.unwrap_or(&Value::Null));
        (!is_exempt).then_some(Self { storage, attributes, namespace, new, old })
    }

    fn namespace_object(&self) -> Value {
        self.attributes.namespace_object(self.storage).unwrap_or_default()
    }

    /// Returns the items that the new object has, and the old one lacks.
    fn added<T: Ord>(&self, list_items: impl Fn(&'a Value) -> BTreeSet<T>) -> impl Iterator<Item = T> {
        let old_items = if self.old.is_null() { BTreeSet::new() } else { list_items(self.old) };
        list_items(self.new).into_iter().filter(move |item| !old_items.contains(item))
    }
}

/// Returns what the write adds, and the way to allow that.
type BoundaryCheck = fn(&LimitedWrite<'_>) -> Option<String>;

impl AdmissionPlugin for NamespaceBoundary {
    fn mutate(&self, storage: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        pods::require_pulls(storage, request);
        Ok(())
    }

    fn validate(&self, storage: &ObjectStorage, request: &mut ValidationRequest<'_>) -> Result<()> {
        let attributes = &request.attributes;
        let check: BoundaryCheck = match (&*attributes.kind.group, &*attributes.kind.plural) {
            ("", "namespaces") => check_namespace,
            ("", "limitranges") => pods::check_limit_range,
            ("", "services") => check_service,
            ("", "endpoints") | ("discovery.k8s.io", "endpointslices") => check_endpoints,
            (group, plural) if hosts::has_hosts(group, plural) => hosts::check_hosts,
            _ if pods::has_pod(attributes) => pods::check_pod,
            _ => return Ok(()),
        };
        if let Some(reason) = LimitedWrite::new(storage, attributes).and_then(|write| check(&write)) {
            return Err(attributes.forbidden(&format!("a user with rights only in some namespaces {reason}")));
        }
        hosts::check_hosts_of_editors(storage, attributes)
            .map_or(Ok(()), |reason| Err(attributes.forbidden(&reason)))
    }
}

/// A role in a namespace can include the Namespace object itself.
fn check_namespace(write: &LimitedWrite<'_>) -> Option<String> {
    let fields = [("labels", pods::ENFORCE_LABEL), ("annotations", hosts::HOSTS_ANNOTATION)];
    let is_changed =
        |(map, key): &(&str, &str)| write.new["metadata"][map][key] != write.old["metadata"][map][key];
    let (_, key) = fields.into_iter().find(is_changed)?;
    Some(format!("cannot change {key}: ask an administrator to change it"))
}

fn check_service(write: &LimitedWrite<'_>) -> Option<String> {
    let external_ips =
        |service| array_at(service, "/spec/externalIPs").iter().filter_map(Value::as_str).collect();
    if let Some(address) = write.added(external_ips).next() {
        return Some(format!(
            "cannot add {address} to externalIPs, because the Service would receive the traffic for that machine: use the \
             type LoadBalancer, or ask an administrator to set the field"
        ));
    }
    if is_balancer_of_controller(write, write.new) && !is_balancer_of_controller(write, write.old) {
        let reason =
            "cannot label a load balancer like an ingress controller, which would get the ports of all sites";
        return Some(format!(
            "{reason}: change the label app.kubernetes.io/name, or ask an administrator to create it"
        ));
    }
    let target = |service| {
        let is_alias = str_at(service, "/spec/type") == "ExternalName";
        is_alias.then(|| str_at(service, "/spec/externalName").trim_end_matches('.')).into_iter().collect()
    };
    let target: &str = write.added(target).next()?;
    let is_inside = match target.split('.').collect::<Vec<_>>()[..] {
        [_, namespace, "svc"] | [_, namespace, "svc", "cluster", "local"] => namespace != write.namespace,
        ref labels if labels.contains(&"svc") => true,
        [_, namespace] if write.storage.get_object("", "namespaces", "", namespace).is_some() => {
            namespace != write.namespace
        }
        // The C library also reads `0x0a.1` as an address.
        [.., last] => {
            last.starts_with(|c: char| c.is_ascii_digit())
                || resources::rules::home_names::is_home_name(target)
        }
        [] => false,
    };
    is_inside.then(|| {
        format!(
            "cannot let externalName lead to {target}, which is in another namespace or in the home network: ask an \
             administrator to create this Service"
        )
    })
}

fn is_balancer_of_controller(write: &LimitedWrite<'_>, service: &Value) -> bool {
    let is_match = |class: Value| {
        let parsed =
            Deserialize::deserialize(&service["metadata"]).ok().zip(serde_json::from_value(class).ok());
        parsed.is_some_and(|(metadata, class)| is_service_of_controller(&metadata, &class))
    };
    str_at(service, "/spec/type") == "LoadBalancer"
        && write.storage.list_objects("networking.k8s.io", "ingressclasses", "").into_iter().any(is_match)
}

fn check_endpoints(write: &LimitedWrite<'_>) -> Option<String> {
    let addresses = |object| {
        let subsets = array_at(object, "/subsets").iter();
        let of_subsets = subsets
            .flat_map(|set| array_at(set, "/addresses").iter().chain(array_at(set, "/notReadyAddresses")));
        let of_slice =
            array_at(object, "/endpoints").iter().flat_map(|endpoint| array_at(endpoint, "/addresses"));
        of_subsets.map(|address| &address["ip"]).chain(of_slice).filter_map(Value::as_str).collect()
    };
    let mut added = write.added(addresses).peekable();
    added.peek()?;
    let pods = write.storage.list_objects("", "pods", write.namespace);
    let own_addresses: BTreeSet<IpAddr> = pods
        .iter()
        .flat_map(|pod| array_at(pod, "/status/podIPs"))
        .filter_map(|ip| str_at(ip, "/ip").parse().ok())
        .collect();
    let address =
        added.find(|text: &&str| !text.parse().is_ok_and(|address| own_addresses.contains(&address)))?;
    Some(format!(
        "cannot add the endpoint {address}, which is no pod of this namespace: ask an administrator to add it"
    ))
}
