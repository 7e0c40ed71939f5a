//! The list of the sites' certificates, and the download of the home CA's certificate.

use askama::Template;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use certificate_rules::{CertificateState, ListedCertificate};
use http::header;
use jiff::Timestamp;
use problem_kinds::as_sentence;
use problems::text::{MAX_LIST_ITEMS, sanitize_name, sanitize_names};

use crate::pages::frame::PageFrame;
use crate::pages::handler::{HandlerState, html_response, not_found};
use crate::status::MAX_ROWS;

const NO_HOME_CA: &str = "this node knows no home CA: run kube-config certificates home-ca\n";

#[derive(Template)]
#[template(path = "certificates.html")]
struct CertificatesTemplate {
    frame: PageFrame,
    rows: Vec<CertificateRow>,
    total: usize,
    /// The home CA's fingerprint, with spaces at which a line can end.
    fingerprint: Option<String>,
}

/// Has no message of a CA or a DNS provider, because the page needs no sign-in.
struct CertificateRow {
    hosts: Vec<String>,
    sites: Vec<String>,
    issuer: String,
    state: &'static str,
    css_class: &'static str,
    renewal_date: String,
    expiry_date: String,
    failure: Option<String>,
}

impl CertificateRow {
    fn new(certificate: &ListedCertificate, now: Timestamp) -> Self {
        let state = certificate.state(now.as_second());
        let css_class = match state {
            CertificateState::Valid => "good",
            CertificateState::Pending | CertificateState::NotRenewed => "busy",
            CertificateState::NotIssued | CertificateState::Expired => "bad",
        };
        let format_date = |seconds: Option<i64>| {
            let time = seconds.and_then(|seconds| Timestamp::from_second(seconds).ok());
            time.map(|time| time.strftime("%Y-%m-%d").to_string()).unwrap_or_default()
        };
        let sites = certificate.sites.iter().take(MAX_LIST_ITEMS);
        Self {
            hosts: sanitize_names(certificate.hosts.iter().map(String::as_str)),
            sites: sites.map(|site| sanitize_name(&format!("{}/{}", site.namespace, site.name))).collect(),
            issuer: sanitize_name(certificate.issuer.display_name()),
            state: state.display_name(),
            css_class,
            renewal_date: match certificate.is_managed() {
                true => format_date(certificate.renews_at),
                false => "not renewed by Bramble".to_owned(),
            },
            expiry_date: format_date(certificate.expires_at),
            failure: certificate.failure.as_ref().map(|failure| as_sentence(failure.cause.description())),
        }
    }
}

pub(crate) async fn get_certificates_page(State(state): State<HandlerState>, frame: PageFrame) -> Response {
    let published = state.config.certificates.borrow().clone().unwrap_or_default();
    let (certificates, now) = (published.certificates, Timestamp::now());
    html_response(&CertificatesTemplate {
        frame,
        rows: certificates.iter().take(MAX_ROWS).map(|listed| CertificateRow::new(listed, now)).collect(),
        total: certificates.len(),
        fingerprint: published
            .home_ca
            .as_deref()
            .and_then(home_ca::fingerprint)
            .map(|text| text.replace(':', " ")),
    })
}

/// Safari on iOS offers to install a response of this media type.
pub(crate) async fn get_home_ca_der(State(state): State<HandlerState>) -> Response {
    match state.config.home_ca_pem().as_deref().and_then(home_ca::certificate_der) {
        Some(der) => ([(header::CONTENT_TYPE, "application/x-x509-ca-cert")], der).into_response(),
        None => not_found(NO_HOME_CA),
    }
}

pub(crate) async fn get_home_ca_pem(State(state): State<HandlerState>) -> Response {
    match state.config.home_ca_pem() {
        Some(pem) => ([(header::CONTENT_TYPE, "application/x-pem-file")], pem).into_response(),
        None => not_found(NO_HOME_CA),
    }
}
