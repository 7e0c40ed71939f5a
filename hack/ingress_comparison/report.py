"""Formats the results of the rounds."""

import json
from collections.abc import Iterator

from ingress_comparison.client_requests import LabAddresses
from ingress_comparison.objects import IngressRule, Middleware, Route, Scenario
from ingress_comparison.rounds import Example, RoundResult
from ingress_comparison.verdicts import Category, Verdict

# Below these shares of a round's requests, the proxies or the applications have not worked.
MIN_SHARES = {Category.SERVED: 0.05, Category.REFUSED: 0.02}
# With more refusals for each request that both proxies serve, Bramble probably ignores a kind of route.
MAX_STRICTER_PER_SERVED = 2


def format_middlewares(middlewares: tuple[Middleware, ...]) -> str:
    def format_one(middleware: Middleware) -> str:
        if middleware.members:
            return f"chain({format_middlewares(middleware.members)})"
        return f"{middleware.kind} {json.dumps(middleware.settings)}" if middleware.kind else "a missing Middleware"

    return ", ".join(map(format_one, middlewares))


def format_route(route: Route) -> str:
    rule, settings = route.rule, route.settings
    details = [
        f"Ingress {rule.host}{rule.path} {rule.path_type}" if isinstance(rule, IngressRule) else f"IngressRoute {rule.text}",
        f"priority {route.priority}" if route.priority else f"length {len(rule.text)}",
        f"entry points {','.join(settings.entry_points)}" if settings.entry_points else "",
        "tls" if settings.requires_tls else "",
        "certificate" if settings.has_certificate else "",
        f"TLSOption {settings.tls_option}" if settings.tls_option else "",
        "weighted" if route.is_weighted else "",
        format_middlewares(route.middlewares),
    ]
    return f"app{route.application}: {'; '.join(filter(None, details))}"


def format_scenario(scenario: Scenario) -> Iterator[str]:
    if scenario.all_sites:
        yield f"all sites: {format_middlewares(scenario.all_sites)}"
    yield from (f"TLSOption {option.name}: {json.dumps(option.spec)}" for option in scenario.tls_options if option.spec)
    yield from map(format_route, scenario.routes)


def format_exchange(example: Example, addresses: LabAddresses) -> str:
    return f"{example.request.describe(addresses)}  Bramble: {example.bramble}  Traefik: {example.traefik}"


def format_round(name: str, result: RoundResult, addresses: LabAddresses) -> Iterator[str]:
    yield f"== {name}: " + ", ".join(f"{result.count(category)} {category.value}" for category in Category)
    for verdict, example in sorted(result.differences.items(), key=lambda item: (item[0].category.value, item[0].name)):
        yield f"{verdict.category.value}, {result.counts[verdict]} times: {verdict.name}"
        yield f"  [scenario {example.number}] {format_exchange(example, addresses)}"
    for failure in sorted({failure for failure, _ in result.failures}):
        yield f"FAILURE, {result.counts[Verdict(Category.FAILURE, failure)]} times: {failure}"
        for group, example in sorted(result.failures.items(), key=lambda item: item[0] not in result.reduced_groups):
            if group[0] == failure:
                yield f"  [scenario {example.number}, {example.group[1]}] {format_exchange(example, addresses)}"
                if group in result.reduced_groups:
                    yield from (f"      {line}" for line in format_scenario(example.scenario))


def find_problems(result: RoundResult) -> Iterator[str]:
    if failures := result.count(Category.FAILURE):
        yield f"Bramble is weaker than Traefik in {failures} requests"
    for category, share in MIN_SHARES.items():
        if result.count(category) < max(1, share * result.counts.total()):
            yield f"fewer than {share:.0%} of the requests were {category.value}"
    stricter, served = result.count(Category.STRICTER), result.count(Category.SERVED)
    if stricter > MAX_STRICTER_PER_SERVED * served:
        yield f"Bramble is stricter in {stricter} requests, while both proxies serve only {served}"
