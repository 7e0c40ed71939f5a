//! Drills for mounts and settings that do not work although all pods stay ready.

use problem_kinds::{PhysicalTask, ProblemKind};
use serde_json::{Value, json};

use crate::drills::harness::{Application, DrillCluster, DrillRun, drills};

drills! {
    #[ignore = "slow: hack/test --release"]
    fn mounts_and_settings() { DrillCluster::start("drill-silent", "--nodes 1") } run_side_by_side {
        deleted_volume_directory => [MountFails],
        read_only_host_path => [MountFails],
        deleted_config_map => [KeepsWarning],
        misspelt_subpath => [KeepsWarning],
        duplicate_path => [InvalidRule],
    }
}

fn deploy_with_volume(drill: &mut DrillRun<'_>, mut volume: Value) {
    drill.deploy(Application::default());
    volume["name"] = json!("extra");
    let container = json!({"name": "main", "volumeMounts": [{"name": "extra", "mountPath": "/extra"}]});
    let patch = json!({"spec": {"template": {"spec": {"volumes": [volume], "containers": [container]}}}});
    drill.run(&format!("kubectl patch deployment app -p '{patch}'; kubectl rollout status deployment/app"));
}

fn deleted_volume_directory(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    drill.run("mkdir /var/lib/saved; cp -a /var/lib/bramble/volumes/pvc-*/ /var/lib/saved; rm -r /var/lib/bramble/volumes/pvc-*/");
    drill.can_do(PhysicalTask::ReconnectDisk, |cluster| {
        cluster.wait_for_success(1, "cp -a /var/lib/saved/* /var/lib/bramble/volumes/");
    });
    drill.repair();
}

fn read_only_host_path(drill: &mut DrillRun<'_>) {
    drill.run("mkdir /run/disk; mount -t tmpfs disk /run/disk");
    deploy_with_volume(drill, json!({"hostPath": {"path": "/run/disk"}}));
    drill.run("mount -o remount,ro /run/disk");
    let write = format!("kubectl -n {} exec deployment/app -- touch /extra/file", drill.namespace);
    drill.probe(move |cluster| cluster.try_run(1, &write).code == 0);
    drill.can_do(PhysicalTask::ReconnectDisk, |cluster| {
        cluster.wait_for_success(1, "mount -o remount,rw /run/disk");
    });
    drill.repair();
}

fn deleted_config_map(drill: &mut DrillRun<'_>) {
    const CREATE: &str = "kubectl create configmap settings --from-literal a=b";
    drill.run(CREATE);
    deploy_with_volume(drill, json!({"configMap": {"name": "settings"}}));
    drill.run("kubectl delete configmap settings");
    drill.wait_for_problem(ProblemKind::KeepsWarning);
    let pod = drill.run("kubectl get pods -o jsonpath='{.items[0].metadata.name}'");
    drill.can_correct("Pod", pod.trim(), CREATE);
    drill.repair_risk();
}

fn misspelt_subpath(drill: &mut DrillRun<'_>) {
    drill.run("kubectl create configmap settings --from-literal key=value");
    deploy_with_volume(drill, json!({"configMap": {"name": "settings"}}));
    let set_subpath = |path| {
        let container = json!({"name": "main", "volumeMounts": [{"mountPath": "/extra", "subPath": path}]});
        let patch = json!({"spec": {"template": {"spec": {"containers": [container]}}}});
        format!("kubectl patch deployment app -p '{patch}'; kubectl rollout status deployment/app")
    };
    drill.run(&set_subpath("typo"));
    let read = format!("kubectl -n {} exec deployment/app -- cat /extra", drill.namespace);
    drill.probe(move |cluster| cluster.try_run(1, &read).code == 0);
    drill.wait_for_problem(ProblemKind::KeepsWarning);
    let pod = drill.run("kubectl get pods -o jsonpath='{.items[0].metadata.name}'");
    drill.can_correct("Pod", pod.trim(), &set_subpath("key"));
    drill.repair();
}

fn duplicate_path(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_site());
    drill.run("kubectl create ingress copy --class bramble --rule 'duplicate-path.test/*=app:80'");
    drill.can_correct("Ingress", "copy", "kubectl delete ingress copy");
    let problems = drill.repair_risk();
    assert!(problems.iter().all(|problem| problem.key.name == "copy"), "{problems:?}");
}
