"""Runs one scenario on both control planes."""

import itertools
from concurrent.futures import ThreadPoolExecutor

from comparison.controllers.control_planes import ControlPlane
from comparison.controllers.facts import BEHAVIOUR, DETAIL, compare_facts
from comparison.controllers.namespace import MAX_WAIT_TICKS, ScenarioNamespace, StepTimeoutError
from comparison.controllers.scenarios.builders import Dice
from comparison.controllers.scenarios.families import FAMILIES
from comparison.controllers.steps import ScenarioStep
from comparison.intended import ABSENT, Difference, IntendedDifference, find_excuses

MAX_ATTEMPTS = 3
# How long both sides must keep a new difference, because one side may be in a back-off or wait for a periodic task.
CONFIRMATION_TICKS = 24


class ScenarioRun:
    def __init__(self, name: str, attempt: int, planes: list[ControlPlane], intended: list[IntendedDifference]) -> None:
        self.name, self.attempt, self.intended = name, attempt, intended
        self.family_name = name.rpartition("-")[0]
        self.family = FAMILIES[self.family_name]
        self.sides = [ScenarioNamespace(plane, f"{name}-{attempt}") for plane in planes]
        self.threads = ThreadPoolExecutor(len(planes))
        self.past_steps: list[str] = []
        # The steps, upstream's state after them, and the differences.
        self.log: list[str] = []
        self.excuses: list[IntendedDifference | None] = []
        self.differences: list[Difference] = []
        self.details: set[str] = set()
        self.had_outage = False

    def run(self, seed: int) -> None:
        stages = self.family.generate(Dice(f"{seed}/{self.name}"), self.sides[0].name)
        with self.threads:
            for steps in itertools.islice(stages, self.family.max_stages):
                can_continue = self.run_stage(steps)
                self.had_outage = any(side.had_unplanned_outage() for side in self.sides)
                if self.had_outage or not can_continue:
                    break
        if self.had_outage:
            self.excuses.append(None)
            self.log.append("a node became unreachable although it sent heartbeats; on a busy machine, reduce --parallel")
        for side in self.sides:
            side.clean_up()

    def run_stage(self, steps: list[ScenarioStep]) -> bool:
        """Returns whether both sides are still similar enough for more steps."""

        def run_steps(side: ScenarioNamespace) -> str:
            try:
                answers = [step.run(side) for step in steps]
                side.wait_until_quiet(self.family.quiet_ticks)
            except StepTimeoutError as error:
                # With the URL, a timeout on both sides is a difference too.
                return f"{error} at {side.cluster.url}"
            return str(answers)

        self.past_steps += [step.description for step in steps]
        self.log += [step.description for step in steps]
        bramble_answers, upstream_answers = self.threads.map(run_steps, self.sides)
        differences = self.settle()
        if bramble_answers != upstream_answers:
            differences.append(Difference(f"{BEHAVIOUR} answers", bramble_answers, upstream_answers))
        state = [
            f"upstream has {name.split()[1]}: {' | '.join(sorted(values.elements()))}"
            for name, values in self.sides[1].facts.read().items()
            if name.endswith(" state")
        ]
        self.log += [f"  {line}" for line in (f"upstream answers {upstream_answers}", *state)]
        return self.judge("\n".join([self.name, *state, *self.past_steps]), differences)

    def find_differences(self) -> list[Difference]:
        return compare_facts(self.sides[0].facts.read(), self.sides[1].facts.read())

    def settle(self) -> list[Difference]:
        """Waits until both sides are quiet and agree, or keep their differences. Returns the differences."""

        def wait_one_tick(side: ScenarioNamespace) -> None:
            start = side.cluster.tick
            side.wait_until("the clock ticks", lambda: side.cluster.tick > start)

        differences: list[Difference] = []
        for waited_ticks in range(MAX_WAIT_TICKS):
            quiet_ticks = min(self.family.quiet_ticks + waited_ticks, *(side.quiet_ticks() for side in self.sides))
            if quiet_ticks >= self.family.quiet_ticks:
                differences = self.find_differences()
                has_new = any(not item.place.startswith(DETAIL) and item not in self.differences for item in differences)
                if not has_new or quiet_ticks >= self.family.quiet_ticks + CONFIRMATION_TICKS:
                    return differences
            list(self.threads.map(wait_one_tick, self.sides))
        ticks = [str(side.quiet_ticks()) for side in self.sides]
        return [*differences, Difference(f"{BEHAVIOUR} keeps changing, ticks since the last change", *ticks)]

    def judge(self, situation: str, differences: list[Difference]) -> bool:
        """Records the differences after a stage. Returns whether the scenario can continue."""
        self.differences = [item for item in differences if not item.place.startswith(DETAIL)]
        if not self.differences:
            self.details.update(summarize_detail(item) for item in differences)
        can_continue = True
        for item, excuse in zip(self.differences, find_excuses(self.intended, situation, self.differences), strict=True):
            self.excuses.append(excuse)
            self.log.append(f"  {'excused' if excuse else 'DIFFERS'} {item}")
            if excuse.ends_scenario if excuse else item.place.startswith(BEHAVIOUR):
                can_continue = False
        return can_continue


def summarize_detail(difference: Difference) -> str:
    """Leaves out the name of the object and the values, so that equal details can be counted."""
    _, subject, field = difference.place.split(maxsplit=2)
    side = "only upstream" if difference.bramble == ABSENT else "only Bramble" if difference.upstream == ABSENT else "differs"
    return f"{subject.partition('/')[0]} {field}: {side}"


def run_scenario(name: str, seed: int, planes: list[ControlPlane], intended: list[IntendedDifference]) -> ScenarioRun:
    """Starts again if a fake node has missed its heartbeats, but never because of a difference."""
    attempt = 1
    while True:
        run = ScenarioRun(name, attempt, planes, intended)
        run.run(seed)
        if not run.had_outage or attempt == MAX_ATTEMPTS:
            return run
        attempt += 1
