//! The programs in the two test pods: a server, and a client that reaches it by the name of its service.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use super::pod_image::{GREETING, GREETING_FILE};

pub(super) const SERVER_PORT: u16 = 8080;
pub(super) const SERVICE_PORT: u16 = 80;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// The client tries again until this time is over, because the service needs a moment to get its endpoint.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(45);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TestPodRole {
    Server,
    Client,
}

impl TestPodRole {
    /// The value of `--pod-role`, and the name of the pod. The service has the name of the server.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Client => "client",
        }
    }

    /// Runs the program in the pod. The server does not end.
    pub(crate) fn run(self) -> Result<()> {
        match self {
            Self::Server => serve_greeting(),
            Self::Client => {
                let start = Instant::now();
                loop {
                    match fetch_greeting() {
                        Err(_) if start.elapsed() < CLIENT_TIMEOUT => std::thread::sleep(RETRY_INTERVAL),
                        result => return result,
                    }
                }
            }
        }
    }
}

fn serve_greeting() -> Result<()> {
    let greeting =
        fs::read(Path::new("/").join(GREETING_FILE)).context("cannot read the file of the image")?;
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, SERVER_PORT)).context("cannot listen")?;
    for mut connection in listener.incoming().flatten() {
        // The client reports a failed connection.
        let _ = connection.write_all(&greeting);
    }
    Ok(())
}

fn fetch_greeting() -> Result<()> {
    let addresses = (TestPodRole::Server.name(), SERVICE_PORT).to_socket_addrs();
    let mut addresses = addresses.context("cluster DNS does not resolve the name of the service")?;
    let address = addresses.next().context("the name of the service has no address")?;
    let connection = TcpStream::connect_timeout(&address, CONNECTION_TIMEOUT)
        .with_context(|| format!("cannot connect to the service at {address}"))?;
    connection.set_read_timeout(Some(CONNECTION_TIMEOUT))?;
    let mut answer = Vec::new();
    connection.take(1024).read_to_end(&mut answer).context("the service does not answer")?;
    ensure!(answer == GREETING, "the service gave a wrong answer");
    Ok(())
}
