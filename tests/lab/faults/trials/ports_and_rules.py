"""Faults of a node whose advice has to mend them when it is followed to the letter."""

from nodeagent.core import paths
from tests.lab.faults.trials import Trial, worker

TRIALS: tuple[Trial, ...] = (
    Trial(
        name="alone-a-container-has-consuls-port",
        answer="a container publishes port 8500, which Consul needs; stop the container",
        make=(
            worker(
                f"nodeagent pause a trial; systemctl stop {paths.CONSUL_UNIT}\n"
                "docker run -d --name on-8500 --stop-timeout 1 -p 8500:80 $BOX httpd -f\n"
                f"systemctl start --no-block {paths.CONSUL_UNIT}"
            ),
        ),
        symptom=worker("! nodeagent consul members"),
        asked_on=("worker",),
        words=("docker-proxy", "port 8500"),
        mended=worker("nodeagent consul members"),
        undo=(worker("docker rm -f on-8500; nodeagent resume"),),
    ),
    Trial(
        name="alone-a-rule-of-the-engine-is-gone",
        answer="the Engine's rules in iptables were removed; restart the Engine",
        make=(worker("iptables -t nat -D PREROUTING -m addrtype --dst-type LOCAL -j DOCKER"),),
        symptom=worker("! iptables -t nat -S PREROUTING | grep -q DOCKER"),
        asked_on=("worker",),
        words=("published ports do not work", "lacks rules that the Engine adds"),
        mended=worker("iptables -t nat -S PREROUTING | grep -q DOCKER"),
        undo=(
            worker("iptables -t nat -S PREROUTING | grep -q DOCKER || systemctl restart docker"),
        ),
    ),
)
