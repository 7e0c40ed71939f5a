//! Gives the events of one watch to several readers, like client-go's shared informers. Each object is decoded
//! once, and is in memory once.

use std::sync::Arc;

use kube_core::Resource;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::watch::{ListWatch, ObjectEvent};

/// The watch pauses while a reader has this many unread events.
const MAX_UNREAD_EVENTS: usize = 256;

struct SharedEvent<K> {
    event: ObjectEvent<Arc<K>>,
    list_resource_version: Arc<str>,
}

/// One reader of a [`ListWatch`]. It must be read or dropped, because the other readers wait for it.
pub struct SharedWatch<K> {
    events: mpsc::Receiver<SharedEvent<K>>,
    list_resource_version: Arc<str>,
    /// Ends the watch when the last reader is dropped.
    _task: Arc<AbortOnDropHandle<()>>,
}

impl<K> SharedWatch<K>
where
    K: Resource + Clone + DeserializeOwned + Send + Sync + 'static,
{
    /// Runs the watch in a task of its own, and returns its readers.
    pub fn start<const READERS: usize>(watch: ListWatch<K>) -> [Self; READERS] {
        let channels: [_; READERS] = std::array::from_fn(|_| mpsc::channel(MAX_UNREAD_EVENTS));
        let senders = channels.iter().map(|(sender, _)| sender.clone()).collect();
        let task = Arc::new(AbortOnDropHandle::new(tokio::spawn(distribute_events(watch, senders))));
        channels.map(|(_, events)| Self {
            events,
            list_resource_version: Arc::default(),
            _task: task.clone(),
        })
    }

    /// Returns the next event, or `None` if the task of the watch has failed. Errors of the API cause retries.
    pub async fn next(&mut self) -> Option<ObjectEvent<Arc<K>>> {
        let SharedEvent { event, list_resource_version } = self.events.recv().await?;
        self.list_resource_version = list_resource_version;
        Some(event)
    }

    /// The resourceVersion of the list whose `InitDone` this reader has returned last.
    pub fn list_resource_version(&self) -> &str {
        &self.list_resource_version
    }
}

async fn distribute_events<K>(mut watch: ListWatch<K>, readers: Vec<mpsc::Sender<SharedEvent<K>>>)
where
    K: Resource + Clone + DeserializeOwned + Send + Sync + 'static,
{
    let mut version = Arc::<str>::default();
    loop {
        let Ok(event) = watch.next().await else { continue };
        let event = event.map(Arc::new);
        if matches!(event, ObjectEvent::InitDone) {
            version = watch.list_resource_version().into();
        }
        for reader in &readers {
            // This fails only if the reader was dropped.
            let _ = reader
                .send(SharedEvent { event: event.clone(), list_resource_version: version.clone() })
                .await;
        }
    }
}
