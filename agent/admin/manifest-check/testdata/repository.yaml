# expect Unknown HelmRelease first: helm get manifest
apiVersion: helm.toolkit.fluxcd.io/v2
kind: HelmRelease
metadata: {name: first}
---
{apiVersion: helm.toolkit.fluxcd.io/v2, kind: HelmRelease, metadata: {name: second}}
---
# expect Unknown Application shop: argocd app manifests
{apiVersion: argoproj.io/v1alpha1, kind: Application, metadata: {name: shop}}
# file flux/kustomization.yaml
# expect Unknown Kustomization apps: flux build kustomization
{apiVersion: kustomize.toolkit.fluxcd.io/v1, kind: Kustomization, metadata: {name: apps}}
# file ./shop/kustomization.yaml
namespace: shop
resources: [git/service.yaml, settings.yaml]
# file shop/settings.yaml
# expect Warning ConfigMap shop/settings: data.mode: 0644 is read as a string
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: replaced, annotations: {version: 2, enabled: true, mode: 0644}}
data: {vpn: on, mode: 0644}
# file shop/unlisted.yaml
# expect Problem ConfigMap own/unlisted: cannot unmarshal number
{apiVersion: v1, kind: ConfigMap, metadata: {name: unlisted, namespace: own, annotations: {version: 2}}}
# file ./shop/git/service.yaml
# expect Problem Service shop/git: used by SSH
{apiVersion: v1, kind: Service, metadata: {name: git}, spec: {type: LoadBalancer, ports: [{port: 22}]}}
# file overlay/kustomization.yaml
# expect Unknown file: kubectl kustomize
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../common]
patches: [{path: ../patches/replicas.yaml}]
# file common/service.yaml
# expect Unknown Service incomplete: unless an overlay does that
# expect Problem Service incomplete: unknown field
{apiVersion: v1, kind: Service, metadata: {name: incomplete, lables: {}}}
# file base/kustomization.yaml
resources: [service.yaml]
# file base/service.yaml
# expect Unknown Service base: unless an overlay does that
{apiVersion: v1, kind: Service, metadata: {name: base}}
# file patches/replicas.yaml
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 2}}
# file chart/Chart.yaml
# expect Unknown file: helm template DIRECTORY
{apiVersion: v2, name: web}
# file chart/templates/pod.yaml
apiVersion: v1
{{- include "pod" . }}
# file chart/values.yaml
# expect Unknown file: has no Kubernetes objects
replicas: 2
# file kubeconfig.yaml
{apiVersion: v1, kind: Config, clusters: []}
# file without-kind.yaml
# expect Problem file: kind is missing
{apiVersion: v1, metadata: {name: a}}
# file syntax.yaml
# expect Problem file: column
apiVersion: [v1
