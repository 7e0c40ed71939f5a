# expect Warning Job build: uses buildah, which the default seccomp profile
apiVersion: batch/v1
kind: Job
metadata: {name: build}
spec: {template: {spec: {restartPolicy: Never, containers: [{name: a, image: "quay.io/buildah/stable:v1"}]}}}
---
# expect Warning Pod script: uses podman
apiVersion: v1
kind: Pod
metadata: {name: script}
spec:
  initContainers: [{name: a, image: fedora, command: [sh, -c, "cd /src; podman build ."]}]
  containers:
    - {name: b, image: "docker:dind", securityContext: {privileged: true}}
    - {name: c, image: moby/buildkit, securityContext: {seccompProfile: {type: Unconfined}}}
    - {name: d, image: nginx}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {ports: [{port: 80}]}}
---
# expect Warning Ingress vault: which Traefik ignores: limit-connections, proxy-body-size. Remove
# expect Warning Ingress vault: have no effect: nginx.ingress.kubernetes.io/proxy-buffers-number
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: vault
  annotations:
    nginx.ingress.kubernetes.io/limit-connections: "25"
    nginx.ingress.kubernetes.io/proxy-body-size: 1m
    nginx.ingress.kubernetes.io/proxy-buffers-number: "4"
spec:
  ingressClassName: traefik
  rules: [{host: a.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: intended, annotations: {nginx.ingress.kubernetes.io/limit-connections: "25"}}
spec:
  ingressClassName: nginx
  rules: [{host: b.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]
