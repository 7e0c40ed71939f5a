//! Runs work that is not urgent, such as image pulls, on threads with the lowest priority. It decompresses and
//! writes hundreds of megabytes, which would otherwise delay the cluster's heartbeats and the API.

use std::io;

use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tracing::Instrument;

use crate::api::RuntimeError;

/// Runs a future on a thread of its own. The threads and processes that it starts inherit the priority. The work
/// stops if the returned future is dropped.
pub(crate) async fn run_in_background<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, RuntimeError> {
    let thread_error = |e: io::Error| RuntimeError::NodeFailure(format!("start a thread for images: {e}"));
    let runtime = Builder::new_current_thread().enable_all().build().map_err(thread_error)?;
    let (mut sender, receiver) = oneshot::channel();
    let work = work.in_current_span();
    let run_work = move || {
        runtime.block_on(async {
            tokio::select! {
                result = work => drop(sender.send(result)),
                () = sender.closed() => {}
            }
        });
    };
    sys::spawn_at_low_priority("image-work", run_work).map_err(thread_error)?;
    receiver.await.map_err(|_| RuntimeError::NodeFailure("the thread for images has ended".to_owned()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn own_nice_value() -> i32 {
        rustix::process::getpriority_process(None).unwrap()
    }

    #[tokio::test]
    async fn work_and_its_processes_have_the_lowest_priority() {
        let nice_value = own_nice_value();
        let work = async {
            let process = tokio::process::Command::new("nice").output().await.unwrap();
            let blocking_thread = tokio::task::spawn_blocking(own_nice_value).await.unwrap();
            (own_nice_value(), blocking_thread, String::from_utf8(process.stdout).unwrap())
        };
        assert_eq!(run_in_background(work).await.unwrap(), (19, 19, "19\n".to_owned()));
        assert_eq!(own_nice_value(), nice_value);
    }

    #[tokio::test]
    async fn dropped_work_stops() {
        let resource = Arc::new(());
        let held_resource = resource.clone();
        let work = async move {
            std::future::pending::<()>().await;
            drop(held_resource);
        };
        let mut run = Box::pin(run_in_background(work));
        assert!(futures::poll!(&mut run).is_pending());
        drop(run);
        while Arc::strong_count(&resource) > 1 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    }
}
