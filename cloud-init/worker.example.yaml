#cloud-config
# worker of cluster demo, made by `nodeagent user-data`.
# What happens at boot is told in /var/log/cloud-init-output.log, then by `nodeagent status`.
merge_how: list(append)+dict(no_replace,recurse_list)+str()
bootcmd:
- - cloud-init-per
  - instance
  - nodeagent
  - sh
  - -c
  - |
    test -e /etc/docker/daemon.json && exit 0
    test -n "$(ls /var/lib/docker/containers 2>/dev/null)" && exit 0
    systemctl --quiet is-enabled docker.socket 2>/dev/null || exit 0
    ask="systemctl show --value docker.service --property"
    test "$($ask WantedBy,RequiredBy,BoundBy | xargs)" = multi-user.target || exit 0
    $ask Job | xargs --no-run-if-empty systemctl cancel || :
write_files:
- path: /opt/nodeagent/user-data/node.yaml
  permissions: '0600'
  content: |
    cluster: demo
    servers: 3
    address: metadata:private
    join:
    - 10.10.0.11
    - 10.10.0.12
    - 10.10.0.13
    datacenter: nyc3
    consul:
      image: hashicorp/consul:2.1.1
    ports:
      cluster: closed
    role: worker
- path: /opt/nodeagent/user-data/secrets.json
  permissions: '0600'
  content: |
    NO KEYS HERE: nodeagent user-data --secrets secrets.json writes those of yours
- path: /opt/nodeagent/user-data/bootstrap.json
  permissions: '0600'
  content: |
    {
      "spec": "/opt/nodeagent/user-data/node.yaml",
      "script": "/var/lib/cloud/scripts/per-boot/nodeagent",
      "engine": "docker-ce",
      "nft": "nftables",
      "secrets": "/opt/nodeagent/user-data/secrets.json",
      "url": "https://example.com/nodeagent-0.8.0-x86_64.pyz",
      "sha256": "0000000000000000000000000000000000000000000000000000000000000000"
    }
- path: /opt/nodeagent/user-data/docker.asc
  permissions: '0644'
  content: |
    -----BEGIN PGP PUBLIC KEY BLOCK-----

    mQINBFit2ioBEADhWpZ8/wvZ6hUTiXOwQHXMAlaFHcPH9hAtr4F1y2+OYdbtMuth
    lqqwp028AqyY+PRfVMtSYMbjuQuu5byyKR01BbqYhuS3jtqQmljZ/bJvXqnmiVXh
    38UuLa+z077PxyxQhu5BbqntTPQMfiyqEiU+BKbq2WmANUKQf+1AmZY/IruOXbnq
    L4C1+gJ8vfmXQt99npCaxEjaNRVYfOS8QcixNzHUYnb6emjlANyEVlZzeqo7XKl7
    UrwV5inawTSzWNvtjEjj4nJL8NsLwscpLPQUhTQ+7BbQXAwAmeHCUTQIvvWXqw0N
    cmhh4HgeQscQHYgOJjjDVfoY5MucvglbIgCqfzAHW9jxmRL4qbMZj+b1XoePEtht
    ku4bIQN1X5P07fNWzlgaRL5Z4POXDDZTlIQ/El58j9kp4bnWRCJW0lya+f8ocodo
    vZZ+Doi+fy4D5ZGrL4XEcIQP/Lv5uFyf+kQtl/94VFYVJOleAv8W92KdgDkhTcTD
    G7c0tIkVEKNUq48b3aQ64NOZQW7fVjfoKwEZdOqPE72Pa45jrZzvUFxSpdiNk2tZ
    XYukHjlxxEgBdC/J3cMMNRE1F4NCA3ApfV1Y7/hTeOnmDuDYwr9/obA8t016Yljj
    q5rdkywPf4JF8mXUW5eCN1vAFHxeg9ZWemhBtQmGxXnw9M+z6hWwc6ahmwARAQAB
    tCtEb2NrZXIgUmVsZWFzZSAoQ0UgZGViKSA8ZG9ja2VyQGRvY2tlci5jb20+iQI3
    BBMBCgAhBQJYrefAAhsvBQsJCAcDBRUKCQgLBRYCAwEAAh4BAheAAAoJEI2BgDwO
    v82IsskP/iQZo68flDQmNvn8X5XTd6RRaUH33kXYXquT6NkHJciS7E2gTJmqvMqd
    tI4mNYHCSEYxI5qrcYV5YqX9P6+Ko+vozo4nseUQLPH/ATQ4qL0Zok+1jkag3Lgk
    jonyUf9bwtWxFp05HC3GMHPhhcUSexCxQLQvnFWXD2sWLKivHp2fT8QbRGeZ+d3m
    6fqcd5Fu7pxsqm0EUDK5NL+nPIgYhN+auTrhgzhK1CShfGccM/wfRlei9Utz6p9P
    XRKIlWnXtT4qNGZNTN0tR+NLG/6Bqd8OYBaFAUcue/w1VW6JQ2VGYZHnZu9S8LMc
    FYBa5Ig9PxwGQOgq6RDKDbV+PqTQT5EFMeR1mrjckk4DQJjbxeMZbiNMG5kGECA8
    g383P3elhn03WGbEEa4MNc3Z4+7c236QI3xWJfNPdUbXRaAwhy/6rTSFbzwKB0Jm
    ebwzQfwjQY6f55MiI/RqDCyuPj3r3jyVRkK86pQKBAJwFHyqj9KaKXMZjfVnowLh
    9svIGfNbGHpucATqREvUHuQbNnqkCx8VVhtYkhDb9fEP2xBu5VvHbR+3nfVhMut5
    G34Ct5RS7Jt6LIfFdtcn8CaSas/l1HbiGeRgc70X/9aYx/V/CEJv0lIe8gP6uDoW
    FPIZ7d6vH+Vro6xuWEGiuMaiznap2KhZmpkgfupyFmplh0s6knymuQINBFit2ioB
    EADneL9S9m4vhU3blaRjVUUyJ7b/qTjcSylvCH5XUE6R2k+ckEZjfAMZPLpO+/tF
    M2JIJMD4SifKuS3xck9KtZGCufGmcwiLQRzeHF7vJUKrLD5RTkNi23ydvWZgPjtx
    Q+DTT1Zcn7BrQFY6FgnRoUVIxwtdw1bMY/89rsFgS5wwuMESd3Q2RYgb7EOFOpnu
    w6da7WakWf4IhnF5nsNYGDVaIHzpiqCl+uTbf1epCjrOlIzkZ3Z3Yk5CM/TiFzPk
    z2lLz89cpD8U+NtCsfagWWfjd2U3jDapgH+7nQnCEWpROtzaKHG6lA3pXdix5zG8
    eRc6/0IbUSWvfjKxLLPfNeCS2pCL3IeEI5nothEEYdQH6szpLog79xB9dVnJyKJb
    VfxXnseoYqVrRz2VVbUI5Blwm6B40E3eGVfUQWiux54DspyVMMk41Mx7QJ3iynIa
    1N4ZAqVMAEruyXTRTxc9XW0tYhDMA/1GYvz0EmFpm8LzTHA6sFVtPm/ZlNCX6P1X
    zJwrv7DSQKD6GGlBQUX+OeEJ8tTkkf8QTJSPUdh8P8YxDFS5EOGAvhhpMBYD42kQ
    pqXjEC+XcycTvGI7impgv9PDY1RCC1zkBjKPa120rNhv/hkVk/YhuGoajoHyy4h7
    ZQopdcMtpN2dgmhEegny9JCSwxfQmQ0zK0g7m6SHiKMwjwARAQABiQQ+BBgBCAAJ
    BQJYrdoqAhsCAikJEI2BgDwOv82IwV0gBBkBCAAGBQJYrdoqAAoJEH6gqcPyc/zY
    1WAP/2wJ+R0gE6qsce3rjaIz58PJmc8goKrir5hnElWhPgbq7cYIsW5qiFyLhkdp
    YcMmhD9mRiPpQn6Ya2w3e3B8zfIVKipbMBnke/ytZ9M7qHmDCcjoiSmwEXN3wKYI
    mD9VHONsl/CG1rU9Isw1jtB5g1YxuBA7M/m36XN6x2u+NtNMDB9P56yc4gfsZVES
    KA9v+yY2/l45L8d/WUkUi0YXomn6hyBGI7JrBLq0CX37GEYP6O9rrKipfz73XfO7
    JIGzOKZlljb/D9RX/g7nRbCn+3EtH7xnk+TK/50euEKw8SMUg147sJTcpQmv6UzZ
    cM4JgL0HbHVCojV4C/plELwMddALOFeYQzTif6sMRPf+3DSj8frbInjChC3yOLy0
    6br92KFom17EIj2CAcoeq7UPhi2oouYBwPxh5ytdehJkoo+sN7RIWua6P2WSmon5
    U888cSylXC0+ADFdgLX9K2zrDVYUG1vo8CX0vzxFBaHwN6Px26fhIT1/hYUHQR1z
    VfNDcyQmXqkOnZvvoMfz/Q0s9BhFJ/zU6AgQbIZE/hm1spsfgvtsD1frZfygXJ9f
    irP+MSAI80xHSf91qSRZOj4Pl3ZJNbq4yYxv0b1pkMqeGdjdCYhLU+LZ4wbQmpCk
    SVe2prlLureigXtmZfkqevRz7FrIZiu9ky8wnCAPwC7/zmS18rgP/17bOtL4/iIz
    QhxAAoAMWVrGyJivSkjhSGx1uCojsWfsTAm11P7jsruIL61ZzMUVE2aM3Pmj5G+W
    9AcZ58Em+1WsVnAXdUR//bMmhyr8wL/G1YO1V3JEJTRdxsSxdYa4deGBBY/Adpsw
    24jxhOJR+lsJpqIUeb999+R8euDhRHG9eFO7DRu6weatUJ6suupoDTRWtr/4yGqe
    dKxV3qQhNLSnaAzqW/1nA3iUB4k7kCaKZxhdhDbClf9P37qaRW467BLCVO/coL3y
    Vm50dwdrNtKpMBh3ZpbB1uJvgi9mXtyBOMJ3v8RZeDzFiG8HdCtg9RvIt/AIFoHR
    H3S+U79NT6i0KPzLImDfs8T7RlpyuMc4Ufs8ggyg9v3Ae6cN3eQyxcK3w0cbBwsh
    /nQNfsA6uu+9H7NhbehBMhYnpNZyrHzCmzyXkauwRAqoCbGCNykTRwsur9gS41TQ
    M8ssD1jFheOJf3hODnkKU+HKjvMROl1DK7zdmLdNzA1cvtZH/nCC9KPj1z8QC47S
    xx+dTZSx4ONAhwbS/LN3PoKtn8LPjY9NP9uDWI+TWYquS2U+KHDrBDlsgozDbs/O
    jCxcpDzNmXpWQHEtHU7649OXHP7UeNST1mCUCH5qdank0V1iejF6/CfTFU4MfcrG
    YT90qFF93M3v01BbxP+EIY2/9tiIPbrd
    =0YYh
    -----END PGP PUBLIC KEY BLOCK-----
- path: /opt/nodeagent/user-data/bootstrap.py
  permissions: '0644'
  content: |
    """The nodeagent that user-data asks for is on this machine, and `nodeagent install` has run.

    cloud-init runs this as `python3 bootstrap.py CONFIG.json`, with Python 3.9 or newer and nothing
    but its standard library, at every boot until it has succeeded. What it prints goes to
    /var/log/cloud-init-output.log: a line per step, and on failure one with the fix. Running it
    again is harmless.

    apt runs in the background, and steps wait for it where they have to (agent/steps/deferred.py).
    """

    from __future__ import annotations

    import contextlib
    import fcntl
    import hashlib
    import http.client
    import importlib.util
    import json
    import os
    import re
    import shutil
    import subprocess
    import sys
    import tempfile
    import time
    import urllib.error
    import urllib.parse
    import urllib.request
    from concurrent.futures import Future, ThreadPoolExecutor
    from pathlib import Path

    PROGRAM = Path("/opt/nodeagent")
    BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
    INSTALLED = (
        "etc/nodeagent/node.yaml",
        "etc/systemd/system/multi-user.target.wants/nodeagent.service",
    )
    DOCKER_SNAP = "etc/systemd/system/snap.docker.dockerd.service"
    APT_GET = (
        "apt-get -q -o Acquire::Languages=none "
        "-o Acquire::IndexTargets::deb-src::Sources::DefaultEnabled=false"
    )
    RECOMMENDED = (
        "?reverse-recommends(?exact-name({})) ?not(?installed) ?not(?virtual) "
        '?not(?name("^(git|needrestart|dbus-user-session|ubuntu-fan|cgroup.*|.*rootless.*)$"))'
    )
    IS_LOCKED = re.compile(r"^(E: Could not get lock|dpkg: error: .* locked by .+ process)", re.M)
    FIRST_ERROR = re.compile(r"^(?:E|ERROR|dpkg: error): .*", re.M)  # of apt, pip and dpkg
    DOCKER_REPOSITORY = "https://download.docker.com/linux"
    DOCKER_PACKAGE = "docker-ce"
    DOCKER_KEY = Path(__file__).with_name("docker.asc")
    APT_DIRECTORY = Path("/etc/apt")
    KEYRING = "keyrings/docker.asc"
    SOURCES = "sources.list.d/docker.sources"
    ADDED = "# Added by nodeagent:"  # begins that file, and is followed by the files that are ours
    OS_RELEASE = Path("/etc/os-release")
    CA_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
    OTHER_SOURCE = "to use the distribution's docker.io instead, set `engine.packages: distribution`"
    PATIENCE_S = 300
    DOCKER_PATIENCE_S = 45  # if only Docker's repository fails
    ATTENDED_PATIENCE_S = 15  # if somebody is waiting for the result, and can try again
    LOCK_PAUSE_S = 5
    ATTEMPT_TIMEOUT_S = 20
    SHORTEST_PAUSE_S = 0.5
    LONGEST_PAUSE_S = 30
    WORTH_A_RETRY = (408, 425, 429)  # of the 4xx answers; the others stay what they are


    class BootstrapError(Exception):
        """It cannot go on; the message says why, and what to do."""


    def say(message: str) -> None:
        print(f"nodeagent: {message}", flush=True)


    def main(argv: list[str]) -> None:
        try:
            config = json.loads(Path(argv[1]).read_text("utf-8"))
            program = Path(config.get("program", PROGRAM))
            files = [Path(each) for each in (argv[1], config["spec"], config.get("secrets", ""))]
            digest = hashlib.sha256(b"".join(each.read_bytes() for each in files if each.is_file()))
            if was_installed(digest.hexdigest(), config, program):
                say("this user-data was installed before; what was changed since then stays")
                clean(config)
                sys.exit(0)
            with ThreadPoolExecutor(1) as executor:  # whatever fails, apt is not cut off
                packages = get_packages(config, program, executor)
                if lacks_venv(config):
                    packages.result()
                code = install(get_program(config, program), config, program)
            packages.result()
            if not code:
                (program / "installed-user-data").write_text(digest.hexdigest(), "ascii")
                os.sync()  # before that goes which would try again
                clean(config)
            sys.exit(code)
        except BootstrapError as error:
            problem = str(error)
        except OSError as error:
            problem = f"{error} (fix that, then run this again: python3 {' '.join(argv)})"
        if "NODEAGENT_ATTENDED" not in os.environ:  # otherwise the caller says what has failed
            problem = f"could not be installed: {problem}"
        print(f"nodeagent: {problem}", file=sys.stderr, flush=True)
        sys.exit(1)


    def was_installed(digest: str, config: dict[str, str], program: Path) -> bool:
        root, done = Path(config.get("root", "/")), program / "installed-user-data"
        is_there = all(os.path.lexists(root / each) for each in INSTALLED)
        return is_there and done.is_file() and done.read_text("ascii") == digest


    def clean(config: dict[str, str]) -> None:
        for name in ("secrets", "script"):
            if name in config:
                Path(config[name]).unlink(missing_ok=True)


    def install(command: list[str], config: dict[str, str], program: Path) -> int:
        say("installing")
        words = [*command, "install", "--spec", config["spec"]]
        if "secrets" in config and Path(config["secrets"]).exists():  # else they are installed already
            words += ["--secrets", config["secrets"]]
        note, this_boot = program / "installed-in-boot", f"{BOOT_ID.read_text('ascii')}{command}"
        is_whole = note.is_file() and note.read_text("utf-8", "replace") == this_boot
        unpack = {"SHIV_ROOT": str(program / "lib"), "SHIV_FORCE_EXTRACT": "0" if is_whole else "1"}
        code = subprocess.run(words, env={**os.environ, **unpack}).returncode
        if not code and program.is_dir():
            note.write_text(this_boot, "utf-8")
        return code


    def get_packages(
        config: dict[str, str], program: Path, executor: ThreadPoolExecutor
    ) -> Future[None]:
        pending = program / "packages-pending"
        packages = missing_packages(config) if shutil.which("apt-get") else []  # or the agent says so
        if not packages and not pending.exists():
            return executor.submit(lambda: None)
        program.mkdir(parents=True, exist_ok=True)
        lock = os.open(pending, os.O_RDWR | os.O_CREAT, 0o600)
        fcntl.flock(lock, fcntl.LOCK_EX)
        os.fsync(lock)

        def install_packages() -> None:
            try:
                os.nice(10)
                patience_s = ATTENDED_PATIENCE_S if "NODEAGENT_ATTENDED" in os.environ else PATIENCE_S
                apt_install(packages, config.get("engine", ""), patience_s, pending)
                pending.unlink(missing_ok=True)
            except BootstrapError as error:
                pending.write_text(f"Failed: {error}\n", "utf-8")  # for the node's status
                raise
            finally:
                os.close(lock)

        return executor.submit(install_packages)


    def missing_packages(config: dict[str, str]) -> list[str]:
        packages = []
        has_snap = Path(config.get("root", "/"), DOCKER_SNAP).exists()  # the agent says what to do
        if "engine" in config and not has_snap and lacks_engine(config["engine"]):
            packages += [config["engine"], *config.get("with_engine", "").split()]
        packages += [
            config[name] for name in ("nft", "wg") if name in config and not shutil.which(name)
        ]
        if lacks_venv(config):
            packages.append("python3-venv")
        return packages


    def lacks_engine(package: str) -> bool:
        is_half_done = has_package(package) and package_status(package) != "installed"  # power was lost
        return is_half_done or not shutil.which("dockerd")


    def has_package(package: str) -> bool:
        return package_status(package) in ("half-installed", "unpacked", "half-configured", "installed")


    def package_status(package: str) -> str:
        asked = ["dpkg-query", "--show", "--showformat", "${db:Status-Status}", package]
        return subprocess.run(asked, capture_output=True, text=True).stdout


    def lacks_venv(config: dict[str, str]) -> bool:
        return "package" in config and not importlib.util.find_spec("ensurepip")


    def get_program(config: dict[str, str], program: Path) -> list[str]:
        if not {"url", "servers", "package"} & config.keys():
            launcher = program / "nodeagent"
            if not os.access(launcher, os.X_OK):
                raise BootstrapError(
                    f"this image has no {launcher} baked in, and the cluster file names no other "
                    "source (set agent.url and agent.sha256, or agent.package, and make new user-data)"
                )
            say(f"found {launcher} in the image")
            return [str(launcher)]
        if sys.version_info < (3, 10):  # noqa: UP036 - this script itself runs on 3.9
            raise BootstrapError(
                f"python3 is {sys.version.split()[0]} here and nodeagent needs 3.10 or newer "
                "(use Debian 12, Ubuntu 22.04 or newer)"
            )
        if "package" not in config:
            return [sys.executable, str(get_file(config, program))]
        return [str(get_package(config, program))]


    def get_file(config: dict[str, str], program: Path) -> Path:
        sha256 = config["sha256"]
        path = program / "release" / f"nodeagent-{sha256[:12]}.pyz"
        if path.exists() and hashlib.sha256(path.read_bytes()).hexdigest() == sha256:
            say(f"{path} is here already")
            return path
        path.parent.mkdir(parents=True, exist_ok=True)
        seconds = float(config.get("download_seconds", 600))
        say(f"fetching {config.get('url') or 'nodeagent from one of ' + config['servers']}")
        began, last_cause = time.monotonic(), ""
        deadline = began + seconds
        while True:
            if "url" in config:
                cause = try_url(config["url"], sha256, path, deadline)
            else:
                cause = try_servers(config["servers"], sha256, path, deadline)
            if not cause:
                return path
            pause = min(max((time.monotonic() - began) / 20, SHORTEST_PAUSE_S), LONGEST_PAUSE_S)
            if time.monotonic() + pause > deadline:
                raise BootstrapError(
                    f"{cause}, for {seconds:.0f} seconds "
                    "(see that this machine reaches that address, then reboot or run this again)"
                )
            if cause != last_cause:
                say(f"{cause}; trying again")
            last_cause = cause
            time.sleep(pause)


    def try_url(url: str, sha256: str, path: Path, deadline: float) -> str:
        if url.startswith("/"):
            url = Path(url).as_uri()
        found, cause, status = download(url, path, deadline)
        if 400 <= status < 500 and status not in WORTH_A_RETRY:
            raise BootstrapError(f"{url}: {cause} (correct agent.url in the cluster file)")
        if cause:
            return f"{url}: {cause}"
        if found != sha256:
            path.with_suffix(".part").unlink()
            raise BootstrapError(
                f"{url} has the sha256 {found}, not {sha256} as the cluster file says; nothing of it "
                "was run (correct agent.url or agent.sha256 and make new user-data)"
            )
        path.with_suffix(".part").replace(path)
        return ""


    def try_servers(servers: str, sha256: str, path: Path, deadline: float) -> str:
        causes = []
        for server in servers.split():
            found, cause, status = download(f"http://{server}/{sha256}", path, deadline)
            if found == sha256:
                path.with_suffix(".part").replace(path)
                return ""
            if status == http.client.NOT_FOUND:
                cause = "it has another release, or one for another kind of processor"
            causes.append(f"{server}: {cause or 'it gave another file'}")
        return "; ".join(causes)


    def download(url: str, path: Path, deadline: float) -> tuple[str, str, int]:
        try:
            return save(url, path.with_suffix(".part"), deadline), "", 0
        except urllib.error.HTTPError as error:
            return "", f"the server answers {error.code} {error.reason}", error.code
        except (OSError, EOFError, ValueError, http.client.HTTPException) as error:
            return "", str(getattr(error, "reason", error)) or type(error).__name__, 0


    def save(url: str, path: Path, deadline: float) -> str:
        digest, size = hashlib.sha256(), 0
        with urllib.request.urlopen(url, timeout=ATTEMPT_TIMEOUT_S) as answer, path.open("wb") as file:
            while chunk := answer.read(1 << 16):
                if time.monotonic() > deadline:
                    raise EOFError("the transfer is too slow")
                digest.update(chunk)
                size += file.write(chunk)
            expected = answer.headers.get("Content-Length")
            file.flush()
            os.fsync(file.fileno())
        if expected and size != int(expected):
            raise EOFError(f"the transfer broke off after {size} of {expected} bytes")
        return digest.hexdigest()


    def get_package(config: dict[str, str], program: Path) -> Path:
        package, venv = config["package"], program / "venv"
        if lacks_venv(config) and not shutil.which("apt-get"):
            raise BootstrapError("python3 has no ensurepip (install your distribution's package)")
        say(f"installing {package} into {venv}")
        run("make a virtual environment", [sys.executable, "-m", "venv", "--clear", str(venv)])
        pip = [str(venv / "bin" / "python"), "-m", "pip", "--disable-pip-version-check", "--no-input"]
        pip += ["install", "--quiet", "--retries", "8", "--timeout", str(ATTEMPT_TIMEOUT_S)]
        if index := config.get("index"):
            pip += ["--index-url", Path(index).as_uri() if index.startswith("/") else index]
            if index.startswith("http://"):  # pip refuses plain HTTP unless the host is named
                pip += ["--trusted-host", urllib.parse.urlsplit(index).netloc.rpartition("@")[2]]
        run(f"install {package}", [*pip, package], "correct agent.package or agent.index")
        return venv / "bin" / "nodeagent"


    def apt_install(
        packages: list[str], engine: str, patience_s: float, errors: Path = Path(os.devnull)
    ) -> None:
        with contextlib.suppress(BootstrapError):
            run("configure packages", ["dpkg", "--configure", "-a"])
        if not packages:
            return
        say(f"installing {', '.join(packages)}")
        needs_docker = DOCKER_PACKAGE in packages
        if engine in packages and not needs_docker:
            remove_repository()
        failure = update_lists(patience_s, errors, needs_docker=needs_docker)
        retries = ["-o", "DPkg::Lock::Timeout=300", "-o", f"Acquire::Retries={0 if failure else 8}"]
        whole = ["env", "SYSTEMD_OFFLINE=1", *APT_GET.split(), "-y", *retries, "install", *packages]
        recommended = [RECOMMENDED.format(engine)] if engine in packages else []
        what = f"install {', '.join(packages)}"
        try:
            run(what, [*whole, "--no-install-recommends", *recommended])
        except BootstrapError as error:
            if failure:
                raise BootstrapError(f"could not {what}, as apt-get update fails: {failure}") from error
            run(what, whole, OTHER_SOURCE if needs_docker else "")
        subprocess.run(["systemctl", "daemon-reload"])


    def update_lists(patience_s: float, errors: Path, *, needs_docker: bool) -> str:
        if needs_docker:
            add_repository(patience_s)
        options = ["APT::Update::Error-Mode=any", "Acquire::Retries=0", "Acquire::http::Timeout=20"]
        update = ["timeout", "300", *f"{APT_GET} -o {' -o '.join(options)} update".split()]
        began = time.monotonic()
        while True:
            code, output = attempt(update)
            causes = [*FIRST_ERROR.findall(output), f"exit status {code}"] if code else []
            of_docker = [each for each in causes if needs_docker and DOCKER_REPOSITORY in each]
            of_others = [each for each in causes if "://" in each and each not in of_docker]
            is_refused = any(each.startswith("E: The repository") for each in of_docker)
            if of_docker and not of_others:
                patience_s = min(patience_s, DOCKER_PATIENCE_S)
            waited_s = time.monotonic() - began
            if not causes or is_refused or waited_s >= patience_s:
                break
            errors.write_text(output, "utf-8")
            time.sleep(1 + waited_s / 10)
        errors.write_bytes(b"")
        if is_refused or (of_docker and not of_others):
            raise unusable_repository(of_docker[0])
        if of_docker:  # then the distribution's packages may be no way out
            raise unusable_repository(f"{of_docker[0]}; another source fails too: {of_others[0]}")
        return causes[0] if causes else ""


    def add_repository(patience_s: float) -> None:
        sources, keyring = APT_DIRECTORY / SOURCES, APT_DIRECTORY / KEYRING
        ours = added_files()
        lists = [*APT_DIRECTORY.glob("sources.list"), *APT_DIRECTORY.glob("sources.list.d/*")]
        for file in lists:
            if file.suffix in (".list", ".sources") and file not in ours and file.is_file():
                text = file.read_text("utf-8", "replace")
                if file == sources or re.search(r"^[^#\n]*download\.docker\.com/linux", text, re.M):
                    return
        if not CA_CERTIFICATES.exists():
            apt_install(["ca-certificates"], "", patience_s)
        release = dict(re.findall(r"""^(\w+)=["']?([\w.-]*)""", OS_RELEASE.read_text("utf-8"), re.M))
        system = "ubuntu" if release.get("UBUNTU_CODENAME") else release.get("ID")
        suite = release.get("UBUNTU_CODENAME") or release.get("VERSION_CODENAME")
        if system not in ("debian", "ubuntu") or not suite:
            raise unusable_repository("it has packages only for the releases of Debian and Ubuntu")
        key = DOCKER_KEY.read_text("ascii")
        is_owners_key = keyring.exists() and keyring not in ours
        if is_owners_key and keyring.read_text("ascii", "replace").split() != key.split():
            raise unusable_repository(f"{keyring} is not Docker's key: move it away")
        write(  # first, because it is also the record of what we add
            sources,
            f"{ADDED} {SOURCES}{'' if is_owners_key else ' ' + KEYRING}\nTypes: deb\n"
            f"URIs: {DOCKER_REPOSITORY}/{system}\nSuites: {suite}\nComponents: stable\n"
            f"Signed-By: {keyring}\n",
        )
        if not is_owners_key:
            write(keyring, key)


    def unusable_repository(cause: str) -> BootstrapError:
        if not has_package(DOCKER_PACKAGE):
            remove_repository()
        cause = cause.replace("is not signed.", "is not signed with Docker's key.")  # apt omits that
        return BootstrapError(f"Docker's apt repository cannot be used ({OTHER_SOURCE}): {cause}")


    def remove_repository() -> None:
        for file in added_files():
            file.unlink(missing_ok=True)


    def added_files() -> list[Path]:
        sources = APT_DIRECTORY / SOURCES
        text = sources.read_text("utf-8", "replace") if sources.is_file() else ""
        names = text.partition("\n")[0].split() if text.startswith(ADDED) else []
        return [APT_DIRECTORY / name for name in (KEYRING, SOURCES) if name in names]


    def write(path: Path, text: str, mode: int = 0o644) -> None:
        if not path.parent.exists():
            path.parent.mkdir(parents=True)
            path.parent.chmod(0o755)
        part = path.with_name(f".{path.name}.part")
        with part.open("w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fchmod(file.fileno(), mode)
            os.fsync(file.fileno())
        part.replace(path)


    def run(what: str, argv: list[str], fix: str = "") -> None:
        code, errors = attempt(argv)
        if code:
            causes = [*FIRST_ERROR.findall(errors), f"exit status {code}"]
            raise BootstrapError(f"could not {what}: {causes[0]}{f' ({fix})' if fix else ''}")


    def attempt(argv: list[str]) -> tuple[int, str]:
        env = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C.UTF-8", "LANGUAGE": ""}
        while True:
            with tempfile.TemporaryFile("w+", errors="replace") as file:
                code = subprocess.run(argv, env=env, stdin=subprocess.DEVNULL, stderr=file).returncode
                file.seek(0)
                errors = file.read()
            print(errors, end="", file=sys.stderr, flush=True)
            if not code or not IS_LOCKED.search(errors):
                return code, errors
            say(f"another program is installing packages; trying again in {LOCK_PAUSE_S} s")
            time.sleep(LOCK_PAUSE_S)


    if __name__ == "__main__":
        main(sys.argv)
- path: /var/lib/cloud/scripts/per-boot/nodeagent
  permissions: '0755'
  content: |
    #!/bin/sh
    sync "$0" /opt/nodeagent/user-data/*
    exec python3 /opt/nodeagent/user-data/bootstrap.py /opt/nodeagent/user-data/bootstrap.json
