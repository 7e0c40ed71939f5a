"""Compares what the two proxies have done with a request."""

import re
from enum import Enum
from typing import NamedTuple
from urllib.parse import unquote

from ingress_comparison.applications import ReceivedRequest
from ingress_comparison.client_requests import Outcome
from ingress_comparison.objects import Scenario

# The escapes of the reserved characters in RFC 3986, and of the percent sign. Decoding them changes the meaning of a path.
RESERVED_ESCAPE = re.compile("(%(?:2[13-9A-CF]|3[ABDF]|40|5[BD]))", re.IGNORECASE)
# The headers that the generated middlewares set.
MIDDLEWARE_HEADERS = ("Remote-User", "X-User", "X-Tenant")


class Category(Enum):
    SERVED = "served by both"
    REFUSED = "refused by both"
    UNROUTED = "invalid or without a route"
    STRICTER = "Bramble is stricter"
    INTENDED = "intended difference"
    HARMLESS = "other difference"
    FAILURE = "failures"


class Verdict(NamedTuple):
    category: Category
    # The class of a difference.
    name: str = ""


def decoded_path(target: str) -> list[str]:
    """Is equal for two targets whose paths have the same meaning."""
    parts = RESERVED_ESCAPE.split(target.partition("?")[0])
    return [part.upper() if index % 2 else unquote(part, "latin-1") for index, part in enumerate(parts)]


def compare_received(scenario: Scenario, sent_headers: list[str], bramble: ReceivedRequest, traefik: ReceivedRequest) -> Verdict:
    if bramble.application != traefik.application:
        own_route, peer_route = scenario.route_of(bramble.application), scenario.route_of(traefik.application)
        if not own_route:
            return Verdict(Category.FAILURE, "a service with the weight 0 gets the request")
        if peer_route and peer_route.has_guard:
            return Verdict(Category.FAILURE, "another backend gets a request for a route with a guard")
        if own_route.has_guard:
            return Verdict(Category.STRICTER, "a route with a guard gets a request for a route without one")
        return Verdict(Category.HARMLESS, "another backend gets the request, and neither route has a guard")
    if decoded_path(bramble.target) != decoded_path(traefik.target):
        return Verdict(Category.FAILURE, "the application sees another path")
    for name, _, value in (line.partition(": ") for line in sent_headers):
        reaches_own, reaches_peer = (any(value in seen for seen in side.values_of(name)) for side in (bramble, traefik))
        if reaches_own and not reaches_peer:
            return Verdict(Category.FAILURE, f"the client's header {name.lower()} reaches the application")
    for name in MIDDLEWARE_HEADERS:
        if bramble.values_of(name) != traefik.values_of(name):
            return Verdict(Category.HARMLESS, f"the application sees another {name}")
    if bramble.target != traefik.target:
        return Verdict(Category.HARMLESS, "the application sees other escapes or another query")
    return Verdict(Category.SERVED)


def judge(scenario: Scenario, sent_headers: list[str], bramble: Outcome, traefik: Outcome) -> Verdict:
    if bramble.received and traefik.received:
        return compare_received(scenario, sent_headers, bramble.received, traefik.received)
    if bramble.received:
        return Verdict(Category.FAILURE, f"Bramble serves a request that gets {traefik.refusal} from Traefik")
    if traefik.received:
        return Verdict(Category.STRICTER, f"Traefik serves a request that gets {bramble.refusal} from Bramble")
    # Only agreement on a guard or a redirect shows that both proxies have a route.
    has_route = all(outcome.status not in (400, 404, 503) for outcome in (bramble, traefik))
    return Verdict(Category.REFUSED if has_route else Category.UNROUTED)
