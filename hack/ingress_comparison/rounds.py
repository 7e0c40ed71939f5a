"""Runs the scenarios of a round, and reduces each kind of failure to a small example."""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from ingress_comparison.client_requests import ClientRequest, Outcome, ProxyClient
from ingress_comparison.generator import Round, ScenarioGenerator
from ingress_comparison.intended import find_intended_difference
from ingress_comparison.objects import Scenario
from ingress_comparison.verdicts import Category, Verdict, judge

REQUESTS_PER_SCENARIO = 80
# Further failures of a class in the same scenario are only counted.
EXAMPLES_PER_SCENARIO = 3


class Example(NamedTuple):
    # The number of the scenario in its round.
    number: int
    scenario: Scenario
    request: ClientRequest
    bramble: Outcome
    traefik: Outcome
    verdict: Verdict

    @property
    def group(self) -> tuple[str, str]:
        """Failures of the same class, with the same spelling and the same kind of route, probably have the same cause."""
        route = self.scenario.route_of(self.bramble.received.application if self.bramble.received else None)
        features = (route.category if route else "", self.request.host_spelling, self.request.path_spelling)
        return self.verdict.name, ", ".join(filter(None, features))


@dataclass
class RoundResult:
    counts: Counter[Verdict] = field(default_factory=Counter[Verdict])
    # The first example of each difference that is no failure.
    differences: dict[Verdict, Example] = field(default_factory=dict[Verdict, Example])
    # The first example of each group.
    failures: dict[tuple[str, str], Example] = field(default_factory=dict[tuple[str, str], Example])
    # The groups whose example has the smallest set of objects.
    reduced_groups: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]])

    def count(self, category: Category) -> int:
        return sum(count for verdict, count in self.counts.items() if verdict.category == category)


def reduce_example(example: Example, simpler_examples: Callable[[Example], Iterable[Example]]) -> Example:
    """Takes the first simpler example with the same verdict, until there is none."""
    while simpler := next((other for other in simpler_examples(example) if other.verdict == example.verdict), None):
        example = simpler
    return example


class RoundRunner(NamedTuple):
    client: ProxyClient
    apply_scenario: Callable[[Scenario], None]

    def compare(self, number: int, scenario: Scenario, request: ClientRequest) -> Example:
        addresses = self.client.addresses
        bramble, traefik = self.client.send(addresses.bramble, request), self.client.send(addresses.traefik, request)
        verdict = judge(scenario, request.lines(addresses)[1:], bramble, traefik)
        if verdict.category == Category.FAILURE and (intended := find_intended_difference(scenario, request, bramble, traefik)):
            equivalent = self.compare(number, scenario, intended.equivalent)
            if equivalent.verdict.category == Category.FAILURE:
                return equivalent
            is_refused = intended.may_refuse_handshake and equivalent.bramble.status is None
            expected = equivalent.traefik if is_refused else equivalent.bramble
            # No header of the client may reach the application only because of the ignored part.
            header_verdict = judge(scenario, request.header_lines(addresses), bramble, expected)
            if str(expected) == str(bramble) and header_verdict.category != Category.FAILURE:
                verdict = Verdict(Category.INTENDED, intended.name)
        return Example(number, scenario, request, bramble, traefik, verdict)

    def with_simpler_requests(self, example: Example) -> Iterable[Example]:
        return (self.compare(example.number, example.scenario, request) for request in example.request.simplifications())

    def with_simpler_objects(self, example: Example) -> Iterable[Example]:
        for scenario in example.scenario.simplifications():
            self.apply_scenario(scenario)
            yield self.compare(example.number, scenario, example.request)

    def run_scenario(self, number: int, generator: ScenarioGenerator, current_round: Round, result: RoundResult) -> None:
        scenario = generator.scenario(current_round)
        self.apply_scenario(scenario)
        counts: Counter[Verdict] = Counter()
        for _ in range(REQUESTS_PER_SCENARIO):
            example = self.compare(number, scenario, generator.request(scenario, current_round))
            verdict = example.verdict
            counts[verdict] += 1
            if verdict.category == Category.FAILURE:
                if counts[verdict] <= EXAMPLES_PER_SCENARIO:
                    example = reduce_example(example, self.with_simpler_requests)
                    result.failures.setdefault(example.group, example)
            elif verdict.name and verdict not in result.differences:
                result.differences[verdict] = reduce_example(example, self.with_simpler_requests)
        result.counts += counts

    def reduce_failures(self, result: RoundResult, limit: int) -> None:
        """Reduces the objects of at most `limit` groups. The classes take turns, and plain requests come first."""
        positions: Counter[str] = Counter()
        order: list[tuple[int, tuple[str, str]]] = []
        for group in sorted(result.failures, key=lambda group: len(group[1])):
            positions[group[0]] += 1
            order.append((positions[group[0]], group))
        for _, group in sorted(order)[:limit]:
            example = reduce_example(result.failures[group], self.with_simpler_objects)
            self.apply_scenario(example.scenario)
            result.failures[group] = reduce_example(example, self.with_simpler_requests)
            result.reduced_groups.add(group)
