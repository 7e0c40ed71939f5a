//! The tracing span of a request. It is at debug level, so that it costs nothing at the usual level.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use http::{Request, Response};
use hyper::body::{Frame, SizeHint};
use tracing::{Level, Span};

use super::audit::audit_attributes;
use super::route::Route;
use crate::authorization::User;

/// Returns the span of a request. `user` is `None` if authentication failed.
pub(super) fn request_span(request: &Request<Body>, route: &Route, user: Option<&User>, id: &str) -> Span {
    if !tracing::enabled!(Level::DEBUG) {
        return Span::none();
    }
    let anonymous = User::default();
    let user = user.unwrap_or(&anonymous);
    let attributes = audit_attributes(request, route, user);
    tracing::debug_span!(
        "request",
        id,
        user = user.name,
        verb = attributes.verb,
        resource = attributes.resource_with_subresource(),
        namespace = attributes.namespace,
        name = attributes.name,
    )
}

/// Enters the span whenever the client reads from the response, because watches and other streams do their
/// work then.
pub(super) fn keep_in_body(response: Response<Body>, span: Span) -> Response<Body> {
    if span.is_disabled() {
        return response;
    }
    response.map(|body| Body::new(InstrumentedBody { body, span }))
}

struct InstrumentedBody {
    body: Body,
    span: Span,
}

impl HttpBody for InstrumentedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let _entered = this.span.enter();
        Pin::new(&mut this.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
