//! The administrator's kubeconfig. The one on the node is renewed together with the node's certificates. Those
//! that `kube-config kubeconfig --print` creates for other machines are valid until the CA is replaced.

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use cluster::pki::{CertificateAndKey, CertificateAuthority, MASTERS_GROUP};

use crate::keys::ca_rotation::ClusterCas;
use crate::state::join_tokens::current_unix_time;
use crate::state::node_files::NodeFiles;

/// Held while the kubeconfig on this node is written, so that a renewal does not undo another change.
static WRITE_LOCK: Mutex<()> = Mutex::new(());

/// Creates a kubeconfig with a new administrator certificate for the API at this address.
pub fn create_administrator_kubeconfig(cas: &ClusterCas, api_address: SocketAddr) -> Result<String> {
    create_kubeconfig(cas, &cas.signing_authority()?, api_address)
}

/// Writes a new administrator kubeconfig to the node's data directory.
pub fn write_administrator_kubeconfig(
    files: &NodeFiles,
    cas: &ClusterCas,
    api_address: SocketAddr,
) -> Result<()> {
    let authority = cas.signing_authority()?.with_limited_lifetime(current_unix_time());
    let kubeconfig = create_kubeconfig(cas, &authority, api_address)?;
    let _write_guard = WRITE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    files.save_kubeconfig(&kubeconfig)
}

fn create_kubeconfig(
    cas: &ClusterCas,
    authority: &CertificateAuthority,
    api_address: SocketAddr,
) -> Result<String> {
    let administrator = authority.create_client_certificate("kubernetes-admin", &[MASTERS_GROUP])?;
    Ok(render_kubeconfig(&format!("https://{api_address}"), &cas.trusted_certificates(), &administrator))
}

/// Renders a kubeconfig with a client certificate.
fn render_kubeconfig(server: &str, ca: &str, client: &CertificateAndKey) -> String {
    let encode_base64 = |text: &str| BASE64.encode(text);
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: bramble\n  cluster:\n    server: {server}\n    \
         certificate-authority-data: {}\nusers:\n- name: kubernetes-admin\n  user:\n    client-certificate-data: {}\n    \
         client-key-data: {}\ncontexts:\n- name: bramble\n  context:\n    cluster: bramble\n    user: kubernetes-admin\n\
         current-context: bramble\n",
        encode_base64(ca),
        encode_base64(&client.certificate),
        encode_base64(&client.key)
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
        let _write_guard = WRITE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        if Self::load(files).as_ref() != Some(self) {
            return Ok(());
        }
        files.save_kubeconfig(&render_kubeconfig(&self.server, ca_certificates, client))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            .save_kubeconfig(&render_kubeconfig("https://127.0.0.1:6443", "old CA", &client("old")))
            .unwrap();
        let kubeconfig = NodeKubeconfig::load(&files).unwrap();
        assert_eq!((&*kubeconfig.ca_certificates, &*kubeconfig.certificate), ("old CA", "old"));
        kubeconfig.renew(&files, "new CA", &client("new")).unwrap();
        // This is outdated now, as after a restart with another port.
        kubeconfig.renew(&files, "other CA", &client("other")).unwrap();
        let kubeconfig = NodeKubeconfig::load(&files).unwrap();
        assert_eq!(kubeconfig.server, "https://127.0.0.1:6443");
        assert_eq!((&*kubeconfig.ca_certificates, &*kubeconfig.certificate), ("new CA", "new"));
        let text = render_kubeconfig("https://127.0.0.1:6443", "CA", &client("new"));
        assert!(NodeKubeconfig::parse(&format!("{text}{text}")).is_none(), "merged by hand");
    }
}
