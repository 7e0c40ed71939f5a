//! Passes a request through the filters of its route, and the response back through them.

use std::sync::Arc;

use http::header::{AUTHORIZATION, ORIGIN, STRICT_TRANSPORT_SECURITY};
use http::{HeaderMap, HeaderValue, Response};

use super::site_outcomes::SignInResponse;
use super::{
    EarlyResponse, ProxiedRequest, RequestHandler, RoutedRequest, forbidden_network, invalid_address,
    unauthorized_response,
};
use crate::limits::transfer::Transfer;
use crate::routing::filters::forward_auth::ForwardAuth;
use crate::routing::filters::headers::HeadersFilter;
use crate::routing::filters::{RequestFilter, canonical_header_name, remove_reserved_headers};
use crate::serving::message_body::ResponseBody;

/// What a filter does with the response, whether it comes from the application or from a later filter.
enum ResponseChange<'a> {
    AuthCookies(&'a ForwardAuth, Vec<HeaderValue>),
    Headers { filter: &'a HeadersFilter, origin: Option<HeaderValue>, is_encrypted: bool },
}

impl ResponseChange<'_> {
    fn apply(self, response: &mut Response<ResponseBody>) {
        let (status, headers) = (response.status(), response.headers_mut());
        match self {
            Self::AuthCookies(auth, cookies) => auth.add_cookies(&cookies, status, headers),
            Self::Headers { filter, origin, is_encrypted } => {
                if let Some(cors) = &filter.cors {
                    cors.add_headers(origin.as_ref(), headers);
                }
                if let Some(hsts) = filter.hsts.as_ref().filter(|_| is_encrypted) {
                    headers.insert(STRICT_TRANSPORT_SECURITY, hsts.clone());
                }
                filter.response.apply(headers);
            }
        }
    }
}

impl RequestHandler {
    /// `is_admitted` says that the client needs no alternative authentication.
    pub(super) async fn filter_and_forward(
        &self,
        routed: &RoutedRequest,
        mut request: ProxiedRequest,
        is_admitted: bool,
        transfer: &Arc<Transfer>,
    ) -> Response<ResponseBody> {
        let mut changes = Vec::new();
        let result = async {
            for filter in &routed.route.policy.filters {
                changes.extend(self.apply_filter(filter, routed, &mut request, is_admitted, transfer).await?);
                if matches!(filter, RequestFilter::Headers(filter) if filter.is_preflight(&request.head)) {
                    return Ok(Response::new(ResponseBody::empty()));
                }
            }
            self.forward_to_backend(routed, request, transfer).await
        };
        let mut response = result.await.unwrap_or_else(|response| *response);
        for change in changes.into_iter().rev() {
            change.apply(&mut response);
        }
        response
    }

    async fn apply_filter<'a>(
        &self,
        filter: &'a RequestFilter,
        routed: &RoutedRequest,
        request: &mut ProxiedRequest,
        is_admitted: bool,
        transfer: &Arc<Transfer>,
    ) -> Result<Option<ResponseChange<'a>>, EarlyResponse> {
        let head = &mut request.head;
        match filter {
            RequestFilter::Redirect(filter) => {
                if let Some(location) = filter.location(&routed.variables(head), self.ports.https) {
                    return Err(Box::new(routed.redirect(&head.uri, filter.status(&head.method), &location)));
                }
            }
            RequestFilter::Limit(limit) => self.check_limit(limit, routed, transfer)?,
            RequestFilter::Path(change) => change.apply(head).ok_or_else(invalid_address)?,
            RequestFilter::Headers(filter) => {
                let is_encrypted = routed.variables(head).scheme() == "https";
                let origin = head.headers.get(ORIGIN).cloned();
                filter.request.apply_to_request(&mut head.headers);
                return Ok(Some(ResponseChange::Headers { filter, origin, is_encrypted }));
            }
            RequestFilter::AllowList { networks, status, .. } => {
                if !networks.iter().any(|network| network.contains(&routed.client)) {
                    return Err(Box::new(forbidden_network(*status)));
                }
            }
            RequestFilter::BasicAuth { auth, removes_credentials, user_header } => {
                let user = self
                    .signed_in_user(auth, &head.headers)
                    .await
                    .and_then(|user| HeaderValue::from_bytes(user.as_bytes()).ok());
                let user: HeaderValue = user.ok_or_else(|| Box::new(unauthorized_response(auth)))?;
                if *removes_credentials {
                    head.headers.remove(AUTHORIZATION);
                }
                if let Some(name) = user_header {
                    remove_reserved_headers(&mut head.headers, |other| other == canonical_header_name(name));
                    head.headers.insert(name, user);
                }
            }
            RequestFilter::ForwardAuth(auth) if !(auth.is_alternative && is_admitted) => {
                let cookies =
                    self.authenticate(auth, routed, request, transfer).await.map_err(|mut denial| {
                        denial.extensions_mut().insert(SignInResponse);
                        denial
                    })?;
                return Ok(Some(ResponseChange::AuthCookies(auth, cookies)));
            }
            RequestFilter::ForwardAuth(auth) | RequestFilter::SkippedForwardAuth(auth) => {
                auth.set_identity_headers(&mut head.headers, &HeaderMap::new());
            }
        }
        Ok(None)
    }
}
