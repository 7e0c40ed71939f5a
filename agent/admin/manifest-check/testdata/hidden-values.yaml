# expect Unknown Secret encrypted: copy the key that decrypts it
apiVersion: v1
kind: Secret
metadata: {name: encrypted}
type: kubernetes.io/tls
data: {tls.crt: &encrypted "ENC[AES256_GCM,data:AAAA,iv:AAAA,tag:AAAA,type:str]", tls.key: *encrypted}
sops: {version: 3.9.0}
---
# expect Unknown Secret users: has variables as its values
apiVersion: v1
kind: Secret
metadata: {name: users}
stringData:
  auth: ${USERS}
---
# A password hash is not a variable.
{apiVersion: v1, kind: Secret, metadata: {name: hash}, stringData: {auth: "a:$apr1$SALT$ABCDEFGHIJKLMNOPQRSTUV"}}
---
# expect Unknown Pod number: without the values of its variables
apiVersion: v1
kind: Pod
metadata: {name: number}
spec:
  securityContext:
    fsGroup: ${GID:=100}
  containers: [{name: c, image: busybox}]
---
# expect Unknown PersistentVolumeClaim ${APP}-data: flux build kustomization
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: "${APP}-data"}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: "${SIZE}Gi"}}}
---
# expect Unknown Service policy: "${POLICY}"
{apiVersion: v1, kind: Service, metadata: {name: policy}, spec: {sessionAffinity: "${POLICY}", ports: [{port: 80}]}}
---
# expect Problem Pod script: containerPort
apiVersion: v1
kind: Pod
metadata: {name: script}
spec:
  containers:
  - {name: c, image: "${IMAGE}", args: ["echo ${HOME}"], env: [{name: A, value: "${A}"}], ports: [{containerPort: http}]}
---
# expect Problem Pod escaped: $${NAME}
{apiVersion: v1, kind: Pod, metadata: {name: escaped}, spec: {containers: [{name: "$${NAME}", image: busybox}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {ports: [{port: 80}]}}
---
apiVersion: v1
kind: List
items:
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata:
    name: good
    annotations: {nginx.ingress.kubernetes.io/auth-type: basic, nginx.ingress.kubernetes.io/auth-secret: users}
  spec:
    ingressClassName: nginx
    tls: [{hosts: ["a.${DOMAIN}"], secretName: encrypted}]
    rules: [{host: "a.${DOMAIN}", http: &http {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]
# expect Problem Ingress firewall: enable-modsecurity
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: firewall, annotations: {nginx.ingress.kubernetes.io/enable-modsecurity: "true"}}
  spec: {ingressClassName: nginx, rules: [{host: b.$DOMAIN_NAME, http: *http}]}
# expect Unknown Ingress lan: ${LAN}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: lan, annotations: {nginx.ingress.kubernetes.io/allowlist-source-range: "10.0.0.0/8,${LAN}"}}
  spec: {ingressClassName: nginx, rules: [{host: c.example, http: *http}]}
---
# expect Problem Service ${APP}: spec.ports: Required value
{apiVersion: v1, kind: Service, metadata: {name: "${APP}"}}
---
# expect Warning Middleware bouncer: enable-addon traefik
{apiVersion: traefik.io/v1alpha1, kind: Middleware, metadata: {name: bouncer}, spec: {plugin: {crowdsec: {}}}}
---
# expect Problem IngressRoute routes: has the kind plugin
# expect Unknown IngressRoute routes: ClientIP(`${LAN}`)
# expect Unknown IngressRoute routes: "${RULE}"
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: routes}
spec:
  tls: {}
  routes:
  - {match: "Host(`d.${DOMAIN}`)", middlewares: [{name: bouncer}], services: &services [{name: web, port: 80}]}
  - {match: "Host(`e.example`) && ClientIP(`${LAN}`)", services: *services}
  - {match: "${RULE}", services: *services}
---
{apiVersion: traefik.io/v1alpha1, kind: TLSStore, metadata: {name: default}, spec: {defaultCertificate: {secretName: encrypted}}}
