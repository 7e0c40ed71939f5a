{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {ports: [{port: 80}]}}
---
# expect Warning Middleware https: enable-addon traefik
{apiVersion: traefik.io/v1alpha1, kind: Middleware, metadata: {name: https}, spec: {redirectScheme: {scheme: https}}}
---
{apiVersion: traefik.io/v1alpha1, kind: Middleware, metadata: {name: bouncer}, spec: {plugin: {crowdsec: {}}}}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: good}
spec: {routes: [{match: "Host(`good.example`)", middlewares: [{name: https}], services: [{name: web, port: 80}]}]}
---
# expect Problem IngressRoute country: Country is unknown
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: country}
spec: {routes: [{match: "Host(`country.example`) && Country(`DE`)", services: [{name: web, port: 80}]}]}
---
# expect Problem IngressRouteTCP ssh: LoadBalancer
{apiVersion: traefik.io/v1alpha1, kind: IngressRouteTCP, metadata: {name: ssh}, spec: {}}
---
# expect Problem MiddlewareTCP lan: install Traefik
{apiVersion: traefik.io/v1alpha1, kind: MiddlewareTCP, metadata: {name: lan}, spec: {}}
---
apiVersion: v1
kind: List
items:
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: good, annotations: {traefik.ingress.kubernetes.io/router.middlewares: default-https@kubernetescrd}}
  spec:
    ingressClassName: traefik
    rules: [{host: a.example, http: &http {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]
# expect Problem Ingress plugin: plugin
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: plugin, annotations: {traefik.ingress.kubernetes.io/router.middlewares: default-bouncer@kubernetescrd}}
  spec: {ingressClassName: traefik, rules: [{host: b.example, http: *http}]}
# expect Unknown Ingress absent: default-absent
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: absent, annotations: {traefik.ingress.kubernetes.io/router.middlewares: default-absent@kubernetescrd}}
  spec: {ingressClassName: traefik, rules: [{host: c.example, http: *http}]}
# expect Problem Ingress firewall: enable-modsecurity
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: firewall, annotations: {nginx.ingress.kubernetes.io/enable-modsecurity: "true"}}
  spec: {ingressClassName: nginx, rules: [{host: d.example, http: *http}]}
# expect Unknown Ingress tls: the Secret default/tls does not exist
# expect Warning Ingress tls: classless-ingresses
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: tls}
  spec: {tls: [{hosts: [e.example], secretName: tls}], rules: [{host: e.example, http: *http}]}
# expect Unknown Ingress service: service default/absent does not exist
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: service}
  spec: {defaultBackend: {service: {name: absent, port: {number: 80}}}}
# expect Problem Ingress port: no such port
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: port}
  spec: {rules: [{host: f.example, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 81}}}}]}}]}
# expect Warning Ingress other: does not serve
# expect Warning Ingress other: is deprecated
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: other, annotations: {kubernetes.io/ingress.class: haproxy}}
  spec: {rules: [{host: g.example, http: *http}]}
---
# expect Problem IngressClass public: has no valid certificate
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: public, annotations: {bramble.io/default-certificate: default/broken}}
spec: {controller: bramble.io/ingress}
---
{apiVersion: v1, kind: Secret, metadata: {name: broken}, stringData: {tls.crt: a, tls.key: b}}
---
# expect Warning Gateway web: enable-addon gateway-api
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec: {gatewayClassName: bramble, listeners: [{name: http, protocol: HTTP, port: 8081}]}
---
# expect Warning Gateway traefik: gatewayClassName: bramble
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: traefik}
spec: {gatewayClassName: traefik, listeners: [{name: http, protocol: HTTP, port: 8082}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: good}
spec: {parentRefs: [{name: web}], rules: [{backendRefs: [{name: web, port: 80}]}]}
---
# expect Unknown HTTPRoute orphan: Gateway
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: orphan}
spec: {parentRefs: [{name: absent}], rules: [{backendRefs: [{name: web, port: 80}]}]}
---
# expect Problem GRPCRoute section: NoMatchingParent
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: section}
spec: {parentRefs: [{name: web, sectionName: absent}], rules: [{backendRefs: [{name: web, port: 80}]}]}
