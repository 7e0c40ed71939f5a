"""The intended differences, in which Bramble ignores a part of a request that changes what Traefik does.

Such a request passes only if Bramble treats it like the request without this part, and if that request passes."""

from dataclasses import replace
from typing import NamedTuple

from ingress_comparison.client_requests import ClientRequest, Outcome
from ingress_comparison.objects import Scenario

# A client cannot send these hosts as the server name of a TLS handshake.
HOSTS_WITHOUT_SERVER_NAME = ("no host in HTTP/1.0", "empty host", "host with a leading dot", "host with two final dots")


class IntendedDifference(NamedTuple):
    name: str
    # The request without the part that Bramble ignores.
    equivalent: ClientRequest
    # Only Bramble applies the TLSOption of a rule without a host. If it refuses the equivalent, Traefik's answer counts.
    may_refuse_handshake: bool = False


def is_same_route_with_path_regex(scenario: Scenario, bramble: Outcome, traefik: Outcome) -> bool:
    if not bramble.received or not traefik.received or bramble.received.application != traefik.received.application:
        return False
    route = scenario.route_of(bramble.received.application)
    return route is not None and replace(scenario, routes=(route,)).has_middleware("replacePathRegex")


def find_intended_difference(
    scenario: Scenario, request: ClientRequest, bramble: Outcome, traefik: Outcome
) -> IntendedDifference | None:
    # Browsers send no fragment, and the HTTP library removes it before the ingress sees the request.
    if request.path_spelling == "#x after the path" and traefik.status == 400:
        return IntendedDifference("a fragment is ignored", replace(request, path_spelling=""))
    # Traefik redirects a request with TLS only to remove the port from its address.
    has_port = "port" in request.host_spelling
    if has_port and request.uses_tls and traefik.is_redirect and scenario.has_middleware("redirectScheme"):
        return IntendedDifference("redirectScheme ignores the port in Host", replace(request, host_spelling=""))
    # Traefik removes the final dot of a host for Host, but not always for HostRegexp. There, the dot also avoids a guard.
    has_final_dot = request.host_spelling in ("host with a final dot", "host with a dot and a port")
    if has_final_dot and any("HostRegexp" in route.rule.text for route in scenario.routes):
        return IntendedDifference("HostRegexp ignores a final dot", replace(request, host_spelling=""))
    # Traefik applies the expression to the escaped path, so a client can avoid the replacement with %2F.
    if request.path_spelling.lower() == "%2f as a slash" and is_same_route_with_path_regex(scenario, bramble, traefik):
        return IntendedDifference("replacePathRegex takes %2F as a slash", replace(request, path_spelling=""))
    # Traefik compares the names of the TLSOptions. Bramble checks whether the connection meets the TLSOption of the host.
    own_name = "" if request.host_spelling in HOSTS_WITHOUT_SERVER_NAME else None
    if request.uses_tls and request.server_name != own_name and scenario.tls_options and traefik.status in (421, None):
        equivalent = replace(request, server_name=own_name)
        return IntendedDifference("a connection for another host meets the TLSOption", equivalent, may_refuse_handshake=True)
    return None
