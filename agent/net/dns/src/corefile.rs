//! Reads the ConfigMap `coredns-custom`, with which users of k3s and of cloud providers extend CoreDNS. Its entries are
//! parts of a Corefile. Directives that add hosts, names and domains are supported, others are reported.

use std::collections::BTreeMap;

use crate::custom_names::{CustomNameError, CustomNames};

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
pub(crate) struct CorefileProblem {
    /// The key in the ConfigMap.
    pub(crate) key: String,
    pub(crate) line: usize,
    pub(crate) reason: String,
}

/// Parses the data of the ConfigMap. Each mistake concerns only its own line.
///
/// As on k3s, keys that end with `.server` have whole server blocks, and those that end with `.override` directives for
/// all names. `NodeHosts` has lines in the format of `/etc/hosts`.
pub(crate) fn parse_custom_corefile(data: &BTreeMap<String, String>) -> (CustomNames, Vec<CorefileProblem>) {
    let mut parser = CorefileParser::default();
    for (key, text) in data {
        // The words before the `{` of each block that contains the current line.
        let outer_blocks: &[&[&str]] = match key.as_str() {
            "NodeHosts" => &[&["."], &["hosts"]],
            key if key.ends_with(".override") => &[&["."]],
            key if key.ends_with(".server") => &[],
            _ => {
                parser.add_problem(key, 1, "the key has to be NodeHosts, or end with .server or .override");
                continue;
            }
        };
        parser.read_text(key, text, outer_blocks);
    }
    (parser.names, parser.problems)
}

#[derive(Default)]
struct CorefileParser {
    names: CustomNames,
    problems: Vec<CorefileProblem>,
}

impl CorefileParser {
    fn add_problem(&mut self, key: &str, line: usize, reason: impl ToString) {
        self.problems.push(CorefileProblem { key: key.to_owned(), line, reason: reason.to_string() });
    }

    fn read_text(&mut self, key: &str, text: &str, outer_blocks: &[&[&str]]) {
        let mut blocks: Vec<Vec<&str>> = outer_blocks.iter().map(|words| words.to_vec()).collect();
        for (index, line) in text.lines().enumerate() {
            let mut words: Vec<&str> = line
                .split_whitespace()
                .take_while(|word| !word.starts_with('#'))
                .map(|w| w.trim_matches('"'))
                .collect();
            let opens_block = words.last() == Some(&"{");
            if opens_block {
                words.pop();
            }
            let result = match words.as_slice() {
                [] => Ok(()),
                ["}"] if blocks.len() > outer_blocks.len() => {
                    blocks.pop();
                    Ok(())
                }
                ["}"] => Err("this } closes no block".to_owned()),
                words => self.read_line(&blocks, words),
            };
            if let Err(reason) = result {
                self.add_problem(key, index + 1, reason);
            }
            if opens_block {
                blocks.push(words);
            }
        }
        if blocks.len() > outer_blocks.len() {
            self.add_problem(key, text.lines().count(), "a } is missing");
        }
    }

    /// Reads a line within these blocks: a server block, and possibly a directive.
    fn read_line(&mut self, blocks: &[Vec<&str>], words: &[&str]) -> Result<(), String> {
        match blocks {
            [] => Ok(()),
            [zones] => self.read_directive(zones, words),
            [_, directive] => self.read_option(directive, words),
            _ => Ok(()),
        }
    }

    fn read_directive(&mut self, zones: &[&str], words: &[&str]) -> Result<(), String> {
        match words {
            ["forward", domain, servers @ ..] => self.add_stub_domains(zones, domain, servers),
            ["hosts"] => Ok(()),
            ["hosts", argument, ..] if argument.contains('/') => {
                Err("files are not supported: write their lines into this block".to_owned())
            }
            ["hosts", ..] => Ok(()),
            ["rewrite", rule @ ..] => self.add_rewrite_rule(rule),
            ["template", ..] => {
                Err("template is not supported: use hosts with a name such as *.example.org".to_owned())
            }
            [name, ..] if IGNORED_DIRECTIVES.contains(name) => Ok(()),
            [name, ..] => Err(format!("{name} is not supported")),
            [] => Ok(()),
        }
    }

    fn read_option(&mut self, directive: &[&str], words: &[&str]) -> Result<(), String> {
        match (directive, words) {
            (["hosts", ..], [option, ..]) if IGNORED_HOSTS_OPTIONS.contains(option) => Ok(()),
            (["hosts", ..], [address]) => Err(format!("{address} has no name")),
            (["hosts", ..], [address, names @ ..]) => {
                // A mistake in one name does not concern the others.
                let results = names.iter().map(|name| self.names.add_host(name, address));
                let errors: Vec<CustomNameError> = results.filter_map(Result::err).collect();
                errors.first().map_or(Ok(()), |error| Err(error.to_string()))
            }
            (["rewrite", ..], ["answer", ..]) => Ok(()),
            (["rewrite", ..], rule) => self.add_rewrite_rule(rule),
            _ => Ok(()),
        }
    }

    fn add_stub_domains(&mut self, zones: &[&str], domain: &str, servers: &[&str]) -> Result<(), String> {
        if servers.is_empty() {
            return Err("forward needs the address of a name server".to_owned());
        }
        // Without this entry, the node's servers answer as well.
        if servers == [NODE_RESOLV_CONF] {
            return Ok(());
        }
        let domains = if domain == "." { zones } else { &[domain] };
        for domain in domains {
            let result = self.names.add_stub_domain(remove_scheme_and_port(domain), servers.iter().copied());
            result.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Adds a rule such as `name git.example.org web.default.svc.cluster.local`.
    fn add_rewrite_rule(&mut self, rule: &[&str]) -> Result<(), String> {
        let rule = match rule {
            ["stop" | "continue", rest @ ..] => rest,
            _ => rule,
        };
        match rule {
            [] => Ok(()),
            ["name", "exact", alias, target] | ["name", alias, target] => {
                self.names.add_alias(alias, target).map_err(|error| error.to_string())
            }
            _ => Err("only the form `rewrite name FROM TO` is supported".to_owned()),
        }
    }
}

/// Removes the optional parts of a zone such as `dns://example.org:53`.
fn remove_scheme_and_port(zone: &str) -> &str {
    let zone = zone.strip_prefix("dns://").unwrap_or(zone).trim_end_matches(',');
    zone.split_once(':').map_or(zone, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::Name;
    use proptest::prelude::*;

    use super::*;
    use crate::custom_names::CustomTarget;

    fn parse(entries: &[(&str, &str)]) -> (CustomNames, Vec<String>) {
        let entries = entries.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned()));
        let (names, problems) = parse_custom_corefile(&entries.collect());
        (names, problems.iter().map(ToString::to_string).collect())
    }

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    fn stub_servers(names: &CustomNames, text: &str) -> String {
        names.find_stub_domain(&name(text)).map(|(_, servers)| format!("{servers:?}")).unwrap_or_default()
    }

    #[test]
    fn hosts_and_domains_of_k3s_and_aks_examples_are_read() {
        let server = "corp.example:53 lab.example {\n    errors\n    cache 30\n    forward . 10.9.0.1 10.9.0.2:5353 {\n      \
                      max_fails 3\n    }\n}\n# comment\npublic.example {\n  forward . /etc/resolv.conf\n}";
        let overrides = "hosts {\n  192.168.1.50 nas.home nas # the disk\n  fallthrough\n}\nlog\n\
                         rewrite name exact git.home web.default.svc.cluster.local\n\
                         rewrite stop {\n  name \"blog.home\" \"web.default.svc.cluster.local\"\n  answer auto\n}";
        let hosts = "# printers\n192.168.1.60\tprinter.home\n\nfd00::60 printer.home";
        let (names, problems) =
            parse(&[("corp.server", server), ("home.override", overrides), ("NodeHosts", hosts)]);
        assert_eq!(problems, <[&str; 0]>::default());
        for domain in ["a.corp.example.", "lab.example."] {
            assert_eq!(stub_servers(&names, domain), "[10.9.0.1:53, 10.9.0.2:5353]");
        }
        assert_eq!(stub_servers(&names, "public.example."), "");
        assert_eq!(names.find(&name("nas.")), names.find(&name("nas.home.")));
        let printer = ["192.168.1.60".parse().unwrap(), "fd00::60".parse().unwrap()];
        assert_eq!(names.find(&name("printer.home.")), Some(CustomTarget::Addresses(&printer)));
        let service = name("web.default.svc.cluster.local.");
        for alias in ["git.home.", "blog.home."] {
            assert_eq!(names.find(&name(alias)), Some(CustomTarget::Alias(&service)));
        }
    }

    #[test]
    fn mistakes_are_reported_with_their_line_and_concern_no_other() {
        let overrides = "hosts {\n  192.168.1 nas\n  192.168.1.2 a..b tv\n  192.168.1.3\n}\nacl {\n  block\n}\n}\n\
                         forward a.example tls://1.1.1.1\nforward b.example 1.1.1.1\nrewrite name regex (.*) x\nhosts {";
        let (names, problems) = parse(&[("home", "x"), ("home.override", overrides)]);
        assert_eq!(
            problems,
            [
                "home, line 1: the key has to be NodeHosts, or end with .server or .override",
                "home.override, line 2: \"192.168.1\" is not an IP address",
                "home.override, line 3: \"a..b\" is not a DNS name",
                "home.override, line 4: 192.168.1.3 has no name",
                "home.override, line 6: acl is not supported",
                "home.override, line 9: this } closes no block",
                "home.override, line 10: \"tls://1.1.1.1\" is not the address of a name server, such as 192.168.1.1 or \
                 192.168.1.1:53",
                "home.override, line 12: only the form `rewrite name FROM TO` is supported",
                "home.override, line 13: a } is missing",
            ]
        );
        assert!(names.find(&name("tv.")).is_some());
        assert_eq!(stub_servers(&names, "b.example."), "[1.1.1.1:53]");
    }

    proptest! {
        #[test]
        fn arbitrary_texts_cause_no_panic(text in "([a-z.*/:#\" ]{0,9}[{}]?\n?){0,40}", key in "(NodeHosts|a.server|a.override)") {
            parse(&[(key.as_str(), text.as_str())]);
        }
    }
}
