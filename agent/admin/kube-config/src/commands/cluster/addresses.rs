//! `kube-config cluster-address`, `address-pool` and `change-ranges`.

use std::net::IpAddr;
use std::path::Path;

use agent_socket::{FloatingAddressInfo, FloatingAddressList, FloatingAddressRequest, RangeChange};
use anyhow::Result;
use clap::Args;
use ipnet::Ipv4Net;
use serde_json::json;

use crate::agent_request::post_to_agent;
use crate::output::confirmation::{Confirmation, confirm_destruction};
use crate::output::json::print_json;
use crate::output::table::align_columns;

#[derive(Debug, Args)]
pub struct ClusterAddressArgs {
    /// A free address in the network of the nodes, outside the router's DHCP range.
    address: Option<IpAddr>,
    /// Remove the cluster address.
    #[arg(long, conflicts_with = "address")]
    remove: bool,
}

#[derive(Debug, Args)]
pub struct AddressPoolArgs {
    /// Free IPv4 addresses in the network of the nodes, as 192.168.1.240-192.168.1.250 or 192.168.1.240/29.
    ranges: Vec<String>,
    /// Remove the pool. Load balancers get the addresses of the nodes again.
    #[arg(long, conflicts_with = "ranges")]
    remove: bool,
}

#[derive(Debug, Args)]
pub struct ChangeRangesArgs {
    /// The new IPv4 network of pods. Without it, the range changes only if it overlaps a network of this node.
    #[arg(long, value_name = "CIDR")]
    cluster_cidr: Option<Ipv4Net>,
    /// The new IPv4 network of services, like --cluster-cidr.
    #[arg(long, value_name = "CIDR")]
    service_cidr: Option<Ipv4Net>,
}

pub(crate) async fn change_ranges(
    args: &ChangeRangesArgs,
    socket: &Path,
    confirmation: Confirmation,
) -> Result<()> {
    let loss = "With other ranges, all pods restart, and pods or Services get other addresses. All objects and volumes are kept.";
    confirm_destruction(confirmation, loss)?;
    let ChangeRangesArgs { cluster_cidr, service_cidr } = *args;
    println!(
        "{}",
        post_to_agent(socket, &RangeChange { cluster_cidr, service_cidr, networks: Vec::new() }).await?
    );
    Ok(())
}

pub async fn run_cluster_address(args: &ClusterAddressArgs, socket: &Path, json: bool) -> Result<()> {
    let change = (args.remove || args.address.is_some())
        .then_some(FloatingAddressRequest::SetClusterAddress(args.address));
    let info = request_addresses(socket, change).await?.cluster_address;
    if json {
        let (address, node) = info.map(|info| (info.address, info.node)).unzip();
        return Ok(print_json(&json!({"address": address, "node": node.flatten()}))?);
    }
    match info {
        Some(FloatingAddressInfo { address, node: Some(node), .. }) => {
            println!("{address} is held by {node}")
        }
        Some(FloatingAddressInfo { address, .. }) => {
            println!("{address} is held by no node in the network of this one")
        }
        None => println!("The cluster has no cluster address"),
    }
    if args.address.is_some() {
        println!("`kube-config kubeconfig --print` prints a kubeconfig with this address");
    }
    Ok(())
}

pub async fn run_address_pool(args: &AddressPoolArgs, socket: &Path, json: bool) -> Result<()> {
    let pool = (!args.ranges.is_empty()).then(|| args.ranges.join(","));
    let change = (args.remove || pool.is_some()).then_some(FloatingAddressRequest::SetPool(pool));
    let is_change = change.is_some();
    let FloatingAddressList { pool, load_balancers, .. } = request_addresses(socket, change).await?;
    if json {
        return Ok(print_json(&json!({"pool": pool, "addresses": load_balancers}))?);
    }
    match pool {
        Some(pool) => println!("Load balancers get addresses of {pool}"),
        None => println!("The cluster has no address pool: load balancers get the addresses of the nodes"),
    }
    if is_change {
        println!("Existing load balancers get new addresses too: kubectl get services --all-namespaces");
    } else if !load_balancers.is_empty() {
        let to_row = |info: FloatingAddressInfo| {
            [info.address.to_string(), info.node.unwrap_or_else(|| "<none>".into()), info.services.join(",")]
        };
        let header = ["ADDRESS", "NODE", "SERVICES"].map(String::from);
        let rows = [header].into_iter().chain(load_balancers.into_iter().map(to_row));
        align_columns(rows).iter().for_each(|line| println!("{line}"));
    }
    Ok(())
}

/// Sets the cluster address of `bramble.toml`. A card that joins later does not replace the one that the cluster has.
pub async fn set_missing_cluster_address(address: IpAddr, socket: &Path) -> Result<()> {
    match request_addresses(socket, None).await?.cluster_address {
        Some(current) => println!("The cluster address is {}", current.address),
        None => {
            request_addresses(socket, Some(FloatingAddressRequest::SetClusterAddress(Some(address)))).await?;
        }
    }
    Ok(())
}

async fn request_addresses(
    socket: &Path,
    change: Option<FloatingAddressRequest>,
) -> Result<FloatingAddressList> {
    let request = change.unwrap_or(FloatingAddressRequest::List);
    let list = post_to_agent(socket, &request).await?;
    if let Some(warning) = &list.warning {
        eprintln!("warning: {warning}");
    }
    Ok(list)
}
