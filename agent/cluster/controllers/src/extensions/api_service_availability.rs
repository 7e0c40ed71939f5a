//! The APIService availability controller: reports in the condition `Available` whether the server behind an
//! APIService responds.
//!
//! It asks the API for the resources of the group version. The API server forwards this request, and learns
//! from the response what it has to add to discovery.

use std::{sync::Arc, time::Duration};

use api_client::{ApiClient, ApiError};
use futures::future::BoxFuture;
use k8s_openapi::{
    api::{core::v1::Service, discovery::v1::EndpointSlice},
    apimachinery::pkg::apis::meta::v1::Time,
    kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceCondition, ServiceReference},
};
use serde::de::IgnoredAny;

use crate::cache::cluster_state::ClusterState;
use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::discovery::get_json;
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileAction, ReconcileOutcome};
use crate::framework::write_error::ApiWriteError;
use crate::services::endpoint_slices::service_of_slice;

const CONDITION_TYPE: &str = "Available";
/// How often an available server is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How often a server that does not respond is checked.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) static API_SERVICE_AVAILABILITY_CONTROLLER: Controller = Controller {
    name: "apiservice-availability-controller",
    reconcile: |_, name, cx| reconcile_api_service(name, cx),
    kind: Some(APIService::KIND),
    owns: &[],
    watches: &[&Watch(api_services_of_service), &Watch(api_services_of_slice)],
};

fn api_services_of_service(change: &ObjectChange<'_, Service>) -> Vec<ObjectName> {
    find_api_services(change.cluster, &ObjectName::from_metadata(&change.object.metadata))
}

fn api_services_of_slice(change: &ObjectChange<'_, EndpointSlice>) -> Vec<ObjectName> {
    let services = service_of_slice(change);
    services.iter().flat_map(|service| find_api_services(change.cluster, service)).collect()
}

/// Returns the APIServices whose server is behind this service.
fn find_api_services(cluster: &ClusterState, service: &ObjectName) -> Vec<ObjectName> {
    let is_behind = |api_service: &&APIService| {
        referenced_service(api_service).is_some_and(|reference| {
            reference.namespace.as_ref() == Some(&service.namespace)
                && reference.name.as_ref() == Some(&service.name)
        })
    };
    names_of(cluster.api_services.all().filter(is_behind))
}

/// Returns the service of an APIService, or `None` if the API server itself serves this API.
fn referenced_service(api_service: &APIService) -> Option<&ServiceReference> {
    api_service.spec.as_ref()?.service.as_ref()
}

/// The content of the condition `Available`. Reasons and messages are upstream's.
struct Availability {
    is_available: bool,
    reason: &'static str,
    message: String,
}

impl Availability {
    fn available(reason: &'static str, message: &str) -> Self {
        Self { is_available: true, reason, message: message.to_owned() }
    }

    fn unavailable(reason: &'static str, message: String) -> Self {
        Self { is_available: false, reason, message }
    }
}

fn reconcile_api_service(name: &str, cx: &ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(api_service) = cx.cluster.api_services.get("", name) else { return ReconcileOutcome::default() };
    let known_availability = match referenced_service(api_service) {
        None => Some(Availability::available("Local", "Local APIServices are always available")),
        Some(service) => find_service_problem(service, cx.cluster),
    };
    if let Some(availability) = known_availability {
        let update = update_availability(api_service, availability, &cx.api_timestamp());
        return ReconcileOutcome::new(update.into_iter().collect());
    }
    let interval = if is_available(api_service) { CHECK_INTERVAL } else { RETRY_INTERVAL };
    let check = CheckDiscovery { api_service: api_service.clone(), time: cx.api_timestamp() };
    ReconcileOutcome {
        writes: vec![ApiWrite::Perform(Arc::new(check))],
        requeue_after: Some(interval),
        ..ReconcileOutcome::default()
    }
}

fn is_available(api_service: &APIService) -> bool {
    let conditions = api_service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.into_iter().any(|condition| condition.type_ == CONDITION_TYPE && condition.status == "True")
}

/// Returns why no request can reach the server. `None` if only a request can show whether it responds.
fn find_service_problem(reference: &ServiceReference, cluster: &ClusterState) -> Option<Availability> {
    let (namespace, name, port) = service_address(reference);
    let Some(service) = cluster.services.get(namespace, name) else {
        let message = format!("service/{name} in {namespace:?} is not present");
        return Some(Availability::unavailable("ServiceNotFound", message));
    };
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    let Some(service_port) = spec.ports.iter().flatten().find(|candidate| candidate.port == port) else {
        let message = format!("service/{name} in {namespace:?} is not listening on port {port}");
        return Some(Availability::unavailable("ServicePortError", message));
    };
    let port_name = service_port.name.as_deref().unwrap_or_default();
    if cluster.slices_of_service(namespace, name).any(|slice| has_ready_address(slice, port_name)) {
        return None;
    }
    let message = format!(
        "endpointslices for service/{name} in {namespace:?} have no addresses with port name {port_name:?}"
    );
    Some(Availability::unavailable("MissingEndpoints", message))
}

/// Returns namespace, name and port of a service.
fn service_address(reference: &ServiceReference) -> (&str, &str, i32) {
    let (namespace, name) = (reference.namespace.as_deref(), reference.name.as_deref());
    (namespace.unwrap_or_default(), name.unwrap_or_default(), reference.port.unwrap_or(443))
}

fn has_ready_address(slice: &EndpointSlice, port_name: &str) -> bool {
    let has_port =
        slice.ports.iter().flatten().any(|port| port.name.as_deref().unwrap_or_default() == port_name);
    has_port
        && slice.endpoints.iter().flatten().any(|endpoint| {
            let is_ready = endpoint.conditions.as_ref().and_then(|conditions| conditions.ready);
            is_ready != Some(false) && !endpoint.addresses.is_empty()
        })
}

/// Returns the write that sets the condition `Available`, unless it is up to date.
fn update_availability(api_service: &APIService, availability: Availability, now: &Time) -> Option<ApiWrite> {
    let mut updated_api_service = api_service.clone();
    let conditions = updated_api_service.status.get_or_insert_default().conditions.get_or_insert_default();
    let index = conditions.iter().position(|condition| condition.type_ == CONDITION_TYPE);
    let old_condition = index.map(|index| conditions.remove(index));
    let status = if availability.is_available { "True" } else { "False" };
    let condition_with_same_status = old_condition.filter(|old| old.status == status);
    let condition = APIServiceCondition {
        last_transition_time: condition_with_same_status
            .map_or_else(|| Some(now.clone()), |old| old.last_transition_time),
        message: Some(availability.message),
        reason: Some(availability.reason.to_owned()),
        status: status.to_owned(),
        type_: CONDITION_TYPE.to_owned(),
    };
    conditions.insert(index.unwrap_or(conditions.len()), condition);
    (updated_api_service.status != api_service.status).then(|| ApiWrite::update_status(updated_api_service))
}

/// Asks the server behind an APIService for its resources, and reports whether it has responded.
#[derive(Debug)]
struct CheckDiscovery {
    api_service: APIService,
    time: Time,
}

impl ReconcileAction for CheckDiscovery {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(async move {
            let availability = check_discovery(client, &self.api_service).await;
            Ok(update_availability(&self.api_service, availability, &self.time))
        })
    }

    #[cfg(test)]
    fn simulate(
        &self,
        _: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        Ok(update_availability(&self.api_service, passed_availability(), &self.time))
    }
}

fn passed_availability() -> Availability {
    Availability::available("Passed", "all checks passed")
}

async fn check_discovery(client: &ApiClient, api_service: &APIService) -> Availability {
    let Some((spec, service)) = api_service.spec.as_ref().zip(referenced_service(api_service)) else {
        return passed_availability();
    };
    let (group, version) =
        (spec.group.as_deref().unwrap_or_default(), spec.version.as_deref().unwrap_or_default());
    let path = format!("/apis/{group}/{version}");
    let error_message = match get_json::<IgnoredAny>(client, &path).await {
        Ok(_) => return passed_availability(),
        // The message says why the API server could not reach the server behind the APIService.
        Err(ApiError::Status(status)) if status.code == 503 => status.message,
        Err(ApiError::Status(status)) => format!("bad status: {}", status.code),
        Err(error) => error.to_string(),
    };
    let (namespace, name, port) = service_address(service);
    let url = format!("https://{name}.{namespace}.svc:{port}{path}");
    let message = format!("failing or missing response from {url}: {error_message}");
    Availability::unavailable("FailedDiscoveryCheck", message)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::ControllerFixture;

    fn condition(fixture: &ControllerFixture) -> (String, String) {
        let api_service = fixture.sim.get::<APIService>("", "v1.fish.example.com").unwrap();
        let condition = api_service.status.unwrap().conditions.unwrap().remove(0);
        (condition.status, condition.reason.unwrap())
    }

    #[test]
    fn api_service_is_available_once_its_service_has_endpoints() {
        let mut fixture = ControllerFixture::new(&[&API_SERVICE_AVAILABILITY_CONTROLLER]);
        fixture.sim.add::<APIService>(json!({"metadata": {"name": "v1.fish.example.com"}, "spec": {
            "group": "fish.example.com", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
            "service": {"namespace": "default", "name": "sea", "port": 443}}}));
        let mut expect = |status: &str, reason: &str, change: &dyn Fn(&mut ControllerFixture)| {
            change(&mut fixture);
            fixture.reconcile_until_idle();
            assert_eq!(condition(&fixture), (status.to_owned(), reason.to_owned()));
        };
        expect("False", "ServiceNotFound", &|_| {});
        let service =
            json!({"metadata": {"name": "sea", "namespace": "default"}, "spec": {"ports": [{"port": 80}]}});
        expect("False", "ServicePortError", &|fixture| drop(fixture.sim.add::<Service>(service.clone())));
        expect("False", "MissingEndpoints", &|fixture| {
            fixture.sim.edit::<Service>("default", "sea", |service| {
                service["spec"]["ports"][0]["port"] = 443.into()
            });
        });
        let slice = json!({"metadata": {"name": "sea-1", "namespace": "default", "labels": {"kubernetes.io/service-name": "sea"}},
            "addressType": "IPv4", "endpoints": [{"addresses": ["10.1.0.2"]}], "ports": [{"name": "", "port": 8443}]});
        expect("True", "Passed", &|fixture| drop(fixture.sim.add::<EndpointSlice>(slice.clone())));
        expect("False", "MissingEndpoints", &|fixture| {
            fixture.sim.edit::<EndpointSlice>("default", "sea-1", |slice| slice["endpoints"] = json!([]));
        });
        expect("True", "Local", &|fixture| {
            fixture.sim.edit::<APIService>("", "v1.fish.example.com", |api_service| {
                api_service["spec"]["service"] = json!(null);
            });
        });
    }
}
