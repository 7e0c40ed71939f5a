//! The parts of the agent report mistakes in objects for as long as they last.

use tests::TestCluster;
use tests::pods::apply_manifest;

const DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.faults.test}
spec:
  group: faults.test
  scope: Namespaced
  names: {plural: gadgets, kind: Gadget}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
";

const OBJECTS: &str = "
apiVersion: faults.test/v1
kind: Gadget
metadata: {name: faulty}
status: {conditions: [{type: Ready, status: 'False', lastTransitionTime: '2020-01-01T00:00:00Z'}]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, annotations: {bramble.io/copy-interval: 20s, bramble.io/copy-node: no-such-node}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  containers: [{name: main, image: luxas/nginx-test, volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

const MISTAKES: &str = "set -e
kubectl expose pod web --name undeclared-port --port 80
kubectl expose pod web --name wrong-port --port 80 --target-port 81
kubectl expose pod web --name wrong-name --port 80 --target-port http
kubectl expose pod web --name no-address --port 1883 --type LoadBalancer --load-balancer-ip 192.0.2.1
kubectl create ingress refused-site --class bramble --rule 'refused.faults.test/*=undeclared-port:80' \
    --annotation nginx.ingress.kubernetes.io/enable-modsecurity=true
openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=old.faults.test -keyout key -out request
openssl x509 -req -in request -key key -days 0 -out certificate
kubectl create secret tls old --cert certificate --key key
kubectl create ingress old-site --class bramble --rule 'old.faults.test/*=undeclared-port:80,tls=old'";

const REPAIRS: &str = r#"set -e
kubectl patch service wrong-port -p '{"spec": {"ports": [{"port": 80, "targetPort": 80}]}}'
kubectl delete service/wrong-name service/no-address ingress/old-site gadget/faulty
kubectl annotate ingress refused-site nginx.ingress.kubernetes.io/enable-modsecurity-
kubectl annotate pvc data --overwrite bramble.io/copy-interval=off bramble.io/copy-node-"#;

const EXPLANATIONS: [&str; 7] = [
    "The Service wrong-port sends its port 80 to port 81",
    "of the Service wrong-name is a name that its pods do not declare",
    "The load balancer no-address has no address",
    "The Ingress refused-site has an annotation or setting that Bramble refuses",
    "The certificate in the Secret faults/old has expired",
    "The volume faults/data cannot be copied, because no-such-node",
    "The Gadget faulty has not been ready",
];

/// Returns the status that has all explanations, or none of them.
fn wait_for_explanations(cluster: &TestCluster, are_shown: bool) -> String {
    cluster.wait_until_ok(&format!("faults are shown: {are_shown}"), |cluster| {
        let status = cluster.run(2, "curl -sSf --max-time 180 http://127.0.0.1:8080/api/status");
        // A fault that is no longer reported can stay in the history, or wait for the confirmation of its end.
        let mut status: serde_json::Value = serde_json::from_str(&status).expect("the status is JSON");
        status["history"].take();
        let problems = status["problems"]["items"].as_array_mut().expect("a list of problems");
        problems.retain(|problem| problem["isUnconfirmed"] != true);
        let status = status.to_string();
        let others: Vec<&str> =
            EXPLANATIONS.into_iter().filter(|text| status.contains(text) != are_shown).collect();
        if others.is_empty() { Ok(status) } else { Err(format!("{others:?}")) }
    })
}

#[test]
fn mistakes_in_objects_are_faults_until_they_are_repaired() {
    let cluster = TestCluster::shared("faults", "kubectl delete crd gadgets.faults.test --ignore-not-found");
    apply_manifest(&cluster, DEFINITION);
    cluster.wait_for_success(1, "kubectl get gadgets");
    apply_manifest(&cluster, OBJECTS);
    cluster.run(1, MISTAKES);
    let status = wait_for_explanations(&cluster, true);
    assert!(!status.contains("The Service undeclared-port"), "{status}");
    cluster.run(1, REPAIRS);
    wait_for_explanations(&cluster, false);
    // The cleanup script removes an API group, which other tests may be listing.
    let _lock = cluster.lock_cluster("definitions");
    drop(cluster);
}
