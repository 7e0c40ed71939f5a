//! The audit policy (`audit.k8s.io/v1` Policy): which requests are logged, and in how much detail. Does no
//! I/O.

use resources::encoding::yaml::{self, YamlError};
use serde::Deserialize;

use crate::authorization::resource_with_subresource;

/// Why an audit policy cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AuditPolicyError {
    #[error("cannot parse the audit policy")]
    Syntax(#[from] YamlError),
    #[error("{api_version} {kind} is not a Policy of audit.k8s.io/v1")]
    OtherKind { api_version: String, kind: String },
    /// Has the name of the field, and what is wrong with it.
    #[error("{0}")]
    InvalidField(String),
}

/// Each request is matched against the rules in order, so a longer list would slow down all requests.
const MAX_POLICY_RULES: usize = 1000;

/// How much of a request is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub enum AuditLevel {
    None,
    /// User, verb, resource, time and response code.
    Metadata,
    /// Also the object that the client sent.
    Request,
    /// Also the object in the response.
    RequestResponse,
}

impl AuditLevel {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::None => "None",
            Self::Metadata => "Metadata",
            Self::Request => "Request",
            Self::RequestResponse => "RequestResponse",
        }
    }
}

/// When an event is written while a request is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum AuditStage {
    RequestReceived,
    /// Only for watches and other streams: the response has started.
    ResponseStarted,
    ResponseComplete,
    /// Valid in `omitStages`, but never logged: the agent ends at once when a request panics.
    Panic,
}

impl AuditStage {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::RequestReceived => "RequestReceived",
            Self::ResponseStarted => "ResponseStarted",
            Self::ResponseComplete => "ResponseComplete",
            Self::Panic => "Panic",
        }
    }
}

/// An audit policy. The first rule that matches a request determines its level. Requests that match no rule
/// are not logged.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct AuditPolicy {
    api_version: String,
    kind: String,
    #[serde(default, rename = "metadata")]
    _metadata: serde::de::IgnoredAny,
    #[serde(default)]
    omit_stages: Vec<AuditStage>,
    #[serde(default)]
    omit_managed_fields: bool,
    rules: Vec<AuditPolicyRule>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct AuditPolicyRule {
    level: AuditLevel,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    user_groups: Vec<String>,
    #[serde(default)]
    verbs: Vec<String>,
    #[serde(default)]
    resources: Vec<GroupResources>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    #[serde(default)]
    omit_stages: Vec<AuditStage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct GroupResources {
    #[serde(default)]
    group: String,
    #[serde(default)]
    resources: Vec<String>,
    #[serde(default)]
    resource_names: Vec<String>,
}

/// The attributes of a request that audit policy rules can match.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuditAttributes<'a> {
    pub user: &'a str,
    pub groups: &'a [String],
    pub verb: &'a str,
    pub path: &'a str,
    /// Empty if the request is not for a resource, as are the following fields.
    pub plural: &'a str,
    pub group: &'a str,
    pub subresource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
}

impl AuditAttributes<'_> {
    pub fn resource_with_subresource(&self) -> String {
        resource_with_subresource(self.plural, self.subresource)
    }
}

/// What an audit policy says about one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AuditDecision {
    pub level: AuditLevel,
    pub omit_stages: Vec<AuditStage>,
    pub omit_managed_fields: bool,
}

impl AuditPolicy {
    /// Parses and validates a policy in YAML or JSON. Errors name the invalid field.
    pub fn parse(text: &str) -> Result<Self, AuditPolicyError> {
        let document = yaml::read_document(text)?;
        if let Some(duplicate) = document.duplicate_keys.first() {
            return Err(AuditPolicyError::InvalidField(duplicate.to_string()));
        }
        let policy: Self = document.into_typed()?;
        if (policy.api_version.as_str(), policy.kind.as_str()) != ("audit.k8s.io/v1", "Policy") {
            return Err(AuditPolicyError::OtherKind { api_version: policy.api_version, kind: policy.kind });
        }
        if policy.rules.is_empty() || policy.rules.len() > MAX_POLICY_RULES {
            let why = format!("rules: between 1 and {MAX_POLICY_RULES} rules are required");
            return Err(AuditPolicyError::InvalidField(why));
        }
        for (i, rule) in policy.rules.iter().enumerate() {
            if let Some(why) = rule.find_fault() {
                return Err(AuditPolicyError::InvalidField(format!("rules[{i}].{why}")));
            }
        }
        Ok(policy)
    }

    /// The default policy: logs the metadata of each request once, after the response.
    #[must_use]
    pub fn log_all_metadata() -> Self {
        let rule = AuditPolicyRule {
            level: AuditLevel::Metadata,
            users: Vec::new(),
            user_groups: Vec::new(),
            verbs: Vec::new(),
            resources: Vec::new(),
            namespaces: Vec::new(),
            non_resource_urls: Vec::new(),
            omit_stages: Vec::new(),
            omit_managed_fields: None,
        };
        Self {
            api_version: "audit.k8s.io/v1".to_owned(),
            kind: "Policy".to_owned(),
            _metadata: serde::de::IgnoredAny,
            omit_stages: vec![AuditStage::RequestReceived],
            omit_managed_fields: false,
            rules: vec![rule],
        }
    }

    pub(crate) fn evaluate(&self, attributes: &AuditAttributes<'_>) -> AuditDecision {
        let Some(rule) = self.rules.iter().find(|rule| rule.matches(attributes)) else {
            return AuditDecision {
                level: AuditLevel::None,
                omit_stages: Vec::new(),
                omit_managed_fields: false,
            };
        };
        let omit = self.omit_stages.iter().chain(&rule.omit_stages).copied().collect();
        let omit_managed_fields = rule.omit_managed_fields.unwrap_or(self.omit_managed_fields);
        AuditDecision { level: rule.level, omit_stages: omit, omit_managed_fields }
    }
}

impl AuditPolicyRule {
    /// Returns the first invalid field, and what is wrong with it.
    fn find_fault(&self) -> Option<String> {
        let selects_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if selects_resources && !self.non_resource_urls.is_empty() {
            return Some("nonResourceURLs: cannot be combined with resources or namespaces".to_owned());
        }
        let bad = |url: &&String| *url != "*" && !url.starts_with('/');
        if let Some(url) = self.non_resource_urls.iter().find(bad) {
            return Some(format!("nonResourceURLs: {url:?} does not begin with \"/\""));
        }
        let inner = |url: &&String| url.trim_end_matches('*').contains('*') || url.ends_with("**");
        if let Some(url) = self.non_resource_urls.iter().find(inner) {
            return Some(format!("nonResourceURLs: {url:?} may have \"*\" at its end only"));
        }
        let named = |of: &&GroupResources| !of.resource_names.is_empty() && of.resources.is_empty();
        if self.resources.iter().any(|of| named(&of)) {
            return Some("resources: resourceNames requires resources".to_owned());
        }
        None
    }

    fn matches(&self, attributes: &AuditAttributes<'_>) -> bool {
        let any = |words: &[String], word: &str| words.is_empty() || words.iter().any(|own| own == word);
        if !any(&self.users, attributes.user)
            || !any(&self.verbs, attributes.verb)
            || !(self.user_groups.is_empty()
                || self.user_groups.iter().any(|group| attributes.groups.contains(group)))
        {
            return false;
        }
        if !self.resources.is_empty() || !self.namespaces.is_empty() {
            return !attributes.plural.is_empty()
                && any(&self.namespaces, attributes.namespace)
                && (self.resources.is_empty() || self.resources.iter().any(|of| of.matches(attributes)));
        }
        if !self.non_resource_urls.is_empty() {
            return attributes.plural.is_empty()
                && self.non_resource_urls.iter().any(|url| matches_path(url, attributes.path));
        }
        true
    }
}

impl GroupResources {
    fn matches(&self, attributes: &AuditAttributes<'_>) -> bool {
        self.group == attributes.group
            && (self.resources.is_empty()
                || self.resources.iter().any(|own| matches_resource(own, attributes)))
            && (self.resource_names.is_empty()
                || self.resource_names.iter().any(|own| own == attributes.name))
    }
}

/// Matches an entry of a rule's `resources`: `pods`, `pods/log`, `pods/*`, `*/scale` or `*`.
fn matches_resource(entry: &str, attributes: &AuditAttributes<'_>) -> bool {
    match entry.split_once('/') {
        None => entry == "*" || (entry == attributes.plural && attributes.subresource.is_empty()),
        Some(("*", sub)) => sub == attributes.subresource && !sub.is_empty(),
        Some((plural, "*")) => plural == attributes.plural,
        Some((plural, sub)) => plural == attributes.plural && sub == attributes.subresource,
    }
}

fn matches_path(pattern: &str, path: &str) -> bool {
    pattern == path || pattern.strip_suffix('*').is_some_and(|start| path.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::describe_error;

    const SAMPLE: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
metadata: {name: mine}
omitStages: [RequestReceived]
rules:
- level: None
  users: [system:kube-proxy]
  verbs: [watch]
  resources: [{group: '', resources: [endpoints, services]}]
- level: None
  userGroups: [system:authenticated]
  nonResourceURLs: ['/api*', /version]
- level: Request
  resources: [{resources: [configmaps], resourceNames: [seen]}]
  namespaces: [kube-system]
  omitManagedFields: yes
- level: Metadata
  resources: [{resources: [secrets, pods/log, '*/scale']}, {group: apps}]
  omitStages: [ResponseStarted]
- level: RequestResponse
  namespaces: ['']
";

    fn level_for(asked: &AuditAttributes<'_>) -> AuditLevel {
        AuditPolicy::parse(SAMPLE).unwrap().evaluate(asked).level
    }

    #[test]
    fn first_matching_rule_determines_the_level() {
        let groups = ["system:authenticated".to_owned()];
        let watch = |user| AuditAttributes {
            user,
            verb: "watch",
            plural: "services",
            namespace: "a",
            ..AuditAttributes::default()
        };
        assert_eq!(level_for(&watch("system:kube-proxy")), AuditLevel::None);
        let path =
            |path| AuditAttributes { groups: &groups, verb: "get", path, ..AuditAttributes::default() };
        assert_eq!(level_for(&path("/apis/apps")), AuditLevel::None);
        // Matches no rule, because the remaining rules are about resources.
        assert_eq!(level_for(&path("/metrics")), AuditLevel::None);
        let map = |namespace, name| AuditAttributes {
            verb: "update",
            plural: "configmaps",
            namespace,
            name,
            ..AuditAttributes::default()
        };
        assert_eq!(level_for(&map("kube-system", "seen")), AuditLevel::Request);
        assert_eq!(level_for(&map("kube-system", "other")), AuditLevel::None);
        assert_eq!(level_for(&map("default", "seen")), AuditLevel::None);
        let part = |group, plural, subresource| AuditAttributes {
            group,
            plural,
            subresource,
            namespace: "default",
            ..AuditAttributes::default()
        };
        assert_eq!(level_for(&part("", "pods", "log")), AuditLevel::Metadata);
        assert_eq!(level_for(&part("", "pods", "")), AuditLevel::None);
        assert_eq!(level_for(&part("", "replicationcontrollers", "scale")), AuditLevel::Metadata);
        assert_eq!(level_for(&part("apps", "deployments", "status")), AuditLevel::Metadata);
        assert_eq!(level_for(&part("batch", "jobs", "")), AuditLevel::None);
        assert_eq!(
            level_for(&AuditAttributes { plural: "nodes", ..AuditAttributes::default() }),
            AuditLevel::RequestResponse
        );
        let decided = AuditPolicy::parse(SAMPLE).unwrap().evaluate(&part("", "secrets", ""));
        assert_eq!(decided.omit_stages, [AuditStage::RequestReceived, AuditStage::ResponseStarted]);
        assert!(!decided.omit_managed_fields);
    }

    #[test]
    fn errors_name_the_invalid_field() {
        for (text, why) in [
            ("apiVersion: v1\nkind: Policy\nrules: [{level: None}]", "not a Policy"),
            ("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: []", "rules: between"),
            (
                "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: All}]",
                "rules[0].level: unknown variant `All`",
            ),
            ("rules: []\nrules: []", "line 2: key \"rules\" already set"),
            (
                "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: None, user: [a]}]",
                "unknown field `user`",
            ),
            (
                "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: None, namespaces: [a], nonResourceURLs: [/a]}]",
                "rules[0].nonResourceURLs",
            ),
            (
                "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: None, nonResourceURLs: ['/*/a']}]",
                "at its end",
            ),
        ] {
            let error = describe_error(&AuditPolicy::parse(text).unwrap_err());
            assert!(error.contains(why), "{text}: {error}");
        }
    }

    #[test]
    fn default_policy_logs_metadata_of_each_request_once() {
        let decided = AuditPolicy::log_all_metadata().evaluate(&AuditAttributes::default());
        assert_eq!(
            (decided.level, decided.omit_stages),
            (AuditLevel::Metadata, vec![AuditStage::RequestReceived])
        );
    }
}
