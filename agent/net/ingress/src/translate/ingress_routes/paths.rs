//! Translates the paths of Ingresses.

use ingress_server::routing::request_matcher::{
    PathMatcher, compile_regex, decode_regex_escapes, literal_prefix,
};
use ingress_server::routing::table::ProtectedPath;
use k8s_openapi::api::networking::v1::HTTPIngressPath;
use regex::Regex;

use crate::translate::annotations::IngressAnnotations;

/// ACME servers request these paths without TLS and without a password.
const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge";
/// Without these characters, a path with `rewrite-target` is an ordinary path.
const REGEX_CHARACTERS: [char; 14] = ['(', ')', '[', ']', '{', '}', '*', '+', '?', '|', '^', '$', '\\', ' '];

/// A path of an Ingress as the user wrote it.
pub(super) struct IngressPath<'a> {
    pub text: &'a str,
    pub is_exact: bool,
    is_implementation_specific: bool,
}

impl<'a> IngressPath<'a> {
    pub fn new(path: &'a HTTPIngressPath) -> Self {
        Self {
            text: path.path.as_deref().filter(|path| !path.is_empty()).unwrap_or("/"),
            is_exact: path.path_type == "Exact",
            is_implementation_specific: path.path_type == "ImplementationSpecific",
        }
    }

    /// Whether the path is the directory of challenges, or a token in it.
    pub fn is_acme_challenge(&self) -> bool {
        let Some(rest) = self.text.strip_prefix(ACME_CHALLENGE_PATH) else { return false };
        let is_token =
            |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        rest.is_empty() || rest.strip_prefix('/').is_some_and(is_token)
    }

    /// Whether the path is an expression that can only match challenges.
    pub fn is_acme_challenge_regex(&self) -> bool {
        literal_prefix(self.text).starts_with(ACME_CHALLENGE_PATH)
    }

    pub fn is_root(&self) -> bool {
        self.text == "/" && !self.is_exact
    }

    pub fn has_regex_characters(&self) -> bool {
        self.text.contains(REGEX_CHARACTERS)
    }

    pub fn literal_matcher(&self) -> PathMatcher {
        if self.is_exact { PathMatcher::from_exact(self.text) } else { PathMatcher::from_prefix(self.text) }
    }

    /// Compiles the path as ingress-nginx does: it matches the start of a request's path, without regard to case.
    pub fn compile(&self) -> Result<Regex, regex::Error> {
        self.compile_text(self.text)
    }

    fn compile_text(&self, text: &str) -> Result<Regex, regex::Error> {
        let end = if self.is_exact { "$" } else { "" };
        compile_regex(&format!("(?is)^(?:{}){end}", decode_regex_escapes(text)))
    }

    /// Describes the requests that the access rules of this path have to cover. `matcher` is the matcher of its route.
    pub fn protection(&self, matcher: &PathMatcher, annotations: &IngressAnnotations) -> ProtectedPath {
        let is_regex = matches!(matcher, PathMatcher::Regex { .. });
        ProtectedPath {
            regex_matcher: (!is_regex).then(|| self.regex_matcher()),
            is_implementation_specific: self.is_implementation_specific
                || (annotations.has_text_prefixes && !self.is_exact),
            covers_exact_hosts: !annotations.is_for_nginx,
            ..ProtectedPath::new(matcher)
        }
    }

    fn regex_matcher(&self) -> PathMatcher {
        let regex = match self.text.strip_suffix('/').filter(|_| !self.is_exact) {
            Some(directory) => self.compile_text(&format!("{directory}(?:/|$)")),
            None => self.compile(),
        };
        match regex {
            Ok(regex) => PathMatcher::Regex { regex, source: self.text.to_owned() },
            Err(_) => PathMatcher::from_unsupported_regex(self.text),
        }
    }
}
