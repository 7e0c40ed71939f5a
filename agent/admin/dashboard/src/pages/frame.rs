//! What the layout around each page shows: the node, the user's session, and the time of the data.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use http::Uri;
use http::request::Parts;
use jiff::Timestamp;
use problems::text::{ObjectTime, encode_url_component};

use crate::pages::handler::{HandlerState, UserToken};
use crate::web::sessions::has_session_cookie;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionState {
    Anonymous,
    SignedIn,
    /// The browser has a cookie, but its token has expired or the agent has restarted.
    Ended,
}

pub(crate) struct PageFrame {
    pub(crate) node_name: String,
    pub(crate) session: SessionState,
    /// `None` unless the user is signed in.
    pub(crate) token: Option<String>,
    uri: Uri,
    now: Timestamp,
}

impl PageFrame {
    pub(crate) fn anonymous(node_name: &str) -> Self {
        Self {
            node_name: node_name.to_owned(),
            session: SessionState::Anonymous,
            token: None,
            uri: Uri::default(),
            now: Timestamp::now(),
        }
    }

    pub(crate) fn is_signed_in(&self) -> bool {
        self.session == SessionState::SignedIn
    }

    pub(crate) fn sign_in_path(&self) -> String {
        sign_in_path(&self.uri)
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.now
    }

    pub(crate) fn time_of_day(&self) -> String {
        ObjectTime(Some(self.now)).time_of_day()
    }
}

/// The path of a sign-in that returns to this page, with its filter.
pub(crate) fn sign_in_path(page: &Uri) -> String {
    format!("/login?next={}", encode_url_component(page.path_and_query().map_or("/", |path| path.as_str())))
}

impl FromRequestParts<HandlerState> for PageFrame {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, state: &HandlerState) -> Result<Self, Infallible> {
        let Ok(UserToken(mut token)) = UserToken::from_request_parts(parts, state).await;
        if let Some(text) = &token
            && state.token_client.has_expired(text).await
        {
            token = None;
        }
        let session = match token {
            Some(_) => SessionState::SignedIn,
            None if has_session_cookie(&parts.headers) => SessionState::Ended,
            None => SessionState::Anonymous,
        };
        Ok(Self { session, token, uri: parts.uri.clone(), ..Self::anonymous(&state.config.node_name) })
    }
}
