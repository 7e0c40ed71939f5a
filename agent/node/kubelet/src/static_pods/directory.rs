//! Reads the directory of static pods, again after each change.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use problem_kinds::ObjectFault;
use sys::DirectoryWatch;
use tokio::sync::{mpsc, watch};

use super::DefinedPods;
use super::file_copies::PodFileCopies;
use super::pod_file::{self, PodFile};
use crate::error_message::ErrorMessage;
use crate::state_machine::pod_settings::namespaced_name;

/// Other files are ignored, because editors and `sed -i` write temporary copies.
const POD_FILE_EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
/// Pause before the directory is read again, if it cannot be read or watched.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The directory, and the pods that its files define.
pub struct StaticPodDirectory {
    path: PathBuf,
    copies: PodFileCopies,
    node_name: String,
    /// The pod of each file. A file that becomes invalid keeps its last pod.
    pods: BTreeMap<OsString, Arc<Pod>>,
    /// Files that do not define a static pod, with the reason.
    invalid_files: BTreeMap<OsString, String>,
    /// Files that define a pod of another file.
    duplicates: BTreeSet<OsString>,
    /// Receives a message for the user about each file that cannot be used.
    problems: mpsc::UnboundedSender<String>,
}

impl StaticPodDirectory {
    pub fn new(
        path: PathBuf,
        copies: PodFileCopies,
        node_name: String,
        problems: mpsc::UnboundedSender<String>,
    ) -> Self {
        StaticPodDirectory {
            path,
            copies,
            node_name,
            pods: BTreeMap::new(),
            invalid_files: BTreeMap::new(),
            duplicates: BTreeSet::new(),
            problems,
        }
    }

    /// Sends the pods when they have been read, and after each change. Never returns.
    pub async fn watch_pods(mut self, pods: watch::Sender<Option<DefinedPods>>) {
        let path = self.path.clone();
        if let Err(error) = sys::run_blocking(move || std::fs::create_dir_all(path)).await {
            tracing::warn!(path = %self.path.display(), %error, "cannot create directory of static pods");
        }
        let (copies, node_name) = (self.copies.clone(), self.node_name.clone());
        let copied_uids = sys::run_blocking(move || copies.pod_uids(&node_name)).await;
        // The watch begins before the files are read, so that no change is missed.
        let mut watch = DirectoryWatch::new(&self.path);
        if let Err(error) = &watch {
            let seconds = RETRY_INTERVAL.as_secs();
            tracing::warn!(path = %self.path.display(), %error, "cannot watch static pods, reading them every {seconds} seconds");
        }
        loop {
            let open_files = watch.as_ref().map(|watch| watch.open_files().clone()).unwrap_or_default();
            let result = self.read_files(&open_files).await;
            match &result {
                Ok(()) => {
                    pods.send_replace(Some(self.unique_pods(copied_uids.clone())));
                }
                Err(error) => {
                    tracing::warn!(path = %self.path.display(), %error, "cannot read directory of static pods");
                }
            }
            match &mut watch {
                Ok(watch) if result.is_ok() => watch.changed().await,
                _ => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Reads all files except those that are being written.
    async fn read_files(&mut self, open_files: &HashSet<PathBuf>) -> io::Result<()> {
        let path = self.path.clone();
        let files = sys::run_blocking(move || list_files(&path)).await?;
        self.invalid_files.retain(|file, _| files.contains(file));
        let removed_files: Vec<OsString> =
            self.pods.keys().filter(|file| !files.contains(*file)).cloned().collect();
        removed_files.iter().for_each(|file| self.remove_pod(file));
        let (copies, existing_files) = (self.copies.clone(), files.clone());
        if let Err(error) = sys::run_blocking(move || copies.retain(&existing_files)).await {
            tracing::warn!(%error, "cannot delete copies of removed static pods");
        }
        for file in files.into_iter().filter(|file| is_pod_file(file)) {
            let (path, node_name) = (self.path.join(&file), self.node_name.clone());
            if open_files.contains(&path) {
                continue;
            }
            match sys::run_blocking(move || pod_file::read_pod_file(&path, &node_name)).await {
                Ok(content) => {
                    self.invalid_files.remove(&file);
                    match content {
                        Some(content) => self.update_pod(file, content).await,
                        None => self.remove_pod(&file),
                    }
                }
                Err(error) => {
                    let error = ErrorMessage::new(&error).to_string();
                    if self.invalid_files.get(&file) != Some(&error) {
                        self.report_problem(&file, &error);
                        self.invalid_files.insert(file.clone(), error);
                        self.recover_pod(file).await;
                    }
                }
            }
        }
        Ok(())
    }

    fn remove_pod(&mut self, file: &OsStr) {
        if let Some(pod) = self.pods.remove(file) {
            tracing::info!(pod = namespaced_name(&pod), "removed static pod");
        }
    }

    /// Reads the last pod of a file that was invalid when the agent started.
    async fn recover_pod(&mut self, file: OsString) {
        if self.pods.contains_key(&file) {
            return;
        }
        let (copies, name, node_name) = (self.copies.clone(), file.clone(), self.node_name.clone());
        if let Some(PodFile { pod, .. }) = sys::run_blocking(move || copies.read(&name, &node_name)).await {
            tracing::info!(pod = namespaced_name(&pod), "read last valid version of static pod");
            self.pods.insert(file, Arc::new(pod));
        }
    }

    async fn update_pod(&mut self, file: OsString, content: PodFile) {
        let PodFile { pod, unknown_fields, unquoted_strings, text } = content;
        let uid_in_use = self.pods.get(&file).and_then(|pod| pod.metadata.uid.as_ref());
        if uid_in_use == pod.metadata.uid.as_ref() {
            return;
        }
        let path = self.path.join(&file);
        tracing::info!(pod = namespaced_name(&pod), file = %path.display(), "read static pod");
        if !unknown_fields.is_empty() {
            let fields = unknown_fields.join(", ");
            tracing::warn!(file = %path.display(), fields, "ignored unknown fields of static pod");
        }
        for warning in unquoted_strings {
            tracing::warn!(file = %path.display(), %warning, "accepted unquoted string in static pod");
            self.send_problem(&path, &warning.to_string());
        }
        let (copies, name) = (self.copies.clone(), file.clone());
        if let Err(error) = sys::run_blocking(move || copies.write(&name, &text)).await {
            tracing::warn!(file = %path.display(), %error, "cannot save copy of static pod");
        }
        self.pods.insert(file, Arc::new(pod));
    }

    /// Returns the pods in the order of their files. If several files define a pod of the same name, the first counts.
    fn unique_pods(&mut self, copied_uids: Vec<String>) -> DefinedPods {
        let mut pods: BTreeMap<String, &OsString> = BTreeMap::new();
        let mut duplicates = BTreeMap::new();
        for (file, pod) in &self.pods {
            let first_file = *pods.entry(namespaced_name(pod)).or_insert(file);
            if first_file != file {
                let first_path = self.path.join(first_file);
                duplicates.insert(file.clone(), format!("{} defines the same pod", first_path.display()));
            }
        }
        for (file, message) in duplicates.iter().filter(|(file, _)| !self.duplicates.contains(*file)) {
            self.report_problem(file, message);
        }
        let unusable_files = self.invalid_files.iter().chain(&duplicates);
        let faults = unusable_files
            .map(|(file, error)| ObjectFault::of_manifest_file(&self.node_name, &self.path.join(file), error))
            .collect();
        self.duplicates = duplicates.into_keys().collect();
        let unique_pods = self.pods.iter().filter(|(file, _)| !self.duplicates.contains(*file));
        DefinedPods {
            pods: unique_pods.map(|(_, pod)| pod.clone()).collect(),
            has_unknown_pods: self.invalid_files.keys().any(|file| !self.pods.contains_key(file)),
            copied_uids,
            faults,
        }
    }

    fn report_problem(&self, file: &OsStr, error: &str) {
        let path = self.path.join(file);
        tracing::warn!(file = %path.display(), error, "cannot use file of static pod");
        self.send_problem(&path, error);
    }

    fn send_problem(&self, path: &Path, problem: &str) {
        // The receiver is gone if the kubelet was shut down.
        let _ = self.problems.send(format!("Static pod in {}: {problem}", path.display()));
    }
}

/// Returns the names in a directory. A directory that does not exist has none.
fn list_files(path: &Path) -> io::Result<BTreeSet<OsString>> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| Ok(entry?.file_name())).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(error),
    }
}

fn is_pod_file(name: &OsStr) -> bool {
    let extension = Path::new(name).extension();
    !name.as_bytes().starts_with(b".")
        && POD_FILE_EXTENSIONS.iter().any(|known| extension == Some(OsStr::new(known)))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn pod_text(name: &str, image: &str) -> String {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\n\
             spec:\n  containers: [{{name: c, image: {image}}}]\n"
        )
    }

    struct WatchedDirectory {
        root: tempfile::TempDir,
        pods: watch::Receiver<Option<DefinedPods>>,
        problems: mpsc::UnboundedReceiver<String>,
    }

    impl WatchedDirectory {
        fn new() -> WatchedDirectory {
            let root = tempfile::tempdir().unwrap();
            let ((sender, pods), (problem_sender, problems)) =
                (watch::channel(None), mpsc::unbounded_channel());
            let path = root.path().join("static-pods");
            let copies = PodFileCopies(root.path().join("copies"));
            tokio::spawn(
                StaticPodDirectory::new(path, copies, "n1".to_owned(), problem_sender).watch_pods(sender),
            );
            WatchedDirectory { root, pods, problems }
        }

        fn file(&self, name: &str) -> PathBuf {
            self.root.path().join("static-pods").join(name)
        }

        /// Waits until the directory defines these pods, as `NAME IMAGE`.
        async fn wait_for_pods(&mut self, expected: &[&str]) {
            let describe = |pod: &Arc<Pod>| {
                let image = pod.spec.as_ref().and_then(|spec| spec.containers[0].image.clone());
                format!("{} {}", pod.metadata.name.as_deref().unwrap(), image.unwrap())
            };
            let is_expected = |pods: &Option<DefinedPods>| {
                pods.as_ref()
                    .is_some_and(|defined| defined.pods.iter().map(describe).eq(expected.iter().copied()))
            };
            let wait = self.pods.wait_for(is_expected);
            let result = tokio::time::timeout(Duration::from_secs(10), wait).await;
            assert!(result.is_ok_and(|pods| pods.is_ok()), "never were {expected:?}");
        }
    }

    #[tokio::test]
    async fn files_are_read_when_they_change() {
        let mut directory = WatchedDirectory::new();
        directory.wait_for_pods(&[]).await;
        std::fs::write(directory.file("web.yaml"), pod_text("web", "a")).unwrap();
        directory.wait_for_pods(&["web-n1 a"]).await;
        // The last valid content counts.
        std::fs::write(directory.file("web.yaml"), "kind: Po").unwrap();
        let problem = directory.problems.recv().await.unwrap();
        let expected = format!("Static pod in {}: the file does not", directory.file("web.yaml").display());
        assert!(problem.starts_with(&expected), "{problem}");
        std::fs::write(directory.file("b.json"), pod_text("b", "b")).unwrap();
        directory.wait_for_pods(&["b-n1 b", "web-n1 a"]).await;
        std::fs::rename(directory.file("b.json"), directory.file("web.yaml")).unwrap();
        directory.wait_for_pods(&["b-n1 b"]).await;
        std::fs::write(directory.root.path().join("linked"), pod_text("linked", "l")).unwrap();
        std::os::unix::fs::symlink("../linked", directory.file("linked.yml")).unwrap();
        directory.wait_for_pods(&["linked-n1 l", "b-n1 b"]).await;
        std::fs::remove_file(directory.file("linked.yml")).unwrap();
        directory.wait_for_pods(&["b-n1 b"]).await;
    }

    #[tokio::test]
    async fn incomplete_hidden_and_temporary_files_are_not_read() {
        let mut directory = WatchedDirectory::new();
        directory.wait_for_pods(&[]).await;
        let text = pod_text("slow", "s");
        let mut slow_file = std::fs::File::create(directory.file("slow.yaml")).unwrap();
        // The first part is a valid pod with a different image.
        slow_file.write_all(text.replace("image: s}]\n", "image: part}]\n#").as_bytes()).unwrap();
        for name in [".web.yaml", "web.yaml~", "sedA1b2C3", "web.yaml.bak"] {
            std::fs::write(directory.file(name), pod_text("web", "a")).unwrap();
        }
        std::fs::create_dir(directory.file("directory.yaml")).unwrap();
        std::fs::write(directory.file("other.yaml"), pod_text("other", "o")).unwrap();
        directory.wait_for_pods(&["other-n1 o"]).await;
        drop(slow_file);
        directory.wait_for_pods(&["other-n1 o", "slow-n1 part"]).await;
        assert!(directory.problems.try_recv().is_err());
    }

    #[tokio::test]
    async fn first_of_two_files_with_the_same_pod_counts() {
        let mut directory = WatchedDirectory::new();
        directory.wait_for_pods(&[]).await;
        std::fs::write(directory.file("1.yaml"), pod_text("web", "a")).unwrap();
        std::fs::write(directory.file("2.yaml"), pod_text("web", "b")).unwrap();
        directory.wait_for_pods(&["web-n1 a"]).await;
        let problem = directory.problems.recv().await.unwrap();
        assert!(problem.ends_with("1.yaml defines the same pod"), "{problem}");
        std::fs::remove_file(directory.file("1.yaml")).unwrap();
        directory.wait_for_pods(&["web-n1 b"]).await;
    }

    #[tokio::test]
    async fn directory_can_be_replaced() {
        let mut directory = WatchedDirectory::new();
        directory.wait_for_pods(&[]).await;
        std::fs::write(directory.file("web.yaml"), pod_text("web", "a")).unwrap();
        directory.wait_for_pods(&["web-n1 a"]).await;
        let (path, other_path) = (directory.file(""), directory.root.path().join("off"));
        std::fs::rename(&path, &other_path).unwrap();
        directory.wait_for_pods(&[]).await;
        std::fs::rename(&other_path, &path).unwrap();
        directory.wait_for_pods(&["web-n1 a"]).await;
        std::fs::write(directory.file("web.yaml"), pod_text("web", "b")).unwrap();
        directory.wait_for_pods(&["web-n1 b"]).await;
    }
}
