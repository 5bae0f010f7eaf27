"""No advice of `diagnose` leaves a machine worse than it was, whichever check gives it.

People type the commands as they stand: while the cause is still there, twice, or for another cause
that looks the same. So every command that `diagnose` prints for any case of cases/ is held to rules
here, and one that no rule knows needs a reason in HARMLESS.
"""

from __future__ import annotations

import ast
import re
import shlex
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import nodeagent
from nodeagent.core import paths
from nodeagent.diagnose import advice, diagnose
from nodeagent.shared.findings import Check, Facts, Finding, Result, Verdict
from nodeagent.shared.fixes import Fix, restarts_engine, stops
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.active_probes import start
from tests.unit.diagnose.cases.engine import NO_RULES, fresh, plus
from tests.unit.diagnose.cases.host import FULL_OF_LOGS, LOG, at, disk, underlay_mtu_option
from tests.unit.diagnose.cases.units import STOPPED, unit
from tests.unit.diagnose.test_diagnose import ALL, facts_of, judged

# Commands that only read, or show what they would do.
READ_ONLY = re.compile(
    r"(cat|cloud-id|date|df|dig|dmesg|du|findmnt|getent|grep|less|ls|ps|sha256sum|sort|ss|tail|top"
    r"|systemd-cgtop|apt-cache policy|apt-get update|cloud-init (schema|status)"
    r"|docker( -H \S+)? (inspect|logs|(network|node|service) (inspect|ls|ps)|ps)|hostnamectl$"
    r"|ip (address|neighbour|route)|openssl x509 -noout|resolvectl (dns|status)$|lsblk"
    r"|timedatectl( timesync-status)?$|wg show|nft list|iptables-save$"
    r"|systemctl (cat|list-jobs|status)|\S*consul validate|docker .* consul consul validate"
    r"|sudo nodeagent diagnose|nodeagent changes$|head|systemctl show|systemd-analyze"
    r"|docker (service logs|stats|system df|(image|volume) (inspect|ls))"
    r"|nodeagent (diagnose|plan|status|validate|recover \S+ --plan$))( |$)"
    r"|journalctl (?!--vacuum)|\[ "
)
# Each other command, and why it does no harm where its cause is still there, or when typed twice.
HARMLESS: tuple[tuple[str, str], ...] = (
    (r"sudoedit |systemctl edit ", "an editor: what was read before stays in use"),
    (r"\$\{EDITOR:-vi\} \S+/cluster.yaml$", "an editor, on the owner's computer"),
    (r"nodeagent push \S+$", "changes one node at a time, and reverts one that fails"),
    (r"nodeagent push \S+( --public \S+)+$", "likewise, and keeps the other ports public"),
    (r"nodeagent rollback \S+ \S+ --to \d+$", "asks first, and its release is fixed"),
    (r"nodeagent update \S+ --now$", "updates one node at a time, and stops if one fails"),
    (r"nodeagent backup --now$", "stops nothing, and the last one of each day stays"),
    (r"nodeagent changes --revert \S+ --since \S+$", "keeps a copy, and the time is fixed"),
    (r"mv -nT \S+ \S+\.\d+$", "keeps it, under a name that is taken when typed again"),
    (r"(rm|mv) \S+/node-token.json", "a worker asks for another one"),
    (r"find -L /proc/\S+ .*-links 0 -inum \d+ -exec truncate ", "only a log that has no name"),
    (r"echo .* >/etc/(sysctl|modules-load)\.d/", "a file of its own, with a fixed value"),
    (r"mkdir -p /etc/systemd/|printf .*/zz-\w+\.conf$", "a drop-in of its own, likewise"),
    (r"prlimit |systemctl set-property |docker update ", "raises a limit to a fixed value"),
    (r"docker service update --detach --(limit-|ulimit-add|init)", "likewise, by an update"),
    (r"groupadd --force ", "adds a group without members, unless it is there"),
    (r"mkdir -m 700 /var/backups/|cp -a /proc/", "a copy, into a directory that has to be new"),
    (r"systemctl restart fluentd", "a log server that has stopped reading"),
    (r"docker service update --detach --force ", "replaces tasks as the owner's own updates do"),
    (r"ip link set dev \S+ mtu ", "lowers it to a size that was measured to arrive"),
    (r"rmdir ", "removes nothing that holds anything"),
    (r"echo \{\} >", "writes into a file that is empty"),
    (r"sed -i 1s/", "removes a byte-order mark, which is gone the second time"),
    (r"ln -sf \S+ /etc/resolv.conf", "replaces a link that leads nowhere"),
    (r"rm \S+/docker.pid$", "after checking that no Engine has this number"),
    (r"(chmod|chown) ", "gives to root what is root's"),
    (r"mkdir -p -m 700 ", "restores what the storage driver had made"),
    (r"mount ", "where it fails, nothing has changed"),
    (r"kill -CONT ", "to a program that runs it means nothing"),
    (r"kill \d+$", "after checking that the number is still this program's"),
    (r"systemctl (start|reset-failed|enable|unmask|thaw|daemon-reload)\b", "stops nothing"),
    (r"systemctl (stop|restart) .*docker\.", "see the test of a running Engine"),
    (r"systemctl restart containerd", "its containers run on, and the Engine finds it again"),
    (r"systemctl restart (nodeagent|systemd-)", "it comes back as it was"),
    (r"systemctl stop nodeagent.service", "started again at the end"),
    (r"docker service update --detach --constraint-add ", "its tasks are there already"),
    (r"docker service update --force ", "replaces tasks as the owner's own updates do"),
    (r"systemctl reboot", "a machine that does not come back was lost before"),
    (r"systemctl (disable|stop) ", "another's program, which is said: see the risk"),
    (r"docker -H \S+ (restart|start|unpause) ", "containers of nodeagent's own"),
    (r"docker (start|restart) |xargs -r docker restart", "containers whose Engine was restarted"),
    (r"IDS=|docker stop \$IDS", "started again at the end"),
    (r"docker unpause ", "lets run what ran"),
    (r"nodeagent consul maint -disable", "Consul answers with the node again"),
    (r"xargs -r docker stop$", "another's container, which is said: see the risk"),
    (r"docker service update --detach --network-add ", "replaces tasks that do not work"),
    (r"docker node update --availability active ", "a drained node takes tasks again"),
    (r"nodeagent reboot \S+ \S+$", "checks the quorums and the data first, and asks"),
    (r"nodeagent restore (stack|service)/\S+$", "shows its plan, and asks before it replaces data"),
    (r"nodeagent recover \S+$", "shows its plan and asks, and keeps a copy of what it replaces"),
    (r"nodeagent leave --without-quorum$", "refused on the last manager of a Swarm that is in use"),
    (r"docker node demote ", "the Swarm refuses that if it would lose its quorum"),
    (r"nodeagent add .* --replace$", "refused for a machine that is a node of any cluster"),
    (r"docker swarm (leave|unlock)$", "refused where it would lose a manager"),
    (r"truncate --no-create --size 0 \S+\.log$", "a log that fills its disk: see the risk"),
    (r"nodeagent (apply|install|resume)", "does what the agent would do by itself"),
    (r"(timedatectl set-ntp|hostnamectl set-hostname|systemd-machine-id-setup)", "sets one value"),
    (r"(sysctl -w|modprobe|update-alternatives --set|update-grub)", "sets one value"),
    (r"(ip link set \S+ up|networkctl reconfigure \S+)$", "touches a card that has no address"),
    (r"iptables(-legacy)? -I (IN|OUT)PUT .* -j ACCEPT$", "lets more in, of the cluster's machines"),
    (r"iptables -I INPUT ! -i lo .* -j DROP$", "closes what is open to everybody, and says so"),
    (r"nft insert rule .* accept$", "lets more in, of the cluster's machines"),
    (
        r"(ufw (prepend )?allow|firewall-cmd (--permanent )?--zone=trusted --add-source=)",
        "lets more in",
    ),
    (r"(apt-get install|dpkg --configure -a)", "packages that are there already, made whole"),
)
# What shows the error of a task, or the report itself, once more.
SHOWS_THE_SAME = re.compile(r"docker service ps .*--no-trunc|nodeagent (diagnose|validate \S+)$")
PLACEHOLDER = re.compile(r"(?<!\S)(NAME|FILE|SERVICE|IMAGE|PORT|ADDRESS|…)(?!\S)")
OPERATORS = {"&&", "||", ";", "|", "{", "}"}


@dataclass(frozen=True)
class Advice:
    """The commands that one finding tells people to type."""

    facts: Facts
    check: str
    finding: Finding


def all_advice() -> Iterator[Advice]:
    for case in ALL:
        facts, verdict = judged(case)
        for result in verdict.results:
            if result.finding is not None and (result.finding.fix or result.finding.look):
                yield Advice(facts, result.check.id, result.finding)


@pytest.fixture(scope="module")
def given() -> list[Advice]:
    return list(all_advice())


def commands_in(line: str) -> list[str]:
    """Return the simple commands of a line of shell, without quotes and comments."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=";|&")
    lexer.whitespace_split = True
    commands: list[list[str]] = [[]]
    for word in lexer:
        if word in OPERATORS:
            commands.append([])
        else:
            commands[-1].append(word)
    return [" ".join(words) for words in commands if words]


def is_known(command: str) -> bool:
    if READ_ONLY.match(command):
        return True
    return any(re.match(pattern, command) for pattern, _ in HARMLESS)


def test_every_command_has_a_reason_why_it_does_no_harm(given: list[Advice]) -> None:
    unknown = set()
    for each in given:
        for line in map(str, each.finding.fix):
            for command in commands_in(line):
                if not is_known(command):
                    unknown.add((each.check, command))
    assert unknown == set(), "fix the advice, or give the reason in HARMLESS"


def only_looks(line: str) -> bool:
    return all(READ_ONLY.match(command) for command in commands_in(line))


def test_a_fix_changes_something_and_can_be_pasted(given: list[Advice]) -> None:
    wrong = set()
    for each in given:
        for line in (fix.command for fix in each.finding.fix):
            if only_looks(line) or PLACEHOLDER.search(line):
                wrong.add((each.check, line))
    assert wrong == set(), "move it to `look`, or say in the evidence what the owner has to decide"


def test_a_look_changes_nothing_and_shows_more_than_the_finding(given: list[Advice]) -> None:
    """Evidence of the form `COMMAND: OUTPUT` has shown already what that command prints."""
    wrong = set()
    for each in given:
        quoted_commands = {
            line.partition(": ")[0] for line in each.finding.evidence if ": " in line
        }
        for line in map(str, each.finding.look):
            if not only_looks(line) or SHOWS_THE_SAME.match(line) or line in quoted_commands:
                wrong.add((each.check, line))
    assert wrong == set()


def is_engine_up(facts: Facts) -> bool:
    engine = facts.get("units", {}).get(paths.ENGINE_UNIT, {})
    return bool(engine.get("ActiveState") == "active")


def test_a_running_engine_is_restarted_only_when_the_cause_is_gone(given: list[Advice]) -> None:
    """What removes the cause and may fail is joined to the restart by `&&`, or comes after a stop.

    An editor may be left without a change. So nothing follows it: eng.cfg.drift asks for the
    restart once the file is right.
    """
    wrong = []
    for each in given:
        if not is_engine_up(each.facts):
            continue
        last_change = ""
        for line in map(str, each.finding.fix):
            if re.match(r"systemctl restart .*docker\.service", line) and last_change:
                wrong.append((each.check, last_change, line))
            if not READ_ONLY.match(line) and line != "systemctl daemon-reload":
                last_change = line
    assert wrong == []


def test_what_stops_or_restarts_something_says_so(given: list[Advice]) -> None:
    for each in given:
        for line in map(str, each.finding.fix):
            if re.search(r"systemctl (stop|restart|disable --now)|kill \d|-I .*DROP|reboot$", line):
                assert each.finding.risk != "safe", (each.check, line)


def test_what_stops_the_engine_says_so(given: list[Advice]) -> None:
    for fix in {fix for each in given for fix in each.finding.fix}:
        stops_engine = re.search(r"systemctl (stop|restart) [^;&]*docker\.service", fix.command)
        assert fix.stops_engine == bool(stops_engine), fix


def test_what_replaces_tasks_or_empties_a_log_says_so(given: list[Advice]) -> None:
    risks: dict[str, set[str]] = {"--limit-": set(), "truncate ": set()}
    for each in given:
        for command, seen in risks.items():
            if command in " ".join(map(str, each.finding.fix)):
                seen.add(each.finding.risk)
    assert risks == {"--limit-": {"restarts"}, "truncate ": {"loses-data"}}


def test_a_full_disk_has_no_fix_unless_a_log_on_it_is_the_cause() -> None:
    log = {"engine.logs": [{"path": LOG, "size_bytes": 8 << 30, "name": "mail"}]}
    assert first_fix({**FULL_OF_LOGS, **log}, "host.disk.space").endswith(f"--size 0 {LOG}")
    assert first_fix(FULL_OF_LOGS, "host.disk.space") == ""
    assert first_fix({**disk("/run", free_bytes=0), **log}, "host.disk.space") == ""


def first_fix(changes: dict[str, Any], check: str, role: str = "server") -> str:
    facts = facts_of(Case("", check, "", changes, role))
    results = diagnose.diagnose(facts, only=[check]).results
    found = [each for each in results if each.check.id == check]
    assert found[0].finding is not None, found
    return "\n".join(map(str, found[0].finding.fix))


def test_no_engine_is_restarted_that_would_not_start() -> None:
    """Its rules were flushed, for which a restart helps, and somebody has edited its options."""
    flushed = {"engine.firewall": NO_RULES}
    assert first_fix(flushed, "eng.iptables") == "systemctl restart docker.service"
    misspelt = {"engine.file": fresh(log_drivr="local")}
    facts = facts_of(Case("", "", "", {**flushed, **misspelt}))

    def advice(*only: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
        results = diagnose.diagnose(facts, only=only).results
        [finding] = [each.finding for each in results if each.check.id == "eng.iptables"]
        return tuple(map(str, finding.fix)), tuple(map(str, finding.look))

    assert advice("eng.iptables") == ((), ("nodeagent diagnose --only 'eng.cfg.*'",))
    assert advice() == ((), ()), "the report has that finding already"


@pytest.mark.parametrize("fix", [restarts_engine("restart it"), stops("stop its proxy")], ids=str)
def test_containers_are_started_only_after_a_fix_that_stops_the_engine(fix: Fix) -> None:
    facts = facts_of(Case("", "", "", {"engine.unrestarted": ["db"]}))
    result = Result(Check("a.b", "host", "", lambda _: ()), "fail", Finding(cause="", fix=(fix,)))
    [safe] = advice.protect_running_engine(Verdict((result,)), Verdict(()), facts).results
    added = [each.command for each in safe.finding.fix[1:]]
    assert added == (["docker start db"] if fix.stops_engine else [])


def test_no_engine_of_a_classic_swarm_is_restarted_after_its_upgrade() -> None:
    facts = facts_of(Case("", "", "", {"engine.program": plus(version="26.1.5")}, "classic"))
    results = diagnose.diagnose(facts, only=["eng.version"]).results
    assert [(each.finding.fix, each.finding.look) for each in results if each.finding] == [
        ((), ("apt-cache policy docker.io docker-ce",))
    ]


@pytest.mark.parametrize(
    ("version", "is_from_docker", "setting", "commands"),
    [
        ("29.1.3", False, "set engine.packages to docker", ["push demo"]),
        ("28.5.2", True, "set updates.engine to 29", ["push demo", "update demo --now"]),
        ("29.10.2", True, "", []),
    ],
)
def test_denied_signals_get_the_upgrade_that_fits_the_packages_and_then_a_reboot(
    version, is_from_docker, setting, commands
):
    program = plus(version=version, is_from_docker=is_from_docker)
    fix = first_fix({**start(exit_code=101), "engine.program": program}, "use.start")
    assert setting in fix.splitlines()[0]
    assert re.findall(r"(?m)^nodeagent (.*?)  #", fix) == [*commands, "reboot demo server-d1"]


def test_no_engine_is_restarted_into_an_empty_directory() -> None:
    moved = {"engine.root": plus(path="/data", entries=0), "engine.file": fresh(data_root="/data")}
    facts = facts_of(Case("", "", "", moved))
    for result in diagnose.diagnose(facts, only=["eng.*"]).results:
        if result.is_open and result.finding is not None:
            assert "restart" not in " ".join(map(str, result.finding.fix)), result


def test_containers_that_nobody_starts_again_are_started_after_the_engine() -> None:
    flushed = {"engine.firewall": NO_RULES, "engine.unrestarted": ["db", "job"]}
    restart = "systemctl restart docker.service"
    assert first_fix(flushed, "eng.iptables") == f"{restart}\ndocker start db job"
    # With live-restore they run on.
    assert first_fix(flushed, "eng.iptables", "classic") == restart


def test_an_engine_that_was_stopped_is_not_judged_by_old_complaints() -> None:
    """Such as that of a restored disk, for which its membership of the Swarm would be given up."""
    old = "panic: tocommit(9) is out of range [lastIndex(3)]. Was the raft log corrupted?"
    changes = {
        "units": unit(paths.ENGINE_UNIT, NRestarts="3", **STOPPED),
        "units.logs": {paths.ENGINE_UNIT: [old]},
    }
    assert first_fix(changes, "unit.docker") == "systemctl start docker.service"


def test_what_is_moved_away_is_lost_by_no_second_command(tmp_path: Path) -> None:
    file = tmp_path / "swarm"
    command = advice.move_away_command(Facts({"clock": {"now": 1.7e9}}, {}), file).command
    file.mkdir()
    (file / "old").touch()
    subprocess.run(["sh", "-c", command], check=True)
    file.mkdir()
    (file / "new").touch()
    subprocess.run(["sh", "-c", command], check=False)  # some versions of mv call it a failure
    assert [path.name for path in file.iterdir()] == ["new"]
    assert [path.name for path in tmp_path.glob("swarm.*/*")] == ["old"]


@pytest.mark.parametrize("mtu", [1400, 1450])
def test_an_overlay_that_is_given_the_underlay_mtu_is_healthy(mtu: int) -> None:
    """The Engine subtracts VXLAN's overhead automatically."""
    changes = {
        "net.cards": at("cards", "host0", mtu=1450),
        "engine.file": at("options", **underlay_mtu_option(mtu)),
    }
    facts = facts_of(Case("", "", "", changes))
    assert diagnose.diagnose(facts, only=["host.net.mtu"]).outcome == "ok"


# -- Advice of the agent's steps

# Commands that lose data, or stop something that is running.
DRASTIC = re.compile(r"\brm |prune|leave --force|kv delete|disable --now")
CONDITION = re.compile(r"\bif\b|\bor leave\b|other consul\.runtime")
REASONS = {
    "image prune": "images that nothing names; it asks first",
    "docker volume rm -f": "only a volume whose data are on its device, and containers that ended",
    "NODE_TOKEN": "a worker asks for another",
    "ENGINE_RECORD": "it is damaged, and the options themselves stay in daemon.json",
    "_published_secrets_key": "the server's own file has the same",
    "nodeagent consul kv delete {key}": "the key is garbage, or the text before it say when",
    "to create a new Swarm": "the Swarm of that key has no node any more",
    "CONSUL_UNIT}": "the Consul of the other consul.runtime, which the spec has given up",
    "{SYSTEM_DOCKER_COMMAND} rm -f": "the same, as a container: its data is on the disk",
}


def texts(tree: ast.Module) -> Iterator[str]:
    """Yield each string that the program has, an f-string as it is written; and no docstring."""
    skipped: set[int] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr):
            skipped.add(id(node.value))
        elif isinstance(node, ast.JoinedStr):
            skipped.update(id(part) for part in ast.walk(node) if part is not node)
    for node in ast.walk(tree):
        is_text = isinstance(node, ast.Constant) and isinstance(node.value, str)
        if id(node) not in skipped and (is_text or isinstance(node, ast.JoinedStr)):
            yield ast.unparse(node)


def test_drastic_advice_of_a_step_says_when_it_is_right() -> None:
    program = Path(nodeagent.__file__).parent / "agent"
    rash = []
    for file in sorted([*program.glob("steps/**/*.py"), *program.glob("features/**/*.py")]):
        for text in texts(ast.parse(file.read_text("utf-8"))):
            has_reason = any(fragment in text for fragment in REASONS)
            if DRASTIC.search(text) and not CONDITION.search(text) and not has_reason:
                rash.append((file.name, text))
    assert rash == []


COMMAND = "$(reboot)"  # what somebody could have in a name, a path or a unit of theirs


def replaced(value: Any, word: str) -> Any:
    """The same facts, with a command after each text that is this word."""
    if isinstance(value, dict):
        return {key: replaced(each, word) for key, each in value.items()}
    if isinstance(value, list):
        return [replaced(each, word) for each in value]
    return f"{word}{COMMAND}" if value == word else value


def words_in(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        for each in value:
            yield from words_in(each)
    elif isinstance(value, str):
        yield value


def test_what_others_have_named_is_no_command_in_any_advice() -> None:
    """Facts may be of another machine (`diagnose --facts`), and people paste what they read."""
    tried = 0
    for case in ALL:
        facts, verdict = judged(case)
        dump = facts.dump()
        commands = " ".join(commands_of(verdict))
        for word in set(words_in(dump)) & set(re.split(r"[\s'\"=,;:]+", commands)) - {""}:
            try:
                found = commands_of(diagnose.diagnose(Facts.load(replaced(dump, word))))
            except ValueError:  # what should be a number is none
                continue
            for command in found:
                tried += COMMAND in command
                assert COMMAND not in re.sub("'[^']*'", "", command), command
    assert tried > 10, "no name comes into any command: the test sees nothing"


def commands_of(verdict: Verdict) -> list[str]:
    findings = [result.finding for result in verdict.results if result.finding]
    return [str(command) for finding in findings for command in (*finding.fix, *finding.look)]


@pytest.mark.parametrize("lack", [{"free_bytes": 0}, {"free_files": 0}])
def test_a_data_root_stays_one_word(lack: dict[str, int]) -> None:
    root = "/mnt/Bob's $disk"

    def moved(disks: Any) -> Any:
        places = dict(disks["places"])
        places[root] = places.pop("/var/lib/docker") | lack
        return disks | {"places": places}

    verdict = diagnose.diagnose(facts_of(Case("", "", "", {"host.disks": moved})))
    findings = [result.finding for result in verdict.results if result.finding]
    [command] = [each for finding in findings for each in map(str, finding.look) if "disk" in each]
    assert root in shlex.split(command)
