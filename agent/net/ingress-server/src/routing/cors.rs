//! Cross-origin resource sharing: the headers with which a browser lets pages of other sites use an application.

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue};

/// The annotations `enable-cors` and `cors-*`, with ingress-nginx's defaults.
#[derive(Clone, Debug)]
pub struct CorsPolicy {
    /// Origins, which can contain a wildcard as in `https://*.example.com`. `*` allows all origins.
    pub allowed_origins: Vec<String>,
    pub allowed_methods: String,
    pub allowed_headers: String,
    pub exposed_headers: String,
    pub allows_credentials: bool,
    pub max_age_seconds: u32,
}

impl Default for CorsPolicy {
    fn default() -> Self {
        Self {
            allowed_origins: vec!["*".into()],
            allowed_methods: "GET, PUT, POST, DELETE, PATCH, OPTIONS".into(),
            allowed_headers: "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,\
                              Content-Type,Range,Authorization"
                .into(),
            exposed_headers: String::new(),
            allows_credentials: true,
            max_age_seconds: 1_728_000,
        }
    }
}

impl CorsPolicy {
    /// Adds the headers to a response. Replaces those of the application, since a browser refuses duplicates.
    pub fn add_headers(&self, origin: Option<&HeaderValue>, response: &mut HeaderMap) {
        let Some(origin) = self.allowed_origin(origin) else { return };
        if origin != "*" {
            response.append(VARY, HeaderValue::from_static("Origin"));
        }
        response.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let mut insert = |name: HeaderName, text: &str| {
            if let Some(value) =
                HeaderValue::from_bytes(text.as_bytes()).ok().filter(|value| !value.is_empty())
            {
                response.insert(name, value);
            }
        };
        insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, if self.allows_credentials { "true" } else { "" });
        insert(ACCESS_CONTROL_ALLOW_METHODS, &self.allowed_methods);
        insert(ACCESS_CONTROL_ALLOW_HEADERS, &self.allowed_headers);
        insert(ACCESS_CONTROL_EXPOSE_HEADERS, &self.exposed_headers);
        insert(ACCESS_CONTROL_MAX_AGE, &self.max_age_seconds.to_string());
    }

    fn allowed_origin(&self, origin: Option<&HeaderValue>) -> Option<HeaderValue> {
        if self.allowed_origins.iter().any(|pattern| pattern == "*") {
            return Some(HeaderValue::from_static("*"));
        }
        let origin = origin?;
        let text = origin.to_str().ok()?;
        let is_allowed = |pattern: &String| match pattern.split_once('*') {
            Some((start, end)) => {
                let subdomain = text.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
                subdomain.is_some_and(|name| !name.is_empty() && !name.contains(['/', '@', ':']))
            }
            None => pattern == text,
        };
        self.allowed_origins.iter().any(is_allowed).then(|| origin.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_origins_are_allowed() {
        let policy = CorsPolicy {
            allowed_origins: vec!["https://a.example".into(), "https://*.b.example".into()],
            ..CorsPolicy::default()
        };
        let allowed_origin = |policy: &CorsPolicy, origin: &'static str| {
            let mut response = HeaderMap::new();
            policy.add_headers(Some(&HeaderValue::from_static(origin)), &mut response);
            response.get(ACCESS_CONTROL_ALLOW_ORIGIN).map(|value| value.to_str().unwrap().to_owned())
        };
        for origin in ["https://a.example", "https://x.b.example"] {
            assert_eq!(allowed_origin(&policy, origin).as_deref(), Some(origin));
        }
        for origin in ["http://a.example", "https://b.example", "https://evil.example/.b.example", "null"] {
            assert_eq!(allowed_origin(&policy, origin), None, "{origin}");
        }
        assert_eq!(allowed_origin(&CorsPolicy::default(), "https://c.example").as_deref(), Some("*"));
    }
}
