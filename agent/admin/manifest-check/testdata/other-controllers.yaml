# expect Unknown HelmRelease lan: helm get manifest
# expect Warning HelmRelease lan: installs ingress-nginx
apiVersion: helm.toolkit.fluxcd.io/v2
kind: HelmRelease
metadata: {name: lan}
spec:
  chart: {spec: {chart: ingress-nginx}}
  values: {controller: {ingressClassResource: {name: lan}}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: a}, spec: {ingressClassName: lan, rules: [{host: a.example}]}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: GatewayClass, metadata: {name: other}, spec: {controllerName: example.org/other}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec: {gatewayClassName: other, listeners: [{name: http, protocol: HTTP, port: 80}]}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: web}, spec: {parentRefs: [{name: web}]}}
---
{apiVersion: helm.toolkit.fluxcd.io/v2, kind: HelmRelease, metadata: {name: vpn}, spec: {chart: {spec: {chart: tailscale-operator}}}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: b}, spec: {ingressClassName: tailscale, rules: [{host: b.example}]}}
---
# expect Warning Ingress c: does not serve the class kong
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: c}, spec: {ingressClassName: kong, rules: [{host: c.example}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: d}, spec: {ingressClassName: kong, rules: [{host: d.example}]}}
