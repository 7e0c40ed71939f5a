//! Writes the addresses into the status of Ingresses.
//!
//! ingress-nginx and Traefik can run without an IngressClass. Then they write the status of adopted Ingresses too, and
//! both sides would replace each other's addresses forever. So this controller stops after the first foreign write.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use api_client::{ApiClient, ApiError, ResourceApi, object_reference};
use k8s_openapi::api::networking::v1::Ingress;
use kube_core::ResourceExt;
use kube_core::params::Patch;
use serde_json::{Value, json};

use crate::translate::routing_builder::RoutingBuilder;

/// The last write to each adopted Ingress, by UID.
#[derive(Default)]
pub(crate) struct AdoptedStatuses(HashMap<String, StatusWrite>);

struct StatusWrite {
    /// The watch can still show this version after the write.
    replaced_version: Option<String>,
    addresses: Vec<String>,
    is_overwritten: bool,
}

impl StatusWrite {
    fn new(ingress: &Ingress, addresses: &[String]) -> Self {
        Self {
            replaced_version: ingress.resource_version(),
            addresses: addresses.to_vec(),
            is_overwritten: false,
        }
    }
}

impl AdoptedStatuses {
    /// Notices foreign writes, and forgets the Ingresses that are no longer served.
    pub fn observe(&mut self, ingresses: &[Arc<Ingress>]) {
        let mut writes = std::mem::take(&mut self.0);
        for ingress in ingresses {
            let Some((uid, mut write)) = writes.remove_entry(&ingress.uid().unwrap_or_default()) else {
                continue;
            };
            let addresses = status_addresses(ingress);
            // An empty status is no conflict, because another controller clears the status when it is uninstalled.
            write.is_overwritten = ingress.metadata.resource_version != write.replaced_version
                && !addresses.is_empty()
                && addresses != write.addresses;
            self.0.insert(uid, write);
        }
    }

    pub fn report_conflicts(&self, builder: &mut RoutingBuilder<'_>, ingresses: &[Arc<Ingress>]) {
        for ingress in ingresses.iter().filter(|ingress| self.is_overwritten(ingress)) {
            let message = "another controller writes the status of this Ingress, so Bramble leaves the status alone, but \
                           still serves the Ingress. To end this, create an IngressClass for that controller";
            builder.report_problem(&object_reference(&**ingress), "StatusConflict", message.to_owned());
        }
    }

    pub async fn write_status(
        &mut self,
        client: &ApiClient,
        ingress: &Ingress,
        addresses: &[String],
    ) -> Result<(), ApiError> {
        if self.is_overwritten(ingress) {
            return Ok(());
        }
        write_ingress_status(client, ingress, addresses).await?;
        self.record_write(ingress, addresses);
        Ok(())
    }

    fn record_write(&mut self, ingress: &Ingress, addresses: &[String]) {
        self.0.insert(ingress.uid().unwrap_or_default(), StatusWrite::new(ingress, addresses));
    }

    fn is_overwritten(&self, ingress: &Ingress) -> bool {
        self.0.get(&ingress.uid().unwrap_or_default()).is_some_and(|write| write.is_overwritten)
    }
}

/// The addresses that this controller has given to each Ingress, by UID. The status alone does not tell who wrote them,
/// because another controller behind a load balancer has the same addresses.
#[derive(Default)]
pub(crate) struct PublishedAddresses(HashMap<String, StatusWrite>);

impl PublishedAddresses {
    pub fn record(&mut self, ingress: &Ingress, addresses: &[String]) {
        self.0.insert(ingress.uid().unwrap_or_default(), StatusWrite::new(ingress, addresses));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the unserved Ingresses that still have these addresses. Forgets the other unserved ones, but only after
    /// the watch has shown the last write.
    pub fn find_outdated<'a>(
        &mut self,
        served: &[Arc<Ingress>],
        unserved: impl IntoIterator<Item = &'a Arc<Ingress>>,
    ) -> Vec<&'a Arc<Ingress>> {
        let mut known: HashSet<String> = served.iter().filter_map(|ingress| ingress.uid()).collect();
        let mut outdated = Vec::new();
        for ingress in unserved {
            let uid = ingress.uid().unwrap_or_default();
            let Some(write) = self.0.get(&uid) else { continue };
            let has_addresses = status_addresses(ingress) == write.addresses;
            if has_addresses {
                outdated.push(ingress);
            }
            if has_addresses || ingress.metadata.resource_version == write.replaced_version {
                known.insert(uid);
            }
        }
        self.0.retain(|uid, _| known.contains(uid));
        outdated
    }

    /// Removes the addresses only once, since the new controller may write the same ones.
    pub async fn withdraw(&mut self, client: &ApiClient, ingress: &Ingress) -> Result<(), ApiError> {
        write_ingress_status(client, ingress, &[]).await?;
        self.0.remove(&ingress.uid().unwrap_or_default());
        Ok(())
    }
}

/// Entries with a host name have an empty address.
fn status_addresses(ingress: &Ingress) -> Vec<&str> {
    let balancer = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let entries = balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default();
    entries.iter().map(|entry| entry.ip.as_deref().unwrap_or_default()).collect()
}

pub(crate) async fn write_ingress_status(
    client: &ApiClient,
    ingress: &Ingress,
    addresses: &[String],
) -> Result<(), ApiError> {
    if status_addresses(ingress) == addresses {
        return Ok(());
    }
    let entries: Vec<Value> = addresses.iter().map(|address| json!({"ip": address})).collect();
    // With this precondition, each later version includes the write.
    let metadata = json!({"resourceVersion": ingress.metadata.resource_version});
    let patch = json!({"metadata": metadata, "status": {"loadBalancer": {"ingress": entries}}});
    let api = ResourceApi::<Ingress>::namespaced(client.clone(), &ingress.namespace().unwrap_or_default());
    ignore_not_found(api.patch_status(&ingress.name_any(), &Patch::Merge(patch)).await.map(drop))
}

/// The object may have been deleted meanwhile.
pub(crate) fn ignore_not_found(result: Result<(), ApiError>) -> Result<(), ApiError> {
    match result {
        Err(error) if error.status_code() == Some(404) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_addresses_of_unserved_ingresses_are_outdated() {
        let all =
            [("served", "192.0.2.1"), ("left", "192.0.2.1"), ("taken", "192.0.2.9"), ("never", "192.0.2.1")];
        let all = all.map(|(uid, ip)| -> Arc<Ingress> {
            let value =
                json!({"metadata": {"uid": uid}, "status": {"loadBalancer": {"ingress": [{"ip": ip}]}}});
            Arc::new(serde_json::from_value(value).unwrap())
        });
        let mut published = PublishedAddresses::default();
        all[..3].iter().for_each(|ingress| published.record(ingress, &["192.0.2.1".to_owned()]));
        assert_eq!(published.find_outdated(&all[..1], &all[1..]), [&all[1]]);
        assert_eq!(published.find_outdated(&[], &all), [&all[0], &all[1]], "a failed write is repeated");
        assert!(published.find_outdated(&[], &[]).is_empty() && published.is_empty());
    }

    fn ingress(version: &str, entries: Value) -> Arc<Ingress> {
        let value = json!({"metadata": {"uid": "u", "resourceVersion": version},
            "status": {"loadBalancer": {"ingress": entries}}});
        Arc::new(serde_json::from_value(value).unwrap())
    }

    #[test]
    fn addresses_are_remembered_until_the_watch_shows_the_write() {
        for (later_address, is_outdated) in [("192.0.2.1", true), ("192.0.2.9", false)] {
            let (before, after) = (ingress("1", json!([])), ingress("2", json!([{"ip": later_address}])));
            let mut published = PublishedAddresses::default();
            published.record(&before, &["192.0.2.1".to_owned()]);
            assert!(published.find_outdated(&[], [&before]).is_empty());
            assert_eq!(published.find_outdated(&[], [&after]).len(), usize::from(is_outdated));
            assert_eq!(published.is_empty(), !is_outdated);
        }
    }

    #[test]
    fn only_foreign_addresses_end_the_writes() {
        let (mut statuses, before) = (AdoptedStatuses::default(), ingress("1", json!([{"ip": "192.0.2.9"}])));
        statuses.record_write(&before, &["192.0.2.1".to_owned()]);
        for (seen, expected) in [
            (before, false),
            (ingress("2", json!([{"ip": "192.0.2.1"}])), false),
            (ingress("3", json!([{"ip": "192.0.2.9"}])), true),
            (ingress("4", json!([{"hostname": "other.example"}])), true),
            (ingress("5", json!([])), false),
        ] {
            statuses.observe(std::slice::from_ref(&seen));
            assert_eq!(statuses.is_overwritten(&seen), expected, "{seen:?}");
        }
    }
}
