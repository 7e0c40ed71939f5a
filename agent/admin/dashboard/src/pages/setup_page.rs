//! The page of a node that is in no cluster.

use std::net::IpAddr;

use askama::Template;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{Method, StatusCode};

use crate::OutsideVisitor;
use crate::pages::frame::PageFrame;
use crate::pages::handler::{accepts_html, html_response};
use crate::web::host_names::has_local_host;
use crate::web::{add_security_headers, find_asset, refuse_method};

/// All of it is shown without a sign-in.
#[derive(Clone, Debug, Default)]
pub struct NodeSetupFacts {
    pub name: String,
    pub address: Option<IpAddr>,
    pub board: Option<String>,
    pub mistakes: Vec<String>,
}

#[derive(Template)]
#[template(path = "setup.html")]
struct SetupTemplate {
    frame: PageFrame,
    facts: NodeSetupFacts,
}

/// Answers any request to the port of the status pages.
pub fn answer_without_cluster(facts: NodeSetupFacts, request: &Request) -> Response {
    let is_start_page = request.uri().path() == "/";
    let response = if ![Method::GET, Method::HEAD].contains(request.method()) {
        refuse_method()
    } else if request.extensions().get::<OutsideVisitor>().is_some() || !has_local_host(request) {
        (
            StatusCode::FORBIDDEN,
            "Open this page from the home network, with the node's address or its local name.\n",
        )
            .into_response()
    } else if let Some(asset) = find_asset(request.uri().path()) {
        asset
    } else if is_start_page || accepts_html(request.headers()) {
        let status = if is_start_page { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        (status, html_response(&SetupTemplate { frame: PageFrame::anonymous(&facts.name), facts }))
            .into_response()
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "This node is in no cluster.\n").into_response()
    };
    add_security_headers(response)
}
