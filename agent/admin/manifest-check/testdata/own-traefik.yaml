# expect Unknown HelmRelease proxy: helm get manifest
# expect Warning HelmRelease proxy: installs Traefik
# expect Warning HelmRelease proxy: without Traefik: Traefik's plugins do not run
# expect Warning HelmRelease proxy: allow-cross-namespace=true
apiVersion: helm.toolkit.fluxcd.io/v2
kind: HelmRelease
metadata: {name: proxy}
spec:
  targetNamespace: edge
  chart: {spec: {chart: traefik}}
  values: {providers: {kubernetesCRD: {allowCrossNamespace: true}}, experimental: {plugins: {bouncer: {version: v1}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {ports: [{port: 80}]}}
---
# expect Warning Middleware bouncer: without Traefik: needs the add-on
{apiVersion: traefik.io/v1alpha1, kind: Middleware, metadata: {name: bouncer}, spec: {plugin: {crowdsec: {}}}}
---
# expect Warning Service edge/api: without Traefik: has no endpoints
{apiVersion: v1, kind: Service, metadata: {name: api, namespace: edge}, spec: {selector: {app.kubernetes.io/name: traefik}, ports: [{port: 80}]}}
---
# expect Warning NetworkPolicy web: bramble-ingress
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec: {podSelector: {}, ingress: [{from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: edge}}}]}]}
---
apiVersion: v1
kind: List
items:
# expect Warning Ingress plugin: without Traefik:
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: plugin, annotations: {traefik.ingress.kubernetes.io/router.middlewares: default-bouncer@kubernetescrd}}
  spec:
    ingressClassName: traefik
    rules: [{host: a.example, http: &http {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]
# expect Problem Ingress firewall: enable-modsecurity
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: firewall, annotations: {nginx.ingress.kubernetes.io/enable-modsecurity: "true"}}
  spec: {ingressClassName: nginx, rules: [{host: b.example, http: *http}]}
