//! Reads the ConfigMap `coredns-custom`, with which users of k3s and of cloud providers extend CoreDNS. Its entries are
//! parts of a Corefile. The directives `forward`, `hosts`, `rewrite name` and `template` are supported, others are reported.

mod directive_error;
mod record_template;
mod rewrite;
mod rules;
mod syntax;
mod template;
#[cfg(test)]
mod tests;
mod zones;

use std::collections::BTreeMap;

use hickory_proto::rr::Name;
use k8s_openapi::api::core::v1::ConfigMap;

use self::directive_error::DirectiveError;
use crate::custom_names::{CustomNameError, CustomNames};
use rewrite::RewriteRule;
pub(crate) use rules::{QuestionRules, RuleOutcome};
use syntax::{Directive, LineError, parse_directives};
use template::ResponseTemplate;
use zones::{parse_zones, remove_scheme_and_port};

/// The ConfigMap that also extends CoreDNS on k3s.
pub(crate) const CUSTOM_CONFIG_MAP: &str = "coredns-custom";
pub(crate) const CUSTOM_CONFIG_MAP_NAMESPACE: &str = "kube-system";
/// Directives that have no effect here, or that always apply.
const IGNORED_DIRECTIVES: [&str; 14] = [
    "any",
    "bind",
    "bufsize",
    "cache",
    "debug",
    "errors",
    "health",
    "loadbalance",
    "log",
    "loop",
    "minimal",
    "prometheus",
    "ready",
    "reload",
];
/// Options of the directive `hosts` that have no effect here.
const IGNORED_HOSTS_OPTIONS: [&str; 4] = ["fallthrough", "no_reverse", "reload", "ttl"];
/// The value of `forward` for the name servers of the node.
const NODE_RESOLV_CONF: &str = "/etc/resolv.conf";

/// A line that has no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}, line {line}: {reason}")]
pub struct CorefileProblem {
    /// The key in the ConfigMap.
    key: String,
    line: usize,
    reason: String,
}

/// The content of the ConfigMap.
#[derive(Clone, Debug, Default)]
pub(crate) struct CustomCorefile {
    pub(crate) names: CustomNames,
    pub(crate) rules: QuestionRules,
}

/// Returns the lines that cluster DNS would ignore. There are none unless the ConfigMap is `coredns-custom`.
pub fn find_corefile_problems(config_map: &ConfigMap) -> Vec<CorefileProblem> {
    let is_custom = config_map.metadata.name.as_deref() == Some(CUSTOM_CONFIG_MAP)
        && config_map.metadata.namespace.as_deref() == Some(CUSTOM_CONFIG_MAP_NAMESPACE);
    let data = config_map.data.as_ref().filter(|_| is_custom);
    data.map(|data| parse_custom_corefile(data).1).unwrap_or_default()
}

/// Parses the data of the ConfigMap. Each mistake concerns only its own line or rule.
///
/// As on k3s, keys that end with `.server` have whole server blocks, and those that end with `.override` directives for
/// the root zone. `NodeHosts` has lines in the format of `/etc/hosts`.
pub(crate) fn parse_custom_corefile(
    data: &BTreeMap<String, String>,
) -> (CustomCorefile, Vec<CorefileProblem>) {
    let (mut corefile, mut problems) = (CustomCorefile::default(), Vec::new());
    for (key, text) in data {
        let mut errors = Vec::new();
        if key == "NodeHosts" {
            corefile.add_hosts(&parse_directives(text, &mut errors), &mut errors);
        } else if key.ends_with(".override") {
            corefile.add_server_block(&["."], &parse_directives(text, &mut errors), &mut errors);
        } else if key.ends_with(".server") {
            for server in parse_directives(text, &mut errors) {
                if server.words.is_empty() || server.block.is_empty() {
                    errors.push(server.error("expected a server block such as `example.org { ... }`"));
                } else {
                    corefile.add_server_block(&server.words(), &server.block, &mut errors);
                }
            }
        } else {
            let reason = "the key has to be NodeHosts, or end with .server or .override".to_owned();
            errors.push(LineError { line: 1, reason });
        }
        errors.sort_by_key(|error| error.line);
        let to_problem = |LineError { line, reason }| CorefileProblem { key: key.clone(), line, reason };
        problems.extend(errors.into_iter().map(to_problem));
    }
    (corefile, problems)
}

impl CustomCorefile {
    fn add_server_block(&mut self, zones: &[&str], directives: &[Directive], errors: &mut Vec<LineError>) {
        let zone_names = parse_zones(zones, &[]);
        if let Ok(names) = &zone_names {
            let forwards = directives.iter().any(|directive| directive.words().first() == Some(&"forward"));
            self.rules.add_server_block(names, forwards);
        }
        for directive in directives {
            let result = match (directive.words().as_slice(), &zone_names) {
                (["forward", domain, servers @ ..], _) => {
                    self.add_stub_domains(zones, domain, servers).map_err(|reason| directive.error(reason))
                }
                (["hosts", arguments @ ..], _) => {
                    self.add_hosts(&directive.block, errors);
                    match arguments.first() {
                        Some(argument) if argument.contains('/') => {
                            Err(directive.error("files are not supported: write their lines into this block"))
                        }
                        _ => Ok(()),
                    }
                }
                (["rewrite" | "template", ..], Err(error)) => Err(directive.error(error)),
                (["rewrite", ..], Ok(names)) => {
                    RewriteRule::parse(directive, errors).map(|rule| self.rules.add_rewrite_rule(names, rule))
                }
                (["template", ..], Ok(names)) => self.add_template(directive, names),
                ([name, ..], _) if IGNORED_DIRECTIVES.contains(name) => Ok(()),
                ([name, ..], _) => Err(directive.error(format!("{name} is not supported"))),
                ([], _) => Err(directive.error("a { belongs at the end of the line of its directive")),
            };
            errors.extend(result.err());
        }
    }

    fn add_template(&mut self, directive: &Directive, zones: &[Name]) -> Result<(), LineError> {
        self.rules.add_template(zones, ResponseTemplate::parse(directive, zones)?);
        Ok(())
    }

    fn add_hosts(&mut self, lines: &[Directive], errors: &mut Vec<LineError>) {
        for line in lines {
            match line.words().as_slice() {
                [option, ..] if IGNORED_HOSTS_OPTIONS.contains(option) => {}
                [] => errors.push(line.error("unexpected {")),
                [address] => errors.push(line.error(format!("{address} has no name"))),
                [address, names @ ..] => {
                    // A mistake in one name does not concern the others.
                    let results = names.iter().map(|name| self.names.add_host(name, address));
                    let name_errors: Vec<CustomNameError> = results.filter_map(Result::err).collect();
                    errors.extend(name_errors.first().map(|error| line.error(error)));
                }
            }
        }
    }

    fn add_stub_domains(
        &mut self,
        zones: &[&str],
        domain: &str,
        servers: &[&str],
    ) -> Result<(), DirectiveError> {
        if servers.is_empty() {
            return Err(DirectiveError::NoServer);
        }
        // Without this entry, the node's servers answer as well.
        if servers == [NODE_RESOLV_CONF] {
            return Ok(());
        }
        let domains = if domain == "." { zones } else { &[domain] };
        for domain in domains {
            let result = self.names.add_stub_domain(remove_scheme_and_port(domain), servers.iter().copied());
            result?;
        }
        Ok(())
    }
}
