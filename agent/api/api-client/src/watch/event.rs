//! The events and errors that [`ListWatch`](crate::watch::ListWatch) returns.

use kube_core::Status;

use crate::ApiError;

/// A change to the set of watched objects. The variants are those of `Event` in kube's `watcher` module.
#[derive(Clone, Debug)]
pub enum ObjectEvent<K> {
    /// A new list begins. Known objects that it does not contain were deleted; remove them at `InitDone`.
    Init,
    /// An object of the list.
    InitApply(K),
    /// The list is complete.
    InitDone,
    /// An object was created or changed.
    Apply(K),
    Delete(K),
}

impl<K> ObjectEvent<K> {
    /// Converts the object of the event, if it has one.
    pub fn map<T>(self, convert: impl FnOnce(K) -> T) -> ObjectEvent<T> {
        match self {
            Self::Init => ObjectEvent::Init,
            Self::InitApply(object) => ObjectEvent::InitApply(convert(object)),
            Self::InitDone => ObjectEvent::InitDone,
            Self::Apply(object) => ObjectEvent::Apply(convert(object)),
            Self::Delete(object) => ObjectEvent::Delete(convert(object)),
        }
    }
}

/// An error of a list or a watch. Messages include the source error because they appear in node conditions.
#[derive(Debug, thiserror::Error)]
pub enum ListWatchError {
    #[error("failed to perform initial object list: {0}")]
    InitialListFailed(#[source] ApiError),
    #[error("failed to start watching object: {0}")]
    WatchStartFailed(#[source] ApiError),
    /// The server sent an ERROR event.
    #[error("error returned by apiserver during watch: {0}")]
    WatchError(#[source] Box<Status>),
    /// The connection of the watch broke, or an event was invalid.
    #[error("watch stream failed: {0}")]
    WatchFailed(#[source] ApiError),
    /// A list or an object has no resourceVersion, so no watch can continue from it.
    #[error("no metadata.resourceVersion in watch result (does resource support watch?)")]
    NoResourceVersion,
}
