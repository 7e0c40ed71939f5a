//! Kubeconfigs. The administrator's kubeconfig on the node is renewed together with the node's certificates. A kubeconfig
//! of `kube-config kubeconfig --print` is valid for one year, and has only the rights of its user's bindings.

use std::net::SocketAddr;

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use cluster::node_files::NodeFiles;
use cluster::pki::{CertificateAndKey, CertificateAuthority, MASTERS_GROUP};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sys::unix_now;

use crate::keys::ca_rotation::ClusterCas;

/// Held while the kubeconfig on this node is written, so that a renewal does not undo another change.
static WRITE_LOCK: Mutex<()> = Mutex::new(());

pub(crate) const DEFAULT_CONTEXT: &str = "bramble";
/// The context with the address of the node that printed the kubeconfig.
const NODE_CONTEXT: &str = "bramble-node";

const ADMINISTRATOR_USER: &str = "kubernetes-admin";

/// The user of a kubeconfig for another machine.
#[derive(Serialize, Deserialize)]
pub struct KubeconfigUser {
    pub name: String,
    /// The namespace that kubectl uses by default.
    pub namespace: Option<String>,
}

/// Creates a kubeconfig with a new certificate. `cluster_server` is a host and port that outlive the node. Without a user,
/// the certificate is an administrator's.
pub(crate) fn create_remote_kubeconfig(
    user: Option<&KubeconfigUser>,
    cas: &ClusterCas,
    node_server: SocketAddr,
    cluster_server: Option<String>,
) -> Result<String> {
    let node_server = format!("https://{node_server}");
    let default_server =
        cluster_server.map_or_else(|| node_server.clone(), |server| format!("https://{server}"));
    let contexts = &[(DEFAULT_CONTEXT, default_server.as_str()), (NODE_CONTEXT, &node_server)];
    // Nothing renews this kubeconfig, so a certificate of the old CA would stop working at the end of a rotation.
    let authority = cas.newest_authority()?.with_limited_lifetime(unix_now());
    let client = match user {
        Some(user) => authority.create_client_certificate(&user.name, &[])?,
        None => create_administrator(&authority)?,
    };
    Ok(render_user_kubeconfig(user, contexts, &cas.trusted_certificates(), &client))
}

/// Writes a new administrator kubeconfig to the node's data directory.
pub fn write_administrator_kubeconfig(
    files: &NodeFiles,
    cas: &ClusterCas,
    api_address: SocketAddr,
) -> Result<()> {
    let authority = cas.signing_authority()?.with_limited_lifetime(unix_now());
    let administrator = create_administrator(&authority)?;
    write_kubeconfig(files, api_address, &cas.trusted_certificates(), &administrator)
}

pub(crate) fn write_kubeconfig(
    files: &NodeFiles,
    api_address: SocketAddr,
    trusted_cas: &str,
    administrator: &CertificateAndKey,
) -> Result<()> {
    let server = format!("https://{api_address}");
    let _write_guard = WRITE_LOCK.lock();
    files.save_kubeconfig(&render_kubeconfig(&[(DEFAULT_CONTEXT, &server)], trusted_cas, administrator))
}

pub(crate) fn create_administrator(authority: &CertificateAuthority) -> Result<CertificateAndKey> {
    Ok(authority.create_client_certificate(ADMINISTRATOR_USER, &[MASTERS_GROUP])?)
}

/// Renders a kubeconfig with a client certificate. Each context has a name and a server.
pub(crate) fn render_kubeconfig(contexts: &[(&str, &str)], ca: &str, client: &CertificateAndKey) -> String {
    render_user_kubeconfig(None, contexts, ca, client)
}

fn render_user_kubeconfig(
    user: Option<&KubeconfigUser>,
    contexts: &[(&str, &str)],
    ca: &str,
    client: &CertificateAndKey,
) -> String {
    // Without quotes, YAML would read a namespace such as `2027` as a number.
    let namespace =
        user.and_then(|user| user.namespace.as_ref()).map(|name| format!("    namespace: {name:?}\n"));
    let (user, namespace) =
        (user.map_or(ADMINISTRATOR_USER, |user| &user.name), namespace.unwrap_or_default());
    let [ca, certificate, key] = [ca, &client.certificate, &client.key].map(|text| BASE64.encode(text));
    let render_cluster = |(name, server): &(&str, &str)| {
        format!("- name: {name}\n  cluster:\n    server: {server}\n    certificate-authority-data: {ca}\n")
    };
    let render_context = |(name, _): &(&str, &str)| {
        format!("- name: {name}\n  context:\n    cluster: {name}\n    user: {user}\n{namespace}")
    };
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n{}users:\n- name: {user}\n  user:\n    \
         client-certificate-data: {certificate}\n    client-key-data: {key}\ncontexts:\n{}current-context: {DEFAULT_CONTEXT}\n",
        contexts.iter().map(render_cluster).collect::<String>(),
        contexts.iter().map(render_context).collect::<String>(),
    )
}

/// The administrator's kubeconfig on this node.
#[derive(PartialEq, Eq)]
pub struct NodeKubeconfig {
    server: String,
    /// The CAs that it trusts, in PEM.
    pub ca_certificates: String,
    /// The administrator's certificate in PEM.
    pub certificate: String,
}

impl NodeKubeconfig {
    /// Returns `None` if there is no kubeconfig, or if its structure was changed.
    pub fn load(files: &NodeFiles) -> Option<Self> {
        Self::parse(&files.load_kubeconfig()?)
    }

    fn parse(text: &str) -> Option<Self> {
        let document = resources::encoding::yaml::read_document(text).ok();
        let document = document.filter(|document| document.duplicate_keys.is_empty())?.value;
        let field = |entry: &str, name: &str| {
            let entries = document[format!("{entry}s")].as_array()?;
            let mut values = entries.iter().filter_map(|named| named[entry][name].as_str());
            values.next().filter(|_| values.next().is_none()).map(str::to_owned)
        };
        let decode = |value: String| String::from_utf8(BASE64.decode(value).ok()?).ok();
        Some(Self {
            server: field("cluster", "server")?,
            ca_certificates: decode(field("cluster", "certificate-authority-data")?)?,
            certificate: decode(field("user", "client-certificate-data")?)?,
        })
    }

    /// Replaces the file by one with a new certificate for the same server. Does nothing if the file was changed
    /// since it was loaded.
    pub fn renew(&self, files: &NodeFiles, ca_certificates: &str, client: &CertificateAndKey) -> Result<()> {
        let _write_guard = WRITE_LOCK.lock();
        if Self::load(files).as_ref() != Some(self) {
            return Ok(());
        }
        files.save_kubeconfig(&render_kubeconfig(&[(DEFAULT_CONTEXT, &self.server)], ca_certificates, client))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfig_names_its_user_and_namespace() {
        let user =
            KubeconfigUser { name: "kubeconfig:anna:1f".to_owned(), namespace: Some("2027".to_owned()) };
        let client = CertificateAndKey { certificate: "certificate".to_owned(), key: "key".to_owned() };
        let text =
            render_user_kubeconfig(Some(&user), &[(DEFAULT_CONTEXT, "https://node1:6443")], "CA", &client);
        let document = resources::encoding::yaml::read_document(&text).unwrap().value;
        assert_eq!(document["users"][0]["name"], user.name);
        assert_eq!(
            document["contexts"][0]["context"],
            serde_json::json!({"cluster": "bramble", "user": user.name, "namespace": "2027"})
        );
    }

    #[test]
    fn renewed_kubeconfig_keeps_its_server() {
        let dir = tempfile::tempdir().unwrap();
        let files = NodeFiles::new(dir.path());
        let client = |certificate: &str| CertificateAndKey {
            certificate: certificate.to_owned(),
            key: "key".to_owned(),
        };
        assert!(NodeKubeconfig::load(&files).is_none());
        files
            .save_kubeconfig(&render_kubeconfig(
                &[(DEFAULT_CONTEXT, "https://127.0.0.1:6443")],
                "old CA",
                &client("old"),
            ))
            .unwrap();
        let kubeconfig = NodeKubeconfig::load(&files).unwrap();
        assert_eq!((&*kubeconfig.ca_certificates, &*kubeconfig.certificate), ("old CA", "old"));
        kubeconfig.renew(&files, "new CA", &client("new")).unwrap();
        // This is outdated now, as after a restart with another port.
        kubeconfig.renew(&files, "other CA", &client("other")).unwrap();
        let kubeconfig = NodeKubeconfig::load(&files).unwrap();
        assert_eq!(kubeconfig.server, "https://127.0.0.1:6443");
        assert_eq!((&*kubeconfig.ca_certificates, &*kubeconfig.certificate), ("new CA", "new"));
        let text = render_kubeconfig(&[(DEFAULT_CONTEXT, "https://127.0.0.1:6443")], "CA", &client("new"));
        assert!(NodeKubeconfig::parse(&format!("{text}{text}")).is_none(), "merged by hand");
    }
}
