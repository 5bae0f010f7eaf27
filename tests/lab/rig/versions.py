"""Programs that are *named to the lab*: its machines run them in place of Debian's or of stand-ins.

Each has a variable of the environment for its path:

| variable | names |
|---|---|
| `NODEAGENT_LAB_DOCKERD` | a `dockerd`; what else of Docker's lies beside it is taken, too |
| `NODEAGENT_LAB_CONSUL` | a `consul` |
| `NODEAGENT_LAB_CONSUL_BETWEEN` | those by which Debian's is upgraded to it, as `A:B:C` |
| `NODEAGENT_LAB_CONSUL_TEMPLATE` | a `consul-template`; its test is left out without |
| `NODEAGENT_LAB_SWARM` | a `swarm` 1.2.9, of which there is no package |
| `NODEAGENT_LAB_DOCTL` | a `doctl`, in place of a stand-in |
| `NODEAGENT_LAB_PROVIDER` | a `terraform-provider-digitalocean` 2; its test is left out without |
| `NODEAGENT_LAB_PLUGIN` | a `packer-plugin-digitalocean`, in place of that in Debian's Packer |

Engine 29.8 needs a newer `runc` beside it than Debian 13 has, one that knows time namespaces.
Packer, OpenTofu and Caddy themselves come from conda-forge (conda.py).
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from tests.lab.rig.host import LabError, run

#: What Docker's archive of programs has beside `dockerd`
#: (https://download.docker.com/linux/static/stable/).
_BESIDE = (
    "docker",
    "docker-init",
    "docker-proxy",
    "containerd",
    "containerd-shim-runc-v2",
    "ctr",
    "runc",
)

#: The unit of docker-ce: moby/moby docker-v29.7.2, contrib/init/systemd/docker.service. Unlike
#: Debian's, it reads no file with variables of the environment.
UNIT = """\
[Unit]
Description=Docker Application Container Engine
After=network-online.target nss-lookup.target docker.socket firewalld.service containerd.service
After=time-set.target
Wants=network-online.target containerd.service
Requires=docker.socket
StartLimitBurst=3
StartLimitIntervalSec=60

[Service]
Type=notify
ExecStart=/usr/bin/dockerd -H fd:// --containerd=/run/containerd/containerd.sock
ExecReload=/bin/kill -s HUP $MAINPID
TimeoutStartSec=0
RestartSec=2
Restart=always
LimitNPROC=infinity
LimitCORE=infinity
TasksMax=infinity
Delegate=yes
KillMode=process
OOMScoreAdjust=-500

[Install]
WantedBy=multi-user.target
"""


def named(variable: str) -> Path | None:
    """The program that a variable of the environment names; None if it is not set.

    Raises `LabError` if that is no program.
    """
    path = os.environ.get(variable)
    if path and not os.access(path, os.X_OK):
        raise LabError(f"{variable} names {path}, which is no program")
    return Path(path) if path else None


def version(program: Path) -> str:
    """The version that a program of Docker's or HashiCorp's prints for --version, without a "v".

    Raises `LabError` if it prints none.
    """
    output = run(program, "--version", timeout_s=20).stdout
    match = re.search(r"\bv?(\d+\.\d+\.\d+[\w.-]*)", output)
    if match is None:
        raise LabError(f"{program} --version names none: {output[:200]}")
    return match[1]


def engine() -> Path | None:
    return named("NODEAGENT_LAB_DOCKERD")


def consul() -> Path | None:
    return named("NODEAGENT_LAB_CONSUL")


def between() -> list[Path]:
    paths = os.environ.get("NODEAGENT_LAB_CONSUL_BETWEEN", "")
    return [Path(path) for path in paths.split(":") if path]


def consul_template() -> Path | None:
    return named("NODEAGENT_LAB_CONSUL_TEMPLATE")


def swarm() -> Path | None:
    return named("NODEAGENT_LAB_SWARM")


def doctl() -> Path | None:
    return named("NODEAGENT_LAB_DOCTL")


def terraform_provider() -> Path | None:
    return named("NODEAGENT_LAB_PROVIDER")


def packer_plugin() -> Path | None:
    return named("NODEAGENT_LAB_PLUGIN")


def engine_programs(dockerd: Path) -> Mapping[str, Path]:
    """This `dockerd` and the other programs of Docker's in its directory, by name."""
    programs = {"dockerd": dockerd}
    for name in _BESIDE:
        program = dockerd.with_name(name)
        if os.access(program, os.X_OK):
            programs[name] = program
    return programs


def install_engine(dockerd: Path, root: Path) -> None:
    """Put an Engine into a machine's root in place of Debian's.

    Its files are where the packages docker-ce and containerd.io have them.
    """
    for name, program in engine_programs(dockerd).items():
        for directory in ("usr/sbin", "usr/bin"):
            (root / directory / name).unlink(missing_ok=True)
        shutil.copy(program, root / "usr/bin" / name)
        _replace_in_packages(name, root)
    (root / "usr/lib/systemd/system/docker.service").write_text(UNIT, encoding="utf-8")
    init_script = root / "etc/init.d/docker"  # a purge runs it, and fails if it finds no dockerd
    init_text = init_script.read_text("utf-8").replace("DOCKERD=/usr/sbin/", "DOCKERD=/usr/bin/")
    init_script.write_text(init_text, encoding="utf-8")
    config = root / "etc/containerd/config.toml"
    config.parent.mkdir(exist_ok=True)
    config.write_text('disabled_plugins = ["cri"]\n', encoding="utf-8")


def _replace_in_packages(program: str, root: Path) -> None:
    """Have dpkg take this program for Debian's of the same name.

    A purge then removes it, and `diagnose` does not report Debian's as missing.
    """
    line = re.compile(rf"(?m)^.*usr/s?bin/{re.escape(program)}\n")
    for package in ("docker.io", "docker-cli", "containerd", "runc"):
        for file in (root / "var/lib/dpkg/info").glob(f"{package}.*"):
            if file.suffix in (".list", ".md5sums"):
                text, count = line.subn("", file.read_text("utf-8"))
                if count and file.suffix == ".list":
                    text += f"/usr/bin/{program}\n"
                file.write_text(text, encoding="utf-8")
