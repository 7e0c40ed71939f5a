"""The routes and middlewares of a scenario, and their manifests."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

Manifest = dict[str, Any]

API_VERSIONS = {
    "Ingress": "networking.k8s.io/v1",
    "EndpointSlice": "discovery.k8s.io/v1",
    "Secret": "v1",
    "Service": "v1",
}
TRAEFIK_API_VERSION = "traefik.io/v1alpha1"
CLASS_ANNOTATION = "kubernetes.io/ingress.class"
ROUTER_ANNOTATION = "traefik.ingress.kubernetes.io/router."
GUARD_KINDS = {"ipAllowList", "basicAuth", "forwardAuth"}

# Each route has its own application, so the application that gets a request identifies the route.
MAX_ROUTES = 5
# The application of services with the weight 0.
UNUSED_APPLICATION = MAX_ROUTES
CERTIFICATE_SECRET, USERS_SECRET, CLIENT_CA_SECRET = "certificate", "users", "client-ca"
ALL_SITES_MIDDLEWARE = "all-sites"


def manifest(kind: str, name: str, annotations: dict[str, str] | None = None, **fields: Any) -> Manifest:
    metadata = {"name": name} | ({"annotations": annotations} if annotations else {})
    return {"apiVersion": API_VERSIONS.get(kind, TRAEFIK_API_VERSION), "kind": kind, "metadata": metadata, **fields}


def qualified_name(name: str) -> str:
    return f"default-{name}@kubernetescrd"


def service_name(application: int, is_second: bool = False) -> str:
    """Two Services lead to each application."""
    return f"app{application}{'-second' if is_second else ''}"


def without_one_item(items: tuple[Any, ...]) -> Iterator[tuple[Any, ...]]:
    return (items[:index] + items[index + 1 :] for index in range(len(items)))


@dataclass(frozen=True)
class Middleware:
    name: str
    # `None` if the object does not exist.
    kind: str | None
    settings: dict[str, Any] | None = None
    # The parts of a chain.
    members: tuple["Middleware", ...] = ()

    def has_kind(self, *kinds: str) -> bool:
        return self.kind in kinds or any(member.has_kind(*kinds) for member in self.members)

    def manifests(self) -> Iterator[Manifest]:
        for member in self.members:
            yield from member.manifests()
        if self.kind:
            settings = self.settings or {"middlewares": [{"name": member.name} for member in self.members]}
            yield manifest("Middleware", self.name, spec={self.kind: settings})


def simpler_middlewares(middlewares: tuple[Middleware, ...]) -> Iterator[tuple[Middleware, ...]]:
    yield from without_one_item(middlewares)
    for index, middleware in enumerate(middlewares):
        if middleware.members:
            yield middlewares[:index] + middleware.members + middlewares[index + 1 :]


@dataclass(frozen=True)
class TlsOption:
    name: str
    # `None` if the object does not exist.
    spec: dict[str, Any] | None

    def manifests(self) -> Iterator[Manifest]:
        if self.spec is not None:
            yield manifest("TLSOption", self.name, spec=self.spec)


@dataclass(frozen=True)
class IngressRule:
    host: str
    path: str
    path_type: str

    @property
    def text(self) -> str:
        """The rule into which Traefik translates the Ingress."""
        path = f'{"Path" if self.path_type == "Exact" else "PathPrefix"}("{self.path}")'
        return f'Host("{self.host}") && {path}' if self.host else path


@dataclass(frozen=True)
class MatchRule:
    """The rule of an IngressRoute. All terms have to match."""

    terms: tuple[str, ...]

    @property
    def text(self) -> str:
        return " && ".join(self.terms)


@dataclass(frozen=True)
class RouterSettings:
    """The settings that all routes of an IngressRoute share."""

    entry_points: tuple[str, ...] = ()
    requires_tls: bool = False
    has_certificate: bool = False
    tls_option: str = ""


@dataclass(frozen=True)
class Route:
    application: int
    rule: IngressRule | MatchRule
    # With 0, the priority is the length of the rule.
    priority: int = 0
    middlewares: tuple[Middleware, ...] = ()
    settings: RouterSettings = RouterSettings()
    is_weighted: bool = False

    @property
    def has_guard(self) -> bool:
        return any(middleware.has_kind(*GUARD_KINDS) for middleware in self.middlewares)

    @property
    def category(self) -> str:
        kind = "Ingress" if isinstance(self.rule, IngressRule) else "IngressRoute"
        return f"{kind}{' with a guard' if self.has_guard else ''}"

    def simplifications(self) -> Iterator["Route"]:
        for middlewares in simpler_middlewares(self.middlewares):
            yield replace(self, middlewares=middlewares)
        if isinstance(self.rule, MatchRule) and len(self.rule.terms) > 1:
            for terms in without_one_item(self.rule.terms):
                yield replace(self, rule=MatchRule(terms))
        candidates = [replace(self, priority=0), replace(self, is_weighted=False)]
        for name, default in vars(RouterSettings()).items():
            candidates.append(replace(self, settings=replace(self.settings, **{name: default})))
        yield from (candidate for candidate in candidates if candidate != self)


def ingress_manifest(name: str, route: Route, rule: IngressRule, ingress_class: str | None) -> Manifest:
    settings = route.settings
    router = {
        "priority": str(route.priority or ""),
        "entrypoints": ",".join(settings.entry_points),
        "tls": "true" if settings.requires_tls else "",
        "tls.options": settings.tls_option and qualified_name(settings.tls_option),
        "middlewares": ",".join(qualified_name(middleware.name) for middleware in route.middlewares),
    }
    # Traefik only accepts `ingressClassName` if it has an IngressClass, and then Bramble would leave the Ingress to Traefik.
    annotations = {CLASS_ANNOTATION: ingress_class} if ingress_class else {}
    annotations |= {ROUTER_ANNOTATION + key: value for key, value in router.items() if value}
    backend = {"service": {"name": service_name(route.application), "port": {"number": 80}}}
    paths = {"http": {"paths": [{"path": rule.path, "pathType": rule.path_type, "backend": backend}]}}
    spec: dict[str, Any] = {"rules": [({"host": rule.host} if rule.host else {}) | paths]}
    if settings.has_certificate:
        spec["tls"] = [({"hosts": [rule.host]} if rule.host else {}) | {"secretName": CERTIFICATE_SECRET}]
    return manifest("Ingress", name, annotations, spec=spec)


def route_spec(route: Route) -> dict[str, Any]:
    services: list[dict[str, Any]] = [{"name": service_name(route.application), "port": 80}]
    if route.is_weighted:
        services[0]["weight"] = 3
        services.append({"name": service_name(route.application, is_second=True), "port": "http", "weight": 1})
        services.append({"name": service_name(UNUSED_APPLICATION), "port": 80, "weight": 0})
    optional = {"priority": route.priority, "middlewares": [{"name": middleware.name} for middleware in route.middlewares]}
    return {"kind": "Rule", "match": route.rule.text, "services": services} | {k: v for k, v in optional.items() if v}


def ingress_route_manifest(name: str, routes: list[Route]) -> Manifest:
    settings = routes[0].settings
    spec: dict[str, Any] = {"routes": [route_spec(route) for route in routes]}
    if settings.entry_points:
        spec["entryPoints"] = list(settings.entry_points)
    tls: dict[str, Any] = {"secretName": CERTIFICATE_SECRET} if settings.has_certificate else {}
    if settings.tls_option:
        tls["options"] = {"name": settings.tls_option}
    if tls or settings.requires_tls:
        spec["tls"] = tls
    return manifest("IngressRoute", name, spec=spec)


@dataclass(frozen=True)
class Scenario:
    routes: tuple[Route, ...]
    tls_options: tuple[TlsOption, ...] = ()
    # The members of the chain ALL_SITES_MIDDLEWARE.
    all_sites: tuple[Middleware, ...] = ()

    @property
    def is_ambiguous(self) -> bool:
        """Traefik orders routes of the same priority at random, and keeps one of two equal rules in an IngressRoute."""
        priorities = {route.priority or len(route.rule.text) for route in self.routes}
        matches = [route.rule for route in self.routes if isinstance(route.rule, MatchRule)]
        return len(priorities) < len(self.routes) or len(set(matches)) < len(matches)

    def has_middleware(self, kind: str) -> bool:
        lists = (self.all_sites, *(route.middlewares for route in self.routes))
        return any(middleware.has_kind(kind) for middlewares in lists for middleware in middlewares)

    def route_of(self, application: int | None) -> Route | None:
        return next((route for route in self.routes if route.application == application), None)

    def manifests(self, ingress_class: str | None) -> Iterator[Manifest]:
        for option in self.tls_options:
            yield from option.manifests()
        if self.all_sites:
            yield from Middleware(ALL_SITES_MIDDLEWARE, "chain", members=self.all_sites).manifests()
        ingress_routes: dict[RouterSettings, list[Route]] = {}
        for route in self.routes:
            for middleware in route.middlewares:
                yield from middleware.manifests()
            if isinstance(route.rule, IngressRule):
                yield ingress_manifest(f"{ingress_class or 'classless'}{route.application}", route, route.rule, ingress_class)
            else:
                ingress_routes.setdefault(route.settings, []).append(route)
        for routes in ingress_routes.values():
            yield ingress_route_manifest(f"routes{routes[0].application}", routes)

    def simplifications(self) -> Iterator["Scenario"]:
        """Scenarios that have one object or setting less."""
        candidates = [replace(self, routes=routes) for routes in without_one_item(self.routes) if routes]
        for index, route in enumerate(self.routes):
            before, after = self.routes[:index], self.routes[index + 1 :]
            candidates += [replace(self, routes=(*before, simpler, *after)) for simpler in route.simplifications()]
        candidates += [replace(self, all_sites=members) for members in simpler_middlewares(self.all_sites) if members]
        candidates += [replace(self, tls_options=options) for options in without_one_item(self.tls_options)]
        return (candidate for candidate in candidates if not candidate.is_ambiguous)
