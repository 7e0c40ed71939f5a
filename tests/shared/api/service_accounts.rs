//! A pod calls the API with the token of its service account.

use tests::TestCluster;

const SERVICE_ACCOUNT_MANIFESTS: &str = r#"
apiVersion: v1
kind: ServiceAccount
metadata: {name: reader}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader}
rules: [{apiGroups: [""], resources: [configmaps], verbs: [get, list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: reader}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
subjects: [{kind: ServiceAccount, name: reader}]
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  serviceAccountName: reader
  terminationGracePeriodSeconds: 1
  containers:
  - {name: main, image: bramble/curl, command: [sleep, "1000000"]}
"#;

/// Sends a request to the API as programs in pods do.
const API_REQUEST: &str = r#"
D=/var/run/secrets/kubernetes.io/serviceaccount
curl -s --cacert $D/ca.crt -H "Authorization: Bearer $(cat $D/token)" -o /dev/null -w "%{http_code}" \
    https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$(cat $D/namespace)/"#;

#[test]
fn pod_token_is_valid_until_its_pod_ends() {
    let cluster = TestCluster::shared("accounts", "");
    cluster.write_file("all.yaml", SERVICE_ACCOUNT_MANIFESTS);
    cluster.run(1, "kubectl apply -f all.yaml");
    cluster.wait_for_ready_pod("client");
    cluster.wait_until_caught_up();
    let request_status = |resource: &str| {
        let line = format!("{API_REQUEST}{resource}").replace('\'', "'\\''");
        cluster.run(1, &format!("kubectl exec client -- sh -c '{line}'"))
    };
    assert_eq!(request_status("configmaps"), "200");
    assert_eq!(request_status("secrets"), "403");
    // The API server's certificate is also valid for the DNS name of the service `kubernetes`.
    let line = "curl -s --cacert /var/run/secrets/kubernetes.io/serviceaccount/ca.crt -o /dev/null -w %{http_code} https://kubernetes.default.svc/version";
    assert_eq!(cluster.run(1, &format!("kubectl exec client -- {line}")), "200");
    // Some of these pods run on nodes that do not lead. Their kubelets also have to get tokens for them.
    cluster.run(1, "kubectl create deployment spread --image=bramble/curl --replicas=4 -- sleep 1000000");
    cluster.wait_for_deployment("spread", 4);
    let token =
        cluster.run(1, "kubectl exec client -- cat /var/run/secrets/kubernetes.io/serviceaccount/token");
    let token_request = format!(
        "curl -sk -H 'Authorization: Bearer {token}' -o /dev/null -w '%{{http_code}}' https://127.0.0.1:6443/api/v1/namespaces/accounts/configmaps"
    );
    assert_eq!(cluster.run(1, &token_request), "200");
    cluster.run(1, "kubectl delete pod client");
    assert_eq!(cluster.run(1, &token_request), "401");
}
