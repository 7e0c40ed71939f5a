//! Steps that check or change a request on its way to the application, in the order that the user gave them.

pub mod forward_auth;
pub mod headers;
pub mod path_change;
pub mod redirects;
pub mod request_limit;
pub mod request_template;

use std::sync::Arc;

use http::{HeaderMap, HeaderName, StatusCode};
use ipnet::IpNet;

use self::forward_auth::ForwardAuth;
use self::headers::HeadersFilter;
use self::path_change::PathChange;
use self::redirects::RedirectFilter;
use self::request_limit::RequestLimit;
use crate::auth::password_file::BasicAuth;

#[derive(Clone, Debug)]
pub enum RequestFilter {
    Redirect(RedirectFilter),
    Path(PathChange),
    Limit(RequestLimit),
    Headers(Arc<HeadersFilter>),
    /// Clients outside of the networks get the status.
    AllowList {
        networks: Vec<IpNet>,
        status: StatusCode,
        /// False if the list is one of the default middlewares of all sites.
        is_own: bool,
    },
    BasicAuth {
        auth: BasicAuth,
        /// Whether the application gets the request without the password.
        removes_credentials: bool,
        /// The header in which the application gets the name of the user.
        user_header: Option<HeaderName>,
    },
    ForwardAuth(Arc<ForwardAuth>),
    /// Only removes the headers that the service would set, on a path that needs no sign-in.
    SkippedForwardAuth(Arc<ForwardAuth>),
}

impl RequestFilter {
    pub fn is_authentication(&self) -> bool {
        matches!(self, Self::BasicAuth { .. } | Self::ForwardAuth(_))
    }

    pub fn is_alternative_authentication(&self) -> bool {
        matches!(self, Self::ForwardAuth(auth) if auth.is_alternative)
    }

    pub fn restricts_access(&self) -> bool {
        self.is_authentication() || matches!(self, Self::AllowList { .. })
    }

    /// Returns what remains of the filter for ACME challenges, which need no sign-in and no TLS.
    pub fn for_acme_challenge(&self) -> Option<Self> {
        match self {
            Self::ForwardAuth(auth) => Some(Self::SkippedForwardAuth(auth.clone())),
            Self::SkippedForwardAuth(_) | Self::AllowList { .. } | Self::Headers(_) | Self::Limit(_) => {
                Some(self.clone())
            }
            Self::BasicAuth { user_header, .. } => {
                let mut filter = HeadersFilter::default();
                filter.request.remove.push(user_header.clone()?);
                Some(Self::Headers(Arc::new(filter)))
            }
            Self::Redirect(_) | Self::Path(_) => None,
        }
    }
}

/// Removes headers that only the proxy may set. `is_reserved` gets names in the form of [`canonical_header_name`].
pub(crate) fn remove_reserved_headers(headers: &mut HeaderMap, is_reserved: impl Fn(&str) -> bool) {
    let names = headers.keys().filter(|name| is_reserved(&canonical_header_name(name)));
    for name in names.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// CGI and PHP treat `Remote_User` and `Remote.User` like `Remote-User`.
pub(crate) fn canonical_header_name(name: &HeaderName) -> String {
    name.as_str().replace(|character: char| !character.is_ascii_alphanumeric(), "-")
}
