"""A stand-in for the firewall of Oracle Cloud's Ubuntu images, loaded by netfilter-persistent.

The rules follow Oracle's manual ("Essential Firewall Rules") and copies that its users have
published, without comments and with one rule of each kind. The README's ports have been opened.
"""

from __future__ import annotations

from tests.lab.rig.lab import Machine
from tests.lab.standins import repositories

RULES = """\
*filter
:INPUT ACCEPT [0:0]
:FORWARD ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
:InstanceServices - [0:0]
-A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
-A INPUT -p icmp -j ACCEPT
-A INPUT -i lo -j ACCEPT
-A INPUT -p tcp -m state --state NEW -m tcp --dport 22 -j ACCEPT
-A INPUT -p tcp -m multiport --dports 2377,7946,8300,8301,8310 -j ACCEPT
-A INPUT -p udp -m multiport --dports 4789,7946,8301,8310 -j ACCEPT
-A INPUT -j REJECT --reject-with icmp-host-prohibited
-A FORWARD -j REJECT --reject-with icmp-host-prohibited
-A OUTPUT -d 169.254.0.0/16 -j InstanceServices
-A InstanceServices -d 169.254.169.254/32 -p udp -m udp --dport 53 -j ACCEPT
-A InstanceServices -d 169.254.169.254/32 -p tcp -m tcp --dport 80 -j ACCEPT
-A InstanceServices -d 169.254.0.0/16 -p tcp -m tcp -j REJECT --reject-with tcp-reset
-A InstanceServices -d 169.254.0.0/16 -p udp -m udp -j REJECT --reject-with icmp-port-unreachable
COMMIT
"""


def install(machine: Machine) -> None:
    """Give a machine that is off these rules."""
    repositories.install(machine, ("netfilter-persistent", "iptables-persistent"))
    machine.write("/etc/iptables/rules.v4", RULES)
    machine.write("/etc/iptables/rules.v6", "")
