//! Helpers for tests and benchmarks that run real containers. They build test images, and check that nothing
//! is left behind.

// Not every test binary uses all helpers, and tests panic when they fail.
#![allow(clippy::unwrap_used)]

pub mod registry;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use runtime::{ContainerRuntime, ContainerSpec, LibcontainerRuntime, RegistryConfigs, RuntimeConfig};

pub const BUSYBOX_PATH: &str = "/bin/busybox";
const BUSYBOX_APPLETS: &[&str] = &[
    "sh", "cat", "echo", "sleep", "ls", "id", "grep", "mkdir", "mount", "dd", "true", "false", "kill",
    "stty", "touch", "stat", "hostname", "nc", "tail", "mknod", "readlink", "wc", "seq", "head", "umask",
    "ps", "env", "test", "trap", "rm",
];

pub fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

/// Whether `/sys/fs/cgroup` is a cgroup v2 mount.
pub fn is_cgroup_v2() -> bool {
    Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
}

/// Runs tests of a module again, in a mount namespace that has only cgroup v2. Tests of resource limits fail
/// there if the machine uses its controllers with cgroup v1.
pub fn run_tests_on_cgroup_v2(module: &str, tests: &[&str]) {
    let module = module.split_once("::").map_or("", |(_crate, path)| path);
    let names = tests.iter().map(|test| format!("{module}::{test}"));
    let script = "mount --make-rprivate / && umount -R /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup && \
        exec \"$0\" --exact \"$@\"";
    let output = std::process::Command::new("unshare")
        .args(["-m", "sh", "-c", script])
        .arg(std::env::current_exe().unwrap())
        .args(names)
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let expected_summary = format!("{} passed; 0 failed", tests.len());
    assert!(stdout.contains(&expected_summary), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
}

/// Builds a tar archive.
pub struct TarBuilder(tar::Builder<Vec<u8>>);

impl TarBuilder {
    pub fn new() -> Self {
        Self(tar::Builder::new(Vec::new()))
    }

    fn new_header(kind: tar::EntryType, mode: u32, size: u64) -> tar::Header {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(size);
        header.set_mtime(1_600_000_000);
        header.set_uid(0);
        header.set_gid(0);
        header
    }

    /// Adds an entry with exactly this path, even if it leads out of the archive.
    pub fn raw_entry(mut self, path: &str, mut header: tar::Header, content: &[u8]) -> Self {
        let field = &mut header.as_old_mut().name;
        field.fill(0);
        field[..path.len()].copy_from_slice(path.as_bytes());
        header.set_cksum();
        self.0.append(&header, content).unwrap();
        self
    }

    pub fn file(self, path: &str, mode: u32, content: &[u8]) -> Self {
        self.raw_entry(path, Self::new_header(tar::EntryType::Regular, mode, content.len() as u64), content)
    }

    pub fn owned_file(self, path: &str, mode: u32, uid: u64, gid: u64, content: &[u8]) -> Self {
        let mut header = Self::new_header(tar::EntryType::Regular, mode, content.len() as u64);
        header.set_uid(uid);
        header.set_gid(gid);
        self.raw_entry(path, header, content)
    }

    pub fn dir(self, path: &str, mode: u32) -> Self {
        self.raw_entry(path, Self::new_header(tar::EntryType::Directory, mode, 0), b"")
    }

    pub fn link(self, path: &str, target: &str, is_hard_link: bool) -> Self {
        let kind = if is_hard_link { tar::EntryType::Link } else { tar::EntryType::Symlink };
        let mut header = Self::new_header(kind, 0o777, 0);
        header.set_link_name_literal(target).unwrap();
        self.raw_entry(path, header, b"")
    }

    pub fn device(self, path: &str, kind: tar::EntryType, major: u32, minor: u32) -> Self {
        let mut header = Self::new_header(kind, 0o600, 0);
        header.set_device_major(major).unwrap();
        header.set_device_minor(minor).unwrap();
        self.raw_entry(path, header, b"")
    }

    pub fn file_with_xattr(mut self, path: &str, mode: u32, name: &str, value: &[u8]) -> Self {
        self.0.append_pax_extensions([(format!("SCHILY.xattr.{name}").as_str(), value)]).unwrap();
        self.file(path, mode, b"x")
    }

    /// Adds a PAX extended header for the next entry.
    pub fn pax_header(mut self, key: &str, value: &[u8]) -> Self {
        self.0.append_pax_extensions([(key, value)]).unwrap();
        self
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.0.into_inner().unwrap()
    }
}

/// The content of an image that a test loads or pulls.
#[derive(Clone)]
pub struct TestImage {
    pub architecture: String,
    pub layers: Vec<Vec<u8>>,
    pub config: serde_json::Value,
}

impl TestImage {
    pub fn new(layers: Vec<Vec<u8>>) -> Self {
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        let config = serde_json::json!({ "Cmd": ["/bin/sh"], "Env": ["PATH=/bin", "FROM_IMAGE=yes"] });
        Self { architecture: architecture.into(), layers, config }
    }

    pub fn config_json(&self) -> Vec<u8> {
        let diff_ids: Vec<String> = self.layers.iter().map(|l| format!("sha256:{}", sha256_hex(l))).collect();
        serde_json::json!({
            "architecture": self.architecture, "os": "linux", "config": self.config,
            "rootfs": { "type": "layers", "diff_ids": diff_ids },
        })
        .to_string()
        .into_bytes()
    }

    pub fn image_id(&self) -> String {
        format!("sha256:{}", sha256_hex(&self.config_json()))
    }

    /// Returns the image as an archive in the format of `docker save`.
    pub fn to_docker_save(&self, tag: &str) -> Vec<u8> {
        let config = self.config_json();
        let name = format!("{}.json", sha256_hex(&config));
        let mut tar = TarBuilder::new().file(&name, 0o644, &config);
        let mut layers = Vec::new();
        for (i, layer) in self.layers.iter().enumerate() {
            layers.push(format!("{i}/layer.tar"));
            tar = tar.file(&layers[i], 0o644, layer);
        }
        let manifest = serde_json::json!([{ "Config": name, "RepoTags": [tag], "Layers": layers }]);
        tar.file("manifest.json", 0o644, manifest.to_string().as_bytes()).into_bytes()
    }
}

/// Builds an OCI image archive.
#[derive(Default)]
pub struct OciArchive(pub Vec<Vec<u8>>);

impl OciArchive {
    /// Adds a blob and returns its descriptor.
    pub fn add_blob(&mut self, media_type: &str, bytes: Vec<u8>) -> serde_json::Value {
        let digest = format!("sha256:{}", sha256_hex(&bytes));
        let descriptor =
            serde_json::json!({ "mediaType": media_type, "digest": digest, "size": bytes.len() });
        self.0.push(bytes);
        descriptor
    }

    pub fn add_image(&mut self, image: &TestImage) -> serde_json::Value {
        let layers =
            image.layers.iter().map(|l| self.add_blob("application/vnd.oci.image.layer.v1.tar", l.clone()));
        let layers: Vec<_> = layers.collect();
        let config = self.add_blob("application/vnd.oci.image.config.v1+json", image.config_json());
        let manifest = serde_json::json!({ "schemaVersion": 2, "config": config, "layers": layers });
        self.add_blob("application/vnd.oci.image.manifest.v1+json", manifest.to_string().into_bytes())
    }

    pub fn add_image_index(&mut self, entries: &[serde_json::Value]) -> serde_json::Value {
        let index = serde_json::json!({ "schemaVersion": 2, "manifests": entries }).to_string();
        self.add_blob("application/vnd.oci.image.index.v1+json", index.into_bytes())
    }

    /// Returns the archive, with these descriptors in its `index.json`.
    pub fn into_tar(self, entries: &[serde_json::Value]) -> Vec<u8> {
        let index = serde_json::json!({ "schemaVersion": 2, "manifests": entries }).to_string();
        let mut tar = TarBuilder::new().file("oci-layout", 0o644, br#"{"imageLayoutVersion":"1.0.0"}"#).file(
            "index.json",
            0o644,
            index.as_bytes(),
        );
        for blob in &self.0 {
            tar = tar.file(&format!("blobs/sha256/{}", sha256_hex(blob)), 0o644, blob);
        }
        tar.into_bytes()
    }
}

/// Adds a platform to an entry of an image index.
pub fn with_platform(mut entry: serde_json::Value, architecture: &str) -> serde_json::Value {
    entry["platform"] = serde_json::json!({ "architecture": architecture, "os": "linux" });
    entry
}

/// Adds an image name to an entry of an image index.
pub fn with_name(mut entry: serde_json::Value, name: &str) -> serde_json::Value {
    entry["annotations"] = serde_json::json!({ "io.containerd.image.name": name });
    entry
}

/// Returns a layer with busybox and some users.
pub fn busybox_layer() -> Vec<u8> {
    let busybox = std::fs::read(BUSYBOX_PATH).expect("apt-get install busybox-static");
    let mut tar = TarBuilder::new()
        .dir("bin", 0o755)
        .dir("etc", 0o755)
        .dir("tmp", 0o1777)
        .dir("root", 0o700)
        .file("bin/busybox", 0o755, &busybox)
        .file("etc/passwd", 0o644, b"root:x:0:0:root:/root:/bin/sh\nweb:x:33:34::/srv:/bin/sh\n")
        .file("etc/group", 0o644, b"root:x:0:\nweb:x:34:\nmedia:x:44:web\n")
        .device("disk", tar::EntryType::Block, 7, 0)
        .file("private", 0o750, b"#!/bin/sh\necho private\n");
    for applet in BUSYBOX_APPLETS {
        tar = tar.link(&format!("bin/{applet}"), "busybox", false);
    }
    tar.into_bytes()
}

/// A runtime with its own directories and cgroups, as if it had a node for itself.
pub struct TestNode {
    pub dir: tempfile::TempDir,
    pub runtime: Arc<LibcontainerRuntime>,
    pub image: String,
    pub cgroup_root: String,
}

pub fn runtime_config(dir: &Path, cgroup_root: &str, registries: RegistryConfigs) -> RuntimeConfig {
    RuntimeConfig {
        state_dir: dir.join("lib"),
        run_dir: dir.join("run"),
        cgroup_root: cgroup_root.to_owned(),
        helper_program: PathBuf::from(env!("CARGO_BIN_EXE_runtime-helper")),
        registries,
    }
}

impl TestNode {
    /// Creates a node that has the busybox image.
    pub async fn new() -> Self {
        let mut node = Self::without_image(RegistryConfigs::default()).await;
        let image = TestImage::new(vec![busybox_layer()]);
        let archive = node.dir.path().join("base.tar");
        std::fs::write(&archive, image.to_docker_save("base:1")).unwrap();
        node.image = node.runtime.load_image_archive(&archive).await.unwrap()[0].id.clone();
        node
    }

    pub async fn without_image(registries: RegistryConfigs) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let name = dir.path().file_name().unwrap().to_string_lossy().trim_start_matches('.').to_owned();
        let cgroup_root = format!("/bramble-test-{name}");
        let runtime =
            LibcontainerRuntime::open(runtime_config(dir.path(), &cgroup_root, registries)).await.unwrap();
        Self { dir, runtime, image: String::new(), cgroup_root }
    }

    pub async fn restart_runtime(&mut self) {
        let config = runtime_config(self.dir.path(), &self.cgroup_root, RegistryConfigs::default());
        self.runtime = LibcontainerRuntime::open(config).await.unwrap();
    }

    pub fn container_spec(&self, id: &str, script: &str) -> ContainerSpec {
        container_spec(self.dir.path(), &self.image, id, script)
    }

    pub fn read_log(&self, id: &str) -> String {
        std::fs::read_to_string(self.dir.path().join("logs").join(id)).unwrap_or_default()
    }

    /// Returns what a container has written, without the timestamps and tags of the log file.
    pub fn read_output(&self, id: &str) -> String {
        self.read_log(id).lines().map(|l| format!("{}\n", l.splitn(4, ' ').nth(3).unwrap())).collect()
    }

    /// Runs a container until it ends, and returns its exit code and output.
    pub async fn run_container(&self, spec: ContainerSpec) -> (i32, String) {
        let id = spec.id.clone();
        self.runtime.start_container(spec).await.unwrap();
        let exit = self.runtime.wait_for_exit(&id).await.unwrap();
        (exit.code, self.read_output(&id))
    }

    /// Removes all containers and sandboxes, and checks that no mount, file or cgroup is left.
    pub async fn clean_up(self) {
        for container in self.runtime.list_containers().await {
            self.runtime.signal_container(&container.id, 9).await.unwrap();
            self.runtime.wait_for_exit(&container.id).await.unwrap();
            self.runtime.remove_container(&container.id).await.unwrap();
        }
        for sandbox in self.runtime.list_sandboxes().await {
            self.runtime.remove_sandbox(&sandbox).await.unwrap();
        }
        self.runtime.remove_cgroup("/pods").await.unwrap();
        let node_dir = self.dir.path().display().to_string();
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
        assert!(!mounts.contains(&node_dir), "mounts left: {mounts}");
        for dir_name in ["lib/containers", "run/shims", "run/sandboxes"] {
            let remaining_entries: Vec<_> =
                std::fs::read_dir(self.dir.path().join(dir_name)).unwrap().collect();
            assert!(remaining_entries.is_empty(), "left in {dir_name}: {remaining_entries:?}");
        }
        let cgroups = find_cgroup_dirs(&self.cgroup_root);
        for dir in &cgroups {
            let child_count = std::fs::read_dir(dir).unwrap().flatten().filter(|e| e.path().is_dir()).count();
            assert_eq!(child_count, 0, "cgroups left in {}", dir.display());
            std::fs::remove_dir(dir).unwrap();
        }
    }
}

/// Cleans up after a failed test, so that no process, cgroup or mount is left.
impl Drop for TestNode {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let cgroups = find_cgroup_dirs(&self.cgroup_root);
        for _ in 0..200 {
            cgroups.iter().for_each(|dir| kill_and_remove_cgroup(dir));
            if cgroups.iter().all(|dir| !dir.exists()) {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        for sandbox in
            std::fs::read_dir(self.dir.path().join("run/sandboxes")).into_iter().flatten().flatten()
        {
            for name in ["net", "ipc", "uts", "shm"] {
                let _ =
                    rustix::mount::unmount(sandbox.path().join(name), rustix::mount::UnmountFlags::DETACH);
            }
        }
        let _ = rustix::mount::unmount(
            self.dir.path().join("run/sandboxes"),
            rustix::mount::UnmountFlags::DETACH,
        );
    }
}

/// Returns the names of all files and directories in the layers directory.
pub fn list_layer_files(node: &TestNode) -> Vec<String> {
    let entries = std::fs::read_dir(node.dir.path().join("lib/layers")).unwrap();
    entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect()
}

/// Returns the directories of a cgroup in all hierarchies.
pub fn find_cgroup_dirs(root: &str) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    find_dirs_by_name(Path::new("/sys/fs/cgroup"), root.trim_start_matches('/'), 4, &mut dirs);
    dirs
}

fn kill_and_remove_cgroup(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|t| t.is_dir()) {
            kill_and_remove_cgroup(&entry.path());
        }
    }
    for pid in std::fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default().lines() {
        if let Some(pid) = pid.parse().ok().and_then(rustix::process::Pid::from_raw) {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
    }
    let _ = std::fs::remove_dir(dir);
}

fn find_dirs_by_name(dir: &Path, name: &str, depth: usize, dirs: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if !entry.file_type().is_ok_and(|t| t.is_dir()) {
            continue;
        }
        if entry.file_name() == name {
            dirs.push(entry.path());
        } else if depth > 1 {
            find_dirs_by_name(&entry.path(), name, depth - 1, dirs);
        }
    }
}

pub fn container_spec(dir: &Path, image: &str, id: &str, script: &str) -> ContainerSpec {
    ContainerSpec {
        id: id.into(),
        image: image.into(),
        args: vec!["/bin/sh".into(), "-c".into(), script.into()],
        env: vec!["A=b".into()],
        cgroup: format!("/pods/pod1/{id}"),
        log_path: dir.join("logs").join(id),
        labels: BTreeMap::from([("pod".to_owned(), "p1".to_owned())]),
        ..ContainerSpec::default()
    }
}

/// Waits until `check` returns a value, and panics after 15 seconds. Only for conditions that cause no event.
pub async fn wait_until<T>(condition: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    for _ in 0..1500 {
        if let Some(value) = check().await {
            return value;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    panic!("timed out waiting until {condition}");
}
