//! An HTTP server on the loopback interface for probes and hooks.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

pub struct ScriptedHttpServer {
    pub port: u16,
    requests: Arc<Mutex<Vec<String>>>,
}

impl ScriptedHttpServer {
    /// `responses` has the status and headers for each path, in which `PORT` stands for the server's port. Other
    /// paths get 404. The body is always `text`.
    pub async fn start(responses: &[(&str, &str)]) -> ScriptedHttpServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let responses: BTreeMap<String, String> = responses
            .iter()
            .map(|(path, response)| ((*path).to_owned(), response.replace("PORT", &port.to_string())))
            .collect();
        let server = ScriptedHttpServer { port, requests: Arc::default() };
        let requests = server.requests.clone();
        tokio::spawn(async move {
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut request = String::new();
                while stream.read_line(&mut request).await.is_ok_and(|length| length > "\r\n".len()) {}
                let path = request.split(' ').nth(1).unwrap_or_default();
                let response = responses.get(path).map_or("404 Not Found", String::as_str);
                requests.lock().push(request);
                // A probe can be cancelled at any time.
                let _ = stream.write_all(format!("HTTP/1.0 {response}\r\n\r\ntext").as_bytes()).await;
            }
        });
        server
    }

    /// Returns the request line and headers of each request so far.
    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }
}
