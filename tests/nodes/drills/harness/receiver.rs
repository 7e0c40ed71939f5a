//! A webhook in the network of the nodes, which records their notifications.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde::Deserialize;
use serde_json::Value;
use tests::TestCluster;

/// A second address of the lab's router, from the range for documentation. It stays when a drill changes the subnet.
const ADDRESS: &str = "198.51.100.1";
const PORT: u16 = 8099;
/// A node can lose its power in the middle of a request.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum SentTransition {
    Began,
    Ended,
    BeganAndEnded,
}

#[derive(Default)]
struct ReceiverState {
    messages: Mutex<Vec<Value>>,
    is_refusing: AtomicBool,
}

pub struct NotificationReceiver {
    state: Arc<ReceiverState>,
    listener: Arc<TcpListener>,
}

impl NotificationReceiver {
    pub(super) fn start(cluster: &TestCluster) -> Self {
        cluster.run("lan", &format!("ip address add {ADDRESS}/32 dev lo"));
        let namespace =
            File::open(format!("/run/netns/{}-lan", cluster.cluster_name())).expect("hack/up has run");
        // A socket stays in the network namespace of the thread that created it.
        let bind = thread::spawn(move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("the tests run as root");
            TcpListener::bind((ADDRESS, PORT)).expect("the port is free")
        });
        let receiver = Self { state: Arc::default(), listener: Arc::new(bind.join().expect("a listener")) };
        let (state, listener) = (receiver.state.clone(), receiver.listener.clone());
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                if let Err(error) = state.answer_request(&stream) {
                    eprintln!("cannot receive notification: {error}");
                }
            }
        });
        receiver
    }

    pub fn url(&self) -> String {
        format!("http://{ADDRESS}:{PORT}/hook")
    }

    /// Makes the receiver answer all requests with 503, or accept them again.
    pub fn refuse(&self, is_refusing: bool) {
        self.state.is_refusing.store(is_refusing, Ordering::Relaxed);
    }

    /// The accepted JSON documents without the test messages, oldest first.
    pub fn messages(&self) -> Vec<Value> {
        self.state.messages.lock().clone()
    }

    pub(super) fn transitions(&self, problem_id: &str) -> Vec<SentTransition> {
        let messages = self.state.messages.lock();
        let changes = messages.iter().filter_map(|message| message["problems"].as_array()).flatten();
        changes
            .filter(|change| change["id"] == problem_id)
            .map(|change| SentTransition::deserialize(&change["transition"]).expect("a known transition"))
            .collect()
    }

    /// Whether the last message about a problem says that it has begun.
    pub fn is_open(&self, problem_id: &str) -> bool {
        self.transitions(problem_id).last() == Some(&SentTransition::Began)
    }
}

impl Drop for NotificationReceiver {
    /// Ends the thread, whose socket would keep the network namespace in the kernel.
    fn drop(&mut self) {
        let _ = rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Both);
    }
}

impl ReceiverState {
    fn answer_request(&self, mut stream: &TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(READ_TIMEOUT))?;
        let mut reader = BufReader::new(stream);
        let mut body = Vec::new();
        for line in reader.by_ref().lines() {
            let line = line?;
            if line.is_empty() {
                break;
            } else if let Some(length) = line.strip_prefix("content-length: ") {
                body.resize(length.parse().map_err(io::Error::other)?, 0);
            }
        }
        reader.read_exact(&mut body)?;
        let status = if self.is_refusing.load(Ordering::Relaxed) {
            "503 Service Unavailable"
        } else {
            // A heartbeat has no body.
            let message = serde_json::from_slice::<Value>(&body).ok();
            self.messages.lock().extend(message.filter(|message| message["status"] != "test"));
            "200 OK"
        };
        write!(stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
    }
}
