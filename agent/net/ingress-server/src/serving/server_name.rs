//! Reads the name that a client requests (SNI), before anything is answered.

use rustls::server::Acceptor;
use tokio::io::AsyncReadExt;
use tower::BoxError;

use crate::limits::client_stream::ClientStream;
use crate::limits::message_limits::MAX_HEADER_BYTES;

/// Returns the name in lower case, which is empty if the client sends none. The stream keeps all its data.
pub(crate) async fn peek_server_name(stream: &mut ClientStream) -> Result<String, BoxError> {
    let (mut acceptor, mut received) = (Acceptor::default(), Vec::with_capacity(2048));
    loop {
        let start = received.len();
        if start > MAX_HEADER_BYTES || stream.read_buf(&mut received).await? == 0 {
            return Err("the client sent no complete ClientHello".into());
        }
        let mut new_data = &received[start..];
        while !new_data.is_empty() {
            acceptor.read_tls(&mut new_data)?;
            if let Some(accepted) = acceptor.accept().map_err(|(error, _)| error)? {
                let name = accepted.client_hello().server_name().unwrap_or_default().to_lowercase();
                stream.replay(received.into());
                return Ok(name);
            }
        }
    }
}
