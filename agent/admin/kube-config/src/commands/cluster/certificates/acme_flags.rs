//! The flags of `certificates enable`, and the settings that result from them.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use cluster_settings::{AcmeDnsSpec, AcmeSpec, CertificatesSpec, DnsProviderName};
use serde_json::json;

const OFF: &str = "off";
const EXTERNAL_ACCOUNT_SECRET: &str = "bramble-acme-external-account";

#[derive(Debug, Args)]
pub(super) struct AcmeFlags {
    /// Agree to the CA's terms of service. Let's Encrypt has them at https://letsencrypt.org/repository/.
    #[arg(long)]
    agree_to_terms: bool,
    /// Allow certificates for this domain and all names below it. Repeat the flag for more domains.
    #[arg(long, value_delimiter = ',', value_parser = normalize_domain)]
    domain: Vec<String>,
    /// Stop ordering certificates for this domain.
    #[arg(long, value_name = "DOMAIN", value_delimiter = ',', value_parser = normalize_domain)]
    remove_domain: Vec<String>,
    /// The contact address for a new account, or off. Some CAs need it. Let's Encrypt sends no expiry notices.
    #[arg(long, value_name = "ADDRESS")]
    email: Option<String>,
    /// Prove your names with DNS records at this provider, instead of through port 80. The command asks for the token.
    #[arg(long, value_name = "PROVIDER", ignore_case = true, value_parser = ["cloudflare", "duckdns", "rfc2136", OFF])]
    dns: Option<String>,
    /// Read the provider's token or the TSIG key from this file, or - for standard input.
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Get one wildcard certificate for the sites of each domain. It needs --dns.
    #[arg(long)]
    wildcard: bool,
    /// Get a certificate for each site again.
    #[arg(long, conflicts_with = "wildcard")]
    no_wildcard: bool,
    /// For rfc2136: the name server that accepts updates, with an optional port.
    #[arg(long, value_name = "HOST")]
    dns_server: Option<String>,
    /// For rfc2136: the name of the key, if the file has only its secret.
    #[arg(long, value_name = "NAME")]
    tsig_key_name: Option<String>,
    /// For rfc2136: hmac-sha256, hmac-sha384 or hmac-sha512, if the file has only the key's secret.
    #[arg(long, value_name = "NAME")]
    tsig_algorithm: Option<String>,
    /// Another address of the API of Cloudflare or DuckDNS, or off.
    #[arg(long, value_name = "URL")]
    dns_url: Option<String>,
    /// For --dns: the resolvers that see your domains as the CA does: IP addresses or https addresses, or off.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    resolver: Vec<String>,
    /// The ACME directory of another CA, or off for Let's Encrypt.
    #[arg(long, value_name = "URL")]
    directory: Option<String>,
    /// The PEM file with the private root of the directory's server, or off.
    #[arg(long, value_name = "FILE")]
    directory_ca: Option<String>,
    /// The key ID for external account binding, or off. The command asks for the HMAC key.
    #[arg(long, value_name = "KEY_ID")]
    external_account: Option<String>,
    /// Read the HMAC key from this file, or - for standard input.
    #[arg(long, value_name = "FILE", requires = "external_account")]
    pub external_account_key_file: Option<PathBuf>,
}

impl AcmeFlags {
    /// Returns valid settings, in which all that no flag names is as in `previous`.
    pub fn apply_to(&self, previous: &AcmeSpec) -> Result<AcmeSpec> {
        let mut acme = AcmeSpec { enabled: true, ..previous.clone() };
        self.apply_ca_flags(&mut acme)?;
        self.apply_domain_flags(&mut acme.domains)?;
        self.apply_dns_flags(&mut acme)?;
        let causes = CertificatesSpec { acme: Some(acme.clone()), home_ca: None }.validate();
        let messages =
            Vec::from_iter(causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)));
        ensure!(messages.is_empty(), "{}", messages.join("\n"));
        Ok(acme)
    }

    pub fn external_account_id(&self) -> Option<&str> {
        self.external_account.as_deref().filter(|id| *id != OFF)
    }

    fn apply_ca_flags(&self, acme: &mut AcmeSpec) -> Result<()> {
        let previous_directory = acme.directory_url().to_owned();
        apply_flag(&mut acme.directory, self.directory.as_deref());
        // The consent, the root and the external account belong to one CA.
        if acme.directory_url() != previous_directory {
            (acme.agree_to_terms, acme.directory_ca, acme.external_account_secret_name) = (false, None, None);
        }
        acme.agree_to_terms |= self.agree_to_terms;
        ensure!(
            acme.agree_to_terms,
            "read the terms of service of {}, and add --agree-to-terms if you agree",
            acme.directory.as_deref().unwrap_or("Let's Encrypt at https://letsencrypt.org/repository/")
        );
        apply_flag(&mut acme.email, self.email.as_deref());
        if let Some(path) = &self.directory_ca {
            acme.directory_ca = (path != OFF).then(|| read_root(path)).transpose()?;
        }
        if self.external_account.is_some() {
            acme.external_account_secret_name =
                self.external_account_id().map(|_| EXTERNAL_ACCOUNT_SECRET.into());
        }
        Ok(())
    }

    fn apply_domain_flags(&self, domains: &mut Vec<String>) -> Result<()> {
        for domain in &self.remove_domain {
            ensure!(
                domains.contains(domain),
                "cannot remove {domain}, because the domains are {}",
                domains.join(", ")
            );
        }
        domains.retain(|domain| !self.remove_domain.contains(domain));
        for domain in &self.domain {
            if !domains.contains(domain) {
                domains.push(domain.clone());
            }
        }
        ensure!(
            !domains.is_empty(),
            "certificates need at least one domain: add a flag such as --domain example.org"
        );
        Ok(())
    }

    fn apply_dns_flags(&self, acme: &mut AcmeSpec) -> Result<()> {
        match self.dns.as_deref().map(str::to_ascii_lowercase).as_deref() {
            Some(OFF) => acme.dns = None,
            Some(name) => {
                let provider = serde_json::from_value(name.into())?;
                if acme.dns.as_ref().is_none_or(|dns| dns.provider != provider) {
                    acme.dns = Some(AcmeDnsSpec { provider, ..AcmeDnsSpec::default() });
                }
            }
            None => {}
        }
        if !self.resolver.is_empty() {
            acme.resolvers = self.resolver.iter().filter(|resolver| *resolver != OFF).cloned().collect();
        }
        acme.wildcard = self.wildcard || (acme.wildcard && !self.no_wildcard);
        let is_rfc2136 = acme.dns.as_ref().is_some_and(|dns| dns.provider == DnsProviderName::Rfc2136);
        ensure!(
            is_rfc2136
                || (self.dns_server.is_none()
                    && self.tsig_key_name.is_none()
                    && self.tsig_algorithm.is_none()),
            "--dns-server, --tsig-key-name and --tsig-algorithm need --dns rfc2136"
        );
        let Some(dns) = &mut acme.dns else {
            ensure!(
                !acme.wildcard,
                "a wildcard certificate needs a DNS provider: use --dns PROVIDER or --no-wildcard"
            );
            ensure!(
                self.token_file.is_none() && self.dns_url.is_none(),
                "--token-file and --dns-url need --dns PROVIDER"
            );
            return Ok(());
        };
        // cert-manager writes HMACSHA256.
        let algorithm =
            self.tsig_algorithm.as_ref().map(|name| name.to_ascii_lowercase().replace("hmacsha", "hmac-sha"));
        apply_flag(&mut dns.key_algorithm, algorithm.as_deref());
        apply_flag(&mut dns.key_name, self.tsig_key_name.as_deref());
        apply_flag(&mut dns.server, self.dns_server.as_deref());
        apply_flag(&mut dns.url, self.dns_url.as_deref());
        ensure!(
            !is_rfc2136 || dns.server.is_some(),
            "add --dns-server with the name server that accepts updates"
        );
        // The command never writes to a Secret of the owner. With one Secret for each provider, a command that is
        // interrupted between its writes cannot send a token to the previous provider.
        if dns.secret_name.is_empty() || self.token_file.is_some() {
            dns.secret_name = format!("bramble-dns-{}", json!(dns.provider).as_str().unwrap_or_default());
        }
        Ok(())
    }
}

fn apply_flag(setting: &mut Option<String>, flag: Option<&str>) {
    if let Some(value) = flag {
        *setting = (value != OFF).then(|| value.trim().to_owned());
    }
}

/// The later validation would quote the file, which can be a key by mistake.
fn read_root(path: &str) -> Result<String> {
    let text = text_file::read_pem_text(path.as_ref()).with_context(|| format!("cannot read {path}"))?;
    ensure!(
        text.contains("BEGIN CERTIFICATE") && !text.contains("PRIVATE KEY"),
        "{path} must have certificates in PEM format, without a private key"
    );
    Ok(text)
}

/// Accepts what people copy from a browser or a zone file. The URL parser converts other alphabets to Punycode.
fn normalize_domain(text: &str) -> Result<String, &'static str> {
    let address = text.split_once("://").map_or(text, |(_, address)| address).trim();
    let address = address.strip_prefix("*.").or(address.strip_prefix('.')).unwrap_or(address);
    let url = reqwest::Url::parse(&format!("https://{address}")).ok().filter(|url| url.username().is_empty());
    let domain =
        url.as_ref().and_then(reqwest::Url::domain).ok_or("expected a domain such as example.org")?;
    Ok(domain.strip_suffix('.').unwrap_or(domain).to_owned())
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    fn enable(previous: &AcmeSpec, flags: &str) -> Result<AcmeSpec> {
        let command = AcmeFlags::augment_args(Command::new("enable").no_binary_name(true));
        AcmeFlags::from_arg_matches(&command.try_get_matches_from(flags.split_whitespace())?)?
            .apply_to(previous)
    }

    fn enable_first(flags: &str) -> Result<AcmeSpec> {
        enable(&AcmeSpec::default(), &format!("--agree-to-terms {flags}"))
    }

    #[test]
    fn domains_are_accepted_as_people_type_them() {
        for typed in
            ["Example.ORG", "example.org.", "*.example.org,.example.org", "https://example.org:8443/a?b"]
        {
            assert_eq!(
                enable_first(&format!("--domain {typed}")).unwrap().domains,
                ["example.org"],
                "{typed}"
            );
        }
        assert_eq!(enable_first("--domain MÜLLER.de").unwrap().domains, ["xn--mller-kva.de"]);
        for typed in ["*", "*.org", "a.*.org", "me@example.org", "192.168.1.5", "a..org", "shopping.local"] {
            assert!(enable_first(&format!("--domain {typed}")).is_err(), "{typed}");
        }
    }

    #[test]
    fn incomplete_command_names_the_missing_flag() {
        for (flags, missing) in [
            ("--domain a.org", "--agree-to-terms"),
            ("--agree-to-terms", "--domain"),
            ("--agree-to-terms --domain a.org --wildcard", "--dns PROVIDER"),
            ("--agree-to-terms --domain a.org --token-file -", "--dns PROVIDER"),
            ("--agree-to-terms --domain a.org --dns rfc2136", "--dns-server"),
            ("--agree-to-terms --domain a.org --external-account 7", "directory"),
        ] {
            let error = enable(&AcmeSpec::default(), flags).unwrap_err().to_string();
            assert!(error.contains(missing), "{flags}: {error}");
        }
    }

    #[test]
    fn second_command_keeps_what_it_does_not_name() {
        let first = enable_first("--domain a.org --email me@a.org --dns Cloudflare --wildcard").unwrap();
        assert_eq!(enable(&first, "--token-file -").unwrap(), first);
        assert_eq!(enable(&AcmeSpec { enabled: false, ..first.clone() }, "").unwrap(), first);
        assert_eq!(enable(&first, "--domain b.org").unwrap().domains, ["a.org", "b.org"]);
        assert_eq!(enable(&first, "--remove-domain A.org --domain b.org").unwrap().domains, ["b.org"]);
        assert!(enable(&first, "--remove-domain b.org").is_err() && enable(&first, "--dns off").is_err());
        let plain = enable(&first, "--dns off --no-wildcard --email off").unwrap();
        assert_eq!(plain, enable_first("--domain a.org").unwrap());
    }

    #[test]
    fn consent_and_credentials_do_not_pass_to_another_service() {
        let flags =
            "--directory https://ca.lan/dir --external-account 7 --dns duckdns --dns-url https://duck.lan";
        let first = enable_first(&format!("--domain a.org {flags}")).unwrap();
        assert!(enable(&first, "--directory off").is_err());
        let second = enable(&first, "--directory off --agree-to-terms --dns cloudflare").unwrap();
        assert_eq!(second, enable_first("--domain a.org --dns cloudflare").unwrap());
    }
}
