"""What stood in the pages that were merged into others still stands somewhere."""

from __future__ import annotations

import pytest

from tests.lab.pages import DOCS

#: By the old page, a line for each fact: the fact | the page that has it | words that say it there.
MOVED = {
    "clients.md": """
        the files need no change | services | These files work as they stand
        HAProxy's file | services | server-template web 10 _web._tcp.service.consul
        HAProxy on a node | services | name 169.254.53.53:53 alone
        nginx's template | services | # /etc/nginx/web.ctmpl
        consul-template's command | services | consul-template -template
        Prometheus's file | services | dns_sd_configs
        why Prometheus asks DNS | services | lacks `consul_sd_configs`""",
    "dns.md": """
        where names resolve | services | on each node, and in its containers at 169.254.53.53
        other names need no Consul | services | even while Consul is down
        the interface of the address | services | `nodeagent0`
        with systemd-resolved | services | systemd-resolved forwards the domain
        without it | services | `/etc/resolv.conf` gets one more line
        Consul refuses or forwards | services | from 1.17 on it forwards them
        reverse lookups | services | reverse lookups fail if
        strangers | services | Other machines get no answer
        how they are let in | services | dns: {clients: [192.0.2.0/24]}
        what they are told | services | but not itself, at port 8600, for Consul's domain only
        a client's settings | services | DNS=10.10.0.11:8600 10.10.0.12:8600
        its other names | services | needs servers of its own
        limits | services | 64 questions at once, for 5 s each
        who gives way | security | the most connections gives way first
        the owner's own servers | services | A `dns` option in your `daemon.json` stays""",
    "comparison.md": """
        nothing is measured | index | nothing was measured side by side
        by hand | index | few machines, with fixed addresses
        Terraform | index | everything else is in Terraform
        Ansible | index | it already sets up your machines
        k3s | index | you want Kubernetes
        Nomad | index | things outside containers
        no first machine | index | No machine is set up first
        addresses and lost nodes | index | a manager with a new address joins again
        options are taken back | engine | the old file is restored
        what it costs | index | a young agent that is root and restarts Engines
        a second daemon | classic | a second daemon
        who makes machines | index | creates no machines""",
    "disk.md": """
        when images go, and which first | engine | needs no more, oldest first
        the key and its values | spec | a share such as 20%; or never
        how often a node looks | engine | leave room for a minute of pulls
        not in a classic Swarm | classic | Old images are not removed
        the measurement | engine | always had 320 MB free
        images of services stay | engine | would name after a rollback
        those of containers | engine | --task-history-limit
        the owner's own | engine | built, loaded, tagged or pulled yourself
        what goes next | engine | names the next five
        when none can go | engine | `no image can go`
        when none is removed | engine | paused, or without a quorum and a server's answer
        how origins are known | engine | image-origins.json
        unseen tasks | engine | came and went unseen
        a pull taken for the Swarm's | engine | takes up exactly that name
        containerd's disk | engine | packed and unpacked in `/var/lib/containerd`
        containerd's origins | engine | before API 1.53""",
    "swarm.md": """
        what a classic Swarm is | classic | keeps its overlay networks in Consul
        what auto selects | classic | which Debian 12's was not
        the choice stays | classic | does not change by itself
        the wait at boot | classic | waits up to 60 s
        the store by a reload | decisions/0013-classic-swarm | first store by SIGHUP
        lost networks | classic | has cost a container its network
        managers that are restarted | classic | wrongly believes to be the primary
        ports and certificates | classic | TCP 2376 and managers on TCP 4000
        not without security | classic | It needs `security`
        the stuck thread | classic | connection refused
        how clients connect | classic | -H tcp://ADDRESS:4000
        the way to native | classic | worker/swarm-mode""",
    "updates.md": """
        only when asked for | operations | only if every node's spec asks for it
        the kernel and major versions | operations | stays within its major version
        a newer major version | spec | major version that updates go to
        Consul's image | operations | pulls the same tag again
        nodeagent, and going back | operations | remove that word before you go back
        the order | operations | Workers go first, the Swarm's leader last
        reboots | operations | /run/reboot-required
        no reboots | spec | whether a machine is rebooted that needs it
        other containers | operations | Containers outside the Swarm stop
        in a classic Swarm | classic | containers outlast the Engine's restart
        without a drain | operations | alone need no drain
        the next node | operations | once the services have all their tasks
        clocks and the window's end | operations | the node's clock, and may end after it
        when nobody has a turn | operations | one or two servers are updated only when you ask
        when it stops | operations | not back within 20 minutes
        a late node | operations | only late goes on by itself
        whom --now means | operations | on a worker, that worker
        no window | spec | never: only when somebody asks for it
        unattended-upgrades | operations | /etc/apt/apt.conf.d/99nodeagent
        needrestart | operations | /etc/needrestart/conf.d/nodeagent.conf""",
    "what-happens.md": """
        the agent dies or hangs | troubleshooting | killed, or hangs for 60 s
        it is stopped | troubleshooting | nothing is repaired
        a shutdown | nodes | is drained first
        a reboot or a power cut | troubleshooting | reboot or lose power
        an interrupted installation | troubleshooting | tries again at every boot
        partitions | troubleshooting | no second cluster forms
        Consul hangs | troubleshooting | restarts it after three
        the System Engine hangs | classic | restarted if it hangs
        the Engine hangs | troubleshooting | leaves the restart to you
        DNS is down | troubleshooting | Only new nodes need it
        a full disk | troubleshooting | until 64 MiB are free
        a missing disk | engine | is missing at a boot
        a wrong clock | troubleshooting | behind the creation of the cluster's CA
        another address | nodes | Servers join again one at a time
        a failed update | operations | updates stop
        a destroyed machine | nodes | for 24 hours is removed
        an old name | nodes | nobody can take over a name
        no server is left | backups | If no server is left
        no majority is left | backups | most servers are gone for good
        Consul's data is lost | backups | each worker needs a new token
        its database is damaged | backups | sets a damaged database aside
        a Swarm made by hand | troubleshooting | it becomes the cluster's
        a node leaves by mistake | troubleshooting | with its labels and availability
        listed as down | troubleshooting | make it register again
        listed under a wrong name | troubleshooting | lasts 150 s
        a renamed worker | troubleshooting | a token for the new name
        join tokens | troubleshooting | publishes the new ones
        copied disks | nodes | detects a copied disk
        sealed images | commands | what must not be cloned
        a new release | operations | Only the agent restarts
        an old release | operations | exits with 3 and changes nothing
        a node is removed | nodes | leave --without-quorum
        nodeagent is removed | nodes | restores your files""",
}
FACTS = [(old, *line.strip().split(" | ")) for old in MOVED for line in MOVED[old].split("\n")[1:]]


@pytest.mark.parametrize(("old", "fact", "page", "words"), FACTS)
def test_a_fact_of_an_old_page_is_kept(old: str, fact: str, page: str, words: str) -> None:
    text = " ".join((DOCS / f"{page}.md").read_text("utf-8").split())
    assert words in text, f"{fact}, once in {old}"
