//! Keeps the addresses of static pods on disk. These pods start before the API tells their previous addresses, and a pod with
//! the address of another pod would get the requests and the rights of that pod.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use tokio::sync::Mutex;

pub(crate) struct StaticPodAddresses {
    path: PathBuf,
    /// The content of the file when the agent started, by pod UID.
    pub previous: BTreeMap<String, Ipv4Addr>,
    current: Mutex<CurrentAddresses>,
}

struct CurrentAddresses {
    attached: BTreeMap<String, Ipv4Addr>,
    saved: BTreeMap<String, Ipv4Addr>,
}

impl StaticPodAddresses {
    /// A damaged file counts as empty, because static pods have to start in any case.
    pub async fn load(data_directory: &Path) -> Self {
        let path = data_directory.join("static-pod-addresses.json");
        sys::run_blocking(move || {
            let previous: BTreeMap<_, _> = state_file::load_json(&path).ok().flatten().unwrap_or_default();
            let current = Mutex::new(CurrentAddresses { attached: BTreeMap::new(), saved: previous.clone() });
            Self { path, previous, current }
        })
        .await
    }

    /// A known address is not saved again. Otherwise the first pod after a boot would erase the addresses of the later pods.
    pub async fn save(&self, pod_uid: &str, address: Ipv4Addr) {
        let mut current = self.current.lock().await;
        current.attached.insert(pod_uid.to_owned(), address);
        if current.saved.get(pod_uid) == Some(&address) {
            return;
        }
        let (path, addresses) = (self.path.clone(), current.attached.clone());
        match sys::run_blocking(move || state_file::save_json(&path, &addresses, 0o600)).await {
            Ok(()) => current.saved = current.attached.clone(),
            Err(error) => tracing::warn!(
                error = &error as &dyn std::error::Error,
                "cannot save addresses of static pods"
            ),
        }
    }

    /// The file keeps the address until the next save, because a shutdown also detaches pods.
    pub async fn release(&self, pod_uid: &str) {
        self.current.lock().await.attached.remove(pod_uid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn addresses_outlast_a_shutdown_but_not_the_replacement_of_their_pod() {
        let directory = tempfile::tempdir().unwrap();
        let address = |host: u8| Ipv4Addr::new(10, 1, 3, host);
        let addresses = StaticPodAddresses::load(directory.path()).await;
        assert!(addresses.previous.is_empty());
        addresses.save("dns", address(240)).await;
        addresses.save("old", address(241)).await;
        addresses.release("old").await;
        addresses.save("new", address(242)).await;
        addresses.release("dns").await;
        let expected = BTreeMap::from([("dns".to_owned(), address(240)), ("new".to_owned(), address(242))]);
        let after_boot = StaticPodAddresses::load(directory.path()).await;
        assert_eq!(after_boot.previous, expected);
        after_boot.save("dns", address(240)).await;
        assert_eq!(StaticPodAddresses::load(directory.path()).await.previous, expected);
    }
}
