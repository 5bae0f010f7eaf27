"""All faults of tests/lab/faults/named, and the way in which one of them is tried."""

from __future__ import annotations

import importlib
import pkgutil
from typing import Any

from tests.lab.faults import named
from tests.lab.faults.named import Fault
from tests.lab.observers.answer_lengths import note_answers
from tests.lab.observers.diagnosis import diagnose, paused
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

#: Those of one kind of machine stand together, for the machines of one kind run at a time.
FAULTS: list[Fault] = sorted(
    (
        fault
        for module in sorted(each.name for each in pkgutil.iter_modules(named.__path__))
        for fault in importlib.import_module(f"tests.lab.faults.named.{module}").FAULTS
    ),
    key=lambda fault: ("trio", "classic", "worker", "server").index(fault.on),
)
ADDRESSES = {"server-d1": "10.10.6.11", "worker-d1": "10.10.6.21"}


#: Those that the gate tries: the host, Consul, the Engine, the Swarm, the agent and cloud-init.
#: The campaign `diagnose_nodes` has all others.
IN_THE_GATE = ("disk-full", "daemon-json-trailing-comma", "swarm-certificate-cut-off")
BY_NAME = {fault.name: fault for fault in FAULTS}


def assert_named_and_repair(machine: Machine, fault: Fault) -> None:
    """Inject a fault into a healthy node; the first finding has to be its cause."""
    said = None

    def found() -> dict[str, Any] | Waiting:
        answer = diagnose(machine)[1]
        first = answer["verdict"]
        assert first["check"] not in fault.naive, [first, answer["unknown"]]
        is_right = first["check"] == fault.check and fault.words in first["cause"]
        return answer if is_right else Waiting(first)

    with paused(machine, really=fault.is_paused):
        # systemd refuses a fourth start in a minute, and no person types as fast as this file.
        machine.sh("systemctl reset-failed docker.service", check=False)
        try:
            fault.inject(machine)
            said = wait_until(found, 180, f"diagnose to name {fault.check}: {fault.words}")
            print(f"\n{fault.name}: {said['verdict']['sentence']}")
            note_answers(machine, fault.name)
        finally:
            fault.repair(machine, said)
