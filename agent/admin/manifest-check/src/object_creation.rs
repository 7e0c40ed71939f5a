//! Creates the objects in the trial cluster, and reports what its API server says about them.

use std::collections::{BTreeMap, BTreeSet};

use agent_socket::FindingStatus;
use api_client::ApiError;
use http::{Method, StatusCode};
use manifests::{ADDONS, Addon, KindResolver, ManifestObject, ObjectError, ObjectId};
use serde_json::{Value, json};

use crate::findings::{FindingCode, FindingList, FindingMessage, INVALID_OBJECT_REMEDY, InputObject};
use crate::input::hidden_values::{VARIABLE_REMEDY, has_untyped_variable};
use crate::input::releases::{find_chart_values, is_unrendered};
use crate::k3s::cert_manager::is_cert_manager_object;
use crate::missing_kinds::{report_kind_without_controller, report_unserved_kind};
use crate::trial_cluster::{TrialCluster, TrialResponse};
use crate::{ManifestCheckError, TargetClusterSettings};

/// The beginnings of warnings of the API that leave open what Bramble does, and their remedies.
const WARNING_REMEDIES: [(&str, &str); 3] = [
    ("spec.externalIPs is deprecated", "nothing has to change, because Bramble implements externalIPs"),
    (
        "annotation \"kubernetes.io/ingress.class\"",
        "nothing has to change, because Bramble reads the annotation",
    ),
    ("spec.persistentVolumeReclaimPolicy: Delete", "set the policy Retain, and delete unused data yourself"),
];

/// The API group and the name of a kind.
type GroupAndKind = (String, String);

pub(crate) struct ObjectCreator<'a> {
    cluster: &'a TrialCluster,
    settings: &'a TargetClusterSettings,
    findings: &'a mut FindingList,
    kinds: KindResolver,
    /// The add-on that defines each kind.
    addons: BTreeMap<GroupAndKind, &'static Addon>,
    enabled_addons: BTreeSet<&'static str>,
    /// The API versions of the custom kinds in the trial cluster.
    custom_versions: BTreeMap<GroupAndKind, Vec<String>>,
    /// The kinds that the manifests define.
    own_kinds: BTreeSet<GroupAndKind>,
    namespaces: BTreeSet<String>,
    /// The paths of the objects that the manifests have created.
    created_paths: BTreeSet<String>,
}

impl<'a> ObjectCreator<'a> {
    pub(crate) fn new(
        cluster: &'a TrialCluster,
        settings: &'a TargetClusterSettings,
        findings: &'a mut FindingList,
    ) -> Self {
        let kinds_of = |addon: &'static Addon| {
            let definitions = addon.custom_resource_definitions(settings.addons);
            definitions.into_iter().map(move |definition| (defined_kind(&definition), addon))
        };
        Self {
            cluster,
            settings,
            findings,
            kinds: KindResolver::new(cluster.client.clone()),
            addons: ADDONS.iter().flat_map(kinds_of).collect(),
            enabled_addons: BTreeSet::new(),
            custom_versions: BTreeMap::new(),
            own_kinds: BTreeSet::new(),
            namespaces: BTreeSet::new(),
            created_paths: BTreeSet::new(),
        }
    }

    /// Returns the objects that the API has accepted.
    pub(crate) async fn create_all(
        mut self,
        objects: &[InputObject],
    ) -> Result<Vec<&InputObject>, ManifestCheckError> {
        let mut objects: Vec<&InputObject> = objects.iter().collect();
        objects.sort_by_key(|input| creation_order(&input.object));
        let mut created_objects = Vec::new();
        for input in objects {
            self.enable_addon_for(input).await?;
            self.try_node_selection_of_charts(input).await?;
            if self.create_object(input).await? {
                created_objects.push(input);
            }
        }
        Ok(created_objects)
    }

    async fn enable_addon_for(&mut self, input: &InputObject) -> Result<(), ManifestCheckError> {
        let kind = group_and_kind(&input.object.id);
        let Some(&addon) = self.addons.get(&kind).filter(|_| !self.own_kinds.contains(&kind)) else {
            return Ok(());
        };
        let remedy = format!("run `kube-config enable-addon {}` first, unless it is enabled", addon.name);
        self.findings.add(
            FindingStatus::Warning,
            input,
            FindingMessage {
                code: FindingCode::MissingAddon(addon.name),
                text: format!("needs the add-on {}", addon.name),
            },
            &remedy,
        );
        if self.enabled_addons.insert(addon.name) {
            for definition in addon.custom_resource_definitions(self.settings.addons) {
                let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
                // The manifests may have defined some kinds of the add-on.
                if self.cluster.send(Method::POST, path, &definition).await?.code.is_success() {
                    self.custom_versions.insert(defined_kind(&definition), served_versions(&definition));
                }
            }
        }
        Ok(())
    }

    /// The pods of a chart are not visible, but the API would give the same warnings about their selection of nodes.
    async fn try_node_selection_of_charts(&mut self, input: &InputObject) -> Result<(), ApiError> {
        let selectors = find_chart_values(input, "nodeSelector").into_iter();
        let affinities = find_chart_values(input, "nodeAffinity").into_iter();
        let specs = (selectors.map(|selector| json!({"nodeSelector": selector})))
            .chain(affinities.map(|affinity| json!({"affinity": {"nodeAffinity": affinity}})));
        for mut spec in specs {
            spec["containers"] = json!([{"name": "chart", "image": "chart"}]);
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "chart"}, "spec": spec});
            let path = "/api/v1/namespaces/default/pods?dryRun=All";
            for warning in self.cluster.send(Method::POST, path, &pod).await?.warnings {
                self.findings.add(
                    FindingStatus::Warning,
                    input,
                    format!("the pods of its chart: {warning}"),
                    "",
                );
            }
        }
        Ok(())
    }

    /// Returns whether the object exists afterwards.
    async fn create_object(&mut self, input: &InputObject) -> Result<bool, ManifestCheckError> {
        let ManifestObject { id, content, .. } = &input.object;
        let kind_key = group_and_kind(id);
        let kind = match self.kinds.find_kind(id).await {
            Ok(kind) => kind,
            // The API errors occur if `apiVersion` has characters that are not valid in a URL.
            Err(
                ObjectError::UnknownKind { .. }
                | ObjectError::Api(ApiError::BuildRequest(_) | ApiError::InvalidResponse(_)),
            ) => {
                let versions = self.custom_versions.get(&kind_key).map(Vec::as_slice).unwrap_or_default();
                // Unrendered objects and objects of cert-manager already have a more specific finding.
                if !(versions.is_empty() && (is_unrendered(input) || is_cert_manager_object(input))) {
                    report_unserved_kind(input, versions, self.findings);
                }
                return Ok(false);
            }
            Err(ObjectError::Api(error)) => return Err(error.into()),
        };
        if kind.is_namespaced && !self.create_namespace(input).await? {
            return Ok(false);
        }
        let collection = kind.collection_path(id);
        let mut content = content.clone();
        // The trial cluster would connect to the servers that these objects name.
        let is_definition = input.is_kind("apiextensions.k8s.io", "CustomResourceDefinition");
        let is_dry_run = is_definition || input.is_kind("apiregistration.k8s.io", "APIService");
        if !self.send_and_report(input, &collection, &mut content, is_dry_run).await? {
            return Ok(false);
        }
        if content["metadata"]["ownerReferences"].as_array().is_some_and(|owners| !owners.is_empty()) {
            let message = "has an owner with the UID of another cluster, so the garbage collector deletes it"
                .to_owned();
            let remedy = "remove metadata.ownerReferences, or leave the object out if its owner creates it";
            self.findings.add(FindingStatus::Warning, input, message, remedy);
        }
        if is_definition {
            content["spec"]["conversion"] = json!({"strategy": "None"});
            let response =
                self.create_or_patch(&collection, &id.name, "fieldValidation=Ignore", &content).await?;
            if response.code.is_success() {
                self.own_kinds.insert(defined_kind(&content));
                self.custom_versions.insert(defined_kind(&content), served_versions(&content));
            }
        } else if self.own_kinds.contains(&kind_key) && !self.addons.contains_key(&kind_key) {
            report_kind_without_controller(input, self.findings);
        }
        Ok(true)
    }

    /// Users create namespaces with `kubectl` or Helm, so manifests often lack them. Returns false for an invalid name.
    async fn create_namespace(&mut self, input: &InputObject) -> Result<bool, ApiError> {
        let name = input.object.id.namespace_or_default();
        if self.namespaces.contains(name) {
            return Ok(true);
        }
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        let response = self.cluster.send(Method::POST, "/api/v1/namespaces", &namespace).await?;
        let exists = response.code.is_success() || response.code == StatusCode::CONFLICT;
        if exists {
            self.namespaces.insert(name.to_owned());
        } else {
            self.findings.add(
                FindingStatus::Problem,
                input,
                refusal_message(&response),
                "correct metadata.namespace",
            );
        }
        Ok(exists)
    }

    /// After a refusal that has a known remedy, the object is sent again with the remedy applied. So its other mistakes
    /// are found too, and the objects that refer to it are not reported.
    async fn send_and_report(
        &mut self,
        input: &InputObject,
        collection: &str,
        content: &mut Value,
        is_dry_run: bool,
    ) -> Result<bool, ApiError> {
        let (id, dry_run) = (&input.object.id, if is_dry_run { "&dryRun=All" } else { "" });
        // kubectl refuses unknown fields.
        let mut field_validation = "Strict";
        loop {
            let query = format!("fieldValidation={field_validation}{dry_run}");
            let response = self.create_or_patch(collection, &id.name, &query, content).await?;
            if response.code.is_success() {
                // The ingress also reports a missing class, and has a remedy.
                for warning in
                    response.warnings.into_iter().filter(|text| !text.starts_with("IngressClass \""))
                {
                    let known = WARNING_REMEDIES.iter().find(|(start, _)| warning.starts_with(start));
                    let remedy = known.map_or("", |(_, remedy)| remedy);
                    self.findings.add(FindingStatus::Warning, input, warning, remedy);
                }
                return Ok(true);
            }
            let message = refusal_message(&response);
            if field_validation == "Strict" && message.text.contains("strict decoding error") {
                field_validation = "Ignore";
                self.findings.add(
                    FindingStatus::Problem,
                    input,
                    message,
                    "remove the field, or correct its name or indentation",
                );
            } else if input.is_kind("", "Service") && remove_refused_cluster_ips(content, &response) {
                let remedy = if id.namespace == "kube-system" && id.name == "kube-dns" {
                    "leave it out: the cluster has its own Service kube-dns"
                } else {
                    "remove spec.clusterIP and spec.clusterIPs, or create the cluster with the service_cidr of the old one"
                };
                self.findings.add(FindingStatus::Problem, input, message, remedy);
            } else if is_type_error(&response) && has_untyped_variable(content) {
                let message =
                    format!("cannot be checked without the values of its variables: {}", message.text);
                self.findings.add(FindingStatus::Unknown, input, message, VARIABLE_REMEDY);
                return Ok(false);
            } else {
                let is_exported_job = input.is_kind("batch", "Job")
                    && refuses_field(&response, "spec.selector")
                    && content["spec"]["manualSelector"] != true;
                let remedy = if is_exported_job {
                    "leave the Job out, or to run it again remove spec.selector and the labels controller-uid"
                } else {
                    INVALID_OBJECT_REMEDY
                };
                self.findings.add(FindingStatus::Problem, input, message, remedy);
                return Ok(false);
            }
        }
    }

    /// Objects such as the namespace `default` exist already, and `kubectl apply` patches them.
    async fn create_or_patch(
        &mut self,
        collection: &str,
        name: &str,
        query: &str,
        content: &Value,
    ) -> Result<TrialResponse, ApiError> {
        let response = self.cluster.send(Method::POST, &format!("{collection}?{query}"), content).await?;
        let (path, exists) = (format!("{collection}/{name}"), response.body["reason"] == "AlreadyExists");
        let is_repeated = self.created_paths.contains(&path);
        if response.code.is_success() && !query.contains("dryRun") {
            self.created_paths.insert(path.clone());
        }
        // The first definition of a Service has taken its node ports and its cluster IP.
        let has_own_ports = is_repeated && collection.ends_with("/services");
        if !exists && !has_own_ports {
            return Ok(response);
        }
        match self.cluster.send(Method::PATCH, &format!("{path}?{query}"), content).await {
            // The API validates an object before it finds that the name is taken. So a second definition is valid,
            // although it cannot replace the first definition, for example of a Job.
            Ok(patched) if is_repeated && exists => Ok(TrialResponse { code: StatusCode::OK, ..patched }),
            // The names of roles can contain characters that a URL cannot.
            Err(ApiError::BuildRequest(_)) => Ok(response),
            result => result,
        }
    }
}

/// Classes precede the objects that name them. Services with fixed ports or addresses precede those that get random ones.
fn creation_order(object: &ManifestObject) -> (u8, u8) {
    let spec = &object.content["spec"];
    let has_node_port =
        spec["ports"].as_array().into_iter().flatten().any(|port| port["nodePort"].is_number());
    let is_first = object.id.kind.ends_with("Class") || has_node_port || spec["clusterIP"].is_string();
    (object.id.apply_order(), u8::from(!is_first))
}

/// Whether a cause of the refusal names a field whose path begins with `prefix`.
fn refuses_field(response: &TrialResponse, prefix: &str) -> bool {
    let causes = response.body["details"]["causes"].as_array().into_iter().flatten();
    causes.filter_map(|cause| cause["field"].as_str()).any(|field| field.starts_with(prefix))
}

/// Returns whether the API has refused the cluster IPs of a Service, which are then removed.
fn remove_refused_cluster_ips(service: &mut Value, response: &TrialResponse) -> bool {
    let is_refused = refuses_field(response, "spec.clusterIP");
    let spec = service.get_mut("spec").and_then(Value::as_object_mut);
    let Some(spec) = spec.filter(|spec| is_refused && spec.get("clusterIP").is_none_or(|ip| ip != "None"))
    else {
        return false;
    };
    [spec.remove("clusterIP"), spec.remove("clusterIPs")].iter().any(Option::is_some)
}

/// Built-in kinds fail to decode, and custom kinds fail their schema.
fn is_type_error(response: &TrialResponse) -> bool {
    response.code == StatusCode::BAD_REQUEST || refusal_message(response).text.contains("must be of type")
}

fn refusal_message(response: &TrialResponse) -> FindingMessage {
    let text = format!("the API refuses it: {}", response.body["message"].as_str().unwrap_or_default());
    FindingMessage { code: FindingCode::ApiRefusal, text }
}

fn group_and_kind(id: &ObjectId) -> GroupAndKind {
    (id.group().to_owned(), id.kind.clone())
}

fn defined_kind(definition: &Value) -> GroupAndKind {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    (text(&definition["spec"]["group"]), text(&definition["spec"]["names"]["kind"]))
}

fn served_versions(definition: &Value) -> Vec<String> {
    let (group, _) = defined_kind(definition);
    let versions = definition["spec"]["versions"].as_array().into_iter().flatten();
    let names =
        versions.filter(|version| version["served"] == true).filter_map(|version| version["name"].as_str());
    names.map(|name| format!("{group}/{name}")).collect()
}
