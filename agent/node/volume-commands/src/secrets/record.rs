//! The Secrets that belong to the data of a volume, and the decisions about them. Nothing here does I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{ByteString, List};
use kube_core::ResourceExt;
use serde_json::json;
use volume_rules::{LocalVolume, StoredVolume, VolumeSurvey};

/// A record has to fit into one Secret. Passwords and keys are far smaller.
const MAX_KEPT_BYTES: usize = 128 << 10;
/// Secrets of these types open no data, and an earlier value would have expired.
const IGNORED_TYPES: [&str; 4] = [
    "kubernetes.io/tls",
    "kubernetes.io/service-account-token",
    "kubernetes.io/dockerconfigjson",
    "kubernetes.io/dockercfg",
];

/// Holds `SecretRecord::missing_days` as a JSON array.
pub(super) const MISSING_DAYS_ANNOTATION: &str = "bramble.io/data-missing-days";
/// A disk can be unmounted for a while. The first day is incomplete, so a record stays for at least seven days.
const MAX_MISSING_DAYS: usize = 8;

/// By name.
pub(super) type SecretSet = BTreeMap<String, Secret>;

/// Applies to a volume's data from `first_epoch` until the next record. So replaced data keeps its own Secrets.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SecretRecord {
    pub volume: String,
    pub first_epoch: u64,
    /// The values that the pods of the claim have used last.
    pub kept: SecretSet,
    /// The values that came with undeleted data. Each waits until a pod of the claim uses its Secret.
    pub returning: SecretSet,
    /// The values that the returned values have overwritten, or else the first values of a Secret that has changed.
    pub replaced: SecretSet,
    /// The days since 1970 on which no node had the data. With a single time, a jump of the clock would delete the record.
    pub missing_days: BTreeSet<i64>,
}

pub(super) fn list_secret_names(pod: &Pod) -> BTreeSet<&String> {
    let Some(spec) = &pod.spec else { return BTreeSet::new() };
    let mut names = BTreeSet::new();
    for container in spec.containers.iter().chain(spec.init_containers.iter().flatten()) {
        let variables = container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref());
        names.extend(variables.filter_map(|source| Some(&source.secret_key_ref.as_ref()?.name)));
        names.extend(
            container.env_from.iter().flatten().filter_map(|source| Some(&source.secret_ref.as_ref()?.name)),
        );
    }
    for volume in spec.volumes.iter().flatten() {
        names.extend(volume.secret.as_ref().and_then(|source| source.secret_name.as_ref()));
        let sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
        names.extend(sources.filter_map(|source| Some(&source.secret.as_ref()?.name)));
    }
    names
}

/// Returns a Secret that can be created again. Helm recognizes its objects by their labels and annotations.
pub(super) fn to_manifest(secret: &Secret) -> Secret {
    let ObjectMeta { name, namespace, labels, annotations, .. } = secret.metadata.clone();
    Secret {
        metadata: ObjectMeta { name, namespace, labels, annotations, ..ObjectMeta::default() },
        ..secret.clone()
    }
}

fn measure(secret: &Secret) -> usize {
    json!(secret).to_string().len()
}

impl SecretRecord {
    pub(super) fn name(&self) -> String {
        format!("{}.{}", self.volume, self.first_epoch)
    }

    pub(super) fn parse(object: &Secret) -> Option<Self> {
        let (volume, epoch) = object.metadata.name.as_ref()?.rsplit_once('.')?;
        let [kept, returning, replaced] = ["kept", "returning", "replaced"].map(|key| {
            let list: List<Secret> = serde_json::from_slice(&object.data.as_ref()?.get(key)?.0).ok()?;
            Some(list.items.into_iter().map(|secret| (secret.name_any(), secret)).collect::<SecretSet>())
        });
        let (volume, first_epoch) = (volume.to_owned(), epoch.parse().ok()?);
        let days = object.annotations().get(MISSING_DAYS_ANNOTATION);
        let missing_days = days.and_then(|days| serde_json::from_str(days).ok()).unwrap_or_default();
        Some(Self {
            volume,
            first_epoch,
            kept: kept?,
            returning: returning?,
            replaced: replaced?,
            missing_days,
        })
    }

    /// Each entry is a list that `kubectl apply` accepts.
    pub(super) fn to_object(&self) -> Secret {
        let sets = [("kept", &self.kept), ("returning", &self.returning), ("replaced", &self.replaced)];
        let entries = sets.map(|(key, secrets)| {
            let list =
                List { items: Vec::from_iter(secrets.values().cloned()), metadata: Default::default() };
            (key.to_owned(), ByteString(json!(list).to_string().into_bytes()))
        });
        let metadata = ObjectMeta { name: Some(self.name()), ..ObjectMeta::default() };
        Secret { metadata, data: Some(entries.into()), ..Secret::default() }
    }

    /// A Secret that is not in `used` stays while there is room, because its pod may only be stopped.
    pub(super) fn keep(&mut self, used: &SecretSet) {
        for (name, secret) in used {
            let is_ignored = IGNORED_TYPES.contains(&secret.type_.as_deref().unwrap_or_default());
            if is_ignored || measure(secret) > MAX_KEPT_BYTES {
                continue;
            }
            // A chart whose claim outlives `helm uninstall` generates a new password, which does not open the database.
            let earlier = self.kept.insert(name.clone(), to_manifest(secret));
            if let Some(earlier) = earlier.filter(|earlier| earlier.data != secret.data) {
                self.replaced.entry(name.clone()).or_insert(earlier);
            }
        }
        if self.kept.values().map(measure).sum::<usize>() > MAX_KEPT_BYTES {
            self.kept.retain(|name, _| used.contains_key(name));
            self.replaced.retain(|name, _| used.contains_key(name));
        }
    }

    /// A Secret never returns to another namespace, whose users could not read the original.
    pub(super) fn list_due_secrets(&self, pods: &[Pod]) -> Vec<Secret> {
        let is_used = |secret: &&Secret| {
            pods.iter().any(|pod| {
                pod.namespace() == secret.namespace() && list_secret_names(pod).contains(&secret.name_any())
            })
        };
        self.returning.values().filter(is_used).cloned().collect()
    }
}

pub(super) fn find_record<'a>(
    records: &'a [SecretRecord],
    volume: &str,
    epoch: u64,
) -> Option<&'a SecretRecord> {
    let earlier = records.iter().filter(|record| record.volume == volume && record.first_epoch <= epoch);
    earlier.max_by_key(|record| record.first_epoch)
}

pub(super) fn find_record_of_data<'a>(
    records: &'a [SecretRecord],
    data: &StoredVolume,
) -> Option<&'a SecretRecord> {
    find_record(records, data.original_volume(), data.replaced_epoch().unwrap_or(u64::MAX))
}

/// During a transfer, the directory of an earlier epoch may have yet to be put aside.
pub(super) fn is_needed_by_volume(
    record: &SecretRecord,
    records: &[SecretRecord],
    volume: &LocalVolume,
) -> bool {
    let current = find_record(records, &volume.name, volume.placement.epoch);
    record.volume == volume.name
        && (volume.transfer.is_some()
            || current.is_none_or(|current| current.first_epoch <= record.first_epoch))
}

/// Returns the new `missing_days` of a record that belongs to no present volume, or `None` if the record is to be deleted.
pub(super) fn update_missing_days(
    record: &SecretRecord,
    records: &[SecretRecord],
    survey: &VolumeSurvey,
    erased_volumes: &[String],
    unix_time: i64,
) -> Option<BTreeSet<i64>> {
    if survey.data.iter().any(|data| find_record_of_data(records, &data.stored) == Some(record)) {
        return Some(BTreeSet::new());
    }
    let mut days = record.missing_days.clone();
    if !survey.silent_nodes.is_empty() {
        return Some(days);
    }
    days.insert(unix_time / Duration::from_hours(24).as_secs().cast_signed());
    (days.len() <= MAX_MISSING_DAYS && !erased_volumes.contains(&record.volume)).then_some(days)
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;
    use volume_rules::VolumeTransfer;

    use super::*;

    fn secret(name: &str, kind: &str, bytes: usize) -> (String, Secret) {
        let metadata = json!({"name": name, "namespace": "home", "uid": "1"});
        let object = json!({"metadata": metadata, "type": kind, "data": {"key": "AAAA".repeat(bytes / 4)}});
        (name.to_owned(), from_value(object).unwrap())
    }

    fn record(first_epoch: u64) -> SecretRecord {
        SecretRecord { volume: "pvc-1".to_owned(), first_epoch, ..SecretRecord::default() }
    }

    #[test]
    fn record_keeps_passwords_after_their_pods_and_stays_small() {
        let mut record = record(7);
        record.keep(&[secret("db", "Opaque", 8), secret("site", "kubernetes.io/tls", 8)].into());
        record.keep(&[secret("a", "Opaque", 100_000), secret("huge", "Opaque", 200_000)].into());
        assert_eq!(Vec::from_iter(record.kept.keys()), ["a", "db"]);
        assert_eq!(SecretRecord::parse(&record.to_object()).unwrap(), record);
        record.keep(&[secret("b", "Opaque", 100_000), secret("db", "Opaque", 8)].into());
        assert_eq!(Vec::from_iter(record.kept.keys()), ["b", "db"]);
    }

    #[test]
    fn first_password_outlives_the_passwords_of_later_installations() {
        let mut record = record(0);
        [8, 12, 16].into_iter().for_each(|bytes| record.keep(&[secret("db", "Opaque", bytes)].into()));
        assert_eq!(record.replaced["db"].data, secret("db", "Opaque", 8).1.data);
    }

    #[test]
    fn secret_returns_only_to_a_pod_that_uses_it_in_its_own_namespace() {
        let returning = ["a", "b", "c", "d", "unused"].map(|name| secret(name, "Opaque", 8)).into();
        let record = SecretRecord { returning, ..record(1) };
        let list_due = |namespace: &str| {
            let variable = json!({"name": "A", "valueFrom": {"secretKeyRef": {"name": "a", "key": "key"}}});
            let spec = json!({"containers": [{"name": "main", "env": [variable]}],
                "initContainers": [{"name": "init", "envFrom": [{"secretRef": {"name": "b"}}]}],
                "volumes": [{"name": "c", "secret": {"secretName": "c"}},
                    {"name": "d", "projected": {"sources": [{"secret": {"name": "d"}}]}}]});
            let pod: Pod = from_value(json!({"metadata": {"namespace": namespace}, "spec": spec})).unwrap();
            record.list_due_secrets(&[pod]).iter().map(ResourceExt::name_any).collect::<String>()
        };
        assert_eq!([list_due("home"), list_due("other")], ["abcd", ""]);
    }

    #[test]
    fn record_is_needed_for_as_long_as_its_data_may_exist() {
        let records = [record(0), record(5), record(9)];
        let mut volume = LocalVolume::from_name("pvc-1");
        volume.placement.epoch = 8;
        let needs = |volume: &LocalVolume| {
            records.each_ref().map(|record| is_needed_by_volume(record, &records, volume))
        };
        assert_eq!(needs(&volume), [false, true, true]);
        assert_eq!(needs(&LocalVolume { transfer: Some(VolumeTransfer::default()), ..volume }), [true; 3]);
        assert_eq!(needs(&LocalVolume::from_name("pvc-2")), [false; 3]);
        for (path, expected) in [
            (Some("pvc-1.1.epoch-4"), [true, false, false]),
            (Some("pvc-1.1.deleted"), [false, false, true]),
            (None, [true; 3]),
        ] {
            let answer = path
                .map(|path| json!([{"volume": "pvc-1", "path": path, "kind": "Replaced", "details": {}}]));
            let mut survey = VolumeSurvey::default();
            survey.add_answer("a", answer.map(|answer| from_value(answer).unwrap()));
            let survives_erasure =
                |record| update_missing_days(record, &records, &survey, &["pvc-1".to_owned()], 0).is_some();
            assert_eq!(records.each_ref().map(survives_erasure), expected);
        }
    }

    #[test]
    fn record_outlives_missing_data_for_seven_days() {
        let (mut found, mut silent) = (VolumeSurvey::default(), VolumeSurvey::default());
        let data = json!([{"volume": "pvc-1", "path": "pvc-1.1.deleted", "kind": "Replaced", "details": {}}]);
        found.add_answer("a", Some(from_value(data).unwrap()));
        silent.add_answer("a", None);
        let update = |record: &SecretRecord, survey: &VolumeSurvey, day: i64| {
            let records = [record.clone()];
            update_missing_days(record, &records, survey, &["pvc-2".to_owned()], day * 24 * 3600)
        };
        let (mut record, missing) = (record(0), VolumeSurvey::default());
        // The clock jumps after the first day.
        for day in [0, 0, 101, 102, 103, 104, 105, 106, 107, 107] {
            let (mut object, days) = (record.to_object(), update(&record, &missing, day).unwrap());
            object.annotations_mut().insert(MISSING_DAYS_ANNOTATION.to_owned(), json!(days).to_string());
            record = SecretRecord::parse(&object).unwrap();
        }
        assert_eq!(update(&record, &missing, 108), None);
        assert_eq!(update(&record, &silent, 108).as_ref(), Some(&record.missing_days));
        assert_eq!(update(&record, &found, 108), Some(BTreeSet::new()));
    }
}
