//! Serves port-forward over plain WebSocket, as the Python client uses it. The n-th requested port has
//! channel 2n for the data of its single connection and channel 2n+1 for errors.

use axum::extract::ws::WebSocket;
use bytes::Bytes;
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{PortForwardError, PortForwardTarget};
use crate::error_message::ErrorMessage;
use crate::server::websocket::{CLOSE_CHANNEL, channel_message, relay_websocket};
use crate::server::{MAX_CHUNK_BYTES, MESSAGE_QUEUE_CAPACITY};

/// Each port needs two of the 255 channel numbers for data and errors.
const MAX_PORTS: usize = 127;

/// Reads the ports from the query, where they can be a list or repeated parameters.
pub fn parse_ports(query: &[(String, String)]) -> Result<Vec<u16>, PortForwardError> {
    let words = query.iter().filter(|(key, _)| key == "ports").flat_map(|(_, value)| value.split(','));
    let ports: Vec<u16> = words
        .map(|word| match word.trim().parse() {
            Ok(port @ 1..) => Ok(port),
            _ => Err(PortForwardError::InvalidPort(word.to_owned())),
        })
        .collect::<Result<_, _>>()?;
    match ports.len() {
        0 => Err(PortForwardError::NoPorts),
        1..=MAX_PORTS => Ok(ports),
        count => Err(PortForwardError::TooManyPorts(count)),
    }
}

/// Forwards all ports until their connections have ended or the client disconnects.
pub async fn forward_over_websocket(socket: WebSocket, ports: Vec<u16>, target: PortForwardTarget) {
    let (to_client, queue) = mpsc::channel(MESSAGE_QUEUE_CAPACITY);
    // When this function returns, the set is dropped, which closes its connections.
    let mut connections = JoinSet::new();
    let mut inputs = Vec::new();
    for (port, channel) in ports.into_iter().zip((0u8..CLOSE_CHANNEL).step_by(2)) {
        let (input, from_client) = mpsc::channel(MESSAGE_QUEUE_CAPACITY);
        inputs.push(Some(input));
        let forward = forward_port(port, channel, from_client, to_client.clone(), target.clone());
        connections.spawn(forward.boxed());
    }
    drop(to_client);
    let on_message = async move |message: Bytes| {
        if let Some((input, bytes)) = route_message(&mut inputs, &message) {
            // Input that the pod no longer reads is discarded.
            let _ = input.send(bytes).await;
        }
    };
    relay_websocket(socket, on_message, queue, |(channel, bytes): (u8, Bytes)| {
        channel_message(channel, &bytes)
    })
    .await;
}

/// Returns the input of the connection that a message is for, and the message's data. A close message ends
/// the connection's input and returns `None`.
fn route_message<'a>(
    inputs: &'a mut [Option<mpsc::Sender<Bytes>>],
    message: &Bytes,
) -> Option<(&'a mpsc::Sender<Bytes>, Bytes)> {
    let is_close_message = *message.first()? == CLOSE_CHANNEL;
    let channel = *message.get(usize::from(is_close_message))?;
    // Clients send nothing on error channels.
    let connection_input =
        if channel % 2 == 0 { inputs.get_mut(usize::from(channel / 2))? } else { return None };
    if is_close_message {
        *connection_input = None;
    }
    connection_input.as_ref().map(|input| (input, message.slice(1..)))
}

async fn forward_port(
    port: u16,
    channel: u8,
    mut from_client: mpsc::Receiver<Bytes>,
    to_client: mpsc::Sender<(u8, Bytes)>,
    target: PortForwardTarget,
) {
    for channel in [channel, channel + 1] {
        // `relay_websocket` notices when the client has disconnected, so this function ignores failures to
        // send.
        let _ = to_client.send((channel, Bytes::copy_from_slice(&port.to_le_bytes()))).await;
    }
    let (mut read_half, mut write_half) = match target.connect_to_port(port).await {
        Ok(connection) => connection.into_split(),
        Err(error) => {
            let message = ErrorMessage::new(&error).to_string();
            let _ = to_client.send((channel + 1, Bytes::from(message))).await;
            return;
        }
    };
    let input_relay = async {
        while let Some(bytes) = from_client.recv().await {
            if write_half.write_all(&bytes).await.is_err() {
                break;
            }
        }
        // The pod may have closed the connection first.
        let _ = write_half.shutdown().await;
        std::future::pending::<()>().await;
    };
    let output_relay = async {
        let mut buffer = vec![0; MAX_CHUNK_BYTES];
        while let Ok(length @ 1..) = read_half.read(&mut buffer).await {
            if to_client.send((channel, Bytes::copy_from_slice(&buffer[..length]))).await.is_err() {
                return;
            }
        }
    };
    // The connection ends when the pod has closed its side.
    tokio::select! {
        () = input_relay => {}
        () = output_relay => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_read_from_lists_and_repetitions() {
        let parse = |values: &[&str]| {
            parse_ports(
                &values.iter().map(|value| ("ports".to_owned(), (*value).to_owned())).collect::<Vec<_>>(),
            )
        };
        assert_eq!(parse(&["80", "443,8080"]), Ok(vec![80, 443, 8080]));
        for invalid_ports in [&[][..], &["0"], &["65536"], &["80,"], &["x"], &["1"; 128]] {
            assert!(parse(invalid_ports).is_err(), "{invalid_ports:?}");
        }
    }
}
