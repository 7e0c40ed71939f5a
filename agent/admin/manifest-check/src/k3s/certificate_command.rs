//! Writes the command that replaces the ACME settings of cert-manager or Traefik.

use std::collections::BTreeSet;

use problem_kinds::RemedyCommand;

const DNS_PROVIDERS: [&str; 3] = ["cloudflare", "duckdns", "rfc2136"];

/// Texts are empty if the manifests do not have them. No field is a token or a key.
#[derive(Default)]
pub(super) struct CertificateCommand<'a> {
    /// Hosts, wildcards and zones.
    pub(super) names: BTreeSet<&'a str>,
    pub(super) email: &'a str,
    pub(super) directory: &'a str,
    pub(super) has_directory_ca: bool,
    pub(super) external_account: &'a str,
    pub(super) dns_providers: BTreeSet<&'a str>,
    pub(super) dns_server: &'a str,
    pub(super) tsig_key_name: &'a str,
    pub(super) tsig_algorithm: &'a str,
}

impl CertificateCommand<'_> {
    pub(super) fn to_remedy(&self) -> String {
        let mut options: Vec<_> = self.domains().into_iter().map(|domain| ("--domain", domain)).collect();
        let mut notes = String::new();
        if options.is_empty() {
            options.push(("--domain", "DOMAIN"));
        }
        options.push(("--email", self.email));
        match self.directory.split('/').nth(2) {
            Some("acme-v02.api.letsencrypt.org") => {}
            // Repositories often have both issuers, and a cluster has only one directory.
            Some("acme-staging-v02.api.letsencrypt.org") => {
                notes.push_str(". The command orders real certificates, not those of the staging server");
            }
            _ => options.push(("--directory", self.directory)),
        }
        options.extend(self.has_directory_ca.then_some(("--directory-ca", "FILE")));
        options.push(("--external-account", self.external_account));
        let provider = DNS_PROVIDERS.into_iter().find(|name| self.dns_providers.contains(name));
        options.extend(provider.map(|name| ("--dns", name)));
        if provider == Some("rfc2136") {
            options.push(("--dns-server", if self.dns_server.is_empty() { "HOST" } else { self.dns_server }));
            options.push(("--tsig-key-name", self.tsig_key_name));
            match self.tsig_algorithm.to_uppercase().as_str() {
                "" | "HMACSHA256" => {}
                "HMACSHA512" => options.push(("--tsig-algorithm", "hmac-sha512")),
                _ => notes.push_str(". First replace the TSIG key by a key for hmac-sha256"),
            }
        }
        if let Some(other) = self.dns_providers.iter().find(|name| Some(**name) != provider) {
            notes = format!(
                "{notes}. The command does not use the DNS provider {other:?}. For its domains, use cert-manager, or point a \
                 CNAME of _acme-challenge at Cloudflare, DuckDNS or a server with RFC 2136. Without --dns, port 80 has to \
                 be forwarded"
            );
        }
        if self.domains().iter().any(|domain| self.names.contains(domain)) {
            notes.push_str(". If --domain names your whole domain, it also covers your future sites");
        }
        let mut command = RemedyCommand::new("kube-config certificates enable --agree-to-terms");
        for (flag, value) in options.into_iter().filter(|(_, value)| !value.is_empty()) {
            // SOPS encrypts single values.
            command = command.words(flag).arg(if value.starts_with("ENC[") { "VALUE" } else { value });
        }
        if provider.is_some() && self.names.iter().any(|name| name.starts_with("*.")) {
            command = command.words("--wildcard");
        }
        format!("run `{command}`{notes}")
    }

    /// A domain includes its subdomains. The domain of each wildcard stays, because a wildcard covers only one label.
    fn domains(&self) -> BTreeSet<&str> {
        let is_included = |name: &str| {
            let mut domains = self.names.iter().map(|other| other.trim_start_matches("*."));
            domains.any(|domain| name.strip_suffix(domain).is_some_and(|start| start.ends_with('.')))
        };
        let names = self.names.iter().filter(|name| name.starts_with("*.") || !is_included(name));
        names.map(|name| name.trim_start_matches("*.")).collect()
    }
}
