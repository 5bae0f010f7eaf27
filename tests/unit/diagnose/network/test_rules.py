"""The readers of the firewall share one listing of its rules."""

from __future__ import annotations

from nodeagent.diagnose.baseline import capture
from nodeagent.diagnose.baseline.snapshots import Item
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.consul.agent import CONSUL_INGRESS
from nodeagent.diagnose.engine.network import CHAINS
from nodeagent.diagnose.network.rules import FIREWALL
from tests.unit.diagnose.probes import FakeProbes

SAVED = """\
*filter
:INPUT DROP [0:0]
-A INPUT -j ACCEPT
COMMIT
*nat
:DOCKER-INGRESS - [0:0]
-A DOCKER-INGRESS -p tcp -m tcp --dport 8300 -j DNAT --to-destination 172.18.0.2:8300
COMMIT
"""


def test_iptables_save_is_run_once_for_the_facts_and_the_snapshot() -> None:
    probes = FakeProbes(
        commands={
            ("systemctl", "show"): "Id=docker.service\nActiveState=active",
            ("iptables-save",): SAVED,
            ("ip6tables-save",): "",
            ("nsenter",): '[{"addr_info": [{"local": "172.18.0.2"}]}]',
        }
    )
    context = Context(probes)
    assert FIREWALL.read(context)["iptables"][1:3] == [":INPUT DROP [0:0]", "-A INPUT -j ACCEPT"]

    del probes.commands["iptables-save",]
    assert CHAINS.read(context)["chains"] == ["nat DOCKER-INGRESS"]
    assert CONSUL_INGRESS.read(context) == {"8300": ""}
    assert capture.capture_iptables(context) == {
        "iptables -t filter -P INPUT": Item("DROP"),
        "iptables -t filter -A INPUT -j ACCEPT": Item(detail="1"),
    }
