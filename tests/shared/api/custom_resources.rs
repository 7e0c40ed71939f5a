//! Uses a CustomResourceDefinition and its objects with the oldest and the newest upstream kubectl.

use k8s_openapi::api::core::v1::ConfigMap;
use tests::{NEWEST_KUBECTL, OLDEST_KUBECTL, TestCluster};

const CRONTAB_DEFINITION: &str = r#"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: crontabs.stable.example.com}
spec:
  group: stable.example.com
  scope: Namespaced
  names: {plural: crontabs, singular: crontab, kind: CronTab, shortNames: [ct], categories: [tables]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources:
      status: {}
      scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}
    additionalPrinterColumns:
    - {name: Spec, type: string, description: When it runs, jsonPath: .spec.cronSpec}
    - {name: Replicas, type: integer, jsonPath: .spec.replicas}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        description: A table of times.
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            required: [cronSpec]
            properties:
              cronSpec: {type: string, pattern: '^(\d+|\*)(/\d+)?(\s+(\d+|\*)(/\d+)?){4}$', description: When it runs.}
              image: {type: string}
              replicas: {type: integer, minimum: 1, maximum: 10, default: 1}
          status:
            type: object
            properties: {replicas: {type: integer}}
"#;

const CRONTAB_OBJECT: &str = r#"
apiVersion: stable.example.com/v1
kind: CronTab
metadata: {name: mine}
spec: {cronSpec: "* * * * */5", image: my-image}
"#;

#[test]
fn custom_resources_work_with_old_and_new_kubectl() {
    let cleanup_script = "kubectl delete crd crontabs.stable.example.com --ignore-not-found; kubectl delete namespace custom-side";
    let mut cluster = TestCluster::shared("custom", cleanup_script);
    cluster.write_file("definition.yaml", CRONTAB_DEFINITION);
    cluster.write_file("object.yaml", CRONTAB_OBJECT);
    cluster.write_file("bad.yaml", &CRONTAB_OBJECT.replace("* * * * */5", "at noon"));
    for kubectl in [NEWEST_KUBECTL, OLDEST_KUBECTL] {
        cluster.set_kubectl(kubectl);
        let is_old_kubectl = kubectl == OLDEST_KUBECTL;
        check_common_commands(&cluster, is_old_kubectl);
        check_cascading_deletion(&cluster);
        let lock = cluster.lock_cluster("definitions");
        let output = cluster.run(1, "kubectl delete crd crontabs.stable.example.com");
        drop(lock);
        assert!(output.contains("\"crontabs.stable.example.com\" deleted"), "{output}");
        let error = cluster.expect_failure(1, "kubectl get crontabs");
        // The old kubectl uses its discovery cache first, so its message is different.
        let messages = ["the server doesn't have a resource type", "could not find the requested resource"];
        assert!(messages.iter().any(|message| error.contains(message)), "{error}");
    }
}

fn check_common_commands(cluster: &TestCluster, is_old_kubectl: bool) {
    let output = cluster.run(1, "kubectl apply -f definition.yaml");
    assert_eq!(output, "customresourcedefinition.apiextensions.k8s.io/crontabs.stable.example.com created\n");
    cluster.run(1, "kubectl wait --for condition=established --timeout 180s crd/crontabs.stable.example.com");
    // As soon as the definition is established, every node serves the resource.
    cluster.run(2, "kubectl get crontabs");
    assert_eq!(cluster.run(1, "kubectl apply -f object.yaml"), "crontab.stable.example.com/mine created\n");
    assert_eq!(cluster.run(1, "kubectl apply -f object.yaml"), "crontab.stable.example.com/mine unchanged\n");
    let table = cluster.run(1, "kubectl get ct");
    assert!(
        table
            .lines()
            .next()
            .is_some_and(|line| line.split_whitespace().eq(["NAME", "SPEC", "REPLICAS", "AGE"])),
        "{table}"
    );
    assert!(table.contains("* * * * */5"), "{table}");
    assert!(cluster.run(1, "kubectl get tables -o name").contains("crontab.stable.example.com/mine"));
    // The old kubectl fails if another test deletes a CustomResourceDefinition at the same time.
    let lock = cluster.lock_cluster("definitions");
    let kinds = cluster.run(1, "kubectl api-resources --api-group=stable.example.com");
    drop(lock);
    assert!(kinds.contains("crontabs") && kinds.contains("CronTab"), "{kinds}");

    let error = cluster.expect_failure(1, "kubectl create -f bad.yaml --validate=false");
    assert!(
        error.contains("spec.cronSpec: Invalid value: \"at noon\": spec.cronSpec in body should match"),
        "{error}"
    );
    let error = cluster.expect_failure(1, "kubectl scale ct mine --replicas=50");
    assert!(error.contains("spec.replicas in body should be less than or equal to 10"), "{error}");
    cluster.run(1, "kubectl scale ct mine --replicas=4");
    assert_eq!(cluster.run(1, "kubectl get ct mine -o jsonpath={.spec.replicas}"), "4");
    cluster.run(1, "kubectl patch ct mine --type merge -p '{\"spec\":{\"image\":\"other\"}}'");
    cluster.run(1, "kubectl label ct mine a=b");
    assert!(cluster.run(1, "kubectl get ct -l a=b -o name").contains("mine"));
    let description = cluster.run(1, "kubectl describe ct mine");
    assert!(
        description.contains("API Version:  stable.example.com/v1") && description.contains("other"),
        "{description}"
    );
    if !is_old_kubectl {
        let explanation = cluster.run(1, "kubectl explain crontab.spec.cronSpec");
        assert!(explanation.contains("When it runs."), "{explanation}");
    }
}

/// Deleting an owner also deletes its dependents, and deleting a namespace deletes the objects in it.
fn check_cascading_deletion(cluster: &TestCluster) {
    let uid = cluster.run(1, "kubectl get ct mine -o jsonpath={.metadata.uid}");
    let dependent = format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: owned\n  ownerReferences:\n  - apiVersion: \
         stable.example.com/v1\n    kind: CronTab\n    name: mine\n    uid: {}\n",
        uid.trim()
    );
    cluster.write_file("owned.yaml", &dependent);
    cluster.run(1, "kubectl create -f owned.yaml");
    cluster.run(1, "kubectl create namespace custom-side");
    cluster.run(1, "kubectl -n custom-side apply -f object.yaml");
    cluster.run(1, "kubectl delete ct mine");
    cluster.api::<ConfigMap>().wait_for_deletion("owned");
    cluster.run(1, "kubectl delete namespace custom-side --timeout 180s");
    assert_eq!(cluster.run(1, "kubectl get ct -A -o name"), "");
    cluster.run(1, "kubectl apply -f object.yaml");
}
