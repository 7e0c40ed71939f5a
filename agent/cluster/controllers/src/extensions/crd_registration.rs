//! Registers the APIs of CustomResourceDefinitions: creates an APIService for each group version, because
//! tools list them to find out which APIs exist, and deletes it with the last definition.

use std::sync::Arc;

use api_client::{ApiClient, ApiError, ResourceApi};
use futures::future::BoxFuture;
use k8s_openapi::{
    apimachinery::pkg::apis::meta::v1::{APIGroup, ObjectMeta},
    kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceSpec},
};
use kube_core::params::{DeleteParams, Preconditions};
use resources::custom::CRD_GROUP;

use crate::extensions::crd_finalizer::CRD_KIND;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, WatchMetadata};
use crate::framework::discovery::get_json;
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileAction, ReconcileOutcome};
use crate::framework::write_error::ApiWriteError;

/// Upstream's label for APIServices that belong to custom resources.
const AUTOMANAGED_LABEL: (&str, &str) = ("kube-aggregator.kubernetes.io/automanaged", "true");
/// This low priority sorts the API groups of custom resources after the built-in ones.
const GROUP_PRIORITY: i32 = 1000;
const VERSION_PRIORITY: i32 = 100;

/// Keys contain the name of an API group.
pub(crate) static CRD_REGISTRATION_CONTROLLER: Controller = Controller {
    name: "crd-autoregister",
    reconcile: |_, group, cx| register_group(group, cx),
    kind: None,
    owns: &[],
    watches: &[
        &WatchMetadata { group: CRD_GROUP, kind: CRD_KIND, map: group_of_definition },
        &Watch(group_of_automanaged_api_service),
    ],
};

/// The name of a definition is `PLURAL.GROUP`.
fn group_of_definition(change: &ObjectChange<'_, ObjectMeta>) -> Vec<ObjectName> {
    let name = change.object.name.as_deref().and_then(|name| name.split_once('.'));
    name.map(|(_, group)| ObjectName::new("", group)).into_iter().collect()
}

/// Returns the group of an APIService that belongs to custom resources. It may have been deleted by mistake,
/// or be left over, because an earlier leader stopped after the group's last definition was deleted.
fn group_of_automanaged_api_service(change: &ObjectChange<'_, APIService>) -> Vec<ObjectName> {
    let group = api_group(change.object).filter(|_| is_automanaged(change.object));
    group.map(|group| ObjectName::new("", group)).into_iter().collect()
}

fn api_group(api_service: &APIService) -> Option<&str> {
    api_service.spec.as_ref()?.group.as_deref()
}

fn is_automanaged(api_service: &APIService) -> bool {
    let (label, value) = AUTOMANAGED_LABEL;
    api_service
        .metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(label))
        .is_some_and(|label_value| label_value == value)
}

fn register_group(group: &str, cx: &ReconcileContext<'_>) -> ReconcileOutcome {
    let api_services =
        cx.cluster.api_services.all().filter(|api_service| api_group(api_service) == Some(group));
    let registered_versions = api_services.map(|api_service| RegisteredVersion {
        version: api_service.spec.as_ref().and_then(|spec| spec.version.clone()).unwrap_or_default(),
        is_automanaged: is_automanaged(api_service),
        preconditions: Preconditions {
            uid: api_service.metadata.uid.clone(),
            resource_version: api_service.metadata.resource_version.clone(),
        },
    });
    let sync = SyncApiServices { group: group.to_owned(), registered: registered_versions.collect() };
    ReconcileOutcome::new(vec![ApiWrite::Perform(Arc::new(sync))])
}

/// A group version that has an APIService.
#[derive(Debug)]
struct RegisteredVersion {
    version: String,
    is_automanaged: bool,
    /// The cached version. A user may have replaced it with the APIService of an aggregated server.
    preconditions: Preconditions,
}

/// Creates and deletes APIServices, so that each served version of a group has one.
#[derive(Debug)]
struct SyncApiServices {
    group: String,
    registered: Vec<RegisteredVersion>,
}

impl ReconcileAction for SyncApiServices {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(async move { self.sync(client).await.map(|()| None).map_err(ApiWriteError::Api) })
    }

    #[cfg(test)]
    fn simulate(
        &self,
        _: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        Ok(None)
    }
}

impl SyncApiServices {
    async fn sync(&self, client: &ApiClient) -> Result<(), ApiError> {
        let versions = served_versions(client, &self.group).await?;
        let api_services = ResourceApi::<APIService>::all(client.clone());
        for version in versions.iter().filter(|version| {
            !self.registered.iter().any(|registered_version| registered_version.version == **version)
        }) {
            match api_services.create(&new_api_service(&self.group, version)).await {
                // Another client has just created it.
                Err(error) if error.status_code() == Some(409) => {}
                result => drop(result?),
            }
        }
        let obsolete_versions = self.registered.iter().filter(|registered_version| {
            registered_version.is_automanaged && !versions.contains(&registered_version.version)
        });
        for RegisteredVersion { version, preconditions, .. } in obsolete_versions {
            let params = DeleteParams::default().preconditions(preconditions.clone());
            match api_services.delete(&format!("{version}.{}", self.group), &params).await {
                Err(error) if error.status_code() == Some(404) => {}
                result => result?,
            }
        }
        Ok(())
    }
}

/// Returns the versions of a group that the API serves. The cached metadata of definitions does not contain
/// them.
async fn served_versions(client: &ApiClient, group: &str) -> Result<Vec<String>, ApiError> {
    match get_json::<APIGroup>(client, &format!("/apis/{group}")).await {
        Ok(group) => Ok(group.versions.into_iter().map(|version| version.version).collect()),
        Err(error) if error.status_code() == Some(404) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

fn new_api_service(group: &str, version: &str) -> APIService {
    let (label, value) = AUTOMANAGED_LABEL;
    APIService {
        metadata: ObjectMeta {
            name: Some(format!("{version}.{group}")),
            labels: Some([(label.to_owned(), value.to_owned())].into()),
            ..ObjectMeta::default()
        },
        spec: Some(APIServiceSpec {
            group: Some(group.to_owned()),
            version: Some(version.to_owned()),
            group_priority_minimum: GROUP_PRIORITY,
            version_priority: VERSION_PRIORITY,
            ..APIServiceSpec::default()
        }),
        status: None,
    }
}
