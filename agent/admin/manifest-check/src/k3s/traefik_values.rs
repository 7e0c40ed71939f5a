//! Translates the values of Traefik's chart, and the flags in them, into settings of Bramble.
//!
//! The chart has moved its values several times. For example, the redirect of an entry point was `redirectTo`, then
//! `redirectTo.port`, `redirections` and `http.redirections`. All of them are accepted.

use std::collections::BTreeMap;

use agent_socket::FindingStatus;
use problem_kinds::RemedyCommand;
use resources::rules::ingress_classes::{
    CROSS_NAMESPACE_ANNOTATION, DEFAULT_CERTIFICATE_ANNOTATION, DEFAULT_MIDDLEWARES_ANNOTATION,
    REDIRECT_ANNOTATION, TRUSTED_PROXIES_ANNOTATION,
};
use serde_json::Value;

use super::certificate_command::CertificateCommand;
use crate::text_fields::{TextField, text_fields};

/// The values and flags that concern Traefik's own pod, logs and metrics, in lower case and separated by spaces.
const IRRELEVANT_SECTIONS: &str = "\
    accesslog additionalvolumemounts affinity api autoscaling commonlabels dashboard deployment enabled env \
    envfrom fullnameoverride gateway gatewayclass global hostnetwork hub image ingressclass livenessprobe \
    log logs metrics nameoverride nodeselector persistence ping poddisruptionbudget podsecuritycontext \
    priorityclassname rbac readinessprobe resources securitycontext serviceaccount startupprobe tolerations \
    topologyspreadconstraints tracing updatestrategy volumes";

/// What a value of the chart does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Redirect,
    Middlewares,
    CrossNamespace,
    TrustedProxies,
    TrustsAllClients,
    DefaultCertificate,
    CertificateResolver,
    TlsOptions,
    InsecureBackends,
    Address,
    Port,
    FurtherEntryPoint,
    GatewayApi,
    ExtraObjects,
    Dashboard,
    SourceRanges,
    LimitedExposure,
    LimitedRoutes,
    Plugin,
    OtherRestriction,
    NotKnown,
}

pub(super) struct Advice {
    pub(super) status: FindingStatus,
    pub(super) message: String,
    pub(super) remedy: String,
}

/// The settings that have an effect on routes, with their names as the user wrote them.
pub(super) struct TraefikSettings<'a> {
    fields: BTreeMap<Purpose, Vec<TextField>>,
    /// The namespace of Traefik, which has its Secrets.
    namespace: &'a str,
}

impl<'a> TraefikSettings<'a> {
    pub(super) fn from_values(values: &[Value], namespace: &'a str) -> Self {
        let mut fields: Vec<TextField> = values.iter().flat_map(text_fields).collect();
        // Users copy the chart's whole file of values, with the settings of features that are off.
        let switches =
            fields.iter().filter(|field| field.text == "false" && field.path.ends_with(".enabled"));
        let disabled_sections: Vec<String> =
            switches.map(|field| field.path.trim_end_matches("enabled").to_owned()).collect();
        fields.retain(|field| {
            let is_in = |section: &String| {
                field.path.strip_prefix(section.as_str()).is_some_and(|name| name != "enabled")
            };
            !field.text.is_empty() && !disabled_sections.iter().any(is_in)
        });
        let uses_node_ports = fields.iter().any(|field| {
            (field.path == "hostNetwork" && field.text == "true")
                || (field.path.starts_with("ports.web")
                    && field.path.ends_with(".hostPort")
                    && field.text != "null")
        });
        let mut settings = BTreeMap::<Purpose, Vec<TextField>>::new();
        for field in fields {
            let is_flag = matches!(field.path.as_str(), "additionalArguments" | "globalArguments");
            let field = if is_flag { parse_flag(&field.text) } else { field };
            let path = field.path.trim_start_matches('-').to_lowercase();
            let purpose = match path.strip_prefix(if is_flag { "entrypoints." } else { "ports." }) {
                Some(rest) => classify_entry_point(rest, &field.text),
                None => classify(&path, &field.text, uses_node_ports),
            };
            if let Some(purpose) = purpose {
                settings.entry(purpose).or_default().push(field);
            }
        }
        Self { fields: settings, namespace }
    }

    /// The recommended annotations of the IngressClass that decide how routes are served.
    pub(super) fn class_annotations(&self) -> BTreeMap<&'static str, String> {
        let annotations = [
            (Purpose::Middlewares, DEFAULT_MIDDLEWARES_ANNOTATION, self.default_middlewares()),
            (Purpose::CrossNamespace, CROSS_NAMESPACE_ANNOTATION, "true".to_owned()),
            (Purpose::DefaultCertificate, DEFAULT_CERTIFICATE_ANNOTATION, self.default_certificate()),
        ];
        let needed = annotations.into_iter().filter(|(purpose, ..)| self.fields.contains_key(purpose));
        needed.map(|(_, name, value)| (name, value)).collect()
    }

    fn default_certificate(&self) -> String {
        format!("{}/{}", self.namespace, self.list_items(Purpose::DefaultCertificate).concat())
    }

    fn default_middlewares(&self) -> String {
        self.list_items(Purpose::Middlewares).join(",")
    }

    fn certificate_command(&self) -> CertificateCommand<'_> {
        let mut command = CertificateCommand::default();
        for TextField { path, text } in self.fields.get(&Purpose::CertificateResolver).into_iter().flatten() {
            match path.to_lowercase().rsplit('.').next().unwrap_or_default() {
                "main" | "sans" => command.names.extend(text.split(',').map(str::trim)),
                "email" => command.email = text,
                "caserver" => command.directory = text,
                "cacertificates" => command.has_directory_ca = true,
                "kid" => command.external_account = text,
                "provider" => command.dns_providers.extend([text.as_str()]),
                _ => {}
            }
        }
        command
    }

    /// The items of all settings with this purpose, in their order and each once.
    fn list_items(&self, purpose: Purpose) -> Vec<&str> {
        let fields = self.fields.get(&purpose).into_iter().flatten();
        distinct(fields.flat_map(|field| field.text.split(',')).map(str::trim))
    }

    /// The messages name the settings without their values, which can be passwords.
    pub(super) fn advice(&self) -> impl Iterator<Item = Advice> {
        self.fields.iter().map(|(purpose, fields)| {
            let (status, effect, remedy) = self.explain(*purpose);
            let names = distinct(fields.iter().map(|field| shorten_name(&field.path, *purpose)));
            Advice { status, message: format!("{effect} ({})", names.join(", ")), remedy }
        })
    }

    fn explain(&self, purpose: Purpose) -> (FindingStatus, &'static str, String) {
        use FindingStatus::{Problem, Unknown, Warning};
        let annotate =
            |effect, annotation, value: &str| (Warning, effect, annotate_command(annotation, value));
        let (status, effect, remedy) = match purpose {
            Purpose::Redirect => {
                return annotate("the sites are also served without TLS", REDIRECT_ANNOTATION, "true");
            }
            Purpose::Middlewares => {
                let effect = "the Middlewares for all sites do not apply";
                return annotate(effect, DEFAULT_MIDDLEWARES_ANNOTATION, &self.default_middlewares());
            }
            Purpose::CrossNamespace => {
                return annotate(
                    "IngressRoutes cannot refer to other namespaces",
                    CROSS_NAMESPACE_ANNOTATION,
                    "true",
                );
            }
            Purpose::TrustedProxies => {
                let networks = self.list_items(purpose).join(",");
                return annotate("proxies cannot name their clients", TRUSTED_PROXIES_ANNOTATION, &networks);
            }
            Purpose::TrustsAllClients => {
                let effect = "only listed proxies can name their clients";
                return annotate(effect, TRUSTED_PROXIES_ANNOTATION, "NETWORKS_OF_YOUR_PROXIES");
            }
            Purpose::DefaultCertificate => {
                return annotate(
                    "the default certificate is self-signed",
                    DEFAULT_CERTIFICATE_ANNOTATION,
                    &self.default_certificate(),
                );
            }
            Purpose::CertificateResolver => {
                return (Warning, "no certificates are requested", self.certificate_command().to_remedy());
            }
            Purpose::TlsOptions => (
                Warning,
                "the TLS options, such as client certificates, do not apply",
                "create them as TLSOption objects. The one named default applies to all sites",
            ),
            Purpose::InsecureBackends => (
                Warning,
                "the certificates of hosts outside of the cluster are verified",
                "create a ServersTransport with insecureSkipVerify, and name it in the routes that need it",
            ),
            Purpose::Address => (
                Warning,
                "the sites are served at the addresses of all nodes",
                "give the address to `kube-config cluster-address`. For an address of the pool, apply the routes and run \
                 `kubectl -n kube-system patch service ingress -p \
                 '{\"spec\": {\"type\": \"LoadBalancer\", \"loadBalancerIP\": \"ADDRESS\"}}'`",
            ),
            Purpose::Port => (
                Warning,
                "the sites are served at the ports 80 and 443",
                "set spec.ingress.httpPort and httpsPort with `kubectl edit clustersettings cluster`",
            ),
            Purpose::FurtherEntryPoint => (
                Warning,
                "only the entry points web and websecure exist",
                "give each application at another port a Service of the type LoadBalancer",
            ),
            Purpose::GatewayApi => (
                Warning,
                "Traefik's Gateway and its class do not exist",
                "run `kube-config enable-addon gateway-api`, and create a Gateway of the class bramble",
            ),
            Purpose::ExtraObjects => {
                (Warning, "the objects in the values are not created", "move them to your manifests")
            }
            Purpose::Dashboard => {
                (Warning, "Traefik's dashboard does not exist", "use `kubectl describe` on the routes")
            }
            Purpose::SourceRanges => (
                Problem,
                "the sites accept clients of all networks",
                "put the networks into an ipAllowList Middleware, and add it to bramble.io/default-middlewares",
            ),
            Purpose::LimitedExposure => (
                Problem,
                "the ports 80 and 443 are open at all addresses of all nodes",
                "limit the clients with an ipAllowList Middleware in bramble.io/default-middlewares, or install Traefik",
            ),
            Purpose::LimitedRoutes => (
                Problem,
                "the routes of all namespaces are served, also those that Traefik left out",
                "remove the routes that must not be served, or install Traefik",
            ),
            Purpose::Plugin => (
                Problem,
                "Traefik's plugins do not run",
                "replace their Middlewares, for example with forwardAuth, or install Traefik",
            ),
            Purpose::OtherRestriction => (
                Problem,
                "settings that can restrict access have no equivalent",
                "write them as Middlewares and TLSOptions of the routes, or install Traefik",
            ),
            Purpose::NotKnown => (
                Unknown,
                "the check does not know these settings, which have no effect",
                "look up whether they restrict access",
            ),
        };
        (status, effect, remedy.to_owned())
    }
}

pub(super) fn annotate_command(annotation: &str, value: &str) -> String {
    let command =
        RemedyCommand::new("kubectl annotate ingressclass bramble").arg(format!("{annotation}={value}"));
    format!("run `{command}`")
}

fn parse_flag(flag: &str) -> TextField {
    let (name, value) = flag.split_once(['=', ' ']).unwrap_or((flag, "true"));
    TextField { path: name.to_owned(), text: value.to_owned() }
}

/// `path` is in lower case. Returns `None` for a setting that does not change which requests are served.
fn classify(path: &str, value: &str, uses_node_ports: bool) -> Option<Purpose> {
    let parts: Vec<&str> = path.split('.').filter(|part| *part != "spec").collect();
    let is_on = !matches!(value, "false" | "null");
    Some(match parts.as_slice() {
        ["providers", "kubernetescrd" | "kubernetesingress", "enabled"] if value == "false" => {
            Purpose::LimitedRoutes
        }
        ["service", "enabled"] if value == "false" && !uses_node_ports => Purpose::LimitedExposure,
        _ if !is_on => return None,
        ["service", "type"] if value != "LoadBalancer" && !uses_node_ports => Purpose::LimitedExposure,
        ["service", .., "loadbalancersourceranges" | "io/load-balancer-source-ranges"] => {
            Purpose::SourceRanges
        }
        ["service", .., "loadbalancerclass"] => Purpose::LimitedExposure,
        ["service", .., last] if last.contains("loadbalancerip") || *last == "externalips" => {
            Purpose::Address
        }
        ["service", ..] => return None,
        ["rbac", "namespaced"] | ["providers", _, "namespaces" | "labelselector"] => Purpose::LimitedRoutes,
        ["providers", "kubernetescrd", "allowcrossnamespace"] => Purpose::CrossNamespace,
        ["providers", _, "ingressclass"] => Purpose::LimitedRoutes,
        ["providers" | "experimental", "kubernetesgateway", ..] => Purpose::GatewayApi,
        ["providers", "kubernetescrd" | "kubernetesingress", ..] => return None,
        ["providers", ..] | ["hub", "token"] | ["configfile"] => Purpose::OtherRestriction,
        ["experimental", "plugins", "enabled"] => return None,
        ["experimental", "plugins" | "localplugins", ..] => Purpose::Plugin,
        ["certificatesresolvers" | "certresolvers", ..] => Purpose::CertificateResolver,
        ["tlsstore", "default", "defaultcertificate", "secretname"] => Purpose::DefaultCertificate,
        ["tlsoptions", ..] => Purpose::TlsOptions,
        ["serverstransport", "insecureskipverify"] => Purpose::InsecureBackends,
        ["extraobjects", ..] => Purpose::ExtraObjects,
        ["ingressroute", _, "enabled"] => Purpose::Dashboard,
        ["ingressroute", ..] => return None,
        [section, ..] if IRRELEVANT_SECTIONS.split(' ').any(|name| name == *section) => return None,
        _ => Purpose::NotKnown,
    })
}

/// `path` begins with the name of the entry point.
fn classify_entry_point(path: &str, value: &str) -> Option<Purpose> {
    let parts: Vec<&str> = path.split('.').collect();
    let (name, setting) = match parts.as_slice() {
        [name, "http", setting @ ..] | [name, setting @ ..] => (*name, setting),
        [] => return None,
    };
    let is_on = !matches!(value, "false" | "null");
    let is_for_sites = matches!(name, "web" | "websecure");
    Some(match setting {
        _ if matches!(name, "traefik" | "metrics") => return None,
        [] | ["expose"] | ["expose", "default"] if is_for_sites && !is_on => Purpose::LimitedExposure,
        ["encodedcharacters", _] if value == "false" => Purpose::OtherRestriction,
        _ if !is_on => return None,
        ["middlewares"]
            if !is_for_sites || !value.split(',').all(|item| item.ends_with("@kubernetescrd")) =>
        {
            Purpose::OtherRestriction
        }
        ["tls", "options"] if value != "default" => Purpose::OtherRestriction,
        _ if !is_for_sites => Purpose::FurtherEntryPoint,
        ["redirectto" | "redirections", ..] if name == "web" => Purpose::Redirect,
        // If `websecure` is the default, routes that name no entry point are only served with TLS.
        ["asdefault"] if name == "websecure" => Purpose::Redirect,
        ["middlewares"] => Purpose::Middlewares,
        ["forwardedheaders" | "proxyprotocol", "trustedips"] => Purpose::TrustedProxies,
        ["forwardedheaders" | "proxyprotocol", "insecure"] => Purpose::TrustsAllClients,
        // Flags number their domains, as in `domains[0].main`.
        ["tls", field, ..] if *field == "certresolver" || field.starts_with("domains") => {
            Purpose::CertificateResolver
        }
        ["hostip"] => Purpose::LimitedExposure,
        ["address"] if !value.starts_with(':') => Purpose::LimitedExposure,
        ["exposedport" | "hostport" | "nodeport"] if !matches!(value, "80" | "443") => Purpose::Port,
        [
            "address" | "asdefault" | "expose" | "exposedport" | "hostport" | "nodeport" | "port"
            | "protocol",
            ..,
        ]
        | ["encodedcharacters" | "http3" | "observability" | "targetport" | "tls" | "transport", ..] => {
            return None;
        }
        _ => Purpose::NotKnown,
    })
}

/// Cuts the name of a setting after the part that a user would search for.
fn shorten_name(path: &str, purpose: Purpose) -> &str {
    let part_count = match purpose {
        Purpose::ExtraObjects => 1,
        Purpose::FurtherEntryPoint | Purpose::GatewayApi | Purpose::TlsOptions => 2,
        Purpose::CertificateResolver if !path.contains(".tls.") => 2,
        Purpose::Plugin => 3,
        Purpose::Redirect | Purpose::OtherRestriction => 4,
        _ => return path,
    };
    path.match_indices('.').nth(part_count - 1).map_or(path, |(end, _)| &path[..end])
}

fn distinct<'a>(items: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut result = Vec::new();
    for item in items {
        if !result.contains(&item) {
            result.push(item);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use resources::encoding::yaml::read_document;

    use super::*;

    fn describe(values: &str) -> Vec<String> {
        let settings = TraefikSettings::from_values(&[read_document(values).unwrap().value], "proxy");
        let advice = settings.advice();
        advice.map(|advice| format!("{:?} {}: {}", advice.status, advice.message, advice.remedy)).collect()
    }

    fn assert_advice(status: &str, cases: &[(&str, &str)]) {
        for (values, expected) in cases {
            let advice = describe(values);
            assert!(
                matches!(&advice[..], [only] if only.starts_with(status) && only.contains(expected)),
                "{values}: {advice:?}"
            );
        }
    }

    #[test]
    fn values_of_all_chart_versions_and_flags_become_commands() {
        let redirect = "`kubectl annotate ingressclass bramble bramble.io/redirect-to-https=true`";
        assert_advice(
            "Warning",
            &[
                ("ports: {web: {forwardedHeaders: {trustedIPs: ['$(id)']}}}", "=$(id)'`"),
                ("ports: {web: {redirectTo: websecure}}", redirect),
                ("ports: {web: {redirectTo: {port: websecure}}}", redirect),
                ("ports: {web: {redirections: {entryPoint: {to: websecure, scheme: https}}}}", redirect),
                ("ports: {web: {http: {redirections: {entryPoint: {to: websecure}}}}}", redirect),
                ("ports.web.redirectTo: websecure", redirect),
                ("ports: {websecure: {asDefault: true}}", redirect),
                ("additionalArguments: ['--entrypoints.web.http.redirections.entryPoint.to=:443']", redirect),
                (
                    "ports: {web: {middlewares: [b@kubernetescrd]}, \
                     websecure: {http: {middlewares: [b@kubernetescrd, a@kubernetescrd]}}}",
                    "default-middlewares=b@kubernetescrd,a@kubernetescrd`",
                ),
                (
                    "additionalArguments: ['--entryPoints.websecure.http.middlewares=b@kubernetescrd,a@kubernetescrd']",
                    "default-middlewares=b@kubernetescrd,a@kubernetescrd`",
                ),
                (
                    "{additionalArguments: ['--entryPoints.web.proxyProtocol.trustedIPs=192.168.1.1'], \
                     ports: {web: {forwardedHeaders: {trustedIPs: [10.0.0.0/8]}}}}",
                    "trusted-proxies=192.168.1.1,10.0.0.0/8`",
                ),
                (
                    "additionalArguments: [--entryPoints.web.forwardedHeaders.insecure]",
                    "trusted-proxies=NETWORKS",
                ),
                (
                    "tlsStore: {default: {defaultCertificate: {secretName: a}}}",
                    "default-certificate=proxy/a`",
                ),
                (
                    "certResolvers: {le: {email: a, storage: b}}",
                    "--agree-to-terms --domain DOMAIN --email a`",
                ),
                (
                    "additionalArguments: ['--entrypoints.websecure.http.tls.domains[0].sans=*.a.example', \
                     --certificatesresolvers.le.acme.dnsChallenge.provider=duckdns, \
                     --certificatesresolvers.le.acme.eab.hmacEncoded=hunter2]",
                    "--agree-to-terms --domain a.example --dns duckdns --wildcard`",
                ),
                ("ports: {websecure: {tls: {certResolver: le}}}", "kube-config certificates enable"),
                ("tlsOptions: {default: {minVersion: VersionTLS13}}", "TLSOption objects"),
                ("globalArguments: [--serversTransport.insecureSkipVerify=true]", "ServersTransport"),
                ("service: {annotations: {metallb.io/loadBalancerIPs: 192.168.1.9}}", "cluster-address"),
                ("ports: {websecure: {exposedPort: 8443}}", "spec.ingress.httpPort and httpsPort"),
                ("ports: {mqtt: {port: 1883, expose: true}}", "(ports.mqtt): give each"),
                ("providers: {kubernetesGateway: {enabled: true}}", "enable-addon gateway-api"),
                ("providers: {kubernetesCRD: {allowCrossNamespace: true}}", "allow-cross-namespace=true`"),
                ("extraObjects: [{kind: Middleware}]", "(extraObjects)"),
                ("ingressRoute: {dashboard: {enabled: true, matchRule: a}}", "dashboard"),
            ],
        );
    }

    #[test]
    fn restrictions_without_an_equivalent_are_problems() {
        assert_advice(
            "Problem",
            &[
                ("service: {spec: {loadBalancerSourceRanges: [192.168.1.0/24]}}", "ipAllowList"),
                ("service: {type: ClusterIP}", "are open"),
                ("service: {enabled: false}", "are open"),
                ("ports: {web: {expose: {default: false}}}", "are open"),
                ("ports: {web: null}", "are open"),
                ("ports: {websecure: {hostIP: 127.0.0.1}}", "are open"),
                ("ports: {websecure: {middlewares: [auth@file]}}", "no equivalent"),
                ("ports: {admin: {middlewares: [a-b@kubernetescrd]}}", "no equivalent"),
                ("ports: {websecure: {tls: {options: a-mtls@kubernetescrd}}}", "no equivalent"),
                (
                    "ports: {websecure: {http: {encodedCharacters: {allowEncodedSlash: false}}}}",
                    "no equivalent",
                ),
                ("additionalArguments: [--providers.file.directory=/config]", "no equivalent"),
                ("providers: {kubernetesIngress: {namespaces: [public]}}", "all namespaces"),
                ("providers: {kubernetesCRD: {enabled: false}}", "all namespaces"),
                ("experimental: {plugins: {bouncer: {version: v1}}}", "(experimental.plugins.bouncer)"),
            ],
        );
    }

    #[test]
    fn other_settings_are_named_without_their_values() {
        let advice = describe("additionalArguments: [--future.token=hunter2, --log.level=DEBUG]");
        assert!(
            matches!(&advice[..], [only] if only.starts_with("Unknown") && only.contains("(--future.token)"))
        );
        let harmless = "{logs: {access: {enabled: true}}, service: {type: ClusterIP}, \
            providers: {file: {enabled: false, watch: true}}, \
            ports: {web: {hostPort: 80, redirectTo: null}, traefik: {expose: false}}}";
        assert_eq!(describe(harmless), [""; 0]);
    }
}
