//! `kube-config certificates`. The command changes the object ClusterSettings, and reads what the leader publishes.

mod acme_flags;
mod credentials;
mod listing;
mod stored_settings;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use api_client::{ApiClient, ApiError, ResourceApi};
use certificate_rules::{CERTIFICATES_NAMESPACE, PUBLISHED_NAME, PublishedCertificates};
use clap::{Args, Subcommand};
use cluster::pki::CLUSTER_LOCAL_NAME;
use cluster_settings::{CertificatesSpec, read_settings};
use jiff::Zoned;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use self::acme_flags::AcmeFlags;
use self::stored_settings::{StoredCertificateSettings, request_retry};
use crate::agent_request::connect_as_administrator;
use crate::host::agent_settings::AgentSettings;
use crate::output::json::print_json;

const HOME_CA_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub struct CertificatesArgs {
    #[command(subcommand)]
    command: Option<CertificatesSubcommand>,
}

#[derive(Debug, Subcommand)]
enum CertificatesSubcommand {
    /// Get certificates for public names from Let's Encrypt or another CA. Settings that you leave out stay.
    Enable(Box<AcmeFlags>),
    /// Stop ordering and renewing certificates for public names. Existing certificates stay.
    Disable,
    /// Repeat failed orders now, as far as the CA's limits allow.
    Retry,
    /// Turn on the cluster's own CA for .local, .home.arpa, .internal and .lan, and show its fingerprint.
    HomeCa {
        /// off stops issuing and renewing. The CA's key stays.
        #[arg(value_parser = ["on", "off"])]
        state: Option<String>,
        /// Print only the CA's certificate, in PEM format.
        #[arg(long, conflicts_with = "state")]
        print: bool,
    },
}

pub async fn run(args: &CertificatesArgs, socket: &Path, json: bool) -> Result<()> {
    let client = &connect_as_administrator(socket).await?;
    let result = match &args.command {
        None => list(client, json).await,
        Some(CertificatesSubcommand::Enable(flags)) => enable(client, flags).await,
        Some(CertificatesSubcommand::Disable) => disable(client).await,
        Some(CertificatesSubcommand::Retry) => retry(client).await,
        Some(CertificatesSubcommand::HomeCa { state, print }) => match state.as_deref() {
            Some("off") => disable_home_ca(client).await,
            _ => enable_home_ca(client, *print, json).await,
        },
    };
    result.map_err(|error| match error.downcast_ref::<ApiError>() {
        Some(error) => anyhow!("a request to the cluster has failed: {}", error.user_message()),
        None => error,
    })
}

async fn read_published(client: &ApiClient) -> Result<PublishedCertificates> {
    let api = ResourceApi::<ConfigMap>::namespaced(client.clone(), CERTIFICATES_NAMESPACE);
    let data = api.get_opt(PUBLISHED_NAME).await?.and_then(|object| object.data);
    data.as_ref()
        .map_or(Ok(PublishedCertificates::default()), PublishedCertificates::parse)
        .with_context(|| format!("cannot read the ConfigMap {CERTIFICATES_NAMESPACE}/{PUBLISHED_NAME}"))
}

fn home_ca_document(pem: &str) -> Value {
    json!({"fingerprint": home_ca::fingerprint(pem), "pem": pem})
}

async fn list(client: &ApiClient, json: bool) -> Result<()> {
    let (settings, published) = (read_settings(client).await?.certificates, read_published(client).await?);
    if json {
        let home_ca = published.home_ca.as_deref().map(home_ca_document);
        print_json(
            &json!({"settings": settings, "certificates": published.certificates, "homeCa": home_ca}),
        )?;
    } else {
        println!("{}", listing::format_overview(&settings, &published, &Zoned::now()));
    }
    Ok(())
}

async fn enable(client: &ApiClient, flags: &AcmeFlags) -> Result<()> {
    let stored = StoredCertificateSettings::read(client).await?;
    let previous = stored.spec.acme.clone().unwrap_or_default();
    let acme = flags.apply_to(&previous)?;
    for secret in credentials::read_credentials(flags, &previous, &acme)? {
        secret.store(client).await?;
    }
    stored.change(client, &CertificatesSpec { acme: Some(acme.clone()), ..stored.spec.clone() }).await?;
    println!("{}", listing::describe_acme(&acme));
    println!(
        "Each site in these domains that asks for TLS gets a certificate, usually within a few minutes."
    );
    if acme.dns.is_none() {
        println!(
            "The name of each site has to point to your router, which has to forward port 80 to the cluster."
        );
    }
    println!("`kube-config certificates` shows the result.");
    Ok(())
}

async fn disable(client: &ApiClient) -> Result<()> {
    let stored = StoredCertificateSettings::read(client).await?;
    let mut spec = stored.spec.clone();
    if let Some(acme) = &mut spec.acme {
        acme.enabled = false;
    }
    stored.change(client, &spec).await?;
    println!(
        "Certificates for public names are off. Sites keep their certificates, which expire without a renewal."
    );
    if spec.has_home_ca() {
        println!("The home CA stays on until you type `kube-config certificates home-ca off`.");
    }
    Ok(())
}

async fn retry(client: &ApiClient) -> Result<()> {
    ensure!(
        read_settings(client).await?.certificates.is_enabled(),
        "certificates are off: `kube-config certificates --help` shows how to turn them on"
    );
    request_retry(client).await?;
    println!(
        "Failed orders are repeated as soon as the CA's limits allow. `kube-config certificates` shows the result."
    );
    Ok(())
}

async fn set_home_ca(client: &ApiClient, is_enabled: bool) -> Result<()> {
    let stored = StoredCertificateSettings::read(client).await?;
    if stored.spec.has_home_ca() == is_enabled {
        return Ok(());
    }
    stored.change(client, &CertificatesSpec { home_ca: Some(is_enabled), ..stored.spec.clone() }).await
}

async fn disable_home_ca(client: &ApiClient) -> Result<()> {
    set_home_ca(client, false).await?;
    println!("The home CA is off. Sites keep their certificates, which expire without a renewal.");
    println!(
        "The CA's key stays in the cluster, so your devices still trust the CA if you turn it on again."
    );
    Ok(())
}

async fn enable_home_ca(client: &ApiClient, prints_pem: bool, json: bool) -> Result<()> {
    set_home_ca(client, true).await?;
    let pem = timeout(HOME_CA_TIMEOUT, wait_for_home_ca(client)).await.ok().context(
        "the home CA is turned on, but the leader has not created it: `kube-config info` shows the cluster's problems",
    )?;
    let fingerprint = home_ca::fingerprint(&pem).context("the home CA's certificate is damaged")?;
    if json {
        print_json(&home_ca_document(&pem))?;
    } else if prints_pem {
        println!("{}", pem.trim_end());
    } else {
        let port = AgentSettings::load(Path::new("/")).unwrap_or_default().status_port;
        println!(
            "The home CA is on. Each site below .local, .home.arpa, .internal or .lan that asks for TLS gets a certificate.\n\
             Install the CA on each of your devices from http://{CLUSTER_LOCAL_NAME}:{port}/home-ca.crt\n\
             Before you trust the CA, compare its SHA-256 fingerprint:\n  {fingerprint}\n\
             The status page is then also at https://{CLUSTER_LOCAL_NAME}:{port}/"
        );
    }
    Ok(())
}

async fn wait_for_home_ca(client: &ApiClient) -> String {
    loop {
        if let Ok(PublishedCertificates { home_ca: Some(pem), .. }) = read_published(client).await {
            return pem;
        }
        sleep(POLL_INTERVAL).await;
    }
}
