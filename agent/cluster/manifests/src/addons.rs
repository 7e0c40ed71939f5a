//! The add-ons of `kube-config enable-addon`.

pub(crate) mod commands;
mod dashboards;
mod losses;
mod traefik;

use agent_socket::{AddonInfo, AddonWorkload};
use api_client::{ApiClient, ApiError};
use kube_core::DynamicObject;

use crate::file::{FileContent, ManifestFile, ManifestProblem};
use crate::kind_resolver::KindResolver;
use crate::object::ObjectId;
use crate::source::ManifestSource;

/// The addresses that no machine on the internet can have, as in `home_network::is_local_address`.
const LOCAL_NETWORKS: &str = "10.0.0.0/8,172.16.0.0/12,192.168.0.0/16,100.64.0.0/10,169.254.0.0/16,127.0.0.0/8,fc00::/7,fe80::/10,::1/128";

/// What the manifests of add-ons need from the agent's configuration.
#[derive(Clone, Copy, Debug)]
pub struct AddonSettings {
    /// The port of the status pages, which also serve metrics.
    pub status_port: u16,
}

/// Software that one command installs in the cluster.
#[derive(Debug)]
pub struct Addon {
    pub name: &'static str,
    pub description: &'static str,
    /// Tells users what to do after they have enabled the add-on.
    pub next_step: &'static str,
    manifests: fn(AddonSettings) -> Vec<ManifestFile>,
    /// The name under which earlier versions have stored the inventory.
    former_name: Option<&'static str>,
    /// The ingress controller, as its IngressClasses name it, whose definitions the add-on substitutes.
    substituted_controller: Option<&'static str>,
}

/// Why an add-on could not be enabled or disabled completely. The next attempt continues.
#[derive(Debug, thiserror::Error)]
pub enum AddonError {
    #[error("the API does not respond: {0}")]
    Api(#[from] ApiError),
    #[error("{}", .0.iter().map(ManifestProblem::to_string).collect::<Vec<_>>().join("; "))]
    Refused(Vec<ManifestProblem>),
}

impl AddonError {
    fn from_problems(problems: Vec<ManifestProblem>) -> Result<(), Self> {
        if problems.is_empty() { Ok(()) } else { Err(Self::Refused(problems)) }
    }
}

pub static ADDONS: [Addon; 5] = [
    Addon {
        name: "gateway-api",
        description: "The kinds Gateway, HTTPRoute and GRPCRoute",
        next_step: "Create a Gateway with gatewayClassName: bramble",
        manifests: |_| vec![embedded_file("gateway-api.yaml", include_str!("addons/gateway-api.yaml"))],
        former_name: None,
        substituted_controller: None,
    },
    Addon {
        name: "monitoring",
        description: "Metrics of nodes and pods for two weeks, with dashboards in Grafana",
        next_step: "Open http://NODE:3000 in a browser, with the address of any node, as soon as `kube-config addons` says running. With an address pool, `kube-config address-pool` shows the address of Grafana",
        manifests: monitoring_manifests,
        former_name: None,
        substituted_controller: None,
    },
    Addon {
        name: "registry",
        description: "An image registry on every node",
        next_step: "Push images to bramble.local:5000",
        manifests: |_| vec![embedded_file("registry.yaml", include_str!("addons/registry.yaml"))],
        former_name: None,
        substituted_controller: None,
    },
    Addon {
        name: "sleep",
        description: "A pod with a shell and network tools",
        next_step: "Open a shell in it with kubectl exec -it sleep-0 -- sh",
        manifests: |_| vec![embedded_file("sleep.yaml", include_str!("addons/sleep.yaml"))],
        former_name: None,
        substituted_controller: None,
    },
    Addon {
        name: "traefik",
        description: "The kinds of Traefik that the nodes serve, such as IngressRoute and Middleware",
        next_step: "Apply your IngressRoutes and Middlewares",
        manifests: |_| vec![embedded_file("traefik.json", &traefik::traefik_definitions().to_string())],
        former_name: Some("traefik-middlewares"),
        substituted_controller: Some("traefik.io/ingress-controller"),
    },
];

impl Addon {
    pub fn find(name: &str) -> Option<&'static Self> {
        ADDONS.iter().find(|addon| addon.name == name)
    }

    /// The definitions of the kinds that the add-on installs.
    pub fn custom_resource_definitions(&self, settings: AddonSettings) -> Vec<serde_json::Value> {
        let objects = (self.manifests)(settings).into_iter().flat_map(|file| match file.content {
            // The files are part of this program, and a test reads them.
            FileContent::Text(text) => crate::parser::parse_manifest(&text).unwrap_or_default(),
            _ => Vec::new(),
        });
        objects
            .filter(|object| object.id.kind == "CustomResourceDefinition")
            .map(|object| object.content)
            .collect()
    }

    /// Installs the add-on, or updates it to the version in this program. Restores objects that were deleted.
    pub async fn enable(&self, client: &ApiClient, settings: AddonSettings) -> Result<(), AddonError> {
        let source = self.migrated_source(client).await?;
        AddonError::from_problems(source.apply_all(self.current_manifests(client, settings).await?).await?)
    }

    /// Deletes everything that belongs to the add-on, including its data. Returns the objects that it keeps, because
    /// they existed before or are also in a manifest.
    pub async fn disable(&self, client: &ApiClient) -> Result<Vec<String>, AddonError> {
        let source = self.migrated_source(client).await?;
        let objects = source.applied_objects().await?;
        AddonError::from_problems(source.synchronize(Vec::new()).await?)?;
        let mut kinds = KindResolver::new(client.clone());
        let mut kept_objects = Vec::new();
        for id in objects.into_iter().flatten() {
            let object = kinds.find_object(&id).await?;
            if object.is_some_and(|object| object.metadata.deletion_timestamp.is_none()) {
                kept_objects.push(id.to_string());
            }
        }
        Ok(kept_objects)
    }

    pub async fn status(&self, client: &ApiClient) -> Result<AddonInfo, ApiError> {
        let mut objects = self.source(client, self.name).applied_objects().await?;
        if let Some(name) = self.former_name.filter(|_| objects.is_none()) {
            objects = self.source(client, name).applied_objects().await?;
        }
        let is_enabled = objects.is_some();
        let mut kinds = KindResolver::new(client.clone());
        let mut workloads = Vec::new();
        for id in objects.into_iter().flatten().filter(|id| id.group() == "apps") {
            workloads.push(read_workload_status(&mut kinds, id).await?);
        }
        Ok(AddonInfo {
            name: self.name.to_owned(),
            description: self.description.to_owned(),
            enabled: is_enabled,
            workloads,
        })
    }

    /// Returns the manifests with the values of the cluster's settings.
    async fn current_manifests(
        &self,
        client: &ApiClient,
        settings: AddonSettings,
    ) -> Result<Vec<ManifestFile>, ApiError> {
        const ALLOWS_ANONYMOUS: &str = "ALLOWS_ANONYMOUS";
        const SOURCE_RANGES: &str = "SOURCE_RANGES";
        let mut files = (self.manifests)(settings);
        for file in &mut files {
            if let FileContent::Text(text) = &mut file.content
                && (text.contains(ALLOWS_ANONYMOUS) || text.contains(SOURCE_RANGES))
            {
                let spec = cluster_settings::read_settings(client).await?;
                let mut ranges = vec![LOCAL_NETWORKS.to_owned()];
                ranges.extend(spec.home_networks().iter().map(ToString::to_string));
                *text = text
                    .replace(ALLOWS_ANONYMOUS, &spec.allows_anonymous().to_string())
                    .replace(SOURCE_RANGES, &ranges.join(","));
            }
        }
        Ok(files)
    }

    fn source(&self, client: &ApiClient, name: &str) -> ManifestSource {
        ManifestSource::new(client.clone(), format!("addon-{name}"), String::new())
            .with_substituted_controller(self.substituted_controller)
    }

    /// Moves the inventory of the former name.
    async fn migrated_source(&self, client: &ApiClient) -> Result<ManifestSource, ApiError> {
        let source = self.source(client, self.name);
        if let Some(name) = self.former_name {
            source.take_inventory_of(&self.source(client, name)).await?;
        }
        Ok(source)
    }
}

/// Enables the add-ons that the cluster's settings list, and updates all enabled add-ons to the versions in this program.
/// Those that are up to date cause no writes. A refused object does not affect the other add-ons.
pub async fn update_enabled_addons(client: &ApiClient, settings: AddonSettings) -> Result<(), AddonError> {
    let (spec, mut problems) = (cluster_settings::read_settings(client).await?, Vec::new());
    for addon in &ADDONS {
        let source = addon.migrated_source(client).await?;
        if spec.lists_addon(addon.name) || source.applied_objects().await?.is_some() {
            problems.extend(source.synchronize(addon.current_manifests(client, settings).await?).await?);
        }
    }
    AddonError::from_problems(problems)
}

async fn read_workload_status(kinds: &mut KindResolver, id: ObjectId) -> Result<AddonWorkload, ApiError> {
    let object = kinds.find_object(&id).await?;
    let (ready_pods, desired_pods) = object.as_ref().map_or((0, 1), count_pods);
    let namespace = id.namespace_or_default().to_owned();
    Ok(AddonWorkload { kind: id.kind, namespace, name: id.name, ready_pods, desired_pods })
}

/// Returns how many pods of a workload are ready, and how many it should have.
fn count_pods(workload: &DynamicObject) -> (u64, u64) {
    let number_at = |pointer: &str| workload.data.pointer(pointer).and_then(serde_json::Value::as_u64);
    let ready_pods = number_at("/status/readyReplicas").or_else(|| number_at("/status/numberReady"));
    // A DaemonSet has no number of replicas.
    let desired_pods = number_at("/spec/replicas").or_else(|| number_at("/status/desiredNumberScheduled"));
    (ready_pods.unwrap_or(0), desired_pods.unwrap_or(1))
}

fn monitoring_manifests(settings: AddonSettings) -> Vec<ManifestFile> {
    let store = include_str!("addons/victoria-metrics.yaml")
        .replace("STATUS_PORT", &settings.status_port.to_string());
    vec![
        embedded_file("victoria-metrics.yaml", &store),
        embedded_file("grafana.yaml", include_str!("addons/grafana.yaml")),
        embedded_file("dashboards.json", &dashboards::dashboards_config_map().to_string()),
    ]
}

fn embedded_file(path: &str, text: &str) -> ManifestFile {
    ManifestFile { path: path.to_owned(), content: FileContent::Text(text.to_owned()) }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::object::ManifestObject;
    use crate::parser::parse_manifest;

    fn objects_of(addon: &Addon) -> Vec<ManifestObject> {
        let files = (addon.manifests)(AddonSettings { status_port: 8088 });
        let parse = |file: ManifestFile| {
            let FileContent::Text(text) = file.content else { panic!("{} has no text", file.path) };
            parse_manifest(&text).unwrap()
        };
        files.into_iter().flat_map(parse).collect()
    }

    #[test]
    fn manifests_of_addons_are_valid() {
        for addon in &ADDONS {
            assert!(!objects_of(addon).is_empty(), "{}", addon.name);
            assert!(std::ptr::eq(Addon::find(addon.name).unwrap(), addon));
        }
        assert!(Addon::find("dns").is_none());
    }

    #[test]
    fn settings_accept_exactly_the_names_of_the_addons() {
        let definition = include_str!("../../../api/cluster-settings/src/definition.yaml");
        let names = ADDONS.each_ref().map(|addon| addon.name).join(", ");
        assert!(definition.contains(&format!("enum: [{names}]")), "spec.addons lacks one of {names}");
    }

    /// On a Raspberry Pi with 1 GB, pods can use about 600 MiB.
    #[test]
    fn containers_of_addons_have_small_memory_limits() {
        for addon in &ADDONS {
            let mut total = 0;
            for object in objects_of(addon) {
                let containers =
                    object.content.pointer("/spec/template/spec/containers").and_then(Value::as_array);
                for container in containers.into_iter().flatten() {
                    let limit = container["resources"]["limits"]["memory"].as_str().unwrap();
                    total += limit.strip_suffix("Mi").unwrap().parse::<u32>().unwrap();
                }
            }
            assert!(total <= 450, "{} may use {total} MiB", addon.name);
        }
    }

    #[test]
    fn scrape_configuration_has_the_port_of_the_status_pages() {
        let objects = objects_of(Addon::find("monitoring").unwrap());
        let texts = objects.iter().filter_map(|object| object.content["data"]["scrape.yaml"].as_str());
        let text: String = texts.collect();
        assert!(text.contains(":8088\n") && !text.contains("STATUS_PORT"), "{text}");
        resources::encoding::yaml::read_document(&text).unwrap();
        assert!(text.contains("|container_fs_writes_bytes_total"), "the manual queries this metric: {text}");
    }

    #[test]
    fn pods_of_all_workloads_are_counted() {
        let count = |data: Value| {
            let mut object = json!({"apiVersion": "apps/v1", "kind": "X", "metadata": {"name": "a"}});
            object.as_object_mut().unwrap().extend(data.as_object().unwrap().clone());
            count_pods(&serde_json::from_value(object).unwrap())
        };
        assert_eq!(count(json!({"spec": {"replicas": 2}, "status": {"readyReplicas": 1}})), (1, 2));
        assert_eq!(count(json!({"spec": {"replicas": 2}})), (0, 2));
        assert_eq!(count(json!({"status": {"numberReady": 3, "desiredNumberScheduled": 4}})), (3, 4));
    }
}
