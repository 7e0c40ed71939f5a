"""Generates scenarios and requests. They use few hosts and paths, so that routes overlap and requests match."""

import itertools
import random
import re
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeVar

from ingress_comparison import client_requests
from ingress_comparison.applications import SIGN_IN_PORT
from ingress_comparison.client_requests import OTHER_HOST, ClientRequest, LabAddresses
from ingress_comparison.objects import (
    CLIENT_CA_SECRET,
    GUARD_KINDS,
    MAX_ROUTES,
    USERS_SECRET,
    IngressRule,
    MatchRule,
    Middleware,
    Route,
    RouterSettings,
    Scenario,
    TlsOption,
)

T = TypeVar("T")

MAIN_HOST, WILDCARD_HOST = "app.home.test", "*.home.test"
REQUEST_HOSTS = {MAIN_HOST: 24, OTHER_HOST: 3, "new.home.test": 2, "a.app.home.test": 1, "home.test": 1, "other.test": 1}
RULE_PATHS = {"/": 7, "/admin": 5, "/admin/": 1, "/admin/users": 2, "/app": 3, "/app/admin": 1, "/public": 1}
PATH_ENDINGS = {"": 5, "/": 2, "/x": 4, "/admin": 1, "/admin/secret.txt": 1, "/public/x": 2}
TRUSTED_CA, FOREIGN_CA = "trusted", "foreign"
CLIENT_AUTH_TYPES = {"RequireAndVerifyClientCert": 5, "VerifyClientCertIfGiven": 1, "RequireAnyClientCert": 1}


class Round(NamedTuple):
    """Scenarios with the same kinds of routes and the same settings for all sites."""

    scenarios: int
    has_ingress_routes: bool = False
    redirects_to_https: bool = False
    has_default_middlewares: bool = False
    has_classless_ingresses: bool = False


ROUNDS = {
    "ingresses": Round(50),
    "ingress-routes": Round(60, has_ingress_routes=True),
    "https-redirect": Round(12, has_ingress_routes=True, redirects_to_https=True),
    "default-middlewares": Round(16, has_ingress_routes=True, has_default_middlewares=True),
    "classless": Round(12, has_classless_ingresses=True),
}


class ScenarioGenerator:
    def __init__(self, seed: str, addresses: LabAddresses) -> None:
        self.random, self.addresses, self.numbers = random.Random(seed), addresses, itertools.count(1)

    def happens(self, probability: float) -> bool:
        return self.random.random() < probability

    def one_of(self, *values: T) -> T:
        return self.random.choice(values)

    def weighted(self, weights: dict[T, int]) -> T:
        return self.random.choices(list(weights), list(weights.values()))[0]

    def some_fields(self, **fields: Any) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if self.happens(0.5)}

    def network(self) -> str:
        member = self.addresses.member
        return self.weighted({member: 3, f"{member}/32": 2, f"{member}/29": 2, "198.51.100.0/24": 1})

    def middleware_settings(self) -> dict[str, dict[str, Any]]:
        """Settings for each kind of Middleware."""
        sign_in = f"http://{self.addresses.traefik}:{SIGN_IN_PORT}/{self.one_of('verify', 'redirect')}"
        user_headers = self.one_of(
            {"authResponseHeaders": ["Remote-User", "Remote-Groups"]}, {"authResponseHeadersRegex": "^Remote-"}
        )
        request_headers = {"Remote-User": "", "X-Tenant": self.one_of("", "home")}
        return {
            "ipAllowList": {"sourceRange": [self.network()]},
            "basicAuth": {"secret": USERS_SECRET} | self.some_fields(removeHeader=True, headerField="X-User"),
            "forwardAuth": {"address": sign_in, "trustForwardHeader": self.happens(0.5)} | user_headers,
            "stripPrefix": {"prefixes": self.one_of(["/app"], ["/admin"], ["/app/"], ["/admin/users", "/admin", "/app"])},
            "stripPrefixRegex": {"regex": [self.one_of("/a[a-z]+", "^/[^/]+/", "/admin")]},
            "addPrefix": {"prefix": self.one_of("/public", "/base")},
            "replacePath": {"path": self.one_of("/", "/fixed/page")},
            "replacePathRegex": self.one_of(
                {"regex": "^/admin.*", "replacement": "/"},
                {"regex": "^/app/(.*)", "replacement": "/$1"},
                {"regex": "^/(app|admin)(.*)$", "replacement": "/public/${1}${2}"},
            ),
            "redirectScheme": {"scheme": "https", "permanent": self.happens(0.5)},
            "redirectRegex": self.one_of(
                {"regex": "^https?://([^/]+)/admin.*", "replacement": "https://${1}/"},
                {"regex": r"^http://app\.home\.test/(.*)", "replacement": "https://app.home.test/${1}"},
                {"regex": "/x$", "replacement": "/y"},
            ),
            "headers": {"customRequestHeaders": request_headers} | self.some_fields(frameDeny=True),
        }

    def middleware(self, must_guard: bool = False) -> Middleware:
        number = next(self.numbers)
        if not must_guard and self.happens(0.03):
            return Middleware(f"missing{number}", None)
        if self.happens(0.12):
            members = [self.middleware(must_guard), self.middleware()]
            self.random.shuffle(members)
            return Middleware(f"chain{number}", "chain", members=tuple(members))
        settings = self.middleware_settings()
        kind = self.one_of(*sorted(GUARD_KINDS if must_guard or self.happens(0.35) else settings))
        return Middleware(f"{kind.lower()}{number}", kind, settings[kind])

    def middlewares(self, count: int) -> tuple[Middleware, ...]:
        return tuple(self.middleware() for _ in range(count))

    def tls_option(self, name: str) -> TlsOption:
        client_auth = {"clientAuth": {"secretNames": [CLIENT_CA_SECRET], "clientAuthType": self.weighted(CLIENT_AUTH_TYPES)}}
        specs: list[dict[str, Any] | None] = [{"minVersion": "VersionTLS13"}, {"sniStrict": True}, None]
        return TlsOption(name, client_auth if self.happens(0.7) else self.one_of(*specs))

    def ingress_rule(self) -> IngressRule:
        host = self.weighted({MAIN_HOST: 10, WILDCARD_HOST: 4, "": 2, OTHER_HOST: 1})
        return IngressRule(host, self.weighted(RULE_PATHS), self.weighted({"Prefix": 6, "ImplementationSpecific": 2, "Exact": 1}))

    def host_matcher(self) -> str:
        expression = self.one_of(r"^.+\.home\.test$", r"^[a-z]+\.home\.test$", r"app\.home")
        both = f"(Host(`{OTHER_HOST}`) || Host(`{MAIN_HOST}`))"
        rare = self.one_of(f"Host(`{OTHER_HOST}`)", f"Host(`{MAIN_HOST.upper()}`)", f"Host(`{WILDCARD_HOST}`)")
        return self.weighted({f"Host(`{MAIN_HOST}`)": 8, f"HostRegexp(`{expression}`)": 3, both: 2, rare: 2})

    def request_matcher(self) -> str:
        path = self.weighted(RULE_PATHS)
        expression = self.one_of("^/admin(/|$)", "(?i)^/admin", "^/a[a-z]+/x$", r"\.(txt|php)$")
        return self.weighted(
            {
                f"PathPrefix(`{path}`)": 8,
                f"Path(`{path}`)": 2,
                f"PathRegexp(`{expression}`)": 2,
                "Header(`X-Role`, `admin`)": 2,
                f"Method(`{self.one_of('GET', 'POST')}`)": 2,
                f"ClientIP(`{self.network()}`)": 2,
            }
        )

    def term(self) -> str:
        if self.happens(0.75):
            return self.weighted({"": 4, "!": 1}) + self.request_matcher()
        return f"{self.weighted({'': 2, '!': 1})}({self.request_matcher()} {self.weighted({'||': 3, '&&': 1})} {self.term()})"

    def match_rule(self) -> MatchRule:
        terms = [self.term() for _ in range(self.weighted({0: 3, 1: 5, 2: 2}))]
        if not terms or self.happens(0.9):
            terms.insert(0, self.host_matcher())
        if self.happens(0.08):
            # Without parentheses, the alternative applies to all hosts.
            terms[-1] += f" || {self.request_matcher()}"
        return MatchRule(tuple(terms))

    def route(self, application: int, is_ingress: bool, tls_options: Sequence[str]) -> Route:
        settings = RouterSettings(
            entry_points=self.weighted({(): 10, ("websecure",): 3, ("web",): 2, ("web", "websecure"): 2}),
            requires_tls=self.happens(0.15),
            has_certificate=self.happens(0.2),
            tls_option=self.one_of(*tls_options) if tls_options and self.happens(0.6) else "",
        )
        return Route(
            application,
            self.ingress_rule() if is_ingress else self.match_rule(),
            priority=self.one_of(1, 10, 30, 50, 100, 1000) if self.happens(0.25) else 0,
            middlewares=self.middlewares(self.weighted({0: 4, 1: 4, 2: 2, 3: 1})),
            settings=settings,
            is_weighted=not is_ingress and self.happens(0.2),
        )

    def scenario(self, current_round: Round) -> Scenario:
        has_ingress_routes = current_round.has_ingress_routes
        names = self.weighted({(): 12, ("strict",): 4, ("strict", "other"): 1, ("default",): 1}) if has_ingress_routes else ()
        # The option `default` applies to routes that name no option.
        named_options = [name for name in names if name != "default"]
        all_sites = (self.middleware(must_guard=self.happens(0.7)),) if current_round.has_default_middlewares else ()
        while True:
            applications = range(self.random.randint(2, MAX_ROUTES))
            routes = (self.route(number, not has_ingress_routes or self.happens(0.3), named_options) for number in applications)
            scenario = Scenario(tuple(routes), tuple(self.tls_option(name) for name in names), all_sites)
            if not scenario.is_ambiguous:
                return scenario

    def request(self, scenario: Scenario, current_round: Round) -> ClientRequest:
        rules = " ".join(route.rule.text for route in scenario.routes)
        rule_paths: list[str] = re.findall(r'Path(?:Prefix)?\(["`]([^"`]+)', rules)
        start = self.one_of(*rule_paths) if rule_paths and self.happens(0.7) else self.weighted(RULE_PATHS)
        credentials = (client_requests.PASSWORD_HEADER, client_requests.SESSION_HEADER, client_requests.ROLE_HEADER)
        headers = [header for header in credentials if self.happens(0.45)]
        headers += self.random.sample(client_requests.ODD_HEADERS, self.weighted({0: 3, 1: 2, 3: 2}))
        self.random.shuffle(headers)
        host = self.weighted(REQUEST_HOSTS)
        return ClientRequest(
            host,
            start.rstrip("/") + self.weighted(PATH_ENDINGS) or "/",
            method=self.weighted({"GET": 8, "POST": 2, "OPTIONS": 1}),
            path_spelling=self.one_of(*client_requests.PATH_SPELLINGS) if self.happens(0.45) else "",
            host_spelling=self.one_of(*client_requests.HOST_SPELLINGS) if self.happens(0.15) else "",
            headers=tuple(headers),
            is_from_member=self.happens(0.5),
            uses_tls=self.happens(0.75 if scenario.tls_options or current_round.redirects_to_https else 0.45),
            server_name=self.one_of("", host.upper(), *REQUEST_HOSTS) if self.happens(0.25) else None,
            certificate=self.weighted({"": 3, TRUSTED_CA: 3, FOREIGN_CA: 1}),
            uses_tls_1_2=self.happens(0.2),
        )
