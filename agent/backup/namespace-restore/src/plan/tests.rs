use agent_socket::BackupSnapshot;
use resources::encoding::yaml::read_documents;
use serde_json::json;

use super::*;
use crate::manifest::release_service_field;
use crate::object::StoredKey;

/// `path` is `GROUP/KIND/NAMESPACE/NAME` or `GROUP/KIND/NAME`. The UID of an object is its name.
fn object(path: &str, mut value: Value) -> StateObject {
    let mut key = StoredKey::parse(&format!("/registry/{path}")).unwrap();
    value["kind"] = json!(key.plural);
    key.plural = key.plural.to_lowercase() + if key.plural.ends_with("ss") { "es" } else { "s" };
    (value["metadata"]["name"], value["metadata"]["uid"]) = (json!(key.name), json!(key.name));
    StateObject { key, value }
}

fn with_metadata(path: &str, metadata: Value) -> StateObject {
    object(path, json!({"metadata": metadata}))
}

fn plain(path: &str) -> StateObject {
    object(path, json!({}))
}

fn owned(path: &str, kind: &str, uid: &str) -> StateObject {
    with_metadata(path, json!({"ownerReferences": [{"kind": kind, "uid": uid, "controller": true}]}))
}

fn claim(name: &str) -> StateObject {
    object(
        &format!("core/PersistentVolumeClaim/wiki/{name}"),
        json!({"spec": {"volumeName": format!("pvc-{name}")}}),
    )
}

fn network_volume(claim: &str, policy: &str) -> StateObject {
    let reference = json!({"namespace": "wiki", "name": claim, "uid": claim});
    let spec = json!({"claimRef": reference, "persistentVolumeReclaimPolicy": policy});
    object(&format!("core/PersistentVolume/pvc-{claim}"), json!({"spec": spec}))
}

fn local_volume(claim: &str) -> StateObject {
    let mut volume = network_volume(claim, "Delete");
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["attic"]}]});
    volume.value["metadata"]["annotations"] =
        json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"});
    volume.value["spec"]["local"] = json!({"path": "/mnt/volume"});
    volume.value["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
    volume
}

/// A state has the namespaces `wiki` and `kube-system`.
fn state(objects: &[StateObject]) -> ClusterObjects {
    let encode = |StateObject { key, value }: &StateObject| {
        let path = format!("/registry/{}/{}/{}/{}", key.group, key.plural, key.namespace, key.name);
        (path.replace("//", "/"), value.to_string().into())
    };
    let namespaces = [plain("core/Namespace/wiki"), plain("core/Namespace/kube-system")];
    ClusterObjects::new(namespaces.iter().chain(objects).map(encode).collect())
}

/// Only the claims whose names begin with `saved` have snapshots.
fn try_plan(
    saved: &[StateObject],
    present: &[StateObject],
    allows_empty_volumes: bool,
) -> Result<NamespacePlan> {
    let find_snapshot = |volume: &str| {
        volume.starts_with("pvc-saved").then(|| BackupSnapshot { id: "1a".into(), ..Default::default() })
    };
    let sources = RestorableVolumes { find_snapshot: &find_snapshot, allows_empty_volumes };
    NamespacePlan::new(&SavedNamespace::extract(&state(saved), "wiki").unwrap(), &state(present), &sources)
}

#[track_caller]
fn assert_steps(saved: &[StateObject], present: &[StateObject], expected: &[&str]) -> NamespacePlan {
    let plan = try_plan(saved, present, false).unwrap();
    let mut steps: Vec<_> =
        plan.steps.iter().map(|step| format!("{} {}", step.action, step.object)).collect();
    steps.sort();
    assert_eq!(steps, expected);
    plan
}

fn find_manifest<'a>(plan: &'a NamespacePlan, name: &str) -> &'a Value {
    &plan.objects.iter().find(|object| object.saved.key.name == name).unwrap().manifest
}

#[test]
fn objects_come_after_what_they_need() {
    let objects = [
        plain("apiextensions.k8s.io/CustomResourceDefinition/databases.a.example"),
        plain("core/PersistentVolumeClaim/wiki/pages"),
        plain("core/ServiceAccount/wiki/account"),
        owned("core/Secret/wiki/password", "Database", "main"),
        plain("a.example/Database/wiki/main"),
        plain("core/ResourceQuota/wiki/quota"),
        plain("core/Pod/wiki/shell"),
        object("helm.cattle.io/HelmChart/kube-system/wiki", json!({"spec": {"targetNamespace": "wiki"}})),
    ];
    let plan = try_plan(&objects, &[], false).unwrap();
    assert!(plan.has_changes() && !plan.is_destructive());
    assert_eq!(Vec::from_iter(plan.objects.into_iter().skip(1).map(|object| object.saved)), objects);
    assert!(!assert_steps(&objects, &objects, &[]).has_changes());
}

#[test]
fn derived_objects_and_other_namespaces_are_neither_created_nor_deleted() {
    let objects = [
        owned("apps/ReplicaSet/wiki/web-1", "Deployment", "web"),
        owned("batch/Job/wiki/nightly-1", "CronJob", "nightly"),
        owned("core/PersistentVolumeClaim/wiki/scratch", "Pod", "web-1-a"),
        plain("core/ConfigMap/wiki/kube-root-ca.crt"),
        plain("core/ConfigMap/wiki/bramble-home-ca.crt"),
        plain("core/Secret/wiki-2/other"),
        RestoreMarker::default().to_quota("wiki"),
    ];
    assert_steps(&objects, &[], &[]);
    assert_steps(&[], &objects, &[]);
}

#[test]
fn only_a_job_that_never_finished_runs_again() {
    let finished = object(
        "batch/Job/wiki/migrate",
        json!({"status": {"conditions": [{"type": "Complete", "status": "True"}]}}),
    );
    let labels = json!({"batch.kubernetes.io/controller-uid": "1", "app": "wiki"});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}}});
    let (running, finished) = ([object("batch/Job/wiki/migrate", json!({"spec": spec}))], [finished]);
    assert!(!assert_steps(&finished, &[], &["skip job/migrate"]).has_changes());
    assert_steps(&running, &finished, &[]);
    let plan = assert_steps(&running, &[], &["create job/migrate"]);
    assert_eq!(
        find_manifest(&plan, "migrate")["spec"],
        json!({"template": {"metadata": {"labels": {"app": "wiki"}}}})
    );
}

#[test]
fn newer_objects_are_deleted_unless_that_could_be_final() {
    let present = [
        plain("core/Secret/wiki/release.v2"),
        plain("a.example/Database/wiki/new"),
        owned("apps/StatefulSet/wiki/set", "Database", "new"),
        owned("core/PersistentVolumeClaim/wiki/data", "StatefulSet", "set"),
        owned("core/Secret/wiki/password", "Database", "new"),
        with_metadata("a.example/Bucket/wiki/photos", json!({"finalizers": ["a.example/erase"]})),
        with_metadata("core/ConfigMap/wiki/file", json!({"annotations": {MANIFEST_ANNOTATION: "a.yaml"}})),
    ];
    let steps = [
        "delete database/new",
        "delete secret/release.v2",
        "keep bucket/photos",
        "keep configmap/file",
        "keep persistentvolumeclaim/data",
    ];
    let plan = assert_steps(&[plain("core/Secret/wiki/password")], &present, &steps);
    assert_eq!(Vec::from_iter(plan.orphans.iter().map(StateObject::uid)), ["password", "data"]);
    assert!(plan.is_destructive());
}

#[test]
fn objects_outside_are_created_but_never_changed() {
    let of_release =
        |path| with_metadata(path, json!({"annotations": {"meta.helm.sh/release-namespace": "wiki"}}));
    let binding = |name: &str, subjects: Value| {
        let value = json!({"subjects": subjects, "roleRef": {"kind": "ClusterRole", "name": name}});
        object(&format!("rbac.authorization.k8s.io/ClusterRoleBinding/{name}"), value)
    };
    let saved = [
        of_release("networking.k8s.io/IngressClass/changed"),
        of_release("networking.k8s.io/IngressClass/gone"),
        of_release("apps/Deployment/kube-system/helper"),
        binding("own", json!([{"namespace": "wiki"}])),
        binding("shared", json!([{"namespace": "wiki"}, {"kind": "User"}])),
        plain("rbac.authorization.k8s.io/ClusterRole/own"),
        plain("rbac.authorization.k8s.io/ClusterRole/shared"),
    ];
    let present =
        [plain("networking.k8s.io/IngressClass/changed"), of_release("networking.k8s.io/IngressClass/new")];
    let steps = [
        "create clusterrole/own",
        "create clusterrolebinding/own",
        "create ingressclass/gone",
        "keep ingressclass/changed",
        "skip deployment/helper in kube-system",
    ];
    assert!(!assert_steps(&saved, &present, &steps).is_destructive());
}

#[test]
fn fields_of_the_cluster_are_no_changes() {
    let objects = |text: &str| {
        [
            object("core/Service/wiki/web", json!({"spec": {"clusterIP": text}, "status": text})),
            object(
                "core/Secret/wiki/token",
                json!({"type": "kubernetes.io/service-account-token", "data": text}),
            ),
            object("core/Secret/wiki/password", json!({"data": text})),
            object("core/Pod/wiki/shell", json!({"spec": {"nodeName": text}})),
            with_metadata(
                "apps/Deployment/wiki/web",
                json!({"annotations": {"deployment.kubernetes.io/revision": text}}),
            ),
        ]
    };
    assert_steps(&objects("1"), &objects("2"), &["change secret/password"]);
    assert_steps(&objects("None"), &objects("2"), &["change secret/password", "change service/web"]);
}

#[test]
fn service_gives_up_only_the_refused_port() {
    let mut service =
        json!({"spec": {"clusterIP": "10.0.0.9", "ports": [{"nodePort": 1}, {"nodePort": 2, "port": 80}]}});
    assert_eq!(release_service_field(&mut service, "spec.ports[1].nodePort").unwrap(), "node port 2");
    assert_eq!(release_service_field(&mut service, "spec.clusterIPs").unwrap(), "cluster IP 10.0.0.9");
    for field in ["spec.ports[1].nodePort", "spec.ports[1].port", "spec.clusterIPs"] {
        assert_eq!(release_service_field(&mut service, field), None);
    }
    assert_eq!(service, json!({"spec": {"ports": [{"nodePort": 1}, {"port": 80}]}}));
}

#[test]
fn claim_returns_to_its_node_unless_its_pod_has_a_volume_elsewhere() {
    let volumes = ["saved-a", "saved-b"].map(|name| json!({"persistentVolumeClaim": {"claimName": name}}));
    let pod = object("core/Pod/wiki/web", json!({"spec": {"volumes": volumes}}));
    let saved = [claim("saved-a"), local_volume("saved-a"), claim("saved-b"), local_volume("saved-b"), pod];
    let plan = try_plan(&saved, &[], false).unwrap();
    assert_eq!((plan.volumes[0].former_node.as_deref(), plan.is_destructive()), (Some("attic"), false));
    assert_eq!(find_manifest(&plan, "saved-a")["spec"], json!({}));
    let plan = try_plan(&saved, &saved[2..], false).unwrap();
    assert_eq!((plan.volumes[0].former_node.as_deref(), plan.is_destructive()), (None, true));
    assert_eq!(plan.volumes[0].related_claims, ["saved-b"]);
}

#[test]
fn repeated_restore_skips_only_the_claims_that_have_the_same_snapshot() {
    for (id, expected_count) in [("1a", 0), ("2b", 1)] {
        let marker = RestoreMarker {
            blocks_pods: true,
            restored_claims: [("saved".into(), id.into())].into(),
            ..Default::default()
        };
        let present = [claim("saved"), local_volume("saved"), marker.to_quota("wiki")];
        let plan = try_plan(&present[..2], &present, false).unwrap();
        assert_eq!((plan.volumes.len(), plan.has_changes()), (expected_count, true));
    }
}

#[test]
fn claim_without_data_needs_the_consent_of_the_owner() {
    let mut taken = network_volume("media", "Retain");
    taken.value["spec"]["claimRef"]["namespace"] = json!("other");
    for (volume, present) in [
        (local_volume("media"), vec![]),
        (local_volume("media"), vec![plain("core/PersistentVolumeClaim/wiki/media")]),
        (network_volume("media", "Delete"), vec![network_volume("media", "Delete")]),
        (network_volume("media", "Retain"), vec![taken]),
    ] {
        let saved = [claim("media"), volume];
        assert!(
            matches!(try_plan(&saved, &present, false), Err(NamespaceRestoreError::DataLost(claims)) if claims == ["wiki/media"])
        );
        assert_eq!(find_manifest(&try_plan(&saved, &present, true).unwrap(), "media")["spec"], json!({}));
    }
}

#[test]
fn claim_gets_the_volume_that_has_outlived_it() {
    let (saved, create_claim) =
        ([claim("media"), network_volume("media", "Retain")], "create persistentvolumeclaim/media");
    assert_steps(&saved, &saved, &["keep persistentvolumeclaim/media"]);
    assert_eq!(assert_steps(&saved, &saved[1..], &[create_claim]).released_volumes, saved[1..]);
    let plan = assert_steps(&saved, &[], &["create persistentvolume/pvc-media", create_claim]);
    let reference = json!({"namespace": "wiki", "name": "media"});
    assert_eq!(find_manifest(&plan, "pvc-media")["spec"]["claimRef"], reference);
    let undeleted = object("core/PersistentVolume/pvc-new", json!({"spec": {"claimRef": reference}}));
    let plan = assert_steps(&[claim("media"), local_volume("media")], &[undeleted], &[create_claim]);
    assert_eq!(find_manifest(&plan, "media")["spec"]["volumeName"], "pvc-new");
}

#[test]
fn plan_names_the_undeleted_data_that_it_replaces() {
    let (saved, mut undeleted) = ([claim("saved"), local_volume("saved")], local_volume("new"));
    undeleted.value["spec"]["claimRef"] = json!({"namespace": "wiki", "name": "saved"});
    assert!(!try_plan(&saved, &[], false).unwrap().volumes[0].replaces_reserved_data);
    assert!(try_plan(&saved, &[undeleted], false).unwrap().volumes[0].replaces_reserved_data);
}

#[test]
fn running_deletion_prevents_the_restore() {
    for path in ["core/Namespace/wiki", "core/PersistentVolumeClaim/wiki/pages"] {
        let present = [with_metadata(path, json!({"deletionTimestamp": "2026-05-31T00:00:00Z"}))];
        assert!(matches!(try_plan(&[], &present, false), Err(NamespaceRestoreError::BeingDeleted(_))));
    }
}

#[test]
fn object_that_is_damaged_in_the_backup_is_not_taken_for_newer() {
    let present = [plain("core/Secret/wiki/password")];
    let saved = [StateObject { value: json!("encrypted"), ..present[0].clone() }];
    assert_steps(&saved, &present, &["skip secrets/password"]);
    assert!(matches!(state(&saved).format_yaml(None, None), Err(NamespaceRestoreError::Unreadable(_))));
}

#[test]
fn forgotten_marker_disqualifies_later_backups_only_if_it_blocks_pods() {
    let marker = RestoreMarker { started_at: 1000, ..Default::default() };
    assert!(marker.disqualifies_backup(1005) && !marker.disqualifies_backup(90_000));
    assert!(RestoreMarker { blocks_pods: true, ..marker }.disqualifies_backup(90_000));
}

#[test]
fn yaml_has_the_selected_objects_with_their_exact_texts() {
    let data = json!({"a": "on", "b": "0123", "c": " x\n\n", "d": "1e3", "e": "", "y": "~", "z": "---\nx"});
    let settings = object("core/ConfigMap/wiki/settings", json!({"data": data}));
    let state = state(&[
        settings,
        owned("core/Pod/wiki/web", "ReplicaSet", "web"),
        plain("core/ConfigMap/shop/settings"),
    ]);
    let read = |selector| -> Vec<Value> {
        let text = state.format_yaml(Some("wiki"), selector).unwrap();
        read_documents(&text).into_iter().map(|document| document.unwrap().into_typed().unwrap()).collect()
    };
    let expected = [json!({"kind": "ConfigMap", "metadata": {"name": "settings"}, "data": data})];
    assert_eq!(read(None)[1..], expected);
    assert_eq!(read(Some("configmap/settings")), expected);
    assert_eq!(read(Some("pods")).len(), 1);
    let error = state.format_yaml(Some("wiki"), Some("cm")).unwrap_err().to_string();
    assert!(error.ends_with("kinds: configmaps, namespaces, pods"), "{error}");
}

#[test]
fn raised_quota_ends_the_restore() {
    let mut quota = [RestoreMarker { blocks_pods: true, ..Default::default() }.to_quota("wiki")];
    assert_eq!(RestoreMarker::list_blocking(&state(&quota))[0].0, "wiki");
    quota[0].value["spec"]["hard"]["pods"] = json!("10");
    assert_eq!(RestoreMarker::list_blocking(&state(&quota)), []);
}

#[test]
fn snapshot_from_before_an_opt_out_is_not_restored() {
    let mut objects = [claim("saved"), local_volume("saved")];
    objects[0].value["metadata"]["annotations"] = json!({"bramble.io/backup": "off"});
    assert!(!assert_steps(&objects, &objects, &["keep persistentvolumeclaim/saved"]).has_changes());
}

#[test]
fn hand_made_volume_is_guarded_unless_it_may_start_empty() {
    for (name, allows_empty_volumes, expected_count) in
        [("saved", true, 1), ("media", false, 1), ("media", true, 0)]
    {
        let mut saved = [claim(name), network_volume(name, "Retain")];
        saved[1].value["spec"]["hostPath"] = json!({"path": "/srv/wiki"});
        assert_eq!(try_plan(&saved, &[], allows_empty_volumes).unwrap().host_volumes.len(), expected_count);
    }
}

fn list_filling_steps(saved: &[StateObject], present: &[StateObject]) -> (NamespacePlan, Vec<String>) {
    let find_snapshot = |volume: &str| {
        volume.starts_with("pvc-saved").then(|| BackupSnapshot { id: "1a".into(), ..Default::default() })
    };
    let sources = RestorableVolumes { find_snapshot: &find_snapshot, allows_empty_volumes: false };
    let saved = SavedNamespace::extract(&state(saved), "wiki").unwrap();
    let plan = NamespacePlan::fill_claims(&saved, &state(present), &sources).unwrap();
    let steps = plan.steps.iter().map(|step| format!("{} {}", step.action, step.object));
    let steps = steps.chain(plan.volumes.iter().map(|volume| format!("fill {}", volume.claim))).collect();
    (plan, steps)
}

#[test]
fn filling_restores_generated_passwords_and_leaves_the_objects_of_git() {
    let secret = |name: &str, mut value: Value, password: &str| {
        value["data"]["password"] = json!(password);
        object(&format!("core/Secret/wiki/{name}"), value)
    };
    let secrets = |password| {
        vec![
            secret(
                "declared",
                json!({"metadata": {"annotations": {MANIFEST_ANNOTATION: "a.yaml"}}}),
                password,
            ),
            secret(
                "applied",
                json!({"metadata": {"managedFields": [{"manager": "kubectl", "operation": "Apply"}]}}),
                password,
            ),
            secret("release", json!({"type": "helm.sh/release.v1"}), password),
            secret("site", json!({"type": "kubernetes.io/tls"}), password),
        ]
    };
    let (mut saved, mut present) = (secrets("old"), secrets("new"));
    saved.extend([claim("saved"), local_volume("saved"), plain("apps/Deployment/wiki/dropped")]);
    saved.extend([secret("generated", json!({}), "old"), secret("typed", json!({}), "old")]);
    present.extend([plain("core/PersistentVolumeClaim/wiki/saved"), plain("core/ConfigMap/wiki/newer")]);
    present.push(secret("generated", json!({"data": {"added": "new"}}), "new"));
    let (plan, steps) = list_filling_steps(&saved, &present);
    assert_eq!(
        steps,
        [
            "change secret/generated",
            "create secret/generated-replaced-1",
            "create secret/typed",
            "keep secret/applied",
            "keep secret/declared",
            "fill saved"
        ]
    );
    assert_eq!(
        find_manifest(&plan, "generated-replaced-1")["data"],
        json!({"password": "new", "added": "new"})
    );
    assert_eq!(find_manifest(&plan, "generated")["data"], json!({"password": "old", "added": "new"}));
}

#[test]
fn filling_creates_only_the_claims_of_replicas() {
    let names = ["saved-db-1", "saved-db-2", "saved-dropped", "unsaved"];
    let spec = json!({"replicas": 2, "volumeClaimTemplates": [{"metadata": {"name": "saved"}}]});
    let present = [object("apps/StatefulSet/wiki/db", json!({"spec": spec}))];
    let (_, steps) = list_filling_steps(&[names.map(claim), names.map(local_volume)].concat(), &present);
    let steps = Vec::from_iter(steps.iter().map(|step| step.replace("persistentvolumeclaim/", "")));
    assert_eq!(
        steps,
        ["create saved-db-1", "keep unsaved", "skip saved-db-2", "skip saved-dropped", "fill saved-db-1"]
    );
}

#[test]
fn later_filling_leaves_the_passwords_of_filled_claims() {
    let secret = |name: &str, password: &str| {
        object(&format!("core/Secret/wiki/{name}"), json!({"data": {"password": password}}))
    };
    let pod = |claim: &str, secrets: &[&str]| {
        let mut volumes = Vec::from_iter(secrets.iter().map(|name| json!({"secret": {"secretName": name}})));
        volumes.push(json!({"persistentVolumeClaim": {"claimName": claim}}));
        object(&format!("core/Pod/wiki/{claim}"), json!({"spec": {"volumes": volumes}}))
    };
    let claims = ["saved-early", "saved-late"];
    let mut saved = [claims.map(claim), claims.map(local_volume)].concat();
    let mut present = saved.clone();
    // The earlier restore has used another backup.
    present[0].value["metadata"]["annotations"] = json!({crate::object::RESTORED_ANNOTATION: "0f"});
    saved.extend(["rotated", "shared", "late", "revoked"].map(|name| secret(name, "old")));
    present.extend(["rotated", "shared", "late"].map(|name| secret(name, "new")));
    present.extend([pod("saved-early", &["rotated", "shared"]), pod("saved-late", &["shared", "late"])]);
    let expected = [
        "change secret/late",
        "create secret/late-replaced-1",
        "done persistentvolumeclaim/saved-early",
        "fill saved-late",
    ];
    assert_eq!(list_filling_steps(&saved, &present).1, expected);
}

#[test]
fn repeated_filling_changes_only_a_namespace_that_is_unfinished() {
    let saved = [
        claim("saved"),
        local_volume("saved"),
        plain("core/Secret/wiki/typed"),
        plain("core/Pod/wiki/shell"),
    ];
    let mut filled = claim("saved");
    filled.value["metadata"]["annotations"] = json!({crate::object::RESTORED_ANNOTATION: "1a"});
    assert!(!list_filling_steps(&saved, &[filled, local_volume("saved")]).0.has_changes());

    let restored_claims = [("saved".into(), "1a".into())].into();
    let marker =
        RestoreMarker { blocks_pods: true, fills_claims: true, restored_claims, ..Default::default() };
    let (_, steps) =
        list_filling_steps(&saved, &[claim("saved"), local_volume("saved"), marker.to_quota("wiki")]);
    assert_eq!(steps, ["create secret/typed", "create pod/shell", "done persistentvolumeclaim/saved"]);

    let present = state(&[RestoreMarker { fills_claims: false, ..marker }.to_quota("wiki")]);
    let sources = RestorableVolumes { find_snapshot: &|_| None, allows_empty_volumes: false };
    let saved = SavedNamespace::extract(&state(&saved), "wiki").unwrap();
    let result = NamespacePlan::fill_claims(&saved, &present, &sources);
    assert!(matches!(result, Err(NamespaceRestoreError::OtherRestoreUnfinished(_))));
}
