"""Settings are changed in a spec's text, and all else in it stays."""

import pytest

from nodeagent.spec import editing, spec
from nodeagent.spec.keys import Cluster

HEAD = "# Ours.\ncluster: demo\nservers: 1  # for now\naddress: eth0\n"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param("", "balance: true\n", id="added"),
        pytest.param("balance: true\n# Last.\n", "# Last.\n", id="removed"),
        pytest.param(
            "disk:\n  keep_free: 30%  # big\n", "disk:\n  keep_free: 40%  # big\n", id="set"
        ),
        pytest.param(
            "ports:\n    public:\n    - 80\n# Next.\nbalance: true\n",
            "ports:\n    public:\n    - 80\n    networks: [192.0.2.0/24]\n# Next.\nbalance: true\n",
            id="added-to-a-section",
        ),
        pytest.param("join:\n- 10.0.0.1\n", "join: [10.0.0.1, 10.0.0.2]\n", id="a-list"),
        pytest.param("kernel:\n  reboot: never\nbalance: true\n", "balance: true\n", id="emptied"),
        pytest.param("disk: {keep_free: 30%}\n", "disk:\n  keep_free: 40%\n", id="in-braces"),
        pytest.param(
            "backups:\n  send: |\n    true\nsecurity: off\n",
            "backups:\n  send: |\n    true\n  every: 2h\nsecurity: off\n",
            id="after-a-block-of-text",
        ),
    ],
)
def test_only_the_changed_lines_differ(before: str, after: str) -> None:
    old, new = (spec.parse(HEAD + text, "", Cluster) for text in (before, after))
    old_values, new_values = editing.flatten(old), editing.flatten(new)
    keys = [
        key for key in {**old_values, **new_values} if old_values.get(key) != new_values.get(key)
    ]
    assert editing.with_settings(HEAD + before, new, keys) == HEAD + after


def test_a_text_that_cannot_be_edited_in_place_is_written_anew() -> None:
    text = '{"cluster": "demo", "servers": 1, "address": "eth0"}'
    desired = spec.parse(f"{HEAD}balance: true", "", Cluster)
    edited = editing.with_settings(text, desired, [("balance",)])
    assert spec.parse(edited, "", Cluster) == desired
