//! The files in which a node stores its membership: `node.json`, keys and certificates. Each is verified when it
//! is read, see [`state_file::protected_file`].

mod kubeconfig_copy;
mod verification;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use problem_kinds::{OwnerInput, PhysicalTask, Remedy, RemedyCommand};
use serde::{Deserialize, Serialize};
use state_file::protected_file::{DAMAGED_DIRECTORY, ProtectedFile, ProtectedFileError};

use crate::address_ranges::DualStackCidr;
use crate::join::ClusterNetworks;
use crate::members::ClusterMember;
use crate::pki::{self, CertificateAndKey};
use crate::storage_keys::StorageKeys;

/// The path of the keys with which Secrets are encrypted, in the data directory and in backups.
pub const STORAGE_KEYS_FILE: &str = "pki/storage-keys.json";
/// The directory of a prepared store has this name, followed by the Raft id.
const PENDING_RAFT_PREFIX: &str = "raft-new.";
/// Contains the keys, and the second copies of all files. All versions delete it when the node leaves its cluster.
const PKI_DIRECTORY: &str = "pki";

/// The files that are verified and repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeFile {
    State,
    Key,
    Cas,
    Certificate,
    KubeletCertificate,
    StorageKeys,
    Kubeconfig,
}

impl NodeFile {
    /// In the order of the declaration.
    const ALL: [Self; 7] = [
        Self::State,
        Self::Key,
        Self::Cas,
        Self::Certificate,
        Self::KubeletCertificate,
        Self::StorageKeys,
        Self::Kubeconfig,
    ];

    fn protect(self, data_dir: &Path) -> ProtectedFile {
        let file = |path, temporary_name, mode| {
            ProtectedFile::new(data_dir.join(path), temporary_name, &data_dir.join(PKI_DIRECTORY), mode)
        };
        match self {
            Self::State => file("node.json", "node.new", 0o600),
            // Earlier versions use `node.new`, but change the key only after they have deleted the directory.
            Self::Key => file("pki/node.key", "node-key.new", 0o600),
            Self::Cas => file("pki/ca.crt", "ca.new", 0o644),
            Self::Certificate => file("pki/node.crt", "node.new", 0o644).editable(),
            Self::KubeletCertificate => file("pki/kubelet.crt", "kubelet.new", 0o644),
            Self::StorageKeys => file(STORAGE_KEYS_FILE, "storage-keys.new", 0o600),
            // `kubectl config` changes this file.
            Self::Kubeconfig => file("kubeconfig", "kubeconfig.new", 0o600).editable(),
        }
    }
}

/// A file that cannot be read or repaired, and what the user can do. The text includes the cause, so that the remedy
/// comes last.
#[derive(Debug, thiserror::Error)]
#[error("{cause:#}. {}", remedy.to_string().trim_end_matches('.'))]
pub struct NodeFileError {
    pub remedy: Remedy,
    pub cause: anyhow::Error,
}

/// The content of `node.json`, which marks the node as a member of a cluster. It is written last when joining
/// and deleted first when leaving.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeMembershipState {
    pub cluster_id: String,
    /// The member record of this node.
    pub member: ClusterMember,
    /// The settings that all nodes of the cluster share.
    pub settings: ClusterNetworks,
    /// The last known members. Through them the node finds its cluster after a reboot.
    pub members: Vec<ClusterMember>,
    /// The range of this node's pod addresses, once it has one. With it, pods can start again without the
    /// leader.
    pub pod_cidr: Option<ipnet::Ipv4Net>,
    /// The range of its IPv6 addresses in a dual-stack cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_pod_cidr: Option<ipnet::Ipv6Net>,
    /// Whether the cluster was created on this node, or restored.
    pub first: bool,
    /// The incarnation of the cluster. It is 0 until the cluster is restored from a backup.
    #[serde(default)]
    pub incarnation: u64,
    /// Whether no other node has the cluster's state. The node can then continue with a damaged replica. `None` if
    /// an earlier version wrote the file.
    #[serde(default)]
    pub is_only_voter: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fixed_address: Option<FixedAddress>,
    /// False until the first start after an upgrade has found no outdated agent.
    #[serde(default)]
    pub has_checked_member_versions: bool,
}

/// An address that the node keeps while no interface has it, such as one from `--address`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FixedAddress {
    pub address: IpAddr,
    /// The value that `address` in `config.toml` had at the time. Another value there is a later choice of the user.
    pub overridden_address: Option<IpAddr>,
}

impl NodeMembershipState {
    /// The address at which other nodes reach this node.
    pub fn address(&self) -> Result<IpAddr> {
        self.member.addresses.first().copied().context("node.json contains no address of this node")
    }

    /// The ranges of this node's pod addresses, once it has any.
    pub fn pod_cidrs(&self) -> Option<DualStackCidr> {
        Some(DualStackCidr { ipv4: self.pod_cidr?, ipv6: self.ipv6_pod_cidr })
    }

    pub fn set_pod_cidrs(&mut self, pod_cidrs: DualStackCidr) {
        (self.pod_cidr, self.ipv6_pod_cidr) = (Some(pod_cidrs.ipv4), pod_cidrs.ipv6);
    }

    pub fn other_members(&self) -> Vec<ClusterMember> {
        self.members.iter().filter(|member| member.key != self.member.key).cloned().collect()
    }
}

/// The files that belong to the membership of a node.
#[derive(Clone, Debug)]
pub struct NodeFiles {
    data_dir: PathBuf,
    /// In the order of [`NodeFile::ALL`].
    protected_files: Arc<[ProtectedFile; NodeFile::ALL.len()]>,
    write_lock: Arc<Mutex<()>>,
    is_standalone: bool,
    /// Without the lock, a periodic repair and a renewal could use the same temporary file, and one would fail.
    kubeconfig_copy: Option<Arc<Mutex<PathBuf>>>,
}

impl NodeFiles {
    pub fn new(data_dir: &Path) -> Self {
        let protected_files = Arc::new(NodeFile::ALL.map(|file| file.protect(data_dir)));
        Self {
            data_dir: data_dir.to_owned(),
            protected_files,
            write_lock: Arc::default(),
            is_standalone: false,
            kubeconfig_copy: None,
        }
    }

    /// The files of `bramble agent --roles control-plane`. Their errors have other remedies.
    pub fn for_standalone_control_plane(data_dir: &Path) -> Self {
        Self { is_standalone: true, ..Self::new(data_dir) }
    }

    /// Also keeps a copy of the administrator's kubeconfig at this path.
    pub fn with_kubeconfig_copy(self, path: &Path) -> Self {
        Self { kubeconfig_copy: Some(Arc::new(Mutex::new(path.to_owned()))), ..self }
    }

    pub fn data_directory(&self) -> &Path {
        &self.data_dir
    }

    /// The directory of the replicated store.
    pub fn raft_directory(&self) -> PathBuf {
        self.data_dir.join("raft")
    }

    /// The last damaged replica, which was replaced.
    pub fn damaged_raft_directory(&self) -> PathBuf {
        self.data_dir.join("raft.damaged")
    }

    /// The directory of a store that replaces the current one as soon as `node.json` contains this Raft id.
    pub fn pending_raft_directory(&self, raft_id: u64) -> PathBuf {
        self.data_dir.join(format!("{PENDING_RAFT_PREFIX}{raft_id:x}"))
    }

    /// Replaces the store by the one that was prepared for this Raft id, if there is one.
    pub fn activate_pending_store(&self, raft_id: u64) -> Result<()> {
        let pending_directory = self.pending_raft_directory(raft_id);
        if pending_directory.exists() {
            let replace = || {
                sys::remove_tree(&self.raft_directory())?;
                std::fs::rename(&pending_directory, self.raft_directory())?;
                std::fs::File::open(&self.data_dir)?.sync_all()
            };
            replace().context("cannot replace the store of this node")?;
        }
        Ok(())
    }

    /// Deletes stores that were prepared but not used.
    pub fn delete_pending_stores(&self) -> Result<()> {
        for entry in std::fs::read_dir(&self.data_dir).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(PENDING_RAFT_PREFIX) {
                sys::remove_tree(&entry.path())
                    .with_context(|| format!("cannot delete {}", entry.path().display()))?;
            }
        }
        Ok(())
    }

    /// The directory of the automatic copies of the cluster's state.
    pub fn state_copies_directory(&self) -> PathBuf {
        self.data_dir.join("copies")
    }

    /// The administrator's kubeconfig. It exists where the cluster was created or `kube-config kubeconfig`
    /// ran.
    pub fn kubeconfig_path(&self) -> &Path {
        self.protected(NodeFile::Kubeconfig).path()
    }

    pub fn storage_keys_path(&self) -> &Path {
        self.protected(NodeFile::StorageKeys).path()
    }

    fn protected(&self, file: NodeFile) -> &ProtectedFile {
        &self.protected_files[file as usize]
    }

    fn add_remedy(&self, file: NodeFile, source: ProtectedFileError) -> NodeFileError {
        let steps = Remedy::new();
        let remedy = match file {
            _ if matches!(source, ProtectedFileError::RepairFailed(_)) => steps
                .physical("Free space on this disk, or replace it if it fails", PhysicalTask::FreeDiskSpace),
            NodeFile::State | NodeFile::Key | NodeFile::Cas | NodeFile::Certificate => {
                self.lost_identity_remedy()
            }
            NodeFile::StorageKeys if self.is_standalone => {
                steps.advise("Restore this file from a copy of the data directory")
            }
            NodeFile::KubeletCertificate | NodeFile::StorageKeys => {
                steps.advise("Wait until the leader has sent it again")
            }
            NodeFile::Kubeconfig if self.is_standalone => {
                steps.advise("Restart the control plane, which writes a new one")
            }
            NodeFile::Kubeconfig => steps.run("Write a new kubeconfig", "kube-config kubeconfig"),
        };
        NodeFileError { remedy, cause: source.into() }
    }

    /// What to do if `node.json`, the key or a certificate is lost.
    fn lost_identity_remedy(&self) -> Remedy {
        // A standalone control plane has no other nodes, and `kube-config` cannot reach it.
        if self.is_standalone {
            return Remedy::new().advise("The cluster's state is kept. Restore only the damaged file from a copy of the data directory");
        }
        Remedy::new()
            .advise("The cluster's state and the volumes are kept")
            .run(
                "If other nodes run the cluster, join it again, with a token if it needed one before",
                RemedyCommand::new("kube-config enable-worker").input(OwnerInput::NodeAddress),
            )
            .run(
                "If this node was the only voter, continue with its replica",
                "kube-config enable-master --from-copy",
            )
    }

    /// Checks content that has no checksum.
    fn validate(&self, file: NodeFile, content: &[u8]) -> Result<()> {
        let text = std::str::from_utf8(content)?;
        match file {
            NodeFile::State => Ok(serde_json::from_str::<NodeMembershipState>(text).map(drop)?),
            NodeFile::Key => Ok(pki::public_key_fingerprint(text).map(drop)?),
            NodeFile::Cas => verification::verify_cas(text),
            NodeFile::Certificate | NodeFile::KubeletCertificate => {
                let [key, cas] = [NodeFile::Key, NodeFile::Cas].map(|file| self.read(file).ok().flatten());
                verification::verify_certificate(text, key.as_deref(), cas.as_deref())
            }
            // Only the cluster's state shows whether the keys are the right ones. See `recovery::lost_storage_keys`.
            NodeFile::StorageKeys => Ok(serde_json::from_str::<StorageKeys>(text).map(drop)?),
            NodeFile::Kubeconfig => verification::verify_kubeconfig(text),
        }
    }

    fn read(&self, file: NodeFile) -> Result<Option<String>, NodeFileError> {
        let content = self.protected(file).read(&|content| Ok(self.validate(file, content)?));
        let content = content.map_err(|source| self.add_remedy(file, source))?;
        Ok(content.map(|content| String::from_utf8_lossy(&content).into_owned()))
    }

    fn read_required(&self, file: NodeFile) -> Result<String, NodeFileError> {
        self.read(file)?.ok_or_else(|| {
            let path = self.protected(file).path().to_owned();
            let source = ProtectedFileError::Unreadable { path, source: std::io::ErrorKind::NotFound.into() };
            self.add_remedy(file, source)
        })
    }

    fn write(&self, file: NodeFile, content: &str) -> Result<()> {
        if self.read(file).is_err() {
            self.protected(file).keep_damaged_content();
        }
        Ok(self.protected(file).write(content.as_bytes())?)
    }

    /// Repairs all files that have an intact copy, and adds missing copies. Returns the errors of the others.
    pub fn repair(&self) -> Vec<NodeFileError> {
        let mut errors = Vec::new();
        for file in NodeFile::ALL {
            let protected_file = self.protected(file);
            match protected_file.repair(&|content| Ok(self.validate(file, content)?)) {
                Ok(true) => tracing::warn!(file = %protected_file.path().display(), "repaired damaged file"),
                Ok(false) => {}
                Err(source) => errors.push(self.add_remedy(file, source)),
            }
        }
        // Repairs run periodically, so a read-only home directory would fill the log with warnings.
        let _ = self.update_kubeconfig_copy();
        errors
    }

    /// Repairs what can be repaired, and returns an error if the node cannot start. A running node reports the rest.
    pub fn repair_for_start(&self) -> Result<()> {
        self.repair();
        self.verify_identity()
    }

    /// Describes repaired files for `kube-config info`, as long as their damaged content exists.
    pub fn describe_repairs(&self) -> Option<String> {
        let directory = self.data_dir.join(PKI_DIRECTORY).join(DAMAGED_DIRECTORY);
        let entries = std::fs::read_dir(&directory).ok()?.flatten();
        let mut names: Vec<String> =
            entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        (!names.is_empty()).then(|| {
            let (names, directory) = (names.join(", "), directory.display());
            format!(
                "{names}: replaced after damage. The damaged content is in {directory}, until you delete it"
            )
        })
    }

    /// Returns an error with the remedy if the node is in a cluster, but cannot prove to be its member.
    pub fn verify_identity(&self) -> Result<()> {
        let Some(state) = self.load_state()? else { return Ok(()) };
        ensure!(
            pki::public_key_fingerprint(&self.load_pki()?.0.key)? == state.member.key,
            "{} does not match {}. {}",
            self.protected(NodeFile::State).path().display(),
            self.protected(NodeFile::Key).path().display(),
            self.lost_identity_remedy().to_string().trim_end_matches('.')
        );
        Ok(())
    }

    /// Returns `None` if the node is in no cluster.
    pub fn load_state(&self) -> Result<Option<NodeMembershipState>> {
        let state = self.read(NodeFile::State)?.map(|text| serde_json::from_str(&text)).transpose();
        state.with_context(|| {
            format!("this version cannot read {}", self.protected(NodeFile::State).path().display())
        })
    }

    pub fn save_state(&self, state: &NodeMembershipState) -> Result<()> {
        self.write(NodeFile::State, &serde_json::to_string_pretty(state)?)
    }

    /// Changes `node.json` and returns the new state, or `None` if the file does not exist. Concurrent
    /// changes wait for each other.
    pub fn update_state(
        &self,
        change: impl FnOnce(&mut NodeMembershipState),
    ) -> Result<Option<NodeMembershipState>> {
        let _write_guard = self.write_lock.lock();
        let Some(old_state) = self.load_state()? else { return Ok(None) };
        let mut new_state = old_state.clone();
        change(&mut new_state);
        if new_state != old_state {
            self.save_state(&new_state)?;
        }
        Ok(Some(new_state))
    }

    /// Returns the node's certificate and key, and the certificates of the CAs that it trusts.
    pub fn load_pki(&self) -> Result<(CertificateAndKey, String)> {
        let (key, cas) = (self.load_key()?, self.read_required(NodeFile::Cas)?);
        Ok((CertificateAndKey { certificate: self.read_required(NodeFile::Certificate)?, key }, cas))
    }

    pub fn load_key(&self) -> Result<String> {
        Ok(self.read_required(NodeFile::Key)?)
    }

    /// Writes the node's certificate and key, and the CA's certificate.
    pub fn save_pki(&self, node: &CertificateAndKey, ca: &str) -> Result<()> {
        if self.load_key().ok().as_ref() != Some(&node.key) {
            self.protected(NodeFile::KubeletCertificate).remove()?;
        }
        self.write(NodeFile::Key, &node.key)?;
        self.write(NodeFile::Certificate, &node.certificate)?;
        self.save_ca_certificates(ca)
    }

    /// Replaces the certificates of the CAs that this node trusts.
    pub fn save_ca_certificates(&self, ca_certificates: &str) -> Result<()> {
        self.write(NodeFile::Cas, ca_certificates)
    }

    /// The keys that decrypt Secrets in the cluster's state. There are none before the node has joined.
    pub fn load_storage_keys(&self) -> Result<StorageKeys> {
        let keys = self.read(NodeFile::StorageKeys)?.map(|text| serde_json::from_str(&text)).transpose()?;
        Ok(keys.unwrap_or_default())
    }

    /// The keys in outdated or rejected versions of their file, such as one that a user has put there.
    pub fn unverified_storage_keys(&self) -> Vec<StorageKeys> {
        let versions = self.protected(NodeFile::StorageKeys).read_unverified_versions();
        versions.iter().filter_map(|content| serde_json::from_slice(content).ok()).collect()
    }

    pub fn save_storage_keys(&self, keys: &StorageKeys) -> Result<()> {
        // A key never changes, so a different one with the same id was damaged.
        if self.load_storage_keys().is_ok_and(|old_keys| keys.overridden_by(old_keys.to_vec()) != *keys) {
            self.protected(NodeFile::StorageKeys).keep_damaged_content();
        }
        self.write(NodeFile::StorageKeys, &serde_json::to_string_pretty(keys)?)
    }

    /// The certificate with which the kubelet serves its port, if it has its own. It uses the node's key. The node
    /// requests a new one if it is lost.
    pub fn load_kubelet_certificate(&self) -> Option<String> {
        self.read(NodeFile::KubeletCertificate).ok().flatten()
    }

    /// Replaces the certificates of the node and of its kubelet. The key stays the same.
    pub fn save_certificates(&self, node: &str, kubelet: &str) -> Result<()> {
        self.write(NodeFile::Certificate, node)?;
        self.write(NodeFile::KubeletCertificate, kubelet)
    }

    /// Returns `None` if the administrator's kubeconfig does not exist or is lost.
    pub fn load_kubeconfig(&self) -> Option<String> {
        self.read(NodeFile::Kubeconfig).ok().flatten()
    }

    pub fn save_kubeconfig(&self, kubeconfig: &str) -> Result<()> {
        self.write(NodeFile::Kubeconfig, kubeconfig)?;
        self.update_kubeconfig_copy_or_warn();
        Ok(())
    }

    fn update_kubeconfig_copy(&self) -> Result<()> {
        let Some(path) = &self.kubeconfig_copy else { return Ok(()) };
        let path = path.lock();
        kubeconfig_copy::update_kubeconfig_copy(&path, self.load_kubeconfig().as_deref())
            .with_context(|| path.display().to_string())
    }

    /// The node works without the copy, so a failure is only logged.
    fn update_kubeconfig_copy_or_warn(&self) {
        if let Err(error) = self.update_kubeconfig_copy() {
            tracing::warn!(error = format_args!("{error:#}"), "cannot update copy of kubeconfig");
        }
    }

    /// Prepares a node with a damaged identity to join again. Its replica and its storage keys move to
    /// [`Self::damaged_raft_directory`], and the files of its pods stay.
    pub fn set_membership_aside(&self) -> Result<()> {
        let _write_guard = self.write_lock.lock();
        let damaged_directory = self.damaged_raft_directory();
        store::set_replica_aside(&self.raft_directory(), &damaged_directory)?;
        if let Ok(Some(keys)) = self.read(NodeFile::StorageKeys) {
            state_file::write_atomically(&damaged_directory.join(STORAGE_KEYS_FILE), keys.as_bytes(), 0o600)?;
        }
        for file in NodeFile::ALL.into_iter().filter(|file| *file != NodeFile::Kubeconfig) {
            self.protected(file).remove()?;
        }
        self.delete_pending_stores()
    }

    /// Deletes everything that belongs to the membership of the node. `node.json` goes first: if the power
    /// fails afterwards, the node is in no cluster.
    pub fn delete_cluster_files(&self) -> Result<()> {
        let _write_guard = self.write_lock.lock();
        self.protected_files.iter().try_for_each(ProtectedFile::remove)?;
        self.update_kubeconfig_copy_or_warn();
        self.delete_pending_stores()?;
        for name in ["raft", "raft.damaged", PKI_DIRECTORY, "pods", "network"] {
            let directory = self.data_dir.join(name);
            sys::unmount_below(&directory)
                .with_context(|| format!("cannot unmount what is below {}", directory.display()))?;
            sys::remove_tree(&directory).with_context(|| format!("cannot delete {}", directory.display()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prepared_stores_are_deleted_without_the_damaged_replica() {
        let dir = tempfile::tempdir().unwrap();
        let files = NodeFiles::new(dir.path());
        let pending_directory = files.pending_raft_directory(7);
        for directory in [files.raft_directory(), files.damaged_raft_directory(), pending_directory.clone()] {
            std::fs::create_dir(directory).unwrap();
        }
        files.delete_pending_stores().unwrap();
        assert!(!pending_directory.exists());
        assert!(files.raft_directory().exists() && files.damaged_raft_directory().exists());
    }

    #[test]
    fn concurrent_updates_of_the_kubeconfig_copy_succeed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("copy");
        let files = NodeFiles::new(dir.path()).with_kubeconfig_copy(&path);
        let barrier = std::sync::Barrier::new(2);
        let update = || {
            barrier.wait();
            files.clone().update_kubeconfig_copy().unwrap();
        };
        for _ in 0..200 {
            std::fs::write(&path, pki::KUBECONFIG_COPY_HEADER).unwrap();
            std::thread::scope(|scope| {
                scope.spawn(update);
                update();
            });
            assert!(!path.exists());
        }
    }
}

#[cfg(test)]
mod as_root {
    use super::*;
    use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
    use rustix::thread::UnshareFlags;

    /// Runs a test in its own mount namespace, so that its mounts disappear in any case.
    fn in_own_mount_namespace(test: impl FnOnce() + Send + 'static) {
        let thread = std::thread::spawn(|| {
            // SAFETY: `NEWNS` does not affect file descriptors, and only this thread changes its namespace.
            #[allow(unsafe_code)]
            unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS | UnshareFlags::NEWNS) }.unwrap();
            mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE).unwrap();
            test();
        });
        thread.join().unwrap();
    }

    #[test]
    fn deleting_cluster_files_keeps_host_files_mounted_into_pods() {
        in_own_mount_namespace(|| {
            let dir = tempfile::tempdir().unwrap();
            let (root, host) = (dir.path().join("with blank"), dir.path().join("host"));
            let subpath = root.join("pods/uid/subpaths/web-0");
            std::fs::create_dir_all(&subpath).unwrap();
            std::fs::create_dir(&host).unwrap();
            std::fs::write(host.join("precious"), "").unwrap();
            // Two mounts on top of each other.
            mount_bind(&host, &subpath).unwrap();
            mount_bind(&host, &subpath).unwrap();
            NodeFiles::new(&root).delete_cluster_files().unwrap();
            assert!(host.join("precious").exists());
            assert!(!root.join("pods").exists());
        });
    }
}
