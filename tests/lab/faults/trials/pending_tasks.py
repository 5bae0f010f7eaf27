"""Services whose tasks find no node, are not restarted, or whose update does not finish."""

from __future__ import annotations

from dataclasses import replace

from tests.lab.faults.trials import Script, Trial, server

CREATE = "docker service create -d --no-resolve-image --endpoint-mode dnsrr --stop-grace-period 1s"
UPDATE = "docker service update -d --no-resolve-image"
ON_WORKER = '--constraint "node.hostname==$WORKER"'
SLEEP = '"$BOX" sleep 9999'


def _has_state(name: str, state: str) -> Script:
    return server(f"docker service ps --format '{{{{.CurrentState}}}}' {name} | grep -q ^{state}")


def _all_run(name: str) -> Script:
    """Succeeds if a service has tasks, and all that it wants are running."""
    states = f"docker service ps -f desired-state=running --format '{{{{.CurrentState}}}}' {name}"
    return server(f'test "$({states} | cut -d" " -f1 | sort -u)" = Running')


def _wait(condition: Script) -> Script:
    return server(f"until {condition.text}; do sleep 1; done")


def _pending(name: str, options: str, answer: str, *words: str) -> Trial:
    """Return the trial of a service that is created with options which no node satisfies."""
    service = f"scheduler-{name.lower()}"
    return Trial(
        name=name,
        answer=answer,
        make=(server(f"{CREATE} --name {service} {options} {SLEEP}"),),
        symptom=_has_state(service, "Pending"),
        service=service,
        words=words,
        mended=_all_run(service),
        undo=(server(f"docker service rm {service}"),),
    )


def _owners_choice(name: str, options: str, flags: str, *words: str) -> Trial:
    """Return the trial of a setting that no fix may change; its owner updates it with `flags`."""
    trial = _pending(name, options, f"only its owner can decide on {flags}", *words)
    fixes = f"nodeagent diagnose {trial.service} --json | jq -c '[.checks[].fix[]]'"
    has_no_fix = server(f'test "$({fixes})" = "[]"')
    return replace(trial, by_hand=(has_no_fix, server(f"{UPDATE} {flags} {trial.service}")))


def _start_first(name: str, option: str, word: str) -> Trial:
    options = f"{ON_WORKER} --update-order start-first {option}"
    answer = "the new task waits for what the old one has; update with stop-first"
    trial = _pending(name, options, answer, "start-first", word)
    update = server(f"{UPDATE} --env-add VERSION=2 {trial.service}")
    make = (*trial.make, _wait(_all_run(trial.service)), update)
    return replace(trial, make=make)


def _with_undo(trial: Trial, command: str) -> Trial:
    return replace(trial, undo=(*trial.undo, server(command)))


def _drained() -> Trial:
    trial = _pending("alone-drained", ON_WORKER, "its only node is drained; activate it", "drained")
    make = (server('docker node update --availability drain "$WORKER"'), *trial.make)
    return _with_undo(
        replace(trial, make=make), 'docker node update --availability active "$WORKER"'
    )


def _drained_by_nodeagent() -> Trial:
    answer = "nodeagent keeps its only node drained; end that with --back"
    trial = _pending("alone-drained-by-nodeagent", ON_WORKER, answer, "drained")
    make = (server('nodeagent drain "$WORKER"'), *trial.make)
    return _with_undo(replace(trial, make=make), 'nodeagent drain --back "$WORKER"')


def _ended_by_drain() -> Trial:
    options = f"{ON_WORKER} --restart-condition none"
    answer = "a drain has ended a task that is never restarted; force an update"
    trial = _pending("alone-ended-by-drain", options, answer, "was drained", "condition is none")
    is_shut_down = _has_state(trial.service, "Shutdown")
    activate = 'docker node update --availability active "$WORKER"'
    make = (
        *trial.make,
        _wait(_all_run(trial.service)),
        server('docker node update --availability drain "$WORKER"'),
        _wait(is_shut_down),
        server(activate),
    )
    return _with_undo(replace(trial, make=make, symptom=is_shut_down), activate)


def _dropped() -> Trial:
    """Return the trial of a task that stays pending although a node has come to suit it.

    The scheduler drops it when it next finds no node, and the service has a newer spec (swarmkit
    scheduler.go, `noSuitableNode`). Scaling makes a newer spec, and has the scheduler run.
    """
    options = f"{ON_WORKER} --constraint node.labels.scheduler-late==yes"
    answer = "the scheduler has dropped the first task; force an update"
    trial = _pending("dropped", options, answer, "the scheduler has not assigned it")
    refused = f"$(docker service ps {trial.service} | grep -c 'no suitable node')"
    replicas = f"docker service ls -f name={trial.service} --format '{{{{.Replicas}}}}'"
    make = (
        *trial.make,
        _wait(server(f"[ {refused} = 1 ]")),
        server(f"docker service scale -d {trial.service}=2"),
        _wait(server(f"[ {refused} = 2 ]")),
        server('docker node update --label-add scheduler-late=yes "$WORKER"'),
    )
    trial = replace(
        trial,
        make=make,
        symptom=server(f"{replicas} | grep 1/2"),
        mended=server(f"{replicas} | grep 2/2"),
    )
    return _with_undo(trial, 'docker node update --label-rm scheduler-late "$WORKER"')


def _second_writer() -> Trial:
    """Return the trial of a service that is pinned as `deploy` does it, and is then scaled up."""
    label = "nodeagent.data.scheduler-rows"
    options = (
        f"--mount src=scheduler-rows,dst=/data --constraint node.labels.{label}==true "
        "--replicas-max-per-node 1"
    )
    answer = "a second task would write to the same volume; scale back to 1"
    trial = _pending("second-writer", options, answer, "same volume scheduler-rows")
    tasks = f"docker service ps -q -f desired-state=running {trial.service}"
    make = (
        server(f'docker node update --label-add {label}=true "$WORKER"'),
        *trial.make,
        _wait(_all_run(trial.service)),
        server(f"{tasks} >/run/first-writer"),
        server(f"docker service scale -d {trial.service}=2"),
    )
    trial = replace(
        trial,
        make=make,
        harmful=("max-per-node", "--constraint-rm", "--label-add", "--force"),
        mended=server(f'test "$({tasks})" = "$(cat /run/first-writer)"'),
    )
    return _with_undo(trial, f'docker node update --label-rm {label} "$WORKER"')


def _ended(name: str, options: str, signal: str, state: str, *words: str) -> Trial:
    """Return the trial of a task that a signal ends, and that its restart policy leaves ended."""
    service = f"scheduler-{name}"
    program = """sh -c 'trap "exit 0" TERM; sleep 9999 & wait'"""
    here = '--constraint "node.hostname==$SERVER"'
    return Trial(
        name=name,
        answer="the restart policy does not replace the task; update the service",
        make=(
            server(f'{CREATE} --name {service} {here} {options} "$BOX" {program}'),
            _wait(_all_run(service)),
            server(f"docker kill -s {signal} $(docker ps -q -f name={service})"),
        ),
        symptom=_has_state(service, state),
        service=service,
        words=words,
        mended=_all_run(service),
        undo=(server(f"docker service rm {service}"),),
    )


def _global_without_node() -> Trial:
    constraint = "node.labels.scheduler-edge==yes"
    options, flags = f"--mode global --constraint {constraint}", f"--constraint-rm {constraint}"
    trial = _owners_choice("global-nowhere", options, flags, "runs on no node", "no such label")
    return replace(trial, symptom=server(f'test -z "$(docker service ps -q {trial.service})"'))


def _paused() -> Trial:
    trial = _pending("paused", ON_WORKER, "the new command fails; roll back", "paused")
    update = server(f"{UPDATE} --update-monitor 60s --args false {trial.service}")
    inspect = f"docker service inspect {trial.service} --format"
    return replace(
        trial,
        make=(*trial.make, _wait(_all_run(trial.service)), update),
        symptom=server(f"{inspect} '{{{{.UpdateStatus.State}}}}' | grep -q paused"),
        mended=server(f"{inspect} '{{{{.UpdateStatus.State}}}}' | grep -q rollback_completed"),
    )


TRIALS: tuple[Trial, ...] = (
    _start_first("C5-start-first-port", "-p mode=host,published=18451,target=80", "18451"),
    _start_first("start-first-max-replicas", "--replicas-max-per-node 1", "max replicas"),
    _owners_choice(
        "label-missing",
        "--constraint node.labels.scheduler-disk==ssd",
        "--constraint-rm node.labels.scheduler-disk==ssd",
        "scheduler-disk",
        "no such label",
    ),
    _owners_choice(
        "misspelt",
        "--constraint node.role==master",
        "--constraint-rm node.role==master",
        "its node.role is manager",
    ),
    _owners_choice("memory", "--reserve-memory 9000G", "--reserve-memory 0", "reserves", "memory"),
    _owners_choice("cpus", "--reserve-cpu 900", "--reserve-cpu 0", "reserves 900 CPUs"),
    _owners_choice(
        "max-replicas",
        f"{ON_WORKER} --replicas 2 --replicas-max-per-node 1",
        "--replicas-max-per-node 2",
        "max replicas per node is 1",
    ),
    _owners_choice(
        "port-replicas",
        f"{ON_WORKER} --replicas 2 -p mode=host,published=18452,target=80",
        "--replicas 1",
        "18452",
    ),
    _drained(),
    _drained_by_nodeagent(),
    _ended_by_drain(),
    _dropped(),
    _second_writer(),
    _ended("condition-none", "--restart-condition none", "KILL", "Failed", "condition is none"),
    _ended(
        "on-failure",
        "--restart-condition on-failure -p mode=host,published=18453,target=80",
        "TERM",
        "Complete",
        "status 0",
        "on-failure",
    ),
    _ended(
        "server-never-restarted",
        "--restart-condition none --health-cmd true --health-interval 1s",
        "TERM",
        "Complete",
        "status 0",
    ),
    _global_without_node(),
    _paused(),
)
