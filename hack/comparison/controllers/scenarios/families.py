"""The families of scenarios by their names."""

from collections.abc import Callable
from typing import NamedTuple

from comparison.controllers.scenarios import autoscaling, jobs, node_failures, policies, scheduling, services, storage, workloads
from comparison.controllers.scenarios.builders import Dice
from comparison.controllers.steps import Stages


class ScenarioFamily(NamedTuple):
    generate: Callable[[Dice, str], Stages]
    # A stage ends after this many ticks without a change. They must cover the delays that both sides have in common.
    quiet_ticks: int = 4
    max_stages: int = 8


FAMILIES = {
    # The back-off after the second failure is 20 seconds.
    "job": ScenarioFamily(jobs.job, quiet_ticks=23),
    # Autoscalers read metrics every 15 seconds.
    "autoscaler": ScenarioFamily(autoscaling.autoscaler, quiet_ticks=18),
    # Bramble evicts pods five seconds after a failure.
    "node-failure": ScenarioFamily(node_failures.node_failure, quiet_ticks=8),
    "deployment": ScenarioFamily(workloads.deployment),
    "scaledown": ScenarioFamily(workloads.scale_down),
    "statefulset": ScenarioFamily(workloads.stateful_set),
    "daemonset": ScenarioFamily(workloads.daemon_set),
    "daemon-rollout": ScenarioFamily(workloads.daemon_rollout),
    "schedule": ScenarioFamily(jobs.schedule),
    "cronjob": ScenarioFamily(jobs.cron_job),
    "endpoints": ScenarioFamily(services.endpoints),
    "budget": ScenarioFamily(policies.budget),
    "quota": ScenarioFamily(policies.quota),
    "garbage": ScenarioFamily(policies.garbage),
    "volumes": ScenarioFamily(storage.static_volumes),
    "provisioning": ScenarioFamily(storage.provisioning, max_stages=10),
    "feasible": ScenarioFamily(scheduling.feasible_nodes),
    "preemption": ScenarioFamily(scheduling.preemption),
    "placement": ScenarioFamily(scheduling.placement),
}
