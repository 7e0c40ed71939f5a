apiVersion: v1
kind: List
metadata: {resourceVersion: ""}
items:
- apiVersion: v1
  kind: Service
  metadata: {name: kubernetes, namespace: default}
  spec: {clusterIP: 10.43.0.1, ports: [{port: 443}]}
- apiVersion: v1
  kind: Pod
  metadata:
    name: web-5d-x
    namespace: default
    ownerReferences: [{apiVersion: apps/v1, kind: ReplicaSet, name: web-5d, uid: a, controller: true}]
- {apiVersion: events.k8s.io/v1, kind: Event, metadata: {name: web.1, namespace: default}}
# expect Warning Deployment kube-system/coredns: belongs to coredns
- apiVersion: apps/v1
  kind: Deployment
  metadata:
    name: coredns
    namespace: kube-system
    annotations:
      objectset.rio.cattle.io/owner-gvk: k3s.cattle.io/v1, Kind=Addon
      objectset.rio.cattle.io/owner-name: coredns
# expect Warning Service kube-system/traefik: belongs to traefik
- apiVersion: v1
  kind: Service
  metadata:
    name: traefik
    namespace: kube-system
    annotations: &traefik {meta.helm.sh/release-name: traefik, meta.helm.sh/release-namespace: kube-system}
- apiVersion: networking.k8s.io/v1
  kind: IngressClass
  metadata: {name: traefik, annotations: *traefik}
  spec: {controller: traefik.io/ingress-controller}
# expect Problem Service default/web: remove spec.clusterIP and spec.clusterIPs
- apiVersion: v1
  kind: Service
  metadata: {name: web, namespace: default, uid: b, resourceVersion: "7", creationTimestamp: "2025-01-01T00:00:00Z"}
  spec: {clusterIP: 10.43.7.7, clusterIPs: [10.43.7.7], ports: [{port: 80}]}
  status: {loadBalancer: {}}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: web, namespace: default}
  spec: {ingressClassName: traefik, defaultBackend: {service: {name: web, port: {number: 80}}}}
  status: {loadBalancer: {ingress: [{ip: 192.168.1.2}]}}
# expect Problem PersistentVolumeClaim default/data: remove spec.volumeName
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data, namespace: default, annotations: {pv.kubernetes.io/bind-completed: "yes"}}
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: local-path, volumeName: pvc-1}
  status: {phase: Bound}
# expect Problem PersistentVolume pvc-1: remove spec.claimRef.uid
# expect Problem PersistentVolume pvc-1: Copy their data into new claims
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: pvc-1}
  spec:
    accessModes: [ReadWriteOnce]
    capacity: {storage: 1Gi}
    claimRef: {namespace: default, name: data, uid: c}
    hostPath: {path: /var/lib/rancher/k3s/storage/pvc-1_default_data}
    storageClassName: local-path
  status: {phase: Bound}
# expect Warning Secret default/tls: remove metadata.ownerReferences
- apiVersion: v1
  kind: Secret
  metadata:
    name: tls
    namespace: default
    ownerReferences: [{apiVersion: cert-manager.io/v1, kind: Certificate, name: web, uid: d, controller: true}]
- apiVersion: batch/v1
  kind: Job
  metadata: {name: helm-install-a, annotations: {objectset.rio.cattle.io/owner-gvk: "helm.cattle.io/v1, Kind=HelmChart"}}
# expect Problem Job once: remove spec.selector
- apiVersion: batch/v1
  kind: Job
  metadata: {name: once}
  spec:
    selector: {matchLabels: &job {batch.kubernetes.io/controller-uid: e}}
    template: {metadata: {labels: *job}, spec: {restartPolicy: Never, containers: [{name: c, image: busybox}]}}
# expect Problem Addon kube-system/ccm: leave it out
- {apiVersion: k3s.cattle.io/v1, kind: Addon, metadata: {name: ccm, namespace: kube-system}}
