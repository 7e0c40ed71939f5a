//! Holds the storage that the kubelet offers for the whole process.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::policy::ReclaimableStorage;

/// All parts of the process share the disks, and some of them outlive the kubelet. Without a kubelet, nothing is freed.
static REGISTERED_STORAGE: Mutex<Option<(Arc<dyn ReclaimableStorage>, Handle)>> = Mutex::new(None);

/// Ends the registration when it is dropped.
pub struct StorageRegistration(Arc<dyn ReclaimableStorage>);

impl Drop for StorageRegistration {
    fn drop(&mut self) {
        REGISTERED_STORAGE.lock().take_if(|(storage, _)| Arc::ptr_eq(storage, &self.0));
    }
}

/// Lets [`crate::make_room`] free space in `storage`, whose methods then run on the current async runtime.
pub fn register_storage(storage: Arc<dyn ReclaimableStorage>) -> StorageRegistration {
    *REGISTERED_STORAGE.lock() = Some((storage.clone(), Handle::current()));
    StorageRegistration(storage)
}

/// Work that deletes data is spawned on the returned runtime. Callers can be threads with the lowest priority, which
/// must not hold locks for which an eviction waits.
pub(crate) fn registered_storage() -> Option<(Arc<dyn ReclaimableStorage>, Handle)> {
    REGISTERED_STORAGE.lock().clone()
}
