//! The health endpoints `/healthz`, `/livez` and `/readyz`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};
use tokio::sync::watch;

use super::encoding::response_format::text_response;
use crate::request::QueryParams;
use crate::status::{Result, Status};

/// A check of `/readyz` whose result the API server does not know itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadinessCheck {
    /// The store accepts writes.
    Store,
    /// The other parts of the control plane work.
    Agent,
    /// The cluster can run pods.
    Pods,
}

/// Returns why a check fails, or `None` if it passes.
#[derive(Clone)]
pub struct ReadinessSource(pub Arc<dyn Fn(ReadinessCheck) -> Option<String> + Send + Sync>);

impl Default for ReadinessSource {
    fn default() -> Self {
        Self(Arc::new(|_| None))
    }
}

impl std::fmt::Debug for ReadinessSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ReadinessSource")
    }
}

/// The name of a check, and the reason if it fails.
type CheckOutcome = (&'static str, Option<String>);

/// The state on which the health of this server depends.
pub(crate) struct HealthChecks {
    leading: watch::Receiver<bool>,
    readiness: ReadinessSource,
    /// Set when the objects exist that every cluster needs, such as namespaces and roles.
    bootstrapped: AtomicBool,
}

impl HealthChecks {
    pub fn new(leading: watch::Receiver<bool>, readiness: ReadinessSource) -> Self {
        Self { leading, readiness, bootstrapped: AtomicBool::new(false) }
    }

    pub fn set_bootstrapped(&self) {
        self.bootstrapped.store(true, Ordering::Release);
    }

    /// Runs all checks of an endpoint, or only `check` if it is not empty.
    pub(super) fn response(&self, name: &str, check: &str, query: &QueryParams) -> Result<Response<Body>> {
        let checks = self.run(name);
        if !check.is_empty() {
            let (_, failure) =
                checks.iter().find(|(name, _)| *name == check).ok_or_else(Status::unknown_resource)?;
            // Unlike the report, the path of a single check needs authorization, so it can give the reason.
            let (code, text) = match failure {
                None => (StatusCode::OK, "ok".to_owned()),
                Some(reason) => {
                    (StatusCode::INTERNAL_SERVER_ERROR, format!("internal server error: {reason}\n"))
                }
            };
            return Ok(plain_text_without_sniffing(code, text));
        }
        let excluded: Vec<&str> = query.get_all("exclude").collect();
        let is_verbose = query.get_all("verbose").next().is_some();
        let checks: Vec<_> = checks.iter().map(|(check, failure)| (*check, failure.is_none())).collect();
        Ok(health_report(name, &checks, &excluded, is_verbose))
    }

    /// Returns the checks of an endpoint. Followers are alive but not ready, because only the leader answers
    /// requests. A restart does not help a store that refuses writes, so it counts as alive.
    pub(super) fn run(&self, name: &str) -> Vec<CheckOutcome> {
        let failure = |check| if name == "livez" { None } else { self.readiness.0(check) };
        let mut checks = vec![("ping", None), ("log", None), ("store", failure(ReadinessCheck::Store))];
        if name == "readyz" {
            let unless = |passes: bool, reason: &str| (!passes).then(|| reason.to_owned());
            let is_bootstrapped = self.bootstrapped.load(Ordering::Acquire);
            checks.extend([
                ("leader", unless(*self.leading.borrow(), "the cluster has no leader")),
                ("agent", failure(ReadinessCheck::Agent)),
                ("pods", failure(ReadinessCheck::Pods)),
                ("poststarthook/bootstrap", unless(is_bootstrapped, "the system objects do not exist yet")),
            ]);
        }
        checks
    }
}

/// Formats the result like upstream: `ok`, or one line per check if one failed or `verbose` is set.
fn health_report(name: &str, checks: &[(&str, bool)], excluded: &[&str], verbose: bool) -> Response<Body> {
    let is_included = |check: &str| !excluded.contains(&check);
    let healthy = checks.iter().all(|(check, healthy)| *healthy || !is_included(check));
    if healthy && !verbose {
        return plain_text_without_sniffing(StatusCode::OK, "ok".into());
    }
    let mut text = String::new();
    for (check, healthy) in checks {
        text.push_str(&match (is_included(check), healthy) {
            (false, _) => format!("[+]{check} excluded: ok\n"),
            (true, true) => format!("[+]{check} ok\n"),
            (true, false) => format!("[-]{check} failed: reason withheld\n"),
        });
    }
    let is_unknown = |name: &&str| checks.iter().all(|(check, _)| check != name);
    let unknown: BTreeSet<&str> = excluded.iter().copied().filter(is_unknown).collect();
    if !unknown.is_empty() {
        let names: Vec<String> = unknown.iter().map(|name| format!("{name:?}")).collect();
        let names = names.join(",");
        text.push_str(&format!("warn: some health checks cannot be excluded: no matches for {names}\n"));
    }
    let (code, verdict) =
        if healthy { (StatusCode::OK, "passed") } else { (StatusCode::INTERNAL_SERVER_ERROR, "failed") };
    text.push_str(&format!("{name} check {verdict}\n"));
    plain_text_without_sniffing(code, text)
}

fn plain_text_without_sniffing(code: StatusCode, text: String) -> Response<Body> {
    let mut response = text_response(code, text);
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;

    async fn report_text(excluded: &[&str], verbose: bool, healthy: bool) -> (u16, String) {
        let response = health_report("readyz", &[("ping", true), ("leader", healthy)], excluded, verbose);
        let code = response.status().as_u16();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        (code, String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn report_has_the_format_of_upstream() {
        assert_eq!(report_text(&[], false, true).await, (200, "ok".into()));
        let all = "[+]ping ok\n[+]leader ok\nreadyz check passed\n";
        assert_eq!(report_text(&[], true, true).await, (200, all.into()));
        let failed = "[+]ping ok\n[-]leader failed: reason withheld\nreadyz check failed\n";
        assert_eq!(report_text(&[], false, false).await, (500, failed.into()));
        assert_eq!(report_text(&["leader"], false, false).await, (200, "ok".into()));
    }
}
