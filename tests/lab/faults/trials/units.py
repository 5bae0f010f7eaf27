"""Units that systemd does not start. The agent is paused, so that it repairs nothing meanwhile."""

from __future__ import annotations

import shlex
from dataclasses import replace

from nodeagent.core import paths
from tests.lab.faults.trials import Trial, server

DOCKER = paths.ENGINE_UNIT
CONSUL = paths.CONSUL_UNIT
OTHER = "trial-other.service"
OTHER_FILE = f"{paths.UNITS}/{OTHER}"
MOUNT_POINT = "/srv/trial"
ENGINE_COMMAND = "$(systemctl cat docker.service | sed -n 's/^ExecStart=\\(..*\\)/\\1/p' | head -1)"


def write(file: str, text: str) -> str:
    return f"mkdir -p $(dirname {file}); printf '%s\\n' {shlex.quote(text)} >{file}"


def drop_in(unit: str) -> str:
    return f"{paths.UNITS}/{unit}.d/trial.conf"


def trial(
    name: str,
    text: str,
    *words: str,
    unit: str = DOCKER,
    before: str = ":",
    after: str = ":",
    undo: str = ":",
) -> Trial:
    """Return the trial of a unit that is started with this drop-in.

    The scripts `before` and `after` run around the start.
    """
    make = f"""
        nodeagent pause trial
        {write(drop_in(unit), text)}
        {before}
        systemctl daemon-reload
        systemctl stop {unit} || :  # a client of its socket may start it meanwhile
        systemctl start --no-block {unit} || :
        {after}
    """
    restore = f"""
        rm -f {drop_in(unit)} {OTHER_FILE}
        {undo}
        systemctl daemon-reload
        systemctl stop {OTHER}
        systemctl reset-failed {OTHER} docker.socket {unit}
        systemctl start {unit}
        nodeagent resume
    """
    return Trial(
        name=f"alone-unit-{name}",
        answer=f"{unit} does not start with {text!r}; remove the cause, and start it",
        make=(server(make),),
        symptom=server(f"! systemctl is-active --quiet {unit}"),
        words=words,
        mended=server(f"systemctl is-active --quiet {unit}"),
        undo=(server(restore),),
    )


def wrong_line(name: str, text: str, *words: str, unit: str = DOCKER, before: str = ":") -> Trial:
    """Return the trial of a drop-in whose line the finding names, and the owner removes."""
    return replace(trial(name, text, *words, unit=unit, before=before), edit="1!d")


def without_fix(with_drop_in: Trial, unit: str = DOCKER) -> Trial:
    """Return a trial in which the owner removes the drop-in, and starts the unit again."""
    correct = f"""
        rm {drop_in(unit)}
        systemctl daemon-reload
        systemctl reset-failed {unit}; systemctl start {unit}
    """
    return replace(with_drop_in, by_hand=(server(correct),))


NEEDS_OTHER = f"[Unit]\nRequires={OTHER}\nAfter={OTHER}"
IDLE_OTHER = write(OTHER_FILE, "[Service]\nExecStart=/bin/sleep 600")

TRIALS: tuple[Trial, ...] = (
    wrong_line(
        "second-command",
        "[Service]\nExecStart=/bin/true",
        "more than one ExecStart",
        "trial.conf:2",
    ),
    without_fix(
        trial("condition", "[Unit]\nConditionPathExists=/nowhere", "condition", "trial.conf:2")
    ),
    wrong_line("user", "[Service]\nNice=1\nUser=nobody-here", "User=nobody-here", "trial.conf:3"),
    wrong_line(
        "environment", "[Service]\nEnvironmentFile=/nowhere", "environment file", "trial.conf:2"
    ),
    wrong_line(
        "flag",
        "[Service]\nExecStart=",
        "unknown flag: --no-such",
        "trial.conf:3",
        before=f'echo "ExecStart={ENGINE_COMMAND} --no-such 1 --debug" >>{drop_in(DOCKER)}',
    ),
    without_fix(
        trial(
            "command-before",
            "[Service]\nExecStartPre=/bin/true\nExecStartPre=/bin/false",
            "Consul does not start",
            "trial.conf:3",
            unit=CONSUL,
        ),
        CONSUL,
    ),
    wrong_line(
        "namespace",
        "[Service]\nReadWritePaths=/nowhere\nProtectHome=yes",
        "namespacing",
        "ReadWritePaths=/nowhere in .*trial.conf:2",
        unit=CONSUL,
    ),
    without_fix(
        trial(
            "missing-dependency",
            f"[Unit]\nRequires={OTHER} containerd.service",
            f"requires {OTHER}",
            "does not exist",
            "trial.conf:2",
        ),
    ),
    trial(
        "masked-dependency",
        NEEDS_OTHER,
        f"requires {OTHER}",
        "is masked",
        before=f"{IDLE_OTHER}; mv {OTHER_FILE} /run/systemd/system; systemctl mask {OTHER}",
        undo=f"rm -f /run/systemd/system/{OTHER}",
    ),
    without_fix(
        trial(
            "failed-dependency",
            NEEDS_OTHER,
            f"requires {OTHER}",
            "no tunnel",
            before=write(
                OTHER_FILE,
                # It fails once. The limit keeps a client of docker.socket from starting it again.
                "[Unit]\nStartLimitBurst=1\nStartLimitIntervalSec=1h\n"
                "[Service]\nType=oneshot\nRemainAfterExit=yes\n"
                'ExecStart=/bin/sh -c "! mkdir /run/trial-once || { echo no tunnel; exit 3; }"',
            ),
            undo="rmdir /run/trial-once",
        ),
    ),
    trial(
        "requisite",
        f"[Unit]\nRequisite={OTHER}\nAfter={OTHER}",
        f"requires {OTHER}",
        "is stopped",
        before=IDLE_OTHER,
    ),
    trial(
        "mount-point",
        f"[Unit]\nAssertPathIsMountPoint={MOUNT_POINT}",
        "nothing is mounted",
        before=f"mkdir {MOUNT_POINT}; echo 'none {MOUNT_POINT} tmpfs noauto' >>/etc/fstab",
        undo=f"umount {MOUNT_POINT}; rmdir {MOUNT_POINT}; sed -i '\\,{MOUNT_POINT},d' /etc/fstab",
    ),
    without_fix(
        trial(
            "cycle",
            NEEDS_OTHER,
            "ordering cycle",
            "trial.conf:3",
            before=write(
                OTHER_FILE, f"[Unit]\nAfter={DOCKER}\n[Service]\nExecStart=/bin/sleep 600"
            ),
        ),
    ),
    trial(
        "conflict",
        "[Unit]",
        f"conflicts with {OTHER}",
        before=write(
            OTHER_FILE, f"[Unit]\nConflicts={DOCKER}\n[Service]\nExecStart=/bin/sleep 600"
        ),
        after=f"systemctl start {OTHER}",
    ),
    trial(
        "socket-group",
        "[Unit]",
        "requires docker.socket",
        "SocketGroup=docker",
        before="systemctl stop docker.socket; groupmod -n docker-kept docker",
        undo="systemctl stop docker.socket; groupdel docker; groupmod -n docker docker-kept",
    ),
    replace(
        trial(
            "waiting-job",
            f"[Unit]\nWants={OTHER}\nAfter={OTHER}",
            f"waits for {OTHER}",
            before=write(OTHER_FILE, "[Service]\nType=oneshot\nExecStart=/bin/sleep 600"),
            after="sleep 45  # a job that has waited for less than a minute is no fault",
        ),
        by_hand=(server(f"systemctl stop {OTHER}"),),
    ),
)
