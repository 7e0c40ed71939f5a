//! Measures the throughput, connection rate and latency of the service forwarder on the loopback interface.
//!
//! ```text
//! forward_bench                      connects to the endpoint directly, and through the forwarder
//! forward_bench haproxy=127.0.0.1:9  also through another proxy, which must forward to 127.0.0.1:19001
//! ```
#![allow(clippy::unwrap_used)]

use forwarder::{ForwarderLauncher, ForwardingRule, Frontend, Protocol, RuleChanges};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const ENDPOINT_ADDRESS: &str = "127.0.0.1:19001";
const FRONTEND_ADDRESS: &str = "127.0.0.1:19000";
const PARALLEL_STREAMS: usize = 4;
const BYTES_PER_STREAM: usize = 512 << 20;
const TOTAL_CONNECTIONS: usize = 8000;
const PARALLEL_CLIENTS: usize = 16;

/// Sends as many bytes as the client requests in the first eight bytes.
async fn send_requested_bytes(mut stream: TcpStream) -> std::io::Result<()> {
    let mut remaining = usize::try_from(stream.read_u64().await?).unwrap();
    let block = vec![7; 128 << 10];
    while remaining > 0 {
        let len = remaining.min(block.len());
        stream.write_all(&block[..len]).await?;
        remaining -= len;
    }
    Ok(())
}

async fn download_bytes(server: SocketAddr, bytes: usize) -> std::io::Result<usize> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_u64(bytes as u64).await?;
    let mut buffer = vec![0; bytes.clamp(1, 256 << 10)];
    let mut byte_count = 0;
    loop {
        match stream.read(&mut buffer).await? {
            0 => return Ok(byte_count),
            len => byte_count += len,
        }
    }
}

async fn measure_gigabits_per_second(server: SocketAddr) -> f64 {
    let start = Instant::now();
    let streams: Vec<_> =
        (0..PARALLEL_STREAMS).map(|_| tokio::spawn(download_bytes(server, BYTES_PER_STREAM))).collect();
    for stream in streams {
        assert_eq!(stream.await.unwrap().unwrap(), BYTES_PER_STREAM);
    }
    (PARALLEL_STREAMS * BYTES_PER_STREAM) as f64 * 8.0 / start.elapsed().as_secs_f64() / 1e9
}

/// Returns the number of connections per second, and the 99th percentile of their duration.
async fn measure_connection_rate(server: SocketAddr) -> (f64, Duration) {
    let start = Instant::now();
    let client = move || async move {
        let mut times = Vec::new();
        for _ in 0..TOTAL_CONNECTIONS / PARALLEL_CLIENTS {
            let start = Instant::now();
            assert_eq!(download_bytes(server, 100).await.unwrap(), 100);
            times.push(start.elapsed());
        }
        times
    };
    let clients: Vec<_> = (0..PARALLEL_CLIENTS).map(|_| tokio::spawn(client())).collect();
    let mut times = Vec::new();
    for client in clients {
        times.extend(client.await.unwrap());
    }
    times.sort();
    (times.len() as f64 / start.elapsed().as_secs_f64(), times[times.len() * 99 / 100])
}

fn main() {
    let client_runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let listener = client_runtime.block_on(TcpListener::bind(ENDPOINT_ADDRESS)).unwrap();
    client_runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(send_requested_bytes(stream));
        }
    });
    let directory = tempfile::tempdir().unwrap();
    let launcher = ForwarderLauncher::in_thread(directory.path().join("forwarder.sock"));
    let mut forwarder = launcher.connect().unwrap();
    let frontend = Frontend { protocol: Protocol::Tcp, address: FRONTEND_ADDRESS.parse().unwrap() };
    let rule =
        ForwardingRule { endpoints: vec![ENDPOINT_ADDRESS.parse().unwrap()], ..ForwardingRule::default() };
    let changes = RuleChanges { rules: vec![(frontend, rule)], ..RuleChanges::default() };
    assert_eq!(forwarder.change_rules(changes).unwrap(), []);

    let other_proxies = std::env::args().skip(1).map(|argument| {
        let (name, address) = argument.split_once('=').unwrap();
        (name.to_owned(), address.to_owned())
    });
    let default_servers = [("direct", ENDPOINT_ADDRESS), ("bramble", FRONTEND_ADDRESS)]
        .map(|(name, address)| (name.to_owned(), address.to_owned()));
    for (name, address) in default_servers.into_iter().chain(other_proxies) {
        let server = address.parse().unwrap();
        let gigabits = client_runtime.block_on(measure_gigabits_per_second(server));
        let (rate, latency) = client_runtime.block_on(measure_connection_rate(server));
        println!("{name:10} {gigabits:7.2} Gbit/s  {rate:8.0} connections/s  p99 {latency:?}");
    }
}
