//! Behaviour that Kubernetes' conformance tests require and no other test covers: volumes that are updated
//! with their ConfigMaps and Secrets, image volumes, sysctls, host ports, and Endpoints of services without a
//! selector.

use tests::TestCluster;

const CONFORMANCE_MANIFESTS: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: changed}
data: {one: first, gone: here}
---
apiVersion: v1
kind: Secret
metadata: {name: removed}
stringData: {key: secret}
---
apiVersion: v1
kind: Pod
metadata: {name: reader, labels: {mood: calm}}
spec:
  terminationGracePeriodSeconds: 0
  securityContext:
    sysctls: [{name: kernel.shm_rmid_forced, value: "1"}]
  volumes:
  - {name: changed, configMap: {name: changed, defaultMode: 0400}}
  - name: all
    projected:
      sources:
      - secret: {name: removed, optional: true}
      - configMap: {name: later, optional: true}
      - downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}
  - {name: image, image: {reference: hypriot/rpi-nano-httpd, pullPolicy: Always}}
  containers:
  - name: main
    image: bramble/curl
    command: [sh, -c, "echo container is alive; exec sleep 1000000"]
    volumeMounts:
    - {name: changed, mountPath: /changed}
    - {name: all, mountPath: /all}
    - {name: changed, mountPath: /one, subPath: one}
    - {name: image, mountPath: /image}
    - {name: image, mountPath: /page, subPath: www/index.html}
---
apiVersion: v1
kind: Pod
metadata: {name: waiting}
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{name: image, image: {reference: "bramble/no-such:1"}}]
  containers:
  - {name: main, image: busybox, volumeMounts: [{name: image, mountPath: /image}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  nodeSelector: {kubernetes.io/hostname: node1}
  terminationGracePeriodSeconds: 0
  containers:
  - name: web
    image: luxas/nginx-test
    ports: [{containerPort: 80, hostPort: 8088}]
---
apiVersion: v1
kind: Pod
metadata: {name: node-sysctl}
spec:
  securityContext: {sysctls: [{name: vm.no_such_parameter, value: "1"}]}
  containers: [{name: main, image: busybox}]
---
apiVersion: v1
kind: Pod
metadata: {name: apparmor}
spec:
  containers: [{name: main, image: busybox, securityContext: {appArmorProfile: {type: Localhost, localhostProfile: missing}}}]
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: conformance-gvisor}
handler: runsc
---
apiVersion: v1
kind: Pod
metadata: {name: gvisor}
spec:
  runtimeClassName: conformance-gvisor
  containers: [{name: main, image: busybox}]
---
apiVersion: v1
kind: Service
metadata: {name: own}
spec: {ports: [{port: 80}]}
"#;

#[test]
fn volumes_are_updated_and_ports_and_endpoints_reach_pods() {
    let cluster = TestCluster::shared("conformance", "");
    cluster.write_file("all.yaml", CONFORMANCE_MANIFESTS);
    cluster.run(1, "kubectl apply -f all.yaml");
    let wait_for_file_content = |path: &str, text: &str| {
        cluster.wait_for_output(1, &format!("kubectl exec reader -- sh -c 'cat {path} 2>&1'"), text, 60);
    };
    wait_for_file_content("/changed/one /one /all/key", "firstfirstsecret");
    wait_for_file_content("/proc/sys/kernel/shm_rmid_forced", "1");
    let error = cluster.expect_failure(1, "kubectl exec reader -- sh -c 'echo x > /changed/one'");
    assert!(error.to_lowercase().contains("read-only"), "{error}");

    // Pods do not run with less isolation than they request.
    cluster.wait_for_output(1, "kubectl get pod node-sysctl", "SysctlForbidden", 60);
    cluster.wait_for_output(
        1,
        "kubectl describe pod apparmor",
        "cannot apply securityContext.appArmorProfile",
        60,
    );
    cluster.wait_for_output(1, "kubectl describe pod gvisor", "does not have the handler \"runsc\"", 60);

    // An image volume holds the whole image, or a part of it with `subPath`.
    wait_for_file_content("/image/www/index.html", "Hello from a container");
    wait_for_file_content("/page", "Hello from a container");
    wait_for_file_content("/image/etc/passwd", "www-data");
    let error = cluster.expect_failure(1, "kubectl exec reader -- sh -c 'echo x > /image/new'");
    assert!(error.to_lowercase().contains("read-only"), "{error}");
    cluster.wait_for_output(1, "kubectl get pod waiting", "ImagePull", 60);
    cluster.wait_for_output(1, "kubectl describe pod waiting", "Pulling image \"bramble/no-such:1\"", 60);

    // Volumes are updated when ConfigMaps, Secrets and labels are changed, created or deleted.
    cluster.run(
        1,
        r#"kubectl patch configmap changed --type merge -p '{"data": {"one": "second", "gone": null}}'"#,
    );
    cluster
        .run(1, "kubectl create configmap later --from-literal=new=found && kubectl delete secret removed");
    cluster.run(1, "kubectl label pod reader mood=merry --overwrite");
    wait_for_file_content("/changed/one", "second");
    wait_for_file_content("/changed/gone", "No such file");
    wait_for_file_content("/all/new", "found");
    wait_for_file_content("/all/key", "No such file");
    wait_for_file_content("/all/labels", "mood=\"merry\"");

    let address = cluster.node_address(1);
    for host in [address.as_str(), "127.0.0.1"] {
        cluster.wait_for_output(1, &format!("curl -s --max-time 5 {host}:8088"), "WELCOME TO NGINX", 60);
    }

    // The pod sees the client's own address, not the node's.
    cluster.run("lan", &format!("curl -s --max-time 5 {address}:8088"));
    let route_to_node = cluster.run("lan", &format!("ip -o route get {address}"));
    let client =
        route_to_node.split("src ").nth(1).and_then(|rest| rest.split(' ').next()).expect("an address");
    cluster.wait_for_output(1, "kubectl logs web", &format!("{client} - - "), 15);

    // A service without a selector sends requests to the addresses in its Endpoints object.
    let ip = cluster.run(1, "kubectl get pod web -o jsonpath='{.status.podIP}'");
    cluster.write_file(
        "own.yaml",
        &format!(
            "{{apiVersion: v1, kind: Endpoints, metadata: {{name: own}}, subsets: [{{addresses: [{{ip: {ip}}}], ports: [{{port: 80}}]}}]}}"
        ),
    );
    cluster.run(1, "kubectl apply -f own.yaml");
    cluster.wait_for_output(
        1,
        &format!("curl -s --max-time 5 {}", cluster.cluster_ip("own")),
        "WELCOME TO NGINX",
        15,
    );
}
