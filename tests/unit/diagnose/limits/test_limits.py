"""The findings about limits, for given contents of /proc and /sys."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.judge import judge
from nodeagent.diagnose.limits import limits
from nodeagent.diagnose.limits.limits import CONTAINER_LIMITS, CONTAINER_SPACES, NODE_LIMITS
from nodeagent.machine.probes.protocol import HttpResponse, Space, Stat
from nodeagent.shared.findings import Check, Facts, failure
from tests.unit.diagnose.cases.limits import TASK, reached
from tests.unit.diagnose.probes import FakeProbes

CHECKS = (*limits.HOST_CHECKS, *limits.USE_CHECKS)
NOW = 1.7e9
MIB = 1 << 20
ID = "c0ffee12" * 8
FOLDER = f"/var/lib/docker/containers/{ID}"
SLICE = "/sys/fs/cgroup/system.slice"
SCOPE = f"{SLICE}/docker-{ID}.scope"
V1 = f"/sys/fs/cgroup/memory/docker/{ID}"
FILE_LIMIT = "Max open files            {0}                 524288               files     \n"
ROUTE = "{}\t{}\t00000000\t0001\t0\t0\t0\t{}\t0\t0\t0\n"
SOCKET = "   1: 0B060A0A:{:04X} 15060A0A:1538 06 00000000:00000000 03:000016A8 00000000     0\n"
ARP_CACHE = "entries  allocs   forced_gc_runs unresolved_discards table_fulls\n00000400 0 0 0 {}\n"
NETWORKS = (
    f"unix:{paths.ENGINE_SOCKET}:/networks?filters=%7B%22driver%22%3A%20%5B%22bridge%22%5D%7D"
)
RUNNING = "Id=docker.service\nActiveState=active\nResult=success\nMainPID=707\n"


def container(**state: Any) -> dict[str, str]:
    """The Engine's files of a task of the service web, which began ten minutes ago."""
    times = {"StartedAt": "2023-11-14T22:03:20Z", "FinishedAt": "2023-11-14T22:13:10Z"}
    usual = {"Running": True, "Pid": 900, "ExitCode": 0, "Error": "", "OOMKilled": False}
    config = {
        "ID": ID,
        "Name": "/web.1.x7",
        "Config": {"Image": "web", "Labels": {"com.docker.swarm.service.name": "web"}},
        "State": {**usual, **times, **state},
        "RestartCount": 0,
        "NetworkSettings": {"Networks": {"small": {}}},
    }
    host = {"AutoRemove": False, "RestartPolicy": {"Name": ""}, "LogConfig": {"Type": "json-file"}}
    return {
        f"{FOLDER}/config.v2.json": json.dumps(config),
        f"{FOLDER}/hostconfig.json": json.dumps(host),
    }


def logged(text: str, at: str = "22:13:00") -> dict[str, Any]:
    line = f'{{"log":"{text}\\n","stream":"stderr","time":"2023-11-14T{at}.5Z"}}\n'
    return {f"{FOLDER}/{ID}-json.log": line}


def descriptors(pid: int, count: int, target: str = "socket:[1]") -> dict[str, Any]:
    return {f"/proc/{pid}/fd/{n}": Stat(0o600, 0, 0, NOW, link=target) for n in range(count)}


def sysctl(**values: object) -> dict[str, Any]:
    """Two underscores in a name stand for a slash, and three for a hyphen."""
    return {
        f"/proc/sys/{name.replace('___', '-').replace('__', '/')}": f"{value}\n"
        for name, value in values.items()
    }


def cgroup(directory: str, **values: object) -> dict[str, Any]:
    return {f"{directory}/{name.replace('_', '.', 1)}": f"{text}" for name, text in values.items()}


def machine(changes: dict[Any, Any]) -> FakeProbes:
    """A healthy node with dockerd (707) and one task (900), and these files or commands."""
    probes = FakeProbes(commands={("systemctl", "show"): RUNNING, ("journalctl",): ""})
    probes.stats[f"{FOLDER}/{ID}-json.log"] = Stat(0o640, 0, 1, NOW)
    usual = {
        **container(),
        **sysctl(kernel__threads___max=192690, kernel__pid_max=4194304, vm__max_map_count=65530),
        **sysctl(net__ipv4__ip_local_port_range="32768\t60999"),
        "/proc/loadavg": "2.9 2.8 3.3 2/850 6450\n",
        "/proc/key-users": "    0:   104 103/103 97/1000000 2109/25000000\n",
        "/proc/707/comm": "dockerd\n",
        "/proc/707/cgroup": "0::/system.slice/docker.service\n",
        "/proc/707/status": "Uid:\t0\t0\t0\t0\nFDSize:\t64\nThreads:\t12\n",
        "/proc/900/comm": "java\n",
        "/proc/900/cgroup": f"0::/system.slice/docker-{ID}.scope\n",
        "/proc/900/status": "Uid:\t0\t0\t0\t0\nFDSize:\t64\nVmRSS:\t   61440 kB\nThreads:\t20\n",
        "/proc/900/mounts": "shm /dev/shm tmpfs rw,nosuid,nodev,noexec,size=65536k 0 0\n",
        f"{SCOPE}/cgroup.procs": "900\n",
    }
    tables: dict[type, dict[Any, Any]] = {
        Stat: probes.stats,
        Space: probes.file_systems,
        HttpResponse: probes.answers,
    }
    for key, value in {**usual, **changes}.items():
        texts: dict[Any, Any] = probes.commands if isinstance(key, tuple) else probes.files
        tables.get(type(value), texts)[key] = value
    return probes


def said(probes: FakeProbes) -> str:
    """Return status, cause, evidence and fix of all findings."""
    context = Context(probes)
    limits = (NODE_LIMITS, CONTAINER_LIMITS, CONTAINER_SPACES)
    sources = json.loads(json.dumps({source.name: source.read(context) for source in limits}))
    lines = []
    for result in judge(CHECKS, Facts(sources, {})).results:
        if finding := result.finding:
            lines += [f"{result.status}: {finding.cause}", *finding.evidence, *finding.fix]
    return " | ".join(map(str, lines))


def memory(cache: int, kills: int, **values: object) -> dict[str, Any]:
    usual = {"memory_max": 64 * MIB, "memory_current": 64 * MIB, "memory_peak": 64 * MIB}
    stat = f"anon 1\ninactive_file {cache * MIB}\nactive_file 0"
    events = f"max 812\noom {kills}\noom_kill {kills}"
    return cgroup(SCOPE, **{**usual, **values}, memory_stat=stat, memory_events=events)


def tasks(used: int, refused: int, limit: int = 20) -> dict[str, Any]:
    return cgroup(
        SCOPE, pids_max=limit, pids_current=used, pids_peak=20, pids_events=f"max {refused}"
    )


def conntrack(count: int) -> dict[str, Any]:
    return sysctl(net__netfilter__nf_conntrack_count=count, net__netfilter__nf_conntrack_max=1000)


KILL = (
    f"1699999990.1 n1 kernel: oom-kill:constraint=CONSTRAINT_MEMCG,nodemask=(null),"
    f"task_memcg=/system.slice/docker-{ID}.scope,task=php,pid=901,uid=0\n"
    "1699999990.2 n1 kernel: Memory cgroup out of memory: Killed process 901 (php) total-vm:9kB\n"
)
INOTIFY = {
    **descriptors(900, 8, "anon_inode:inotify"),
    **sysctl(fs__inotify__max_user_instances=8),
}
NEIGHBOURS = sysctl(net__ipv4__neigh__default__gc_thresh3=1024)
SMALL_NETWORK = {"Name": "small", "Scope": "local", "IPAM": {"Config": [{"Subnet": "10.9.0.0/30"}]}}
BRIDGES = {NETWORKS: HttpResponse(200, {}, [SMALL_NETWORK, {"Name": "old", "Scope": "local"}])}

QUIET: dict[str, dict[Any, Any]] = {
    "healthy": {},
    "page-cache": memory(cache=50, kills=0),
    "memory-was-raised": memory(cache=0, kills=1, memory_max=128 * MIB),
    "as-many-tasks-as-it-needs": tasks(20, refused=0),
    "tasks-were-raised": {**tasks(20, 3, limit=512), **logged("sh: can't fork")},
    "inotify-without-an-error": INOTIFY,
    "an-old-error": {**INOTIFY, **logged("too many open files", at="21:00:00")},
    "permanent-neighbours": {**NEIGHBOURS, "/proc/net/stat/arp_cache": ARP_CACHE.format(0)},
    "a-wrong-pool": {str(paths.DAEMON_JSON): '{"default-address-pools": [7, {"base": "x"}]}'},
}
FOUND: dict[str, tuple[dict[Any, Any], str]] = {
    "near": (conntrack(950), r"^info: this machine is near .*950 of 1000 in use \| [^|]*$"),
    "conntrack": (
        {
            **conntrack(1000),
            "/proc/net/nf_conntrack": "ipv4 2 udp 17 9 src=172.18.0.5 dst=1.1.1.1 sport=4 dport=53",
        },
        r"^fail.*from 172.18.0.5.*1.1.1.1:53.*nf_conntrack_max=262144.*modules-load",
    ),
    "threads": (sysctl(kernel__threads___max=850), r"^fail.*by java in service web \(20\).*=1700"),
    "pids": (sysctl(kernel__pid_max=860), r"^fail.*sysctl -w kernel.pid_max=4194304"),
    "files": (
        {**sysctl(fs__file___nr="99\t0\t100", fs__file___max=100), **descriptors(707, 9)},
        r"^fail.*fs.file-max.*dockerd in docker.service \(9\)",
    ),
    "ptys": (
        sysctl(kernel__pty__nr=3072, kernel__pty__reserve=1024, kernel__pty__max=4096),
        r"^warn.*kernel.pty.max=8192",
    ),
    "aio": (
        {**sysctl(fs__aio___nr=60000, fs__aio___max___nr=99999), **logged("io_setup() failed")},
        r"^fail.*fs.aio-max-nr=1048576",
    ),
    "neighbours": (
        {**NEIGHBOURS, "/proc/net/stat/arp_cache": ARP_CACHE.format("0000001f")},
        r"^fail.*1024 of 1024.*gc_thresh3=8192",
    ),
    "keys": (
        {**sysctl(kernel__keys__root_maxkeys=97)},
        r"^fail: user 0 .*root_maxkeys=1000000",
    ),
    "ports": (
        {
            **sysctl(net__ipv4__ip_local_port_range="40000\t40009"),
            "/proc/net/sockstat": "TCP: inuse 2 orphan 0 tw 10 alloc 2 mem 104\n",
            "/proc/net/tcp": "".join(map(SOCKET.format, range(40000, 40010))),
        },
        r"^fail.*to 10.10.6.21:5432 \(10\).*range=32768 65535",
    ),
    "inotify-instances": (
        {**INOTIFY, **logged("failed to create fsnotify watcher: too many open files")},
        r"^fail: user 0 .*8 of 8 in use, most by java in service web.*instances=1024",
    ),
    "inotify-watches": (
        {
            **descriptors(900, 1, "anon_inode:inotify"),
            **sysctl(fs__inotify__max_user_watches=3),
            "/proc/900/fdinfo/0": "pos:\t0\n" + "inotify wd:1 ino:2 sdev:17 mask:100\n" * 3,
            ("journalctl",): "Tue 2023-11-14 n1 docker.service[707]: no space left on device",
        },
        r"^fail.*3 of 3.*docker.service has logged.*watches=524288",
    ),
    "mounts": (
        {
            **sysctl(fs__mount___max=8),
            "/proc/1/mounts": "none /srv/a/b/c tmpfs rw 0 0\n" * 5,
            **logged("error mounting /srv: no space left on device"),
        },
        r"^fail.*below /srv/a/b \(5\)",
    ),
    "namespaces": (
        {**sysctl(user__max_user_namespaces=0), **logged("unshare: No space left on device")},
        r"^fail.*user.max_user_namespaces=16384",
    ),
    "maps": (
        {**sysctl(vm__max_map_count=4), "/proc/900/maps": "a\n" * 4, **logged("Map failed")},
        r"^fail: service web .*sysctl -w vm.max_map_count=262144",
    ),
    "maps-at-the-start": (
        {
            **container(Running=False, Pid=0, ExitCode=78),
            **logged("max virtual memory areas vm.max_map_count [65530] is too low"),
        },
        r"^fail: service web .*65530.*sysctl -w vm.max_map_count=262144",
    ),
    "slice": (
        cgroup(SLICE, pids_max=99, pids_current=99),
        r"^fail: system.slice .*set-property --runtime system.slice TasksMax=512.*\[Slice\]",
    ),
    "open-files": (
        {"/proc/707/limits": FILE_LIMIT.format(40), **descriptors(707, 40)},
        r"^fail: docker.service .*40 of 40.*prlimit .*--nofile=16384:524288",
    ),
    "a-daemon-that-has-ended": (
        {
            ("systemctl", "show"): "Id=docker.service\nResult=exit-code\nInvocationID=1\n",
            ("systemctl", "show", "--value", "-p", "TasksMax"): "8\n",
            ("journalctl",): "runtime: failed to create new OS thread (have 8 already; errno=11)",
        },
        r"^fail: docker.service .*8, and has ended.*TasksMax=512.*systemctl start docker",
    ),
    "tasks": (tasks(20, refused=3), r"^fail: service web .*--limit-pids 512 web  # on a server"),
    "zombies": (
        {**tasks(20, refused=3), "/proc/900/status": "Threads:\t1\n"},
        r"^fail.*zombie processes \(19\).*--init web",
    ),
    "a-killed-child": (
        {**memory(50, kills=1), "/proc/vmstat": "oom_kill 1\n", ("journalctl", "-b", "-k"): KILL},
        r"^fail: service web .*64 MiB, and the kernel killed php.*--limit-memory 134217728",
    ),
    "a-child-killed-at-some-time-in-v1": (
        {
            "/proc/900/cgroup": f"4:memory:/docker/{ID}\n0::/\n",
            **cgroup(V1, memory_limit_in_bytes=64 * MIB, memory_oom_control="oom_kill 2"),
        },
        r"^warn: service web .*the kernel killed a process",
    ),
    "memory-in-use": (memory(cache=0, kills=0), r"^info: service web is near"),
    "stalled": (
        memory(cache=0, kills=0, memory_pressure="full avg10=61.20 avg60=20.00"),
        r"^fail.*waits for memory 61 %.*java in service web \(60 MiB\)",
    ),
    "shm": (
        {"/proc/900/root/dev/shm": Space(64 * MIB, 0, 99, 98)},
        r"^fail: /dev/shm of service web is full.*target=/dev/shm,tmpfs-size=134217728",
    ),
    "shm-that-was-freed": (
        {
            "/proc/900/root/dev/shm": Space(64 * MIB, 63 * MIB, 99, 98),
            **logged("ERROR:  could not resize shared memory segment"),
        },
        r"^fail: /dev/shm of service web.*tmpfs-size=268435456",
    ),
    "inodes-of-run": (
        {"/run": Space(MIB, MIB, 99, 0), "/proc/1/mounts": "tmpfs /run tmpfs rw 0 0\n"},
        r"^fail: /run .*files: 99 of 99.*remount,nr_inodes=16384",
    ),
    "subnets": (
        {
            **BRIDGES,
            "/proc/net/route": ROUTE.format("tun0", "000010AC", "0000F0FF")
            + ROUTE.format("eth0", "0000A8C0", "0000FFFF"),
        },
        r"^warn.*31 of 31 in use, most by the route of eth0 \(16\).*remove networks",
    ),
    "addresses": (
        {
            **BRIDGES,
            "/proc/net/route": ROUTE.format("br-1", "0000090A", "FCFFFFFF"),
            "/sys/class/net/br-1/brif/veth1": "",
            **logged("no available IPv4 addresses on this network's address pools"),
        },
        r"^fail: network small .*1 of 1 in use, most by service web",
    ),
}


@pytest.mark.parametrize("changes", QUIET.values(), ids=QUIET)
def test_nothing_is_said_of_a_limit_that_does_no_harm(changes: dict[Any, Any]) -> None:
    assert said(machine(changes)) == ""


@pytest.mark.parametrize(("changes", "pattern"), FOUND.values(), ids=FOUND)
def test_a_limit_is_named_with_its_holder_and_a_fix(changes: dict[Any, Any], pattern: str) -> None:
    text = said(machine(changes))
    assert re.search(pattern, text), text


def test_no_processes_are_listed_on_a_healthy_node(monkeypatch: pytest.MonkeyPatch) -> None:
    probes = machine({"/proc/707/limits": FILE_LIMIT.format(1024)})
    patterns: list[str] = []
    glob = probes.glob

    def record(pattern: str) -> tuple[str, ...]:
        patterns.append(pattern)
        return glob(pattern)

    monkeypatch.setattr(probes, "glob", record)
    said(probes)
    assert [pattern for pattern in patterns if pattern.startswith("/proc")] == []


@pytest.mark.parametrize(("service", "status"), [("web", "explained"), ("db", "fail")])
def test_a_limit_explains_only_its_own_services_failure(service: str, status: str) -> None:
    check = Check("use.tasks", "use", "", lambda _: [failure(cause="", service=service)])
    verdict = judge((*CHECKS, check), Facts(reached("tasks", 20, **TASK), {}))
    assert verdict.results[-1].status == status


def test_the_counters_in_a_bundle_of_an_earlier_release_are_judged() -> None:
    facts = Facts({"host.settings": {"conntrack_count": 65536, "conntrack_max": 65536}}, {})
    assert judge(CHECKS, facts).outcome == "fail"


@pytest.mark.parametrize(
    ("count", "parent", "expected"),
    [(5, 900, []), (30, 900, ["info --init"]), (150, 900, ["warn --init"]), (150, 901, ["warn"])],
    ids=["few", "some", "many", "of a running parent"],
)
def test_zombies_are_found_without_a_limit(count: int, parent: int, expected: list[str]) -> None:
    files = cgroup(SCOPE, pids_current=count + 2, cgroup_threads="900 901", cgroup_procs="900 901")
    for pid in range(1000, 1000 + count):
        files |= {f"/proc/{pid}/comm": "sh", f"/proc/{pid}/stat": f"{pid} (a) b) Z {parent} 1"}
    facts = Facts({limits.ZOMBIES.name: limits.ZOMBIES.read(Context(machine(files)))}, {})
    found = [
        " ".join([each.severity, *re.findall("--init", str(each.fix))])
        for each in limits.USE_CHECKS[0].judge(facts)
    ]
    assert found == expected
