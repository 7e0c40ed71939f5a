//! Moves Services and Nodes into other address ranges. The API forbids these changes, so they are written to the store.
//!
//! A command stores the wanted ranges. The leader then replaces each address outside of them, and last the ranges in the
//! cluster's settings, which the nodes follow. Each step is one transaction, and any leader continues after a power cut. The
//! wanted ranges stay stored, because a leader that has not restarted yet still allocates addresses of the old ranges.

use std::net::Ipv4Addr;
use std::time::Duration;

use agent_socket::RangeChange;
use anyhow::{Context, Result};
use apiserver::CLUSTER_IP_PREFIX;
use cluster::join::ClusterNetworks;
use cluster::range_change::{NODE_IPV4_PREFIX_LENGTH, RangeUsage};
use ipnet::Ipv4Net;
use serde_json::{Value, json};
use store::{Kv, KvRecord, KvWrite, Precondition, Txn};

use cluster::member_roster::{CLUSTER_SETTINGS_KEY, MEMBER_KEY_PREFIX};

const WANTED_RANGES_KEY: &str = "/bramble/wanted-ranges";
const NODE_KEY_PREFIX: &str = "/registry/core/nodes/";
const SERVICE_KEY_PREFIX: &str = "/registry/core/services/";
const SERVICE_CIDR_KEY: &str = "/registry/networking.k8s.io/servicecidrs/kubernetes";
const DNS_ENDPOINTS_KEY: &str = "/registry/core/endpoints/kube-system/kube-dns";
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub fn read_stored_settings(kv: &dyn Kv) -> Result<ClusterNetworks> {
    let record = kv.get(CLUSTER_SETTINGS_KEY).context("the cluster's settings are not stored yet")?;
    Ok(serde_json::from_slice::<(String, ClusterNetworks)>(&record.value)?.1)
}

fn read_wanted_settings(kv: &dyn Kv) -> Result<Option<ClusterNetworks>> {
    Ok(kv.get(WANTED_RANGES_KEY).map(|record| serde_json::from_slice(&record.value)).transpose()?)
}

/// Starts a change on the leader, and returns the settings that the cluster will have.
pub async fn store_wanted_ranges(kv: &dyn Kv, change: &RangeChange) -> Result<ClusterNetworks> {
    let precondition = kv
        .get(WANTED_RANGES_KEY)
        .map_or(Precondition::Absent, |record| Precondition::ModRevision(record.mod_revision));
    let current = read_stored_settings(kv)?;
    let allocations = kv.list(CLUSTER_IP_PREFIX, None, 0).records;
    let count = |prefix| kv.list(prefix, None, 0).records.len();
    let usage = RangeUsage {
        nodes: count(NODE_KEY_PREFIX).max(count(MEMBER_KEY_PREFIX)),
        cluster_ips: allocations.iter().filter(|record| !record.key.contains(':')).count(),
    };
    let wanted = cluster::range_change::apply_range_change(change, &current, usage)?;
    if let Some(pending) = read_wanted_settings(kv)?.filter(|earlier| !earlier.has_ranges_of(&current)) {
        anyhow::ensure!(
            pending.has_ranges_of(&wanted),
            "an earlier change of the ranges has not finished: try again"
        );
    } else if wanted != current {
        let value = Some(serde_json::to_vec(&wanted)?.into());
        let write = KvWrite { key: WANTED_RANGES_KEY.to_owned(), precondition, value };
        kv.commit(Txn { writes: vec![write] }).await.context("cannot store the new ranges")?;
    }
    Ok(wanted)
}

/// Runs on the leader, and never returns.
pub async fn keep_objects_in_wanted_ranges(kv: impl Kv) {
    loop {
        let watch = kv.watch(WANTED_RANGES_KEY, kv.revision());
        if let Err(error) = renumber_cluster(&kv).await {
            tracing::warn!(error = format_args!("{error:#}"), "cannot change address ranges yet");
        } else if let Ok(mut watch) = watch
            && watch.next().await.is_some()
        {
            continue;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn renumber_cluster(kv: &dyn Kv) -> Result<()> {
    let Some(new) = read_wanted_settings(kv)? else { return Ok(()) };
    let old = read_stored_settings(kv)?;
    for record in kv.list(SERVICE_KEY_PREFIX, None, 0).records {
        commit_writes(kv, renumber_service(kv, &record, &old, &new)?).await?;
        tokio::task::consume_budget().await;
    }
    commit_writes(kv, renumber_nodes(&kv.list(NODE_KEY_PREFIX, None, 0).records, new.cluster_cidr)?).await?;
    if old.has_ranges_of(&new) {
        return Ok(());
    }
    let replace_in = |key, pointer, old: Value, new: Value| {
        let Some(record) = kv.get(key) else { return anyhow::Ok(None) };
        let mut object: Value = serde_json::from_slice(&record.value)?;
        replace_value(&mut object, &[pointer], &old, &new);
        Ok(Some(replace_record(&record, &object)))
    };
    let record = kv.get(CLUSTER_SETTINGS_KEY).context("the cluster's settings are missing")?;
    let (cluster_id, mut settings): (String, ClusterNetworks) = serde_json::from_slice(&record.value)?;
    (settings.cluster_cidr, settings.service_cidr) = (new.cluster_cidr, new.service_cidr);
    let writes = [
        replace_in(
            SERVICE_CIDR_KEY,
            "/spec/cidrs",
            json!(old.service_cidr.trunc()),
            json!(new.service_cidr.trunc()),
        )?,
        replace_in(
            DNS_ENDPOINTS_KEY,
            "/subsets/0/addresses/0/ip",
            json!(old.dns_service_ip()),
            json!(new.dns_service_ip()),
        )?,
        Some(replace_record(&record, &json!((cluster_id, settings)))),
    ];
    commit_writes(kv, writes.into_iter().flatten().collect()).await?;
    tracing::info!(pods = %new.cluster_cidr, services = %new.service_cidr, "changed address ranges of cluster");
    Ok(())
}

async fn commit_writes(kv: &dyn Kv, writes: Vec<KvWrite>) -> Result<()> {
    if !writes.is_empty() {
        kv.commit(Txn { writes }).await?;
    }
    Ok(())
}

/// A cluster IP keeps its position in the range if that is free. So the API stays at the first address, and DNS at the tenth.
fn renumber_service(
    kv: &dyn Kv,
    record: &KvRecord,
    old: &ClusterNetworks,
    new: &ClusterNetworks,
) -> Result<Vec<KvWrite>> {
    let (mut service, range): (Value, _) = (serde_json::from_slice(&record.value)?, new.service_cidr);
    let candidates = [&service["spec"]["clusterIP"], &service["spec"]["clusterIPs"][1]];
    let old_ip = candidates.iter().find_map(|ip| ip.as_str()?.parse::<Ipv4Addr>().ok());
    let Some(old_ip) = old_ip.filter(|ip| !range.contains(ip)) else { return Ok(Vec::new()) };
    let key = |ip: Ipv4Addr| format!("{CLUSTER_IP_PREFIX}{ip}");
    let position = old_ip & old.service_cidr.hostmask();
    let same_position =
        (!position.is_unspecified() && position < range.hostmask()).then(|| range.network() | position);
    let others = range.hosts().skip(1).filter(|ip| *ip != new.dns_service_ip());
    let new_ip = same_position.into_iter().chain(others).find(|ip| kv.get(&key(*ip)).is_none());
    let new_ip = new_ip.with_context(|| format!("{range} has no free address: delete a Service"))?;
    replace_value(&mut service, &["/spec/clusterIP", "/spec/clusterIPs"], &json!(old_ip), &json!(new_ip));
    let owner = record.key.trim_start_matches(SERVICE_KEY_PREFIX).to_owned();
    Ok(vec![
        replace_record(record, &service),
        KvWrite { key: key(old_ip), precondition: Precondition::Any, value: None },
        KvWrite { key: key(new_ip), precondition: Precondition::Absent, value: Some(owner.into()) },
    ])
}

fn renumber_nodes(records: &[KvRecord], range: Ipv4Net) -> Result<Vec<KvWrite>> {
    let nodes = records.iter().map(|record| serde_json::from_slice(&record.value));
    let nodes: Vec<Value> = nodes.collect::<Result<_, _>>()?;
    let pod_cidr = |node: &Value| node["spec"]["podCIDR"].as_str()?.parse::<Ipv4Net>().ok();
    let used: Vec<Ipv4Net> = nodes.iter().filter_map(pod_cidr).collect();
    let mut free = range.subnets(NODE_IPV4_PREFIX_LENGTH)?.filter(|cidr| !used.contains(cidr));
    let mut writes = Vec::new();
    for (record, mut node) in records.iter().zip(nodes) {
        let Some(old) = pod_cidr(&node).filter(|cidr| !range.contains(cidr)) else { continue };
        let new = free.next().with_context(|| format!("{range} has no free network: remove a node"))?;
        replace_value(&mut node, &["/spec/podCIDR", "/spec/podCIDRs"], &json!(old), &json!(new));
        writes.push(replace_record(record, &node));
    }
    Ok(writes)
}

/// Each pointer leads to a value or to a list of values.
fn replace_value(object: &mut Value, pointers: &[&str], old: &Value, new: &Value) {
    for pointer in pointers {
        let values = match object.pointer_mut(pointer) {
            Some(Value::Array(values)) => values.as_mut_slice(),
            Some(value) => std::slice::from_mut(value),
            None => continue,
        };
        values.iter_mut().filter(|value| *value == old).for_each(|value| value.clone_from(new));
    }
}

fn replace_record(record: &KvRecord, value: &Value) -> KvWrite {
    let precondition = Precondition::ModRevision(record.mod_revision);
    KvWrite { key: record.key.to_string(), precondition, value: Some(value.to_string().into()) }
}

#[cfg(test)]
mod tests {
    use store::InMemoryKv;

    use super::*;

    async fn put(kv: &InMemoryKv, key: String, value: Value) {
        let write = KvWrite { key, precondition: Precondition::Any, value: Some(value.to_string().into()) };
        commit_writes(kv, vec![write]).await.unwrap();
    }

    async fn put_service(kv: &InMemoryKv, name: &str, ips: &[&str]) {
        put(
            kv,
            format!("{SERVICE_KEY_PREFIX}default/{name}"),
            json!({"spec": {"clusterIP": ips[0], "clusterIPs": ips}}),
        )
        .await;
        for ip in ips.iter().filter(|ip| **ip != "None") {
            put(kv, format!("{CLUSTER_IP_PREFIX}{ip}"), json!(name)).await;
        }
    }

    fn list_field(kv: &InMemoryKv, prefix: &str, field: &str) -> Value {
        let records = kv.list(prefix, None, 0).records;
        records
            .iter()
            .map(|record| serde_json::from_slice::<Value>(&record.value).unwrap()["spec"][field].take())
            .collect()
    }

    #[tokio::test]
    async fn next_leader_finishes_an_interrupted_change() {
        let (kv, old) = (InMemoryKv::default(), ClusterNetworks::default());
        put(&kv, CLUSTER_SETTINGS_KEY.into(), json!(("cafe", &old))).await;
        put_service(&kv, "a", &["10.0.0.200"]).await;
        put_service(&kv, "b", &["fd02::7", "10.0.0.7"]).await;
        put_service(&kv, "c", &["None"]).await;
        put_service(&kv, "kubernetes", &["10.0.0.1"]).await;
        let spec = json!({"podCIDR": "10.1.3.0/24", "podCIDRs": ["10.1.3.0/24", "fd01::/64"]});
        put(&kv, format!("{NODE_KEY_PREFIX}a"), json!({"spec": spec})).await;
        let (cluster_cidr, service_cidr) = ("10.42.0.0/16".parse().ok(), "10.43.0.0/25".parse().ok());
        let change = RangeChange { cluster_cidr, service_cidr, networks: Vec::new() };
        let new = store_wanted_ranges(&kv, &change).await.unwrap();

        let first_service = &kv.list(SERVICE_KEY_PREFIX, None, 1).records[0];
        commit_writes(&kv, renumber_service(&kv, first_service, &old, &new).unwrap()).await.unwrap();
        assert_eq!(read_stored_settings(&kv).unwrap(), old);
        assert!(store_wanted_ranges(&kv, &RangeChange::default()).await.is_err());
        assert_eq!(store_wanted_ranges(&kv, &change).await.unwrap(), new);
        renumber_cluster(&kv).await.unwrap();
        assert_eq!(read_stored_settings(&kv).unwrap(), new);
        assert_eq!(list_field(&kv, NODE_KEY_PREFIX, "podCIDRs"), json!([["10.42.0.0/24", "fd01::/64"]]));

        // The leader allocates this address before it restarts.
        put_service(&kv, "late", &["10.0.0.7"]).await;
        renumber_cluster(&kv).await.unwrap();
        let expected =
            json!([["10.43.0.2"], ["fd02::7", "10.43.0.7"], ["None"], ["10.43.0.1"], ["10.43.0.3"]]);
        assert_eq!(list_field(&kv, SERVICE_KEY_PREFIX, "clusterIPs"), expected);
        assert!(kv.list(&format!("{CLUSTER_IP_PREFIX}10.0."), None, 0).records.is_empty());
        let revision = kv.revision();
        renumber_cluster(&kv).await.unwrap();
        assert_eq!(kv.revision(), revision);
    }
}
