"""Jobs and CronJobs."""

import itertools
import time

from comparison.controllers import steps
from comparison.controllers.objects import Json, timestamp
from comparison.controllers.scenarios.builders import Dice, controlled_by, pod_template
from comparison.controllers.steps import MAIN, ScenarioStep, Stages

DAY_SECONDS = 86400
MACRO_SCHEDULES = ("@daily", "@weekly", "@monthly", "@yearly", "@midnight", "@every 37h", "@every 90h30m", "@reboot")
UNUSUAL_SCHEDULES = ("0 3 * * 7", "0 0 L * *", "0 0 3 * * *", " 0  3 * * * ", "TZ=UTC 0 3 * * *", "0 22-2 * * *")
DAYLIGHT_SAVING_SCHEDULES = ("30 2 25-31 3 *", "30 2 25 10 *", "30 2 29 3 *")
TIME_ZONES = ("Europe/Berlin", "America/New_York", "Asia/Kolkata", "Australia/Sydney", "Etc/UTC", "US/Pacific", "CET")


def job_spec(dice: Dice, restart_policy: str) -> Json:
    spec: Json = {
        "template": pod_template(restartPolicy=restart_policy),
        "backoffLimit": dice.pick(0, 1, 2, 6),
        "parallelism": dice.pick(1, 2, 3),
        **dice.some(0.7, completions=dice.pick(1, 3, 4)),
        **dice.some(0.15, suspend=True, ttlSecondsAfterFinished=0, podReplacementPolicy="Failed"),
    }
    if dice.chance(0.4):
        rule = dice.pick({"succeededIndexes": "0"}, {"succeededCount": 2}, {"succeededIndexes": "1-2", "succeededCount": 1})
        spec |= {"completionMode": "Indexed", "completions": 4, **dice.some(0.4, successPolicy={"rules": [rule]})}
        if restart_policy == "Never" and dice.chance(0.5):
            spec |= {"backoffLimitPerIndex": dice.pick(0, 1), "backoffLimit": None, **dice.some(0.5, maxFailedIndexes=1)}
    if restart_policy == "Never" and dice.chance(0.5):
        action = dice.pick("FailJob", "Ignore", "FailIndex" if "backoffLimitPerIndex" in spec else "Count")
        on_disruption = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}
        on_exit = {"action": action, "onExitCodes": {"operator": dice.pick("In", "NotIn"), "values": [42]}}
        spec["podFailurePolicy"] = {"rules": [on_disruption, on_exit]}
    return spec


def job(dice: Dice, _namespace: str) -> Stages:
    restart_policy = dice.pick("Never", "Never", "OnFailure")
    spec = job_spec(dice, restart_policy)
    yield [steps.create("Job", MAIN, {"spec": spec})]
    failures = ["delete", "evict", *(["exit 1", "exit 42"] * 2 if restart_policy == "Never" else ["restart"] * 4)]
    # Upstream's choice of the indexes to stop depends on timing, so an indexed Job only grows.
    resize = steps.set_spec("Job", parallelism=4 if "completionMode" in spec else dice.randrange(4))
    suspension = steps.set_spec("Job", suspend=True)
    changes = [dice.change_pod(*failures), dice.change_pod(*failures), *(dice.change_pod("exit 0") for _ in range(3))]
    dice.shuffle(changes)
    # A later edit would usually meet a finished Job.
    changes.insert(dice.randrange(3), dice.pick(suspension, resize, steps.set_spec("Job", activeDeadlineSeconds=1)))
    is_suspended = "suspend" in spec
    for step in changes:
        if is_suspended:
            yield [steps.set_spec("Job", suspend=False)]
        is_suspended = step is suspension
        yield from dice.with_slow_stop(step)


def set_last_run(name: str, days_ago: int) -> ScenarioStep:
    day = timestamp(-days_ago * DAY_SECONDS).partition("T")[0]
    return steps.patch("CronJob", f"{name}/status", {"status": {"lastScheduleTime": f"{day}T00:00:00Z"}})


def random_schedule(dice: Dice) -> str:
    minute = dice.pick("0", "*/15", "5,35", "10-50/20", "7/20", "05", "*/90")
    hour = dice.pick("2", "*", "*/6", "22,2", "03", "1-23/2")
    day = dice.pick("*", "?", "15", "*/2", "25-31", "*/1")
    weekday = dice.pick("*", "?", "0", "SUN", "mon-fri", "6,0", "*/2", "1-5")
    month = dice.pick("3", "MAR", "feb-Nov", "2/3", "4,10")
    usual = dice.pick(f"{minute} {hour} * * *", f"30 2 {day} * {weekday}", f"0 4 9 {month} *")
    return dice.pick(usual, usual, dice.pick(*MACRO_SCHEDULES, *UNUSUAL_SCHEDULES, *DAYLIGHT_SAVING_SCHEDULES))


def schedule(dice: Dice, _namespace: str) -> Stages:
    """The last run is set far back, so the name of the new Job tells which time the controller finds due."""
    template = {"spec": {"parallelism": 0, "template": pod_template(restartPolicy="Never")}}
    for previous, name in itertools.pairwise("abcdefghi"):
        spec = {"schedule": random_schedule(dice), **dice.some(0.7, timeZone=dice.choice(TIME_ZONES))}
        yield [
            steps.delete("CronJob", previous),
            steps.create("CronJob", name, {"spec": {**spec, "suspend": True, "jobTemplate": template}}),
            set_last_run(name, days_ago=700),
            steps.patch("CronJob", name, {"spec": {"suspend": False}}),
        ]


def cron_job(dice: Dice, _namespace: str) -> Stages:
    """A yearly schedule that moves on by one day in the past makes a run due."""

    def job_of(day: int) -> Json:
        return {"spec": {"backoffLimit": 0, "template": pod_template({"image": f"day{day}"}, restartPolicy="Never")}}

    month = time.gmtime(time.time() - 60 * DAY_SECONDS).tm_mon
    spec = {
        "schedule": f"0 0 1 {month} *",
        "jobTemplate": job_of(1),
        "concurrencyPolicy": dice.pick("Allow", "Forbid", "Replace"),
        **dice.some(0.6, successfulJobsHistoryLimit=dice.pick(0, 1), failedJobsHistoryLimit=dice.pick(0, 1)),
    }
    yield [steps.create("CronJob", MAIN, {"spec": spec}), set_last_run(MAIN, days_ago=200)]
    for day in range(2, 28):
        edit = steps.set_spec("CronJob", schedule=f"0 0 {day} {month} *", jobTemplate=job_of(day), suspend=dice.chance(0.1))
        # This is what `kubectl create job --from` does.
        manual_run = steps.create("Job", f"manual{day}", job_of(day), controlled_by("CronJob"))
        step = dice.pick(*[edit, dice.change_pod("exit 0", "exit 0", "exit 1")] * 4, manual_run)
        yield [step, steps.touch("CronJob")] if dice.chance(0.95) else [step]
