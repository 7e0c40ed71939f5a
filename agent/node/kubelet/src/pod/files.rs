//! The files that the kubelet writes for a pod's /etc, and the paths of a pod's files on the node.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use resources::validation::names::validate_dns_subdomain;

/// The limits of the DNS resolvers in glibc and musl.
const MAX_DNS_SEARCH_DOMAINS: usize = 32;
const MAX_DNS_NAMESERVERS: usize = 3;
/// The kernel's limit.
const MAX_HOSTNAME_BYTES: usize = 64;

/// The directory of one pod on the node: `<state_dir>/pods/<uid>`.
#[derive(Clone, Debug)]
pub struct PodDir(PathBuf);

impl PodDir {
    /// Returns the directory of a pod. Characters that a UID cannot contain are removed, so that the path
    /// stays below `pods`.
    pub fn new(state_dir: &Path, uid: &str) -> PodDir {
        let safe_uid: String = uid.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-').collect();
        PodDir(state_dir.join("pods").join(if safe_uid.is_empty() { "-".to_owned() } else { safe_uid }))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn volume_dir(&self, name: &str) -> PathBuf {
        self.0.join("volumes").join(name)
    }

    /// A link to the volume that is bound to a claim. The volume itself outlives the pod.
    pub fn claimed_volume_link(&self, name: &str) -> PathBuf {
        self.0.join("claims").join(name)
    }

    /// Holds the `mountOptions` of a claim's volume, if it has any. Names of volumes contain no dot.
    pub fn mount_options_file(&self, name: &str) -> PathBuf {
        self.claimed_volume_link(&format!("{name}.options"))
    }

    /// A marker file. It exists once an emptyDir volume is set up, so that a later setup does not reset file
    /// modes that containers have changed.
    pub fn empty_dir_ready_marker(&self, volume: &str) -> PathBuf {
        self.0.join("ready").join(volume)
    }

    /// A file that containers see in /etc, such as `hosts`.
    pub fn etc_file(&self, name: &str) -> PathBuf {
        self.0.join("etc").join(name)
    }

    /// Where older versions of the agent stored the pod's container logs.
    pub fn legacy_log_dir(&self) -> PathBuf {
        self.0.join("logs")
    }

    /// The file that receives the termination message of one container run.
    pub fn termination_message_path(&self, id: &str) -> PathBuf {
        self.0.join("termination").join(id)
    }

    /// A marker file. It exists if a shutdown of the node has stopped this container run.
    pub fn node_shutdown_marker(&self, id: &str) -> PathBuf {
        self.0.join("node-shutdown").join(id)
    }

    /// Where the subPath of a volume mount is bind-mounted. The bind mount keeps other containers from
    /// replacing the subPath.
    pub fn subpath_mount_point(&self, container: &str, index: usize) -> PathBuf {
        self.0.join("subpaths").join(format!("{container}-{index}"))
    }

    /// Removes what only running containers need, so that the kernel never writes these files of a short pod to the card.
    /// Errors are ignored, because the deletion of the pod removes the rest.
    pub fn remove_unneeded_files(&self) {
        let _ = sys::remove_tree(&self.0.join("etc"));
        let messages_dir = self.0.join("termination");
        for message in sys::list_directory(&messages_dir) {
            // The next agent reads a message again.
            if fs::metadata(&message).is_ok_and(|metadata| metadata.len() == 0) {
                let _ = fs::remove_file(message);
            }
        }
        let _ = fs::remove_dir(messages_dir);
        let _ = fs::remove_dir(&self.0);
    }
}

/// The hostname of a pod: `spec.hostnameOverride`, `spec.hostname`, or else the pod's name.
pub fn pod_hostname(pod: &Pod) -> String {
    let spec = pod.spec.as_ref();
    let spec_hostname =
        spec.and_then(|spec| spec.hostname_override.clone().or_else(|| spec.hostname.clone()));
    let spec_hostname = spec_hostname.filter(|name| !name.is_empty());
    let name = spec_hostname.or_else(|| pod.metadata.name.clone()).unwrap_or_default();
    name.chars().take(63).collect::<String>().trim_end_matches(['-', '.']).to_owned()
}

#[derive(Debug, thiserror::Error)]
#[error(
    "failed to construct FQDN from pod hostname and cluster domain, FQDN {0} is too long (64 characters is the max, \
     {length} characters requested)",
    length = .0.len()
)]
pub struct HostnameTooLong(String);

#[derive(Debug, thiserror::Error)]
#[error("spec.hostnameOverride {0}")]
pub struct InvalidHostnameOverride(&'static str);

/// Applies upstream's rules for `hostnameOverride`.
pub fn check_hostname_override(spec: &PodSpec) -> Result<(), InvalidHostnameOverride> {
    let Some(name) = &spec.hostname_override else { return Ok(()) };
    let reason = if spec.host_network == Some(true) {
        "cannot be used with hostNetwork"
    } else if spec.set_hostname_as_fqdn == Some(true) {
        "cannot be used with setHostnameAsFQDN"
    } else if name.len() > MAX_HOSTNAME_BYTES || !validate_dns_subdomain(name).is_empty() {
        "must be a lowercase DNS name of at most 64 characters"
    } else {
        return Ok(());
    };
    Err(InvalidHostnameOverride(reason))
}

/// The hostname that the kernel reports in a pod: the fully qualified name if `setHostnameAsFQDN` is set.
pub fn kernel_hostname(pod: &Pod, domain: &str) -> Result<String, HostnameTooLong> {
    let use_fqdn = pod.spec.as_ref().is_some_and(|spec| spec.set_hostname_as_fqdn == Some(true));
    let name = use_fqdn.then(|| pod_fqdn(pod, domain)).flatten().unwrap_or_else(|| pod_hostname(pod));
    if name.len() > MAX_HOSTNAME_BYTES { Err(HostnameTooLong(name)) } else { Ok(name) }
}

/// The fully qualified DNS name of a pod that has a subdomain and no `hostnameOverride`.
fn pod_fqdn(pod: &Pod, domain: &str) -> Option<String> {
    let spec = pod.spec.as_ref().filter(|spec| spec.hostname_override.is_none())?;
    let subdomain = spec.subdomain.as_deref().filter(|name| !name.is_empty())?;
    let namespace = pod.metadata.namespace.as_deref()?;
    Some(format!("{}.{subdomain}.{namespace}.svc.{domain}", pod_hostname(pod)))
}

/// The content of /etc/hosts for a pod with its own network namespace.
pub fn pod_hosts_file(pod: &Pod, pod_ips: &[IpAddr], domain: &str) -> String {
    let mut text = String::from("# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n");
    text.push_str(
        "::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\n",
    );
    text.push_str("fe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n");
    for ip in pod_ips {
        let name = pod_hostname(pod);
        match pod_fqdn(pod, domain) {
            Some(fqdn) => text.push_str(&format!("{ip}\t{fqdn}\t{name}\n")),
            None => text.push_str(&format!("{ip}\t{name}\n")),
        }
    }
    add_host_aliases(pod, &mut text);
    text
}

/// The content of /etc/hosts for a pod on the host network: the node's file and the pod's host aliases.
pub fn host_network_hosts_file(pod: &Pod, node_hosts: &str) -> String {
    let mut text = format!("# Kubernetes-managed hosts file (host network).\n{node_hosts}");
    if !text.ends_with('\n') {
        text.push('\n');
    }
    add_host_aliases(pod, &mut text);
    text
}

fn add_host_aliases(pod: &Pod, text: &mut String) {
    let aliases = pod.spec.as_ref().and_then(|spec| spec.host_aliases.as_ref());
    for alias in aliases.into_iter().flatten() {
        let names = alias.hostnames.clone().unwrap_or_default();
        text.push_str(&format!("{}\t{}\n", alias.ip, names.join("\t")));
    }
}

#[derive(Default)]
struct ResolvConf {
    nameservers: Vec<String>,
    search_domains: Vec<String>,
    options: Vec<String>,
}

impl ResolvConf {
    fn parse(text: &str) -> ResolvConf {
        let mut resolv_conf = ResolvConf::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => resolv_conf.nameservers.extend(words.next().map(str::to_owned)),
                Some("search") => resolv_conf.search_domains = words.map(str::to_owned).collect(),
                Some("options") => resolv_conf.options.extend(words.map(str::to_owned)),
                _ => {}
            }
        }
        resolv_conf
    }

    fn into_text(self) -> String {
        let mut text = String::new();
        if !self.search_domains.is_empty() {
            let searches: Vec<_> = self.search_domains.into_iter().take(MAX_DNS_SEARCH_DOMAINS).collect();
            text.push_str(&format!("search {}\n", searches.join(" ")));
        }
        for server in self.nameservers.iter().take(MAX_DNS_NAMESERVERS) {
            text.push_str(&format!("nameserver {server}\n"));
        }
        if !self.options.is_empty() {
            text.push_str(&format!("options {}\n", self.options.join(" ")));
        }
        text
    }
}

/// The content of a pod's /etc/resolv.conf, according to the pod's DNS policy.
pub fn pod_resolv_conf(
    spec: &PodSpec,
    namespace: &str,
    dns: Ipv4Addr,
    domain: &str,
    node_resolv_conf: &str,
) -> String {
    let host_network = spec.host_network == Some(true);
    let mut resolv_conf = match spec.dns_policy.as_deref() {
        Some("None") => ResolvConf::default(),
        Some("Default") => ResolvConf::parse(node_resolv_conf),
        Some("ClusterFirstWithHostNet") => cluster_first_resolv_conf(namespace, dns, domain),
        _ if host_network => ResolvConf::parse(node_resolv_conf),
        _ => cluster_first_resolv_conf(namespace, dns, domain),
    };
    if let Some(config) = &spec.dns_config {
        resolv_conf.nameservers.extend(config.nameservers.iter().flatten().cloned());
        resolv_conf.search_domains.extend(config.searches.iter().flatten().cloned());
        for option in config.options.iter().flatten() {
            let Some(name) = &option.name else { continue };
            resolv_conf.options.retain(|existing| existing.split(':').next() != Some(name));
            resolv_conf.options.push(match &option.value {
                Some(value) => format!("{name}:{value}"),
                None => name.clone(),
            });
        }
    }
    resolv_conf.into_text()
}

/// Unlike upstream, this leaves out the node's search domains. Cluster DNS applies them, but only to names without a dot.
fn cluster_first_resolv_conf(namespace: &str, dns: Ipv4Addr, domain: &str) -> ResolvConf {
    ResolvConf {
        nameservers: vec![dns.to_string()],
        search_domains: vec![format!("{namespace}.svc.{domain}"), format!("svc.{domain}"), domain.to_owned()],
        options: vec!["ndots:5".to_owned()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE_RESOLV_CONF: &str = "# x\nnameserver 192.168.1.1\nsearch home.lan\noptions edns0\n";

    fn assert_resolv_conf(spec: serde_json::Value, expected: &str) {
        let mut spec = spec;
        spec["containers"] = serde_json::json!([]);
        let spec: PodSpec = serde_json::from_value(spec).unwrap();
        assert_eq!(
            pod_resolv_conf(&spec, "ns", Ipv4Addr::new(10, 0, 0, 10), "cluster.local", NODE_RESOLV_CONF),
            expected
        );
    }

    #[test]
    fn resolv_conf_follows_dns_policy() {
        let cluster = "search ns.svc.cluster.local svc.cluster.local cluster.local\n\
                       nameserver 10.0.0.10\noptions ndots:5\n";
        let node = "search home.lan\nnameserver 192.168.1.1\noptions edns0\n";
        assert_resolv_conf(serde_json::json!({}), cluster);
        assert_resolv_conf(serde_json::json!({"hostNetwork": true, "dnsPolicy": "ClusterFirst"}), node);
        assert_resolv_conf(
            serde_json::json!({"hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"}),
            cluster,
        );
        assert_resolv_conf(serde_json::json!({"dnsPolicy": "Default"}), node);
        let custom_spec = serde_json::json!({"dnsPolicy": "None", "dnsConfig": {
            "nameservers": ["1.1.1.1"], "searches": ["a.b"], "options": [{"name": "ndots", "value": "2"}]}});
        assert_resolv_conf(custom_spec, "search a.b\nnameserver 1.1.1.1\noptions ndots:2\n");
    }

    #[test]
    fn hosts_file_lists_pod_and_host_aliases() {
        let pod: Pod = serde_json::from_value(serde_json::json!({
            "metadata": {"name": "web-0", "namespace": "ns"},
            "spec": {"containers": [], "subdomain": "web", "hostAliases": [{"ip": "1.2.3.4", "hostnames": ["a", "b"]}]},
        }))
        .unwrap();
        let pod_ips = ["10.1.0.5", "fd01::5"].map(|ip| ip.parse().unwrap());
        let text = pod_hosts_file(&pod, &pod_ips, "cluster.local");
        assert!(text.contains("10.1.0.5\tweb-0.web.ns.svc.cluster.local\tweb-0\n"), "{text}");
        assert!(text.contains("fd01::5\tweb-0.web.ns.svc.cluster.local\tweb-0\n"), "{text}");
        assert!(text.contains("1.2.3.4\ta\tb\n"), "{text}");
        assert!(text.contains("127.0.0.1\tlocalhost\n"), "{text}");
    }

    #[test]
    fn host_aliases_are_appended_to_node_hosts_file() {
        let pod: Pod =
            serde_json::from_value(serde_json::json!({"spec": {"containers": [], "hostNetwork": true,
            "hostAliases": [{"ip": "192.168.1.50", "hostnames": ["printer.home"]}, {"ip": "192.168.1.51"}]}}))
            .unwrap();
        let expected = "# Kubernetes-managed hosts file (host network).\n127.0.0.1 localhost\n\
                      192.168.1.50\tprinter.home\n192.168.1.51\t\n";
        assert_eq!(host_network_hosts_file(&pod, "127.0.0.1 localhost"), expected);
    }

    #[test]
    fn uid_cannot_escape_pods_directory() {
        assert_eq!(PodDir::new(Path::new("/s"), "../../etc").path(), Path::new("/s/pods/etc"));
    }

    #[test]
    fn finished_pod_keeps_only_its_termination_messages() {
        for message in ["", "no database"] {
            let state = tempfile::tempdir().unwrap();
            let dir = PodDir::new(state.path(), "u");
            let (hosts, message_path) = (dir.etc_file("hosts"), dir.termination_message_path("c"));
            for (path, text) in [(&hosts, "::1 localhost"), (&message_path, message)] {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            dir.remove_unneeded_files();
            assert!(!hosts.exists());
            assert_eq!(fs::read_to_string(message_path).unwrap_or_default(), message);
            assert_eq!(dir.path().exists(), !message.is_empty());
        }
    }
}
