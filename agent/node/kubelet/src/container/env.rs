//! Builds a container's environment variables and command line: resolves references and expands `$(NAME)`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Container, EnvVar, EnvVarSource, Pod, Service};
use resources::rules::failure_texts::KEY_MISSING;
use runtime::Image;

use crate::container::env_file::{EnvFileError, read_file_key};
use crate::container::resource_limits;
use crate::pod::files::PodDir;
use crate::volumes::object_sources::{ObjectData, ObjectReadError, ObjectSources};

/// Formats several addresses as the downward API does.
pub fn join_addresses(addresses: &[IpAddr]) -> String {
    addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(",")
}

/// Returns the text of a pod's field as the downward API offers it, or `None` for an unsupported path. The addresses of
/// the node and the pod come from [`join_addresses`].
pub fn extract_field_path(pod: &Pod, path: &str, host_ips: &str, pod_ips: &str) -> Option<String> {
    let meta = &pod.metadata;
    let spec = pod.spec.as_ref();
    let main_address = |addresses: &str| addresses.split(',').next().unwrap_or_default().to_owned();
    let map_entry = |map: &Option<BTreeMap<String, String>>, prefix: &str| {
        let key = path.strip_prefix(prefix)?.strip_suffix("']")?;
        Some(map.as_ref().and_then(|map| map.get(key)).cloned().unwrap_or_default())
    };
    Some(match path {
        "metadata.name" => meta.name.clone().unwrap_or_default(),
        "metadata.namespace" => meta.namespace.clone().unwrap_or_default(),
        "metadata.uid" => meta.uid.clone().unwrap_or_default(),
        "metadata.labels" => format_map(meta.labels.as_ref()),
        "metadata.annotations" => format_map(meta.annotations.as_ref()),
        "spec.nodeName" => spec.and_then(|spec| spec.node_name.clone()).unwrap_or_default(),
        "spec.serviceAccountName" => {
            spec.and_then(|spec| spec.service_account_name.clone()).unwrap_or_default()
        }
        "status.hostIP" => main_address(host_ips),
        "status.hostIPs" => host_ips.to_owned(),
        "status.podIP" => main_address(pod_ips),
        "status.podIPs" => pod_ips.to_owned(),
        _ => {
            return map_entry(&meta.labels, "metadata.labels['")
                .or_else(|| map_entry(&meta.annotations, "metadata.annotations['"));
        }
    })
}

fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let lines: Vec<String> =
        map.into_iter().flatten().map(|(key, value)| format!("{key}={value:?}")).collect();
    lines.join("\n")
}

/// Returns a container's request or limit as the downward API offers it: in units of `divisor`, rounded up.
pub fn extract_resource_value(
    pod: &Pod,
    container: &Container,
    name: &str,
    divisor: Option<&str>,
    node_capacity: &NodeCapacity,
) -> Option<String> {
    let (section, resource_name) = name.split_once('.')?;
    let no_spec = Default::default();
    let quantity = match section {
        "limits" => {
            resource_limits::effective_limit(pod.spec.as_ref().unwrap_or(&no_spec), container, resource_name)
        }
        "requests" => resource_limits::container_request(container, resource_name),
        _ => return None,
    };
    let milli = match (quantity, resource_name) {
        (Some(quantity), _) => resource_limits::quantity_milli_value(quantity)?,
        (None, "cpu") if section == "limits" => node_capacity.cpu_milli,
        (None, "memory") if section == "limits" => node_capacity.memory_bytes.saturating_mul(1000),
        (None, _) => 0,
    };
    let divisor = divisor.filter(|text| !text.is_empty() && *text != "0");
    let unit = match divisor {
        Some(text) => resource_limits::quantity_milli_value(
            &k8s_openapi::apimachinery::pkg::api::resource::Quantity(text.to_owned()),
        )?,
        None => 1000,
    };
    let unit = unit.max(1);
    Some((milli.saturating_add(unit - 1) / unit).to_string())
}

/// The node's resources. A container without limits can use all of them.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeCapacity {
    pub cpu_milli: i64,
    pub memory_bytes: i64,
}

/// What a container's environment variables are made from.
pub struct EnvironmentContext<'a> {
    pub pod: &'a Pod,
    pub pod_dir: &'a PodDir,
    pub container: &'a Container,
    /// The services that get variables such as `NAME_SERVICE_HOST`.
    pub services: &'a [Service],
    /// The node's IP addresses, from [`join_addresses`].
    pub host_ips: &'a str,
    pub pod_ips: &'a str,
    pub node_capacity: NodeCapacity,
}

/// Why the environment of a container cannot be built. The text tells the user what to correct.
#[derive(Debug, thiserror::Error)]
pub enum EnvironmentError {
    #[error(transparent)]
    ReadObject(#[from] ObjectReadError),
    #[error(transparent)]
    DownwardApi(#[from] DownwardApiError),
    #[error("fileKeyRef to {path:?} in volume {volume:?}")]
    File { volume: String, path: String, source: EnvFileError },
    #[error("valueFrom has no supported source")]
    UnsupportedSource,
    #[error("{KEY_MISSING} {key} in {kind} {namespace}/{name}")]
    KeyNotFound { kind: &'static str, namespace: String, name: String, key: String },
    #[error("missing value for {0}")]
    MissingValue(String),
}

/// Why the downward API cannot provide a value.
#[derive(Debug, thiserror::Error)]
pub enum DownwardApiError {
    #[error("unsupported fieldPath: {0}")]
    UnsupportedField(String),
    #[error("unsupported container resource: {0}")]
    UnsupportedResource(String),
    #[error("container {0} not found")]
    ContainerNotFound(String),
}

/// Returns the environment variables of a container.
pub async fn make_environment_variables(
    context: &EnvironmentContext<'_>,
    sources: &dyn ObjectSources,
) -> Result<Vec<(String, String)>, EnvironmentError> {
    let mut vars: BTreeMap<String, String> = service_variables(context.services).into_iter().collect();
    let namespace = context.pod.metadata.namespace.as_deref().unwrap_or_default();
    for source in context.container.env_from.iter().flatten() {
        let prefix = source.prefix.clone().unwrap_or_default();
        let data = if let Some(reference) = &source.config_map_ref {
            allow_missing_if_optional(
                retain_text_entries(sources.get_config_map(namespace, &reference.name).await),
                reference.optional,
            )?
        } else if let Some(reference) = &source.secret_ref {
            allow_missing_if_optional(
                sources.get_secret(namespace, &reference.name).await,
                reference.optional,
            )?
        } else {
            None
        };
        for (key, value) in data.into_iter().flatten() {
            vars.insert(format!("{prefix}{key}"), String::from_utf8_lossy(&value).into_owned());
        }
    }
    for var in context.container.env.iter().flatten() {
        if let Some(value) = resolve_env_var(var, context, sources, namespace, &vars).await? {
            vars.insert(var.name.clone(), value);
        }
    }
    Ok(vars.into_iter().collect())
}

/// Keeps the entries that are text. Environment variables cannot hold a ConfigMap's `binaryData`.
fn retain_text_entries(result: Result<ObjectData, ObjectReadError>) -> Result<ObjectData, ObjectReadError> {
    let is_text = |value: &[u8]| std::str::from_utf8(value).is_ok_and(|text| !text.contains('\0'));
    result.map(|data| data.into_iter().filter(|(_, value)| is_text(value)).collect())
}

/// Turns the error for a missing object into `None` if the reference to the object is optional.
pub fn allow_missing_if_optional(
    result: Result<ObjectData, ObjectReadError>,
    optional: Option<bool>,
) -> Result<Option<ObjectData>, ObjectReadError> {
    match result {
        Ok(data) => Ok(Some(data)),
        Err(ObjectReadError::NotFound(_)) if optional == Some(true) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn resolve_env_var(
    var: &EnvVar,
    context: &EnvironmentContext<'_>,
    sources: &dyn ObjectSources,
    namespace: &str,
    vars: &BTreeMap<String, String>,
) -> Result<Option<String>, EnvironmentError> {
    let Some(source) = &var.value_from else {
        return Ok(Some(expand_variables(var.value.as_deref().unwrap_or_default(), vars)));
    };
    if let Some(reference) = &source.config_map_key_ref {
        let result = retain_text_entries(sources.get_config_map(namespace, &reference.name).await);
        return find_key(result, &reference.key, reference.optional, "ConfigMap", namespace, &reference.name);
    }
    if let Some(reference) = &source.secret_key_ref {
        let result = sources.get_secret(namespace, &reference.name).await;
        return find_key(result, &reference.key, reference.optional, "Secret", namespace, &reference.name);
    }
    if let Some(selector) = &source.file_key_ref {
        return read_file_key(context.pod, context.pod_dir, selector).await.map_err(|source| {
            EnvironmentError::File {
                volume: selector.volume_name.clone(),
                path: selector.path.clone(),
                source,
            }
        });
    }
    downward_api_value(source, context).map(Some)
}

fn downward_api_value(
    source: &EnvVarSource,
    context: &EnvironmentContext<'_>,
) -> Result<String, EnvironmentError> {
    if let Some(reference) = &source.field_ref {
        let path = &reference.field_path;
        return extract_field_path(context.pod, path, context.host_ips, context.pod_ips)
            .ok_or_else(|| DownwardApiError::UnsupportedField(path.clone()).into());
    }
    if let Some(reference) = &source.resource_field_ref {
        let spec = context.pod.spec.as_ref();
        let referenced_container = reference
            .container_name
            .as_deref()
            .and_then(|name| crate::pod::containers::find_container(spec?, name));
        let container = referenced_container.as_ref().unwrap_or(context.container);
        let divisor = reference.divisor.as_ref().map(|divisor| divisor.0.as_str());
        return extract_resource_value(
            context.pod,
            container,
            &reference.resource,
            divisor,
            &context.node_capacity,
        )
        .ok_or_else(|| DownwardApiError::UnsupportedResource(reference.resource.clone()).into());
    }
    Err(EnvironmentError::UnsupportedSource)
}

fn find_key(
    result: Result<ObjectData, ObjectReadError>,
    key: &str,
    is_optional: Option<bool>,
    kind: &'static str,
    namespace: &str,
    name: &str,
) -> Result<Option<String>, EnvironmentError> {
    let Some(data) = allow_missing_if_optional(result, is_optional)? else { return Ok(None) };
    match data.get(key) {
        Some(value) => Ok(Some(String::from_utf8_lossy(value).into_owned())),
        None if is_optional == Some(true) => Ok(None),
        None => {
            let [namespace, name, key] = [namespace, name, key].map(str::to_owned);
            Err(EnvironmentError::KeyNotFound { kind, namespace, name, key })
        }
    }
}

/// Replaces `$(NAME)` with the value of that variable, and `$$` with `$`. References to unknown variables
/// stay as they are.
pub fn expand_variables(text: &str, vars: &BTreeMap<String, String>) -> String {
    replace_variable_references(text, |name| vars.get(name).map(String::as_str))
}

/// Like [`expand_variables`], but fails if a variable is missing or empty.
pub fn expand_required_variables(
    text: &str,
    vars: &BTreeMap<String, String>,
) -> Result<String, EnvironmentError> {
    let mut missing_names = BTreeSet::new();
    let expanded_text = replace_variable_references(text, |name| {
        let value = vars.get(name).map(String::as_str).filter(|value| !value.is_empty());
        if value.is_none() {
            missing_names.insert(name.to_owned());
        }
        value
    });
    let missing_names: Vec<String> = missing_names.into_iter().collect();
    if missing_names.is_empty() {
        Ok(expanded_text)
    } else {
        Err(EnvironmentError::MissingValue(missing_names.join(", ")))
    }
}

fn replace_variable_references<'v>(text: &str, mut get_value: impl FnMut(&str) -> Option<&'v str>) -> String {
    let mut output = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(index) = rest.find('$') {
        output.push_str(&rest[..index]);
        rest = &rest[index + 1..];
        if let Some(remaining_text) = rest.strip_prefix('$') {
            output.push('$');
            rest = remaining_text;
        } else if let Some((name, remaining_text)) =
            rest.strip_prefix('(').and_then(|inner| inner.split_once(')'))
        {
            match get_value(name) {
                Some(value) => output.push_str(value),
                None => output.push_str(&format!("$({name})")),
            }
            rest = remaining_text;
        } else {
            output.push('$');
        }
    }
    output.push_str(rest);
    output
}

/// Returns the command line of a container. `command` and `args` override the entrypoint and cmd of the image
/// as in Kubernetes.
pub fn container_command_line(
    container: &Container,
    image: &Image,
    vars: &BTreeMap<String, String>,
) -> Vec<String> {
    let or_empty = |list: &Option<Vec<String>>| list.clone().unwrap_or_default();
    let (command, args) = (or_empty(&container.command), or_empty(&container.args));
    let expand =
        |list: Vec<String>| list.into_iter().map(|text| expand_variables(&text, vars)).collect::<Vec<_>>();
    let args = match (command.is_empty(), args.is_empty()) {
        (true, true) => image.cmd.clone(),
        _ => expand(args),
    };
    let command = if command.is_empty() { image.entrypoint.clone() } else { expand(command) };
    command.into_iter().chain(args).collect()
}

/// Returns `NAME_SERVICE_HOST` and the related variables for each service that has a cluster IP.
pub fn service_variables(services: &[Service]) -> Vec<(String, String)> {
    let mut variables = Vec::new();
    for service in services {
        let Some(spec) = &service.spec else { continue };
        let Some(ip) = spec.cluster_ip.as_deref().filter(|ip| !ip.is_empty() && *ip != "None") else {
            continue;
        };
        let Some(first_port) = spec.ports.iter().flatten().next() else { continue };
        let name = service.metadata.name.as_deref().unwrap_or_default().to_uppercase().replace('-', "_");
        variables.push((format!("{name}_SERVICE_HOST"), ip.to_owned()));
        variables.push((format!("{name}_SERVICE_PORT"), first_port.port.to_string()));
        let url = |protocol: &str, port: i32| format!("{}://{ip}:{port}", protocol.to_lowercase());
        let protocol = first_port.protocol.as_deref().unwrap_or("TCP");
        variables.push((format!("{name}_PORT"), url(protocol, first_port.port)));
        for port in spec.ports.iter().flatten() {
            if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
                let port_name = port_name.to_uppercase().replace('-', "_");
                variables.push((format!("{name}_SERVICE_PORT_{port_name}"), port.port.to_string()));
            }
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let prefix = format!("{name}_PORT_{}_{}", port.port, protocol.to_uppercase());
            variables.push((prefix.clone(), url(protocol, port.port)));
            variables.push((format!("{prefix}_PROTO"), protocol.to_lowercase()));
            variables.push((format!("{prefix}_PORT"), port.port.to_string()));
            variables.push((format!("{prefix}_ADDR"), ip.to_owned()));
        }
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_data_is_not_used_for_variables() {
        let data = [("a", &b"x"[..]), ("logo", &[0, 1, 2]), ("photo", &[0xff])];
        let data = ObjectData::from(data.map(|(key, value)| (key.to_owned(), value.to_vec())));
        assert_eq!(retain_text_entries(Ok(data)).unwrap().into_keys().collect::<Vec<_>>(), ["a"]);
    }

    #[test]
    fn all_addresses_and_main_address_are_offered() {
        let addresses = ["10.1.0.5", "fd01::5"].map(|address| address.parse().unwrap());
        let text = join_addresses(&addresses);
        let field = |path| extract_field_path(&Pod::default(), path, "192.168.1.7", &text).unwrap();
        assert_eq!(field("status.podIP"), "10.1.0.5");
        assert_eq!(field("status.podIPs"), "10.1.0.5,fd01::5");
        assert_eq!(field("status.hostIPs"), "192.168.1.7");
    }

    #[test]
    fn variable_references_are_expanded() {
        let vars = BTreeMap::from([("A".to_owned(), "1".to_owned()), ("B".to_owned(), String::new())]);
        let table = [
            ("$(A)", "1"),
            ("x$(A)y$(B)z", "x1yz"),
            ("$$(A)", "$(A)"),
            ("$(NO)", "$(NO)"),
            ("$(A", "$(A"),
            ("$A $", "$A $"),
            ("$$$(A)", "$1"),
        ];
        for (text, expected) in table {
            assert_eq!(expand_variables(text, &vars), expected, "{text}");
        }
    }

    #[test]
    fn command_and_args_override_the_image() {
        let strings = |list: &[&str]| list.iter().map(|s| (*s).to_owned()).collect::<Vec<_>>();
        let image = Image {
            id: String::new(),
            tags: vec![],
            digests: vec![],
            loaded: false,
            pinned: false,
            size: 0,
            entrypoint: strings(&["/ep"]),
            cmd: strings(&["c"]),
            env: vec![],
            working_dir: String::new(),
            user: String::new(),
            stop_signal: String::new(),
        };
        let table: [(&[&str], &[&str], &[&str]); 4] = [
            (&[], &[], &["/ep", "c"]),
            (&["x"], &[], &["x"]),
            (&[], &["a"], &["/ep", "a"]),
            (&["x"], &["a"], &["x", "a"]),
        ];
        for (command, args, expected) in table {
            let container = Container {
                command: Some(strings(command)),
                args: Some(strings(args)),
                ..Container::default()
            };
            assert_eq!(container_command_line(&container, &image, &BTreeMap::new()), expected);
        }
    }

    #[test]
    fn services_get_environment_variables() {
        let service: Service = serde_json::from_value(serde_json::json!({
            "metadata": {"name": "my-nginx"},
            "spec": {"clusterIP": "10.0.0.7", "ports": [{"port": 80, "name": "web", "protocol": "TCP"}]},
        }))
        .unwrap();
        let vars: BTreeMap<_, _> = service_variables(&[service]).into_iter().collect();
        assert_eq!(vars["MY_NGINX_SERVICE_HOST"], "10.0.0.7");
        assert_eq!(vars["MY_NGINX_SERVICE_PORT_WEB"], "80");
        assert_eq!(vars["MY_NGINX_PORT"], "tcp://10.0.0.7:80");
        assert_eq!(vars["MY_NGINX_PORT_80_TCP_ADDR"], "10.0.0.7");
    }
}
