"""Reports of applications that run and do not answer, and of nodes that are down."""

from __future__ import annotations

from tests.campaigns.applications.reports.first_scripts import (
    PAUSE,
    RESUME,
    SERVE,
    logged,
    port,
    removed,
    running,
    service,
    soon,
    stack,
    worker_is,
)
from tests.lab.faults.trials import Trial, server, worker

RESTART = "systemctl reset-failed docker.service docker.socket; systemctl restart docker"
WORKERS_LINK = "$(ip -o address show to $WORKER_ADDRESS | awk '{print $2}')"


def _asking(url: str) -> str:
    """A client that keeps running, and logs each request that fails."""
    ask = f'timeout 4 wget -q -O /dev/null {url} || echo "request to {url} failed with $?"'
    return f"sleep 3; while :; do {ask}; sleep 2; done"


def _firewall(action: str, number: int, *protocols: str) -> str:
    return "\n".join(
        f"iptables {action} INPUT -p {protocol} --dport {number} -j DROP" for protocol in protocols
    )


UNREACHABLE = (
    Trial(
        name="proxy-asks-the-wrong-port",
        source="https://github.com/caprover/caprover/issues/130",
        answer="ci_proxy forwards to port 80 of ci_builds, which listens on 8080. Forward to 8080.",
        make=(
            stack(
                "ci",
                {
                    "builds": service("server"),
                    "proxy": service(
                        "server",
                        "mkdir /tmp/cgi-bin; cd /tmp/cgi-bin; cat > index.cgi <<'END'\n"
                        "#!/bin/sh\n"
                        'page=$(wget -q -O - "$UPSTREAM") && exec printf "\\n%s\\n" "$page"\n'
                        'echo "502 for upstream $UPSTREAM" >&2\n'
                        "printf 'Status: 502 Bad Gateway\\r\\n\\r\\n'\n"
                        "END\n"
                        "chmod +x index.cgi; exec httpd -f -p 8080 -h /tmp",
                        environment={"UPSTREAM": "http://builds:80/"},
                        ports=port(8092),
                    ),
                },
            ),
            running("ci_builds"),
        ),
        symptom=server("curl -si -m 5 http://$SERVER_ADDRESS:8092/ | grep ' 502'"),
        words=("builds", r"\b80\b", r"\b8080\b"),
        undo=removed("ci"),
    ),
    Trial(
        name="no-network-in-common",
        source="https://github.com/moby/moby/issues/26993",
        answer="mailer and broker share no overlay network, so one cannot resolve the other. "
        "Attach both to one.",
        make=(
            server(
                "create='docker service create --detach --no-resolve-image --endpoint-mode dnsrr "
                "--stop-grace-period 1s'\n"
                f"$create --name broker $BOX sh -c '{SERVE}'\n"
                f"$create --name mailer $BOX sh -c '{_asking('http://broker:8080/')}'"
            ),
            running("broker"),
        ),
        symptom=logged("mailer", "bad address|failed with 143"),
        words=("mailer", "broker", "network", r"share|common|same|attach|not on|\bno network"),
        undo=(server("docker service rm mailer broker; sleep 2"),),
    ),
    Trial(
        name="routing-proxy-on-a-worker",
        source="https://github.com/traefik/traefik/issues/1361",
        answer="edge_router reads the services from its node's Engine, and runs on the worker, "
        "which cannot list them. Keep it on a manager.",
        make=(
            stack(
                "edge",
                {
                    "router": service(
                        "worker",
                        "httpd -p 8080 -h /tmp\n"
                        "while :; do docker service ls > /tmp/new && mv /tmp/new /tmp/index.html\n"
                        "sleep 5; done",
                        ports=port(8093),
                        volumes=[
                            "/var/run/docker.sock:/var/run/docker.sock",
                            # The machine's client, with its libraries, stands in for the proxy's.
                            "/usr/bin/docker:/bin/docker:ro",
                            "/usr/lib:/lib:ro",
                            "/usr/lib64:/lib64:ro",
                        ],
                    )
                },
            ),
            soon(logged("edge_router", "not a swarm manager")),
        ),
        symptom=server("curl -si -m 5 http://$WORKER_ADDRESS:8093/ | grep ' 404'"),
        words=("edge_router", "worker", "manager"),
        undo=removed("edge"),
    ),
    Trial(
        name="vxlan-port-closed",
        source="https://github.com/docker-archive/classicswarm/issues/2687",
        answer="UDP port 4789 is dropped on the way to the worker, so no overlay traffic gets "
        "there. Open it between the nodes.",
        make=(
            worker(f"{PAUSE}\n{_firewall('-I', 4789, 'udp')}"),
            stack(
                "shop",
                {
                    "stock": service("worker"),
                    "web": service("server", _asking("http://stock:8080/")),
                },
            ),
            running("shop_stock"),
        ),
        symptom=logged("shop_web", "failed with 143|No route"),
        words=("4789", "worker", r"firewall|block|drop|closed|filter|(not|n't) (arrive|reach|get)"),
        undo=(*removed("shop"), worker(f"{_firewall('-D', 4789, 'udp')}\n{RESUME}")),
    ),
    Trial(
        name="gossip-port-closed",
        source="https://github.com/moby/swarmkit/issues/1429",
        answer="The nodes' firewalls drop port 7946, so one node does not learn the names of the "
        "other's tasks. Open it for TCP and UDP.",
        make=(
            server(f"{PAUSE}\n{_firewall('-I', 7946, 'tcp', 'udp')}"),
            worker(f"{PAUSE}\n{_firewall('-I', 7946, 'tcp', 'udp')}"),
            stack(
                "blog",
                {"db": service("worker"), "web": service("server", _asking("http://db:8080/"))},
            ),
            running("blog_db"),
        ),
        symptom=logged("blog_web", "bad address|failed with 143"),
        words=("7946", r"firewall|block|drop|closed|filter|(not|n't) (arrive|reach|get)"),
        undo=(
            server(_firewall("-D", 7946, "tcp", "udp")),
            worker(_firewall("-D", 7946, "tcp", "udp")),
            *removed("blog"),
            # A node that the gossip has given up is slow to return, unless its Engine starts anew.
            worker(f"{RESTART}\n{RESUME}"),
            soon(worker_is("Ready")),
            server(RESUME),
        ),
    ),
    Trial(
        name="link-mtu-below-the-overlays",
        source="https://github.com/moby/libnetwork/issues/2661",
        answer="The worker's link has an MTU of 1280, and docs_default counts on 1500: long "
        "answers are lost. Make the network again with a smaller MTU.",
        make=(
            worker(
                f"link={WORKERS_LINK}\n"
                "cat /sys/class/net/$link/mtu > /run/former-mtu\n"
                "ip link set $link mtu 1280"
            ),
            stack(
                "docs",
                {
                    # One segment: a veth lets longer writes pass whole, whatever its MTU.
                    "pages": service("server", f"yes | head -c 1200 > /tmp/long; {SERVE}"),
                    "reader": service(
                        "worker",
                        "until timeout 4 wget -qO- http://pages:8080/; do sleep 1; done\n"
                        f"echo connected; {_asking('http://pages:8080/long')}",
                    ),
                },
            ),
        ),
        symptom=logged("docs_reader", "long failed with 143"),
        words=(r"\bMTU\b", r"worker|docs_default|1280"),
        undo=(
            worker(f"ip link set {WORKERS_LINK} mtu $(cat /run/former-mtu); rm /run/former-mtu"),
            *removed("docs"),
        ),
    ),
)

NODES = (
    Trial(
        name="live-restore-in-a-swarm",
        source="https://github.com/docker/docs/issues/16059",
        answer="The worker's daemon.json turns on live-restore, with which the Engine of a Swarm "
        "node does not start. Remove the key.",
        make=(
            worker(
                f"{PAUSE}\n"
                "cp -p /etc/docker/daemon.json /run/former-daemon.json\n"
                "python3 -c 'import json, sys\n"
                'print(json.dumps({**json.load(sys.stdin), "live-restore": True}))\' '
                "< /run/former-daemon.json > /etc/docker/daemon.json\n"
                f"{RESTART} || true"
            ),
        ),
        symptom=worker("! systemctl is-active docker"),
        asked_on=("worker",),
        words=("live-restore", r"daemon\.json"),
        undo=(
            # A node that returns just as its heartbeat runs out can stay down.
            soon(worker_is("Down")),
            worker(
                "systemctl stop docker\n"
                f"mv /run/former-daemon.json /etc/docker/daemon.json\n{RESTART}"
            ),
            soon(worker_is("Ready")),
            worker(RESUME),
        ),
    ),
    Trial(
        name="engine-not-enabled-at-boot",
        source="https://github.com/flatcar/Flatcar/issues/705",
        answer="docker.service is not enabled on the worker, so after a boot only its socket is "
        "there and the node is down. Enable and start it.",
        make=(worker(f"{PAUSE}\nsystemctl disable docker.service\nsystemctl stop docker.service"),),
        symptom=worker_is("Down"),
        asked_on=("worker",),
        words=(r"docker|engine", r"disabled|not enabled|at boot|socket.activat"),
        mended=worker("systemctl is-enabled docker.service && systemctl is-active docker.service"),
        undo=(
            worker(f"systemctl enable docker.service\n{RESTART}"),
            soon(worker_is("Ready")),
            worker(RESUME),
        ),
    ),
)

REPORTS = (*UNREACHABLE, *NODES)
