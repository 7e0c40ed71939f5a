//! Lets concurrent pulls of the same image share one download.

use std::collections::HashMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, WeakShared};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tracing::Instrument;

use crate::api::{Image, PullProgress, RegistryAuth, RuntimeError};
use crate::image::manager::ImageManager;
use crate::image::{background_work, pull, reference};

type SharedPull = WeakShared<BoxFuture<'static, Result<Image, RuntimeError>>>;

/// The running pulls of this node, by image and credentials.
#[derive(Default)]
pub(crate) struct RunningPulls(Mutex<HashMap<String, (SharedPull, watch::Receiver<PullProgress>)>>);

impl RunningPulls {
    /// Pulls an image, or waits for a running pull of the same reference with the same credentials.
    pub(crate) async fn pull_image(
        &self,
        images: &Arc<ImageManager>,
        name: &str,
        auth: Option<RegistryAuth>,
        progress: Option<mpsc::Sender<PullProgress>>,
    ) -> Result<Image, RuntimeError> {
        let reference = reference::parse_image_reference(name)?;
        // The key includes the credentials. Otherwise a user could get a private image by waiting for another
        // user's pull.
        let key = format!("{reference} {auth:?}");
        let (shared_pull, mut current_progress) = {
            let mut pulls = self.0.lock();
            pulls.retain(|_, (pull, _)| pull.upgrade().is_some_and(|p| p.peek().is_none()));
            match pulls
                .get(&key)
                .and_then(|(pull, current_progress)| Some((pull.upgrade()?, current_progress.clone())))
            {
                Some(running_pull) => running_pull,
                None => {
                    let (sender, current_progress) =
                        watch::channel(PullProgress { layers: (0, 0), bytes: (0, 0) });
                    let (images, name) = (images.clone(), name.to_owned());
                    let span = tracing::debug_span!("pull_image", image = name);
                    let pull = async move { pull::pull_image(&images, &name, auth, sender).await };
                    let work = async move { background_work::run_in_background(pull).await? };
                    let shared_pull = work.instrument(span).boxed().shared();
                    if let Some(weak_pull) = shared_pull.downgrade() {
                        pulls.insert(key, (weak_pull, current_progress.clone()));
                    }
                    (shared_pull, current_progress)
                }
            }
        };
        let mut shared_pull = shared_pull;
        let Some(progress) = progress else { return shared_pull.await };
        loop {
            let result = tokio::select! {
                result = &mut shared_pull => Some(result),
                update = current_progress.changed() => if update.is_ok() { None } else { Some((&mut shared_pull).await) },
            };
            // The pull does not wait for a caller that has stopped listening or reads too slowly.
            let _ = progress.try_send(current_progress.borrow_and_update().clone());
            if let Some(result) = result {
                return result;
            }
        }
    }
}
