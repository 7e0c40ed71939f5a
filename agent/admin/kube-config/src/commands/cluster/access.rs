//! `kube-config kubeconfig` and `sign-in`.

use std::path::Path;

use agent_socket::{KubeconfigRequest, SignInRequest, UserKubeconfigRequest};
use anyhow::Result;
use api_client::ApiClient;
use clap::Args;
use cluster::pki::{CERTIFICATE_LIFETIME, CLUSTER_LOCAL_NAME};
use jiff::Timestamp;
use qrcode::QrCode;
use qrcode::render::unicode::Dense1x2;
use serde_json::json;
use user_access::{KubeconfigRole, NamedKubeconfig, find_namespace_privileges, list_kubeconfigs};

use crate::agent_request::{OPTIONAL_REQUEST_TIMEOUT, connect_as_administrator, post_to_agent};
use crate::output::confirmation::{Confirmation, confirm_destruction};
use crate::output::json::print_json;
use crate::output::table::align_columns;

/// The question names only so many privileges of a namespace, because each pod of a workload repeats them.
const MAX_SHOWN_PRIVILEGES: usize = 5;

#[derive(Debug, Args)]
pub struct KubeconfigArgs {
    /// Print a kubeconfig for another computer instead. It is valid for one year.
    #[arg(long, group = "action")]
    print: bool,
    /// The name of the printed kubeconfig. It replaces an earlier one with this name.
    #[arg(long, requires = "print", conflicts_with_all = ["list", "revoke"])]
    name: Option<String>,
    /// The rights of the printed kubeconfig: administrator (the default), edit or view.
    #[arg(long, requires = "print", conflicts_with_all = ["list", "revoke"])]
    role: Option<KubeconfigRole>,
    /// The namespaces of the role edit or view, separated by commas.
    #[arg(long, requires = "print", conflicts_with_all = ["list", "revoke"], value_delimiter = ',')]
    namespace: Vec<String>,
    /// List the printed kubeconfigs, and when they expire.
    #[arg(long, group = "action")]
    list: bool,
    /// Take all rights from a printed kubeconfig.
    #[arg(long, value_name = "NAME", group = "action")]
    revoke: Option<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("no kubeconfig has the name {0:?}: `kube-config kubeconfig --list` shows the names")]
struct UnknownKubeconfigError(String);

pub async fn run_kubeconfig(
    args: &KubeconfigArgs,
    socket: &Path,
    json: bool,
    confirmation: Confirmation,
) -> Result<()> {
    match args {
        KubeconfigArgs { print: true, .. } => print_kubeconfig(args, socket, json, confirmation).await?,
        KubeconfigArgs { list: true, .. } => {
            let kubeconfigs = list_kubeconfigs(&connect_as_administrator(socket).await?).await?;
            match json {
                true => print_json(&json!({"kubeconfigs": kubeconfigs}))?,
                false => println!("{}", format_list(&kubeconfigs, Timestamp::now()).join("\n")),
            }
        }
        KubeconfigArgs { revoke: Some(name), .. } => {
            let client = connect_as_administrator(socket).await?;
            let kubeconfigs = find_by_name(&client, name).await?;
            anyhow::ensure!(!kubeconfigs.is_empty(), UnknownKubeconfigError(name.clone()));
            for kubeconfig in kubeconfigs {
                kubeconfig.revoke(&client).await?;
            }
            println!("The kubeconfig {name} is revoked");
        }
        _ => println!("{}", post_to_agent(socket, &KubeconfigRequest {}).await?),
    }
    Ok(())
}

/// A name has several kubeconfigs if a replacement was interrupted.
async fn find_by_name(client: &ApiClient, name: &str) -> Result<Vec<NamedKubeconfig>> {
    Ok(list_kubeconfigs(client).await?.into_iter().filter(|kubeconfig| kubeconfig.name == name).collect())
}

async fn print_kubeconfig(
    args: &KubeconfigArgs,
    socket: &Path,
    json: bool,
    confirmation: Confirmation,
) -> Result<()> {
    let role = args.role.unwrap_or(KubeconfigRole::Administrator);
    let expires = Timestamp::from_second(sys::unix_now() + CERTIFICATE_LIFETIME)?;
    let kubeconfig = NamedKubeconfig::new(args.name.as_deref(), role, &args.namespace, expires)?;
    let NamedKubeconfig { name, user, namespaces, .. } = &kubeconfig;
    let client = connect_as_administrator(socket).await?;
    kubeconfig.ensure_namespaces_exist(&client).await?;

    let mut risks = Vec::new();
    for namespace in namespaces.iter().filter(|_| role == KubeconfigRole::Edit) {
        let privileges = find_namespace_privileges(&client, namespace).await?;
        if !privileges.is_empty() {
            risks.push(format!("An editor of {namespace} can get rights outside of that namespace, because"));
            risks.extend(
                privileges.iter().take(MAX_SHOWN_PRIVILEGES).map(|privilege| format!("  {privilege}")),
            );
        }
    }
    let replaced = find_by_name(&client, name).await?;
    // The shell may have emptied the file of the earlier kubeconfig already, so a renewal must not fail without a terminal.
    if !replaced.iter().all(|earlier| kubeconfig.renews(earlier, Timestamp::now())) {
        risks.push(format!("This revokes the earlier kubeconfig {name}."));
    }
    if !risks.is_empty() {
        confirm_destruction(confirmation, &risks.join("\n"))?;
    }

    let request = UserKubeconfigRequest { user: user.clone(), namespace: namespaces.first().cloned() };
    let text = post_to_agent(socket, &request).await?;
    kubeconfig.create_bindings(&client).await?;
    for earlier in replaced {
        earlier.revoke(&client).await?;
    }
    if json {
        return Ok(print_json(&json!({"kubeconfig": text, "name": name, "expires": expires}))?);
    }
    eprintln!("The kubeconfig {name} is valid until {}", expires.strftime("%F"));
    if text.contains(CLUSTER_LOCAL_NAME) {
        eprintln!(
            "Where kubectl cannot resolve {CLUSTER_LOCAL_NAME}: kubectl config use-context bramble-node"
        );
    }
    println!("{text}");
    Ok(())
}

fn format_list(kubeconfigs: &[NamedKubeconfig], now: Timestamp) -> Vec<String> {
    let header = ["NAME", "ROLE", "NAMESPACES", "EXPIRES"].map(str::to_owned);
    let rows = kubeconfigs.iter().map(|NamedKubeconfig { name, role, namespaces, expires, .. }| {
        let namespaces = if namespaces.is_empty() { "all".to_owned() } else { namespaces.join(",") };
        [name.clone(), role.name().to_owned(), namespaces, expires.strftime("%F").to_string()]
    });
    let mut lines = align_columns([header].into_iter().chain(rows));
    for kubeconfig in
        kubeconfigs.iter().filter(|kubeconfig| kubeconfig.expires <= now || kubeconfig.expires_soon(now))
    {
        let state = if kubeconfig.expires <= now { "has expired" } else { "expires soon" };
        lines.push(format!(
            "warning: {} {state}. To replace it: {}",
            kubeconfig.name,
            kubeconfig.renewal_command()
        ));
    }
    lines
}

/// Runs a restore, and names the kubeconfigs that it has made valid. A backup lacks the revocations that followed it.
pub(crate) async fn with_kubeconfig_warning<T, E>(
    socket: &Path,
    restore: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let earlier = try_list_kubeconfigs(socket).await.unwrap_or_default();
    let result = restore.await;
    // A restore that fails can have brought back bindings too.
    match try_list_kubeconfigs(socket).await {
        Some(present) => {
            describe_restored_kubeconfigs(&earlier, &present, Timestamp::now())
                .iter()
                .for_each(|warning| eprintln!("warning: {warning}"));
        }
        None if result.is_ok() => eprintln!(
            "warning: revoked kubeconfigs may be valid again: check `kube-config kubeconfig --list`"
        ),
        None => {}
    }
    result
}

async fn try_list_kubeconfigs(socket: &Path) -> Option<Vec<NamedKubeconfig>> {
    let list = async { list_kubeconfigs(&connect_as_administrator(socket).await.ok()?).await.ok() };
    tokio::time::timeout(OPTIONAL_REQUEST_TIMEOUT, list).await.ok()?
}

fn describe_restored_kubeconfigs(
    earlier: &[NamedKubeconfig],
    present: &[NamedKubeconfig],
    now: Timestamp,
) -> Vec<String> {
    let restored =
        present.iter().filter(|kubeconfig| now < kubeconfig.expires && !earlier.contains(kubeconfig));
    Vec::from_iter(restored.map(|NamedKubeconfig { name, .. }| {
        format!(
            "the backup's kubeconfig {name} is valid. If you revoked or replaced it after the backup, run \
             `kube-config kubeconfig --revoke {name}`"
        )
    }))
}

pub async fn sign_in(socket: &Path, json: bool) -> Result<()> {
    let link = post_to_agent(socket, &SignInRequest).await?;
    if json {
        return Ok(print_json(&json!({"link": link}))?);
    }
    // The colors are swapped, because most terminals draw light characters on a dark background.
    let code = QrCode::new(&link)?;
    println!("{}", code.render::<Dense1x2>().dark_color(Dense1x2::Light).light_color(Dense1x2::Dark).build());
    println!("Open this link or scan the code within 10 minutes. The link works once.\n{link}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_names_the_kubeconfigs_that_it_has_made_valid() {
        let time = |year: u32| format!("{year}-01-01T00:00:00Z").parse::<Timestamp>().unwrap();
        let present = [("kept", 2028), ("expired", 2026), ("anna", 2028)].map(|(name, year)| {
            NamedKubeconfig::new(Some(name), KubeconfigRole::Administrator, &[], time(year)).unwrap()
        });
        let warnings = describe_restored_kubeconfigs(&present[..1], &present, time(2027));
        assert!(warnings.len() == 1 && warnings[0].ends_with("--revoke anna`"), "{warnings:?}");
    }

    #[test]
    fn list_warns_of_kubeconfigs_that_expire() {
        let time = |date: &str| format!("{date}T00:00:00Z").parse().unwrap();
        let kubeconfigs =
            [("old", "2027-01-01"), ("soon", "2027-01-20"), ("new", "2028-01-01")].map(|(name, date)| {
                NamedKubeconfig::new(Some(name), KubeconfigRole::Administrator, &[], time(date)).unwrap()
            });
        assert_eq!(
            format_list(&kubeconfigs, time("2027-01-05"))[3..],
            [
                "new    administrator   all          2028-01-01",
                "warning: old has expired. To replace it: kube-config kubeconfig --print --name old",
                "warning: soon expires soon. To replace it: kube-config kubeconfig --print --name soon",
            ]
        );
    }
}
