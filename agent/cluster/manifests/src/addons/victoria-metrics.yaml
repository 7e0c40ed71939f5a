# A Prometheus-compatible store. It scrapes each value once a minute, which spares the SD card.
apiVersion: v1
kind: Namespace
metadata: {name: monitoring}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: victoria-metrics, namespace: monitoring}
---
# This account has no permissions. Its token is the key of the store's administrative endpoints: the API server
# generates it, so each cluster has its own.
apiVersion: v1
kind: ServiceAccount
metadata: {name: victoria-metrics-admin, namespace: monitoring}
---
apiVersion: v1
kind: Secret
metadata:
  name: victoria-metrics-admin
  namespace: monitoring
  annotations: {kubernetes.io/service-account.name: victoria-metrics-admin}
type: kubernetes.io/service-account-token
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: monitoring}
rules:
- {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
- {apiGroups: [""], resources: [nodes/metrics], verbs: [get]}
- {nonResourceURLs: [/metrics], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: monitoring}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: monitoring}
subjects: [{kind: ServiceAccount, name: victoria-metrics, namespace: monitoring}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: victoria-metrics, namespace: monitoring}
data:
  scrape.yaml: |
    global: {scrape_interval: 60s, scrape_timeout: 20s}
    scrape_configs:
    # The agent and Raft.
    - job_name: bramble
      scheme: https
      tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
      bearer_token_file: /var/run/secrets/kubernetes.io/serviceaccount/token
      kubernetes_sd_configs: [{role: node}]
      relabel_configs:
      - source_labels: [__meta_kubernetes_node_address_InternalIP]
        target_label: __address__
        replacement: $1:STATUS_PORT
      - {source_labels: [__meta_kubernetes_node_name], target_label: node}
    # CPU and memory of nodes, pods and containers. The status page queries them.
    - job_name: resources
      metrics_path: /metrics/resource
      scheme: https
      tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
      bearer_token_file: /var/run/secrets/kubernetes.io/serviceaccount/token
      kubernetes_sd_configs: [{role: node}]
      relabel_configs:
      - {source_labels: [__meta_kubernetes_node_name], target_label: node}
    # The size of nodes, and the network and disk writes of pods.
    - job_name: cadvisor
      metrics_path: /metrics/cadvisor
      scheme: https
      tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
      bearer_token_file: /var/run/secrets/kubernetes.io/serviceaccount/token
      kubernetes_sd_configs: [{role: node}]
      relabel_configs:
      - {source_labels: [__meta_kubernetes_node_name], target_label: node}
      metric_relabel_configs:
      - source_labels: [__name__]
        regex: machine_.*|container_network_(receive|transmit)_bytes_total|container_fs_writes_bytes_total
        action: keep
    - job_name: apiserver
      scheme: https
      tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
      bearer_token_file: /var/run/secrets/kubernetes.io/serviceaccount/token
      static_configs: [{targets: ["kubernetes.default.svc:443"]}]
      # Without webhooks, these many series repeat apiserver_request_duration_seconds.
      metric_relabel_configs:
      - {source_labels: [__name__], regex: apiserver_request_sli_.*, action: drop}
    # Pods with the annotation prometheus.io/scrape=true, and if needed prometheus.io/port and prometheus.io/path.
    - job_name: pods
      kubernetes_sd_configs: [{role: pod}]
      relabel_configs:
      - source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_scrape]
        regex: "true"
        action: keep
      - source_labels: [__meta_kubernetes_pod_phase]
        regex: Succeeded|Failed
        action: drop
      - source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_path]
        regex: (.+)
        target_label: __metrics_path__
      - source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
        regex: (.+);(\d+)
        replacement: $1:$2
        target_label: __address__
      - {source_labels: [__meta_kubernetes_namespace], target_label: namespace}
      - {source_labels: [__meta_kubernetes_pod_name], target_label: pod}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: victoria-metrics
  namespace: monitoring
  # Copies of metrics would use up the writes that the volumes of applications need.
  annotations: {bramble.io/copy-interval: "off"}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 2Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: victoria-metrics, namespace: monitoring}
spec:
  # Two pods cannot use the same data.
  strategy: {type: Recreate}
  selector: {matchLabels: {app: victoria-metrics}}
  template:
    metadata: {labels: {app: victoria-metrics}}
    spec:
      serviceAccountName: victoria-metrics
      securityContext: {runAsNonRoot: true, runAsUser: 65534, runAsGroup: 65534, fsGroup: 65534}
      containers:
      - name: victoria-metrics
        # Only the newest free release gets fixes. tests/images/recipes.py has the same reference.
        image: victoriametrics/victoria-metrics:v1.150.0
        args:
        - -storageDataPath=/data
        - -retentionPeriod=14d
        - -storage.minFreeDiskSpaceBytes=500MiB
        - -memory.allowedBytes=64MiB
        # Writes samples to the card every five minutes instead of after each scrape.
        - -inmemoryDataFlushInterval=5m
        - -promscrape.config=/etc/victoria-metrics/scrape.yaml
        - -promscrape.configCheckInterval=1m
        # All pods reach the store, and so do the anonymous users of Grafana, through its data source proxy. It
        # has no key for pushing samples, so all pushes are refused. The limit does not apply to scraping.
        - -maxConcurrentInserts=0
        - -insert.maxQueueDuration=1ms
        - -envflag.enable
        env:
        - {name: deleteAuthKey, valueFrom: {secretKeyRef: {name: victoria-metrics-admin, key: token}}}
        - {name: snapshotAuthKey, value: $(deleteAuthKey)}
        - {name: forceMergeAuthKey, value: $(deleteAuthKey)}
        - {name: forceFlushAuthKey, value: $(deleteAuthKey)}
        - {name: search_resetCacheAuthKey, value: $(deleteAuthKey)}
        - {name: metricNamesStatsResetAuthKey, value: $(deleteAuthKey)}
        - {name: logNewSeriesAuthKey, value: $(deleteAuthKey)}
        - {name: reloadAuthKey, value: $(deleteAuthKey)}
        - {name: configAuthKey, value: $(deleteAuthKey)}
        - {name: flagsAuthKey, value: $(deleteAuthKey)}
        - {name: pprofAuthKey, value: $(deleteAuthKey)}
        ports: [{name: http, containerPort: 8428}]
        readinessProbe: {httpGet: {path: /health, port: http}}
        resources:
          requests: {cpu: 20m, memory: 96Mi}
          limits: {memory: 192Mi}
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        volumeMounts:
        - {name: data, mountPath: /data}
        - {name: config, mountPath: /etc/victoria-metrics}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: victoria-metrics}}
      - {name: config, configMap: {name: victoria-metrics}}
---
apiVersion: v1
kind: Service
metadata: {name: victoria-metrics, namespace: monitoring}
spec:
  selector: {app: victoria-metrics}
  ports: [{name: http, port: 8428, targetPort: http}]
