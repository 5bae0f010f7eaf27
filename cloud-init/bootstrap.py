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
# Both are there as long as this node is to be one, whatever its image is made from.
INSTALLED = (
    "etc/nodeagent/node.yaml",
    "etc/systemd/system/multi-user.target.wants/nodeagent.service",
)
# Ubuntu's installer offers it. A second Engine beside it would take its socket.
DOCKER_SNAP = "etc/systemd/system/snap.docker.dockerd.service"
# Debian's images also ask for the lists of sources and of descriptions: two thirds of the bytes.
APT_GET = (
    "apt-get -q -o Acquire::Languages=none "
    "-o Acquire::IndexTargets::deb-src::Sources::DefaultEnabled=false"
)
# What the Engine's package recommends itself (apt-patterns(7)), such as its client and AppArmor,
# but for what no node needs: git with its Perl is for `docker build`.
RECOMMENDED = (
    "?reverse-recommends(?exact-name({})) ?not(?installed) ?not(?virtual) "
    '?not(?name("^(git|needrestart|dbus-user-session|ubuntu-fan|cgroup.*|.*rootless.*)$"))'
)
# What apt and dpkg say of a lock that another program has. apt waits by itself for dpkg's alone.
IS_LOCKED = re.compile(r"^(E: Could not get lock|dpkg: error: .* locked by .+ process)", re.M)
FIRST_ERROR = re.compile(r"^(?:E|ERROR|dpkg: error): .*", re.M)  # of apt, pip and dpkg
# https://docs.docker.com/engine/install/debian/#install-using-the-repository
DOCKER_REPOSITORY = "https://download.docker.com/linux"
DOCKER_PACKAGE = "docker-ce"
DOCKER_KEY = Path(__file__).with_name("docker.asc")
# The manual's own paths: apt refuses two entries for one repository whose keys' paths differ.
APT_DIRECTORY = Path("/etc/apt")
KEYRING = "keyrings/docker.asc"
SOURCES = "sources.list.d/docker.sources"
ADDED = "# Added by nodeagent:"  # begins that file, and is followed by the files that are ours
OS_RELEASE = Path("/etc/os-release")
CA_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
OTHER_SOURCE = "to use the distribution's docker.io instead, set `engine.packages: distribution`"
# How long a failed `apt-get update` is repeated. In a first boot, the network may not be up yet.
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
    """Get the program as CONFIG.json says and exit as `nodeagent install` does, or 1 before it."""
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
    """Whether cloud-init only runs it again: for a new name of this machine, or after a `clean`."""
    root, done = Path(config.get("root", "/")), program / "installed-user-data"
    is_there = all(os.path.lexists(root / each) for each in INSTALLED)
    return is_there and done.is_file() and done.read_text("ascii") == digest


def clean(config: dict[str, str]) -> None:
    """Remove what is of no use once it is installed."""
    for name in ("secrets", "script"):
        if name in config:
            Path(config[name]).unlink(missing_ok=True)


def install(command: list[str], config: dict[str, str], program: Path) -> int:
    """Run `nodeagent install`; return its exit status."""
    say("installing")
    words = [*command, "install", "--spec", config["spec"]]
    if "secrets" in config and Path(config["secrets"]).exists():  # else they are installed already
        words += ["--secrets", config["secrets"]]
    # What an earlier boot has unpacked may be empty files after a power cut, so it is replaced.
    # What this boot has installed is whole, and in use.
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
    """Have apt begin with what this machine lacks, as in a provider's plain image."""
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
            # Linux applies this to one thread and its children. The agent goes first, so that
            # Consul's election is over when apt ends.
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
    """Return the command that runs nodeagent, after having put it there if it was not."""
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
    """Return the release's file, downloaded and of the right digest."""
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
        # So the file comes at most a twentieth later than it could, and a long wait costs little.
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
    """Download the owner's URL; return what went wrong, "" for nothing.

    Raises BootstrapError where another attempt would end the same way.
    """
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
    """Ask the cluster's servers for the file; return why none has given it, "" if one has."""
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
    """Save `url` beside `path`; return its SHA-256, what went wrong and the HTTP status, if any."""
    try:
        return save(url, path.with_suffix(".part"), deadline), "", 0
    except urllib.error.HTTPError as error:
        return "", f"the server answers {error.code} {error.reason}", error.code
    except (OSError, EOFError, ValueError, http.client.HTTPException) as error:
        return "", str(getattr(error, "reason", error)) or type(error).__name__, 0


def save(url: str, path: Path, deadline: float) -> str:
    """Save `url` at `path`; return the SHA-256 of what came. EOFError when it broke off."""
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
    """Return the command of a virtual environment that the wanted package is installed in."""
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
    """Install these, and finish what a power cut has interrupted.

    While apt's lists cannot be had, its errors are in the file `errors`. packer/provision.sh
    calls this too, without one.
    """
    # apt-get refuses without this. It comes first, because it makes apt's cache out of date.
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
    # The agent starts the Engine, once it has its options (https://systemd.io/ENVIRONMENT/).
    whole = ["env", "SYSTEMD_OFFLINE=1", *APT_GET.split(), "-y", *retries, "install", *packages]
    recommended = [RECOMMENDED.format(engine)] if engine in packages else []
    what = f"install {', '.join(packages)}"
    try:
        run(what, [*whole, "--no-install-recommends", *recommended])
    except BootstrapError as error:
        if failure:
            raise BootstrapError(f"could not {what}, as apt-get update fails: {failure}") from error
        # apt's own choice leaves out what cannot be had.
        run(what, whole, OTHER_SOURCE if needs_docker else "")
    subprocess.run(["systemctl", "daemon-reload"])


def update_lists(patience_s: float, errors: Path, *, needs_docker: bool) -> str:
    """Update apt's lists, with Docker's if needed; return the error of any other source, or "".

    That error is not fatal, because an owner's own repository may be gone permanently.
    """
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
        # It is not signed with Docker's key, or has nothing for this release.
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
    """Add Docker's repository and key to apt, unless the owner has configured that repository."""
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
    """Return that error. The repository is removed, or every `apt-get update` would fail too."""
    if not has_package(DOCKER_PACKAGE):
        remove_repository()
    cause = cause.replace("is not signed.", "is not signed with Docker's key.")  # apt omits that
    return BootstrapError(f"Docker's apt repository cannot be used ({OTHER_SOURCE}): {cause}")


def remove_repository() -> None:
    for file in added_files():
        file.unlink(missing_ok=True)


def added_files() -> list[Path]:
    """Return the files that `add_repository` has written, with their record last."""
    sources = APT_DIRECTORY / SOURCES
    text = sources.read_text("utf-8", "replace") if sources.is_file() else ""
    names = text.partition("\n")[0].split() if text.startswith(ADDED) else []
    return [APT_DIRECTORY / name for name in (KEYRING, SOURCES) if name in names]


def write(path: Path, text: str, mode: int = 0o644) -> None:
    """Replace a file atomically. apt reads its keys as the user _apt, whatever our umask is."""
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
    """Run a command; BootstrapError when it fails."""
    code, errors = attempt(argv)
    if code:
        causes = [*FIRST_ERROR.findall(errors), f"exit status {code}"]
        raise BootstrapError(f"could not {what}: {causes[0]}{f' ({fix})' if fix else ''}")


def attempt(argv: list[str]) -> tuple[int, str]:
    """Run a command, again as long as a lock of apt's stops it; return its status and errors."""
    env = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C.UTF-8", "LANGUAGE": ""}
    while True:
        # Not a pipe, which a daemon that a package has started would keep open.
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
