//! The responses to health checks of load balancers outside the cluster: whether this node has ready pods of a Service
//! with `externalTrafficPolicy: Local`.

/// Formats the same HTTP response as kube-proxy. The status is 200 if the node has ready endpoints, and 503
/// otherwise.
pub(crate) fn format_health_response(namespace: &str, name: &str, endpoint_count: usize) -> String {
    let status = if endpoint_count > 0 { "200 OK" } else { "503 Service Unavailable" };
    let body = format!(
        r#"{{"service":{{"namespace":"{namespace}","name":"{name}"}},"localEndpoints":{endpoint_count},"serviceProxyHealthy":true}}"#
    );
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nX-Content-Type-Options: nosniff\r\n\
         X-Load-Balancing-Endpoint-Weight: {endpoint_count}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_reports_local_endpoints() {
        for (endpoints, status) in [(2, "200 OK"), (0, "503 Service Unavailable")] {
            let response = format_health_response("default", "web", endpoints);
            assert!(response.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{response}");
            let (_, body) = response.split_once("\r\n\r\n").unwrap();
            let body: serde_json::Value = serde_json::from_str(body).unwrap();
            assert_eq!(body["localEndpoints"], endpoints);
        }
    }
}
