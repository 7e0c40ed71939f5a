//! Keeps the tokens of users who have signed in. Their browsers only have a random ID: browsers send a cookie to all
//! ports of a node, so other programs there see it.

use std::collections::VecDeque;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, header};
use parking_lot::Mutex;
use subtle::ConstantTimeEq;
use tokio::time::Instant;

use crate::VisitorAddress;
use crate::web::sign_in::is_token;

const SESSION_COOKIE: &str = "bramble-session";
/// A new session ends the oldest one if there are already so many.
const MAX_SESSIONS: usize = 64;

/// The sessions since the start of the agent, and the links that start one.
#[derive(Default)]
pub struct SessionStore {
    /// Oldest first.
    sessions: Mutex<VecDeque<Session>>,
    /// The ID is the code of the link.
    links: Mutex<Vec<(Session, Instant)>>,
}

struct Session {
    id: u128,
    token: String,
    /// Other clients cannot use the ID.
    client: Option<VisitorAddress>,
}

impl Session {
    /// Compares in constant time, because the ID is a secret.
    fn has_id(&self, id: u128) -> bool {
        self.id.to_ne_bytes().ct_eq(&id.to_ne_bytes()).into()
    }
}

impl SessionStore {
    /// Returns the path of a link that starts a session with this token. It works once, and only within `lifetime`.
    pub fn create_link(&self, token: String, lifetime: Duration) -> String {
        let (id, now, mut links) = (rand::random(), Instant::now(), self.links.lock());
        links.retain(|(_, expiry)| now < *expiry);
        links.push((Session { id, token, client: None }, now + lifetime));
        format!("/login/{id:032x}")
    }

    /// Returns the token of a link, and makes the link invalid.
    pub(crate) fn use_link(&self, code: &str) -> Option<String> {
        let (id, mut links) = (u128::from_str_radix(code, 16).ok()?, self.links.lock());
        let index = links.iter().position(|(link, expiry)| link.has_id(id) && Instant::now() < *expiry)?;
        Some(links.swap_remove(index).0.token)
    }

    /// Starts a session, and returns its ID.
    pub(crate) fn start(&self, token: &str, client: Option<VisitorAddress>) -> u128 {
        let id = rand::random();
        let mut sessions = self.sessions.lock();
        if sessions.len() >= MAX_SESSIONS {
            sessions.pop_front();
        }
        sessions.push_back(Session { id, token: token.to_owned(), client });
        id
    }

    /// Ends the session of a request.
    pub(crate) fn end(&self, headers: &HeaderMap) {
        let Some(id) = session_id(headers) else { return };
        self.sessions.lock().retain(|session| !session.has_id(id));
    }

    /// Returns the token of a request: from the header that programs send, or from the browser's session.
    pub(crate) fn request_token(
        &self,
        headers: &HeaderMap,
        client: Option<VisitorAddress>,
    ) -> Option<String> {
        let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        if let Some(token) = authorization.and_then(|value| value.strip_prefix("Bearer ")) {
            return Some(token.trim()).filter(|token| is_token(token)).map(str::to_owned);
        }
        let id = session_id(headers)?;
        let sessions = self.sessions.lock();
        let session = sessions.iter().find(|session| session.has_id(id) && session.client == client)?;
        Some(session.token.clone())
    }
}

pub(crate) fn has_session_cookie(headers: &HeaderMap) -> bool {
    session_id(headers).is_some()
}

fn session_id(headers: &HeaderMap) -> Option<u128> {
    let cookies = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs =
        cookies.flat_map(|cookies| cookies.split(';')).filter_map(|pair| pair.trim().split_once('='));
    let (_, id) = pairs.find(|(name, _)| *name == SESSION_COOKIE)?;
    u128::from_str_radix(id, 16).ok()
}

/// Creates the header that stores the ID of a session in the browser until it is closed. `None` deletes the cookie.
pub(crate) fn session_cookie(id: Option<u128>, is_encrypted: bool) -> Option<HeaderValue> {
    let secure = if is_encrypted { "; Secure" } else { "" };
    let (id, lifetime) = id.map_or((String::new(), "; Max-Age=0"), |id| (format!("{id:032x}"), ""));
    let cookie = format!("{SESSION_COOKIE}={id}; Path=/; HttpOnly; SameSite=Strict{secure}{lifetime}");
    let mut cookie = HeaderValue::try_from(cookie).ok()?;
    cookie.set_sensitive(true);
    Some(cookie)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn headers(name: header::HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().unwrap())])
    }

    fn client(number: u8) -> Option<VisitorAddress> {
        Some(VisitorAddress(Ipv4Addr::new(192, 168, 1, number).into()))
    }

    #[test]
    fn only_the_client_that_signed_in_can_use_a_session() {
        let sessions = SessionStore::default();
        let id = sessions.start("abc", client(1));
        let cookie = headers(header::COOKIE, &format!("a=b; bramble-session={id:032x}; c=d"));
        assert_eq!(sessions.request_token(&cookie, client(1)).as_deref(), Some("abc"));
        assert_eq!(sessions.request_token(&cookie, client(2)), None);
        let other_id = headers(header::COOKIE, &format!("bramble-session={:032x}", id ^ 1));
        assert_eq!(sessions.request_token(&other_id, client(1)), None);
        sessions.end(&cookie);
        assert_eq!(sessions.request_token(&cookie, client(1)), None);
    }

    #[test]
    fn number_of_sessions_is_limited() {
        let sessions = SessionStore::default();
        for _ in 0..=MAX_SESSIONS {
            sessions.start("abc", None);
        }
        assert_eq!(sessions.sessions.lock().len(), MAX_SESSIONS);
    }

    #[test]
    fn programs_send_the_token_in_a_header() {
        let token = |value: &str| {
            SessionStore::default().request_token(&headers(header::AUTHORIZATION, value), client(1))
        };
        assert_eq!(token("Bearer xyz").as_deref(), Some("xyz"));
        assert_eq!(token("Basic abc"), None);
    }

    #[test]
    fn cookie_is_out_of_reach_of_scripts_and_other_sites() {
        let cookie =
            |id, is_encrypted| session_cookie(id, is_encrypted).unwrap().to_str().unwrap().to_owned();
        let id = "0000000000000000000000000000000a";
        assert_eq!(
            cookie(Some(10), false),
            format!("bramble-session={id}; Path=/; HttpOnly; SameSite=Strict")
        );
        assert!(cookie(Some(10), true).ends_with("; Secure"));
        assert!(cookie(None, false).ends_with("; Max-Age=0"));
    }
}
