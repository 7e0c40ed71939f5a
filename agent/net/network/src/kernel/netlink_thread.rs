//! A netlink connection with a thread of its own. The kernel executes a request while it is sent, and needs more than
//! 10 ms to delete an interface.

use std::io;

use rtnetlink::Handle;
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use crate::NetworkError;

/// Closes the connection when it is dropped.
#[derive(Debug)]
pub(crate) struct NetlinkThread {
    _stop_sender: oneshot::Sender<()>,
}

/// Opens a connection in the network namespace of the calling thread.
pub(crate) async fn open_netlink() -> Result<(Handle, NetlinkThread), NetworkError> {
    let (handle_sender, handle) = oneshot::channel();
    let (stop_sender, stopped) = oneshot::channel();
    let serve_connection = async move {
        match rtnetlink::new_connection() {
            Ok((connection, handle, _)) => {
                // If the caller no longer waits, `stopped` completes as well.
                let _ = handle_sender.send(Ok(handle));
                tokio::select! {
                    () = connection => {}
                    _ = stopped => {}
                }
            }
            Err(error) => drop(handle_sender.send(Err(error))),
        }
    };
    let run = move || match Builder::new_current_thread().enable_io().build() {
        Ok(runtime) => runtime.block_on(serve_connection),
        Err(error) => tracing::error!(%error, "cannot serve a netlink connection"),
    };
    std::thread::Builder::new().name("netlink".into()).spawn(run).map_err(NetworkError::netlink_socket)?;
    let handle = handle.await.unwrap_or_else(|_| Err(io::Error::other("the thread has ended")));
    Ok((handle.map_err(NetworkError::netlink_socket)?, NetlinkThread { _stop_sender: stop_sender }))
}
