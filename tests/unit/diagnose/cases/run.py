"""Nodes on which `diagnose` runs without root, or without a valid spec."""

from tests.unit.diagnose.cases import Case

CASES = (
    Case("no-root", "run.root", "without root", {"run": {"is_root": False}}),
    Case(
        "bad-spec",
        "run.spec",
        "role: missing",
        {"spec": lambda spec: {**spec, "problem": "/etc/nodeagent/node.yaml: role: missing"}},
    ),
    Case(
        "no-spec",
        "run.spec",
        "node.yaml is not there",
        {
            "spec": lambda spec: {
                **spec,
                "problem": "/etc/nodeagent/node.yaml is not there",
                "is_missing": True,
            }
        },
    ),
)
