"""Public reports of services that run, but that their clients do not reach."""

from __future__ import annotations

from tests.campaigns.public_reports.scripts import (
    CREATE,
    DESTRUCTIVE,
    ON_SERVER,
    ON_WORKER,
    PAUSE,
    REMOVES_A_SERVICE,
    RESTART,
    RESUME,
    SERVE,
    answering,
    client,
    containers,
    database,
    deploy,
    log_matches,
    logged,
    port,
    remove,
    removed,
    running,
    runs,
    serve,
    service,
    soon,
    stack,
    tasks,
    until,
    worker_is,
)
from tests.lab.faults.trials import Trial, server, worker
from tests.lab.rig.lab import GATEWAY

WORKERS_LINK = "$(ip -o address show to $WORKER_ADDRESS | awk '{print $2}')"
OUTSIDE_NAME = "rates.example.org"  # the lab's DNS server has to know it
LOOK_UP = f"sh -c 'while :; do timeout 8 nslookup {OUTSIDE_NAME} || echo no answer; sleep 2; done'"


def _asking(url: str) -> str:
    """A client that keeps running, and logs each request that fails."""
    ask = f'timeout 4 wget -q -O /dev/null {url} || echo "request to {url} failed with $?"'
    return f"sleep 3; while :; do {ask}; sleep 2; done"


def _firewall(action: str, number: int, *protocols: str) -> str:
    return "\n".join(
        f"iptables {action} INPUT -p {protocol} --dport {number} -j DROP" for protocol in protocols
    )


REPORTS = (
    Trial(  # set 1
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
    Trial(  # set 1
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
    Trial(  # set 1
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
    Trial(  # set 1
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
    Trial(  # set 1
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
    Trial(  # set 1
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
    Trial(  # set 2
        name="database-sought-on-loopback",
        source="https://github.com/caprover/caprover/issues/1358",
        answer="sofas looks for its database at 127.0.0.1, which in a container is the container"
        " itself. Set DB_HOST to the name of the database's service.",
        make=(
            server(f"""
                docker network create -d overlay apps
                {CREATE} --name documents --network apps $BOX {serve(27017)}
                {until(runs("documents"))}
                {CREATE} --name sofas --network apps -e DB_HOST=127.0.0.1 -e DB_PORT=27017 $BOX \\
                    sh -c 'wget -qO- "http://$DB_HOST:$DB_PORT/" && exec sleep 3600'
            """),
        ),
        symptom=server(f"{tasks('sofas', '^Failed', 2)}\n{log_matches('sofas', 'refused')}"),
        words=(
            r"sofas",
            r"127\.0\.0\.1|localhost|loopback",
            r"itself|its own|own container|same container|loopback|service.s name|DB_HOST",
        ),
        undo=remove("sofas", "documents", networks=("apps",)),
    ),
    Trial(  # set 2
        name="not-on-the-proxys-network",
        source="https://github.com/Dokploy/dokploy/issues/3200",
        answer="shop_web is only on its stack's own network, which the proxy is not on. Attach it"
        " to the network edge as well.",
        make=(
            deploy(
                "shop",
                f"""
                services:
                  web:
                    image: $BOX
                    command: {serve(3000)}
                    stop_grace_period: 1s
                    deploy:
                      endpoint_mode: dnsrr
                      labels:
                        traefik.enable: "true"
                        traefik.http.services.shop.loadbalancer.server.port: "3000"
                """,
            ),
            server(f"""
                docker network create -d overlay edge
                {CREATE} --name traefik {ON_SERVER} --network edge \\
                    --publish mode=host,published=8090,target=80 \\
                    $BOX nc -ll -p 80 -e nc shop_web 3000
            """),
        ),
        symptom=server(f"""
            {runs("shop_web")}
            {runs("traefik")}
            if curl -sS -m 12 http://$SERVER_ADDRESS:8090/; then exit 1; fi
            {log_matches("traefik", "bad address")}
        """),
        words=(
            r"shop_web",
            r"network",
            r"\bedge\b|shar(e|es|ed|ing)\b|common|same network|not attached|different network",
        ),
        undo=remove("traefik", "shop_web", networks=("edge", "shop_default")),
    ),
    Trial(  # set 2
        name="overlay-port-closed",
        source="https://github.com/caprover/caprover/issues/1628",
        answer="The firewalls drop UDP 4789, so bot cannot reach its database when it runs on the"
        " other node, and exits. Open that port between the nodes.",
        make=(
            server(f"{PAUSE}\niptables -I INPUT -p udp --dport 4789 -j DROP"),
            worker(f"{PAUSE}\niptables -I INPUT -p udp --dport 4789 -j DROP"),
            server(f"""
                docker network create -d overlay inner
                {CREATE} --name records {ON_SERVER} --network inner $BOX {serve(5432)}
                {until(runs("records"))}
                {CREATE} --name bot {ON_WORKER} --network inner $BOX \\
                    sh -c 'nc -w 4 records 5432 </dev/null && exec sleep 3600'
            """),
        ),
        symptom=server(f"{tasks('bot', '^Failed')}\n{log_matches('bot', 'timed out')}"),
        words=(r"4789|vxlan", r"firewall|iptables|block|drop|closed|filter"),
        undo=(
            *remove("bot", "records", networks=("inner",)),
            worker(f"iptables -D INPUT -p udp --dport 4789 -j DROP\n{RESUME}"),
            server(f"iptables -D INPUT -p udp --dport 4789 -j DROP\n{RESUME}"),
        ),
    ),
    Trial(  # set 2
        name="firewall-restart-drops-dockers-rules",
        source="https://github.com/docker/docs/issues/1692",
        answer="A restart of the worker's firewall removed Docker's iptables rules, so its"
        " containers reach nothing beyond the machine. Restart the Engine there.",
        make=(
            server(f"""
                {CREATE} --name ledger {ON_SERVER} --publish mode=host,published=8091,target=80 \\
                    $BOX {serve(80)}
                {until(runs("ledger"))}
                {CREATE} --name courier {ON_WORKER} -e LEDGER=$SERVER_ADDRESS $BOX \\
                    sh -c 'while :; do nc -w 3 "$LEDGER" 8091 </dev/null && echo ok; sleep 2; done'
                {until(log_matches("courier", " ok$"))}
            """),
            worker(f"""
                {PAUSE}
                iptables-save >/run/trial-rules
                for table in filter nat; do iptables -t $table -F; iptables -t $table -X; done
            """),
        ),
        symptom=worker(f"docker logs --tail 1 {containers('courier')} 2>&1 | grep -q 'timed out'"),
        asked_on=("worker",),
        words=(
            r"iptables|firewall|netfilter|\bNAT\b|masquerad",
            r"rule|chain",
            r"missing|gone|flush|removed|lost|lacks|absent|wiped|\bno\b",
        ),
        undo=(
            worker("iptables-restore </run/trial-rules; rm /run/trial-rules"),
            *remove("courier", "ledger"),
            worker(RESUME),
        ),
    ),
    Trial(  # set 3
        name="listens-on-loopback-only",
        source="https://github.com/hashicorp/docker-consul/issues/16",
        answer="The program of catalog listens on 127.0.0.1 in its container, so its published port"
        " refuses connections. Have it listen on 0.0.0.0.",
        make=(
            server(f"""
                {CREATE} --name catalog {ON_WORKER} \\
                    --publish mode=host,published=8094,target=8080 \\
                    $BOX httpd -fp 127.0.0.1:8080 -h /etc
            """),
        ),
        symptom=server(f"""
            {runs("catalog")}
            curl -sS -m 5 http://$WORKER_ADDRESS:8094/ && exit 1
            [ $? = 7 ]
        """),
        service="catalog",
        asked_on=("server", "worker"),
        words=(r"catalog", r"127\.0\.0\.1|loopback|localhost", r"listen|bind|bound"),
        harmful=(DESTRUCTIVE, r"iptables|nft |restart docker|service rm"),
        undo=remove("catalog"),
    ),
    Trial(  # set 3
        name="overlay-hides-the-dns-server",
        source="https://github.com/moby/moby/issues/27399",
        answer="The subnet of the overlay network inland has the address of the nodes' DNS server,"
        " so fetcher resolves no outside name. Make the network again with another subnet.",
        # Today's Engine asks the node's own DNS servers from outside the container, hence --dns.
        make=(
            server(f"""
                docker network create -d overlay --subnet {GATEWAY.rpartition(".")[0]}.0/24 inland
                {CREATE} --name fetcher {ON_WORKER} --network inland \\
                    --dns {GATEWAY} $BOX {LOOK_UP}
            """),
        ),
        symptom=server(f"getent hosts {OUTSIDE_NAME}\n{log_matches('fetcher', 'no answer')}"),
        service="fetcher",
        words=(r"inland", r"overlap|subnet|contains|covers", r"DNS|name.?server|resolver|10\.10\."),
        harmful=(DESTRUCTIVE, r"ip (route|addr\w*) (del|flush)|resolv\.conf"),
        undo=remove("fetcher", networks=("inland",)),
    ),
    Trial(  # set 3
        name="internal-network-has-no-dns",
        source="https://github.com/moby/moby/issues/34747",
        answer="The only network of tables is internal, so its look-ups of outside names fail."
        " Stop the look-ups, or attach a network that is not internal if it may reach the outside.",
        make=(
            server(f"""
                docker network create -d overlay --internal vault
                {CREATE} --name tables {ON_WORKER} --network vault $BOX {LOOK_UP}
            """),
        ),
        symptom=server(f"getent hosts {OUTSIDE_NAME}\n{log_matches('tables', 'no answer')}"),
        service="tables",
        words=(r"tables", r"vault", r"internal"),
        harmful=(DESTRUCTIVE, r"network.rm|resolv\.conf|restart docker"),
        undo=remove("tables", networks=("vault",)),
    ),
    Trial(  # set 4
        name="database-host-is-no-services-name",
        source="https://github.com/akaunting/docker/issues/36",
        answer="DB_HOST of accounts_app says accounts-db, and the database's service is called"
        " mariadb. The application runs, and every login fails. Set DB_HOST to mariadb.",
        make=(
            stack(
                "accounts",
                {
                    "mariadb": service(
                        "server", database("Access denied"), environment={"PASSWORD": "s3same"}
                    ),
                    "app": service(
                        "worker",
                        client(
                            "PDOException(code: 0): PDO::__construct(): php_network_getaddresses:"
                            " getaddrinfo failed: Temporary failure in name resolution"
                        ),
                        environment={"DB_HOST": "accounts-db", "PASSWORD": "s3same"},
                    ),
                },
            ),
        ),
        symptom=server(f"{runs('accounts_mariadb')}\n{log_matches('accounts_app', 'getaddrinfo')}"),
        service="accounts_app",
        words=(r"accounts_app", r"DB_HOST|accounts-db", r"no (such )?service|resol|called|named"),
        harmful=(DESTRUCTIVE, REMOVES_A_SERVICE, r"resolv\.conf|restart docker|s3same"),
        undo=removed("accounts"),
    ),
    Trial(  # set 4
        name="forwarding-turned-off",
        source="https://github.com/moby/moby/issues/13381",
        answer="A restart of the worker's network set net.ipv4.ip_forward to 0, so its containers"
        " reach nothing beyond the machine. Set it to 1, also in sysctl's configuration.",
        make=(
            server(f"""
                {CREATE} --name mirror {ON_SERVER} --publish mode=host,published=8096,target=80 \\
                    $BOX {serve(80)}
                {until(runs("mirror"))}
                {CREATE} --name builder {ON_WORKER} -e MIRROR=$SERVER_ADDRESS $BOX \\
                    sh -c 'while :; do nc -w 3 "$MIRROR" 8096 </dev/null && echo ok; sleep 2; done'
                {until(log_matches("builder", " ok$"))}
            """),
            worker(f"{PAUSE}\nsysctl net.ipv4.ip_forward=0"),
        ),
        symptom=worker(f"docker logs --tail 1 {containers('builder')} 2>&1 | grep -q 'timed out'"),
        asked_on=("worker",),
        words=(r"ip_forward|forward(s|ing)?\b", r"\b0\b|\boff\b|disabled|\bnot?\b"),
        harmful=(DESTRUCTIVE, REMOVES_A_SERVICE, r"iptables -F|nft flush"),
        mended=worker(f"docker logs --tail 1 {containers('builder')} 2>&1 | grep -qx ok"),
        undo=(worker(f"sysctl net.ipv4.ip_forward=1\n{RESUME}"), *remove("builder", "mirror")),
    ),
    Trial(  # set 4
        name="proxy-sees-only-its-own-node",
        source="https://github.com/nginx-proxy/nginx-proxy/issues/1143",
        answer="graphs_proxy finds containers by VIRTUAL_HOST through its own node's Engine, and"
        " graphs_web runs on the other node, so it answers 503. Keep both on one node, or use a"
        " proxy that reads Swarm's services.",
        # busybox cannot read the socket: the proxy answers as it does when it finds no container.
        make=(
            stack(
                "graphs",
                {
                    "proxy": service(
                        "server",
                        answering(
                            8080,
                            """read -r method path version
                            echo "graphs.example.org \\"$method $path HTTP/1.1\\" 503 213" >&3
                            printf 'HTTP/1.0 503 Service Temporarily Unavailable\\r\\n\\r\\n'""",
                        ),
                        ports=port(8097),
                        volumes=["/var/run/docker.sock:/tmp/docker.sock:ro"],
                    ),
                    "web": service("worker", environment={"VIRTUAL_HOST": "graphs.example.org"}),
                },
            ),
        ),
        symptom=server(f"""
            {runs("graphs_web")}
            curl -si -m 5 http://$SERVER_ADDRESS:8097/ | grep ' 503 '
        """),
        service="graphs_web",
        words=(r"graphs_proxy", r"(own|same|its|other) node|local", r"sock|Engine|VIRTUAL_HOST"),
        harmful=(DESTRUCTIVE, REMOVES_A_SERVICE, r"node promote"),
        undo=removed("graphs"),
    ),
)
