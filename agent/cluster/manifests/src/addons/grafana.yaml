# Dashboards at port 3000 of every node, for the home network. They need a sign-in if the status pages do.
apiVersion: v1
kind: ConfigMap
metadata: {name: grafana, namespace: monitoring}
data:
  datasources.yaml: |
    apiVersion: 1
    datasources:
    - name: VictoriaMetrics
      uid: victoria-metrics
      type: prometheus
      url: http://victoria-metrics:8428
      isDefault: true
      jsonData: {timeInterval: 60s, httpMethod: POST}
  dashboards.yaml: |
    apiVersion: 1
    providers:
    - name: Bramble
      folder: Bramble
      options: {path: /etc/grafana/bramble}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: grafana, namespace: monitoring}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: grafana, namespace: monitoring}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: grafana}}
  template:
    metadata: {labels: {app: grafana}}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 472, runAsGroup: 472, fsGroup: 472}
      containers:
      - name: grafana
        image: grafana/grafana:12.3.1@sha256:2175aaa91c96733d86d31cf270d5310b278654b03f5718c59de12a865380a31f
        # The first start chooses the administrator's password.
        command:
        - sh
        - -c
        - |
          umask 077
          [ -s /var/lib/grafana/password ] || head -c 15 /dev/urandom | base64 >/var/lib/grafana/password
          GF_SECURITY_ADMIN_PASSWORD=$(cat /var/lib/grafana/password) exec /run.sh
        env:
        - {name: GF_AUTH_ANONYMOUS_ENABLED, value: "ALLOWS_ANONYMOUS"}
        - {name: GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH, value: /etc/grafana/bramble/nodes.json}
        # Nothing is sent to or downloaded from Grafana's servers.
        - {name: GF_ANALYTICS_REPORTING_ENABLED, value: "false"}
        - {name: GF_ANALYTICS_CHECK_FOR_UPDATES, value: "false"}
        - {name: GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES, value: "false"}
        - {name: GF_NEWS_NEWS_FEED_ENABLED, value: "false"}
        - {name: GF_PLUGINS_PREINSTALL_DISABLED, value: "true"}
        # These save memory and writes.
        - {name: GF_UNIFIED_ALERTING_ENABLED, value: "false"}
        - {name: GF_LOG_LEVEL, value: warn}
        - {name: GOMEMLIMIT, value: 160MiB}
        ports: [{name: http, containerPort: 3000}]
        # The first start takes more than a minute on a Raspberry Pi.
        readinessProbe: {httpGet: {path: /api/health, port: http}, failureThreshold: 30}
        resources:
          requests: {cpu: 20m, memory: 128Mi}
          limits: {memory: 256Mi}
        securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
        volumeMounts:
        - {name: data, mountPath: /var/lib/grafana}
        - {name: config, mountPath: /etc/grafana/provisioning/datasources/bramble.yaml, subPath: datasources.yaml}
        - {name: config, mountPath: /etc/grafana/provisioning/dashboards/bramble.yaml, subPath: dashboards.yaml}
        - {name: dashboards, mountPath: /etc/grafana/bramble}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: grafana}}
      - {name: config, configMap: {name: grafana}}
      - {name: dashboards, configMap: {name: grafana-dashboards}}
---
apiVersion: v1
kind: Service
metadata:
  name: grafana
  namespace: monitoring
  # The field loadBalancerSourceRanges overrides this annotation, and is left to the owner.
  annotations: {service.beta.kubernetes.io/load-balancer-source-ranges: "SOURCE_RANGES"}
spec:
  type: LoadBalancer
  selector: {app: grafana}
  ports: [{name: http, port: 3000, targetPort: http}]
