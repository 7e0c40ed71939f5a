# expect Warning HelmChartConfig kube-system/traefik: leave it out
# expect Warning HelmChartConfig kube-system/traefik: bramble.io/redirect-to-https=true
# expect Problem HelmChartConfig kube-system/traefik: (service.loadBalancerSourceRanges)
# expect Unknown HelmChartConfig kube-system/traefik: values in Secrets
apiVersion: helm.cattle.io/v1
kind: HelmChartConfig
metadata: {name: traefik, namespace: kube-system}
spec:
  valuesSecrets: [{name: traefik, keys: [values.yaml]}]
  values: {service: {loadBalancerSourceRanges: [192.168.1.0/24]}}
  valuesContent: |
    ports:
      web: {redirections: {entryPoint: {to: websecure, scheme: https}}}
---
# expect Problem CronJob backup: /var/lib/bramble/volumes
apiVersion: batch/v1
kind: CronJob
metadata: {name: backup}
spec:
  schedule: "0 3 * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: c, image: busybox}]
          volumes: [{name: data, hostPath: {path: /var/lib/rancher/k3s/storage/}}]
---
# expect Problem Pod monitor: no CRI socket
# expect Warning Pod monitor: node-role.kubernetes.io/etcd
# expect Unknown Pod monitor: a node with the label disk="ssd"
# expect Problem Pod monitor: status_port
apiVersion: v1
kind: Pod
metadata: {name: monitor}
spec:
  nodeSelector: {node-role.kubernetes.io/etcd: "true", disk: ssd, kubernetes.io/os: linux}
  hostNetwork: true
  containers: [{name: c, image: traefik/whoami, ports: [{containerPort: 8080}]}]
  volumes:
  - {name: cri, hostPath: {path: /var/run/k3s/containerd/containerd.sock}}
  - {name: other, hostPath: {path: /var/lib/rancher-backups}}
---
# expect Problem DaemonSet vip: RuntimeClass nvidia
# expect Warning DaemonSet vip: installs kube-vip
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: vip}
spec:
  selector: {matchLabels: {app: a}}
  template:
    metadata: {labels: {app: a}}
    spec: {runtimeClassName: nvidia, containers: [{name: c, image: "ghcr.io/kube-vip/kube-vip:v1"}]}
---
# expect Warning ConfigMap settings: ingress.kube-system
# expect Warning ConfigMap settings: names 10.42.0.0/16, which is in the cluster_cidr of k3s
# expect Warning ConfigMap settings: names 10.43.0.10, which is in the service_cidr of k3s
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data:
  tunnel: "service: https://traefik.kube-system.svc"
  proxies: "10.42.0.0/16, 10.43.0.100, 110.42.0.0/16"
  resolver: 10.43.0.10
---
# expect Unknown Application network: argocd app manifests
# expect Problem Application network: installs Cilium
# expect Warning Application network: gives its chart a path in /run/k3s
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: {name: network}
spec: {sources: [{chart: cilium, helm: {values: "socket: unix:///run/k3s/containerd/containerd.sock"}}]}
---
# expect Unknown HelmChart longhorn: helm template
# expect Warning HelmChart longhorn: csi.kubeletRootDir
# expect Warning HelmChart longhorn: the pods of its chart: spec.nodeSelector[beta.kubernetes.io/os]
# expect Warning HelmChart longhorn: kubectl label node NAME node-role.kubernetes.io/control-plane=true
# expect Problem HelmChart longhorn: RuntimeClass crun
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: longhorn}
spec:
  chart: longhorn
  set: {ui.runtimeClassName: crun}
  valuesContent: |
    manager: {nodeSelector: {beta.kubernetes.io/os: linux}}
    affinity:
      nodeAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms: [{matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: In, values: ["true"]}]}]
---
# expect Warning Pod kube-system/coredns: coredns-custom
{apiVersion: v1, kind: Pod, metadata: {name: coredns, namespace: kube-system}, spec: {containers: [{name: c, image: coredns/coredns}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: coredns, namespace: lan}, spec: {containers: [{name: c, image: coredns/coredns}]}}
---
# expect Problem Service kube-system/vpn: selects the pods of Traefik
{apiVersion: v1, kind: Service, metadata: {name: vpn, namespace: kube-system}, spec: {selector: {app.kubernetes.io/name: traefik}, ports: [{port: 80}]}}
---
# expect Problem Service kube-system/lan-dns: selects the pods of CoreDNS
{apiVersion: v1, kind: Service, metadata: {name: lan-dns, namespace: kube-system}, spec: {selector: {k8s-app: kube-dns}, ports: [{port: 53}]}}
---
# expect Warning Service kube-system/metrics: selects the pods of CoreDNS
{apiVersion: v1, kind: Service, metadata: {name: metrics, namespace: kube-system}, spec: {clusterIP: None, selector: {k8s-app: kube-dns}}}
