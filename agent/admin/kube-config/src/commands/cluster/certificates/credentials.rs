//! Reads tokens and keys, and stores them in Secrets. No message quotes them.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use api_client::{ApiClient, ApiError, ResourceApi};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cluster_settings::{
    AcmeDnsSpec, AcmeSpec, DNS_TOKEN_ENTRY, DnsProviderName, EXTERNAL_ACCOUNT_ID_ENTRY,
    EXTERNAL_ACCOUNT_KEY_ENTRY, SECRET_NAMESPACE,
};
use dns_challenge::DnsProviderClient;
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use super::acme_flags::AcmeFlags;
use crate::output::hidden_input::read_line_without_echo;

const MAX_CREDENTIAL_BYTES: usize = 16 << 10;

pub(super) struct CredentialSecret {
    name: String,
    entries: Value,
}

impl CredentialSecret {
    pub async fn store(&self, client: &ApiClient) -> Result<(), ApiError> {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": self.name}, "stringData": self.entries});
        let api = ResourceApi::<Secret>::namespaced(client.clone(), SECRET_NAMESPACE);
        api.apply(&self.name, "kube-config", &secret).await.map(drop)
    }
}

/// Returns the Secrets that the change from `previous` to `acme` needs.
pub(super) fn read_credentials(
    flags: &AcmeFlags,
    previous: &AcmeSpec,
    acme: &AcmeSpec,
) -> Result<Vec<CredentialSecret>> {
    let mut secrets = Vec::new();
    if let Some(dns) = &acme.dns
        && (flags.token_file.is_some()
            || previous.dns.as_ref().is_none_or(|old| old.provider != dns.provider))
    {
        let token = read_token(dns, flags.token_file.as_deref())?;
        secrets.push(CredentialSecret {
            name: dns.secret_name.clone(),
            entries: json!({DNS_TOKEN_ENTRY: token}),
        });
    }
    if let Some((id, name)) = flags.external_account_id().zip(acme.external_account_secret_name.clone()) {
        let key = read_credential(
            flags.external_account_key_file.as_deref(),
            "HMAC key",
            "--external-account-key-file",
        )?;
        let key = key.trim_end_matches('=').replace('+', "-").replace('/', "_");
        ensure!(
            URL_SAFE_NO_PAD.decode(&key).is_ok(),
            "the HMAC key is not in base64: copy it again from your CA"
        );
        let entries = json!({EXTERNAL_ACCOUNT_ID_ENTRY: id, EXTERNAL_ACCOUNT_KEY_ENTRY: key});
        secrets.push(CredentialSecret { name, entries });
    }
    Ok(secrets)
}

/// Checks the form of the token with the leader's parser, so that a wrong file does not replace a working token.
fn read_token(dns: &AcmeDnsSpec, file: Option<&Path>) -> Result<String> {
    let noun = if dns.provider == DnsProviderName::Rfc2136 {
        "TSIG key (ALGORITHM:NAME:SECRET)"
    } else {
        "API token"
    };
    let token = read_credential(file, noun, "--token-file")?;
    match dns.provider {
        DnsProviderName::Cloudflare => DnsProviderClient::cloudflare(&token, dns.url.as_deref())?,
        DnsProviderName::DuckDns => DnsProviderClient::duckdns(&token, dns.url.as_deref())?,
        DnsProviderName::Rfc2136 | DnsProviderName::Unknown => {
            let server = dns.server.as_deref().unwrap_or_default();
            DnsProviderClient::rfc2136(&token, server, dns.key_name.as_deref(), dns.key_algorithm.as_deref())?
        }
    };
    Ok(token)
}

/// Errors name the flag instead of the path, because users type the token itself in place of the path.
fn read_credential(file: Option<&Path>, noun: &str, flag: &str) -> Result<String> {
    let text = match file.filter(|path| *path != Path::new("-")) {
        Some(path) => {
            decode_credential(File::open(path).with_context(|| format!("cannot open the file of {flag}"))?)
        }
        None if io::stdin().is_terminal() => decode_credential(read_line_without_echo(noun)?.as_bytes()),
        None => {
            ensure!(
                file.is_some(),
                "the {noun} is missing: add {flag} FILE, or type this command in a terminal"
            );
            decode_credential(io::stdin())
        }
    };
    text.with_context(|| format!("cannot read the {noun}"))
}

fn decode_credential(input: impl Read) -> Result<String> {
    let mut bytes = Vec::new();
    input.take(MAX_CREDENTIAL_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() <= MAX_CREDENTIAL_BYTES, "the input is longer than {MAX_CREDENTIAL_BYTES} bytes");
    let text = text_file::decode_text(&bytes)?.trim().to_owned();
    ensure!(!text.is_empty(), "the input is empty");
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_the_same_from_every_editor() {
        for bytes in [&b"ab"[..], b" ab \n\n", b"\xef\xbb\xbfab\r\n", b"\xff\xfea\0b\0\r\0\n\0"] {
            assert_eq!(decode_credential(bytes).unwrap(), "ab");
        }
        assert!(decode_credential(&b"\xef\xbb\xbf\r\n"[..]).is_err());
        assert!(decode_credential(io::repeat(b'a')).is_err());
    }
}
