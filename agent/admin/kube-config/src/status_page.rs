//! Reads the state of the cluster from the status page of a node, which needs no credentials.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use serde_json::Value;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The first request makes the node list the objects of the cluster.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: u64 = 4 << 20;

/// The response of a status page.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StatusPage {
    /// The node's clock, with a precision of one second.
    pub(crate) date: Option<Timestamp>,
    /// The content of `/api/status`.
    pub(crate) status: Value,
}

/// Requests `/api/status`. HTTP/1.0 has no chunks, and the server closes the connection at the end.
pub(crate) fn fetch_status_page(address: SocketAddr) -> io::Result<StatusPage> {
    let mut stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    stream.write_all(format!("GET /api/status HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_string(&mut response)?;
    parse_response(&response)
}

fn parse_response(response: &str) -> io::Result<StatusPage> {
    let invalid = |message: &str| io::Error::new(io::ErrorKind::InvalidData, message.to_owned());
    let (head, body) =
        response.split_once("\r\n\r\n").ok_or_else(|| invalid("the response is incomplete"))?;
    let mut lines = head.lines();
    let status_line = lines.next().unwrap_or_default();
    if status_line.split(' ').nth(1) != Some("200") {
        return Err(invalid(&format!("the status page answers {status_line}")));
    }
    let date = lines.find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("date").then_some(value.trim())
    });
    let date = date.and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
    Ok(StatusPage { date, status: serde_json::from_str(body)? })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use serde_json::json;

    use super::*;

    #[test]
    fn status_and_date_are_read() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 1024];
            let length = stream.read(&mut request).unwrap();
            assert!(request[..length].starts_with(b"GET /api/status HTTP/1.0\r\n"));
            stream
                .write_all(b"HTTP/1.0 200 OK\r\ndate: Thu, 24 Dec 2026 18:00:00 GMT\r\n\r\n{\"nodes\":{}}")
                .unwrap();
        });
        let page = fetch_status_page(address).unwrap();
        server.join().unwrap();
        assert_eq!(page.date, Some("2026-12-24T18:00:00Z".parse().unwrap()));
        assert_eq!(page.status, json!({"nodes": {}}));
    }

    #[test]
    fn refusal_is_an_error() {
        let error = parse_response("HTTP/1.0 401 Unauthorized\r\n\r\n").unwrap_err().to_string();
        assert!(error.contains("401"), "{error}");
        assert!(parse_response("HTTP/1.0 200 OK\r\n").is_err());
    }
}
