"""A stand-in for an account at DigitalOcean, whose droplets are machines of the lab.

    with Account(lab, make_laptop(home), prepare) as account:
        environment = {**os.environ, **account.environment}
        doctl = ("nsenter", f"--net={lab.netns_path}", "doctl", "compute")
        run(*doctl, "droplet", "list", env=environment)

`Account` is an HTTP server in the lab's network. It answers `doctl` (or its stand-in, doctl.py),
Packer and Terraform as far as they ask for what the project's pages need, with the records of the
real service's OpenAPI file (account_answers.json). Each droplet is a `Machine` of the lab, with a
document in the metadata service (metadata.py). The firewall is in the lab's bridge
(provider_firewall.py): droplets without one are open, as real ones are.

An owner with a laptop stands outside: `make_laptop` gives them an SSH key, and `let_in` gives a
machine a public address at which that key can log in.
"""

from __future__ import annotations

import copy
import http.server
import json
import shutil
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from tests.lab.observers.secret_searches import socket_in
from tests.lab.rig import metadata
from tests.lab.rig.droplet import PUBLIC_BRIDGE, Droplet, Region
from tests.lab.rig.host import remove_tree, run, write_atomically
from tests.lab.rig.lab import BRIDGE, GATEWAY, Lab, Machine
from tests.lab.standins import provider_firewall
from tests.lab.standins.provider_firewall import OWNER

ANSWERS = json.loads(Path(__file__).with_name("account_answers.json").read_text("utf-8"))
PORT = 8080
TOKEN = "dop_v1_of_the_lab"
#: The beginning of all public addresses.
PUBLIC = OWNER.rpartition(".")[0]
#: The provider's images by name, and the flavour of the lab's machines for each.
IMAGES = {"debian-13-x64": "trixie", "debian-12-x64": "bookworm"}

Answer = tuple[int, dict[str, Any] | None]  # HTTP status, and the body if there is one
Query = dict[str, str]
Body = dict[str, Any]  # of a request


class Refusal(Exception):
    """Raised for a request that the service does not grant, with its answer."""

    def __init__(self, status: int, kind: str, message: str) -> None:
        super().__init__(message)
        self.answer: Answer = (status, {"id": kind, "message": message})


class Account:
    """An account with all that is in it, and the service that gives access to it.

    The service runs inside `with`. The dictionaries have its records by their ids, tags by their
    names.
    """

    def __init__(self, lab: Lab, public_key: str, prepare: Callable[[Machine], None]) -> None:
        """`public_key` is the owner's, which new droplets let in if they are asked to.

        `prepare` gets each new machine before its first boot, unless it is made from a snapshot.
        """
        self.lab = lab
        self.prepare = prepare
        self.url = f"http://{GATEWAY}:{PORT}"
        self.tags: dict[str, dict[str, Any]] = {}
        self.firewalls: dict[str, dict[str, Any]] = {}
        self.droplets: dict[int, dict[str, Any]] = {}
        self.machines: dict[int, Machine | Droplet] = {}
        #: The names of droplets that are to be virtual machines, with the region of each.
        self.virtual: dict[str, Region] = {}
        self.actions: dict[int, dict[str, Any]] = {}
        self.snapshots: dict[int, dict[str, Any]] = {}
        #: Has the disk of each snapshot in a directory with its id.
        self._snapshots_dir = lab.state_dir / "snapshots"
        self.keys = [{**ANSWERS["ssh_key"], "public_key": public_key, "name": "laptop"}]
        #: Method and path of every request so far.
        self.requests: list[str] = []
        self._ids = iter(range(3164444, 4000000))
        self._lock = threading.RLock()
        self._remover = ThreadPoolExecutor(max_workers=1)
        self._removals: list[Future[None]] = []
        self._server: http.server.ThreadingHTTPServer | None = None

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables that make the provider's own programs talk to this service."""
        # In this order for doctl; for Terraform's provider and Packer's plugin; for Packer 1.6.
        names = ("DIGITALOCEAN_ACCESS_TOKEN", "DIGITALOCEAN_TOKEN", "DIGITALOCEAN_API_TOKEN")
        return {"DIGITALOCEAN_API_URL": f"{self.url}/", **dict.fromkeys(names, TOKEN)}

    def __enter__(self) -> Account:
        self.lab.run("ip", "address", "add", f"{OWNER}/24", "dev", BRIDGE)
        self.lab.machines_dir.mkdir(exist_ok=True)
        metadata.serve(self.lab)
        server = _Server((GATEWAY, PORT), _Request, False)
        # Its socket has to be one of the lab's network, in which this process is not.
        server.socket.close()
        server.socket = socket_in(self.lab.netns_path)
        server.socket.settimeout(None)
        server.server_bind()
        server.server_activate()
        server.account = self
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self._server = server
        return self

    def __exit__(self, *_error: object) -> None:
        self._server.shutdown()
        self._server.server_close()
        for droplet_id in list(self.machines):
            self._destroy(droplet_id)
        self._finish_removals()
        remove_tree(self._snapshots_dir)
        self.lab.run("ip", "address", "delete", f"{OWNER}/24", "dev", BRIDGE, check=False)

    def machine(self, name: str) -> Machine | Droplet:
        return next(machine for machine in self.machines.values() if machine.name == name)

    def answer(self, method: str, path: str, body: dict[str, Any]) -> Answer:
        """The answer to a request, which may change what is in the account; raises `Refusal`."""
        url = urlsplit(path)
        _, kind, *names = [part for part in url.path.split("/") if part]  # v2 comes first
        query = {key: values[0] for key, values in parse_qs(url.query).items()}
        handlers = {
            "account": self._keys,
            "regions": self._regions,
            "images": self._images,
            "tags": self._tags,
            "firewalls": self._firewalls,
            "droplets": self._droplets,
            "actions": self._actions,
        }
        with self._lock:
            self.requests.append(f"{method} {url.path}")
            if kind in handlers:
                answer = handlers[kind](method, names, query, body)
                if answer:
                    return answer
        raise Refusal(404, "not_found", "The resource you were accessing could not be found.")

    # -- requests, by the first word of their path: `names` are the others, and None stands for 404

    def _keys(self, method: str, names: list[str], query: Query, body: Body) -> Answer | None:
        match method, names:
            case "GET", ["keys"]:
                return 200, _page("ssh_keys", self.keys, query)
            case "POST", ["keys"]:
                key = {**ANSWERS["ssh_key"], **body, "id": next(self._ids)}
                self.keys.append(key)
                return 201, {"ssh_key": key}
            case "DELETE", ["keys", key_id]:
                self.keys = [key for key in self.keys if str(key["id"]) != key_id]
                return 204, None
        return None

    def _regions(self, method: str, names: list[str], query: Query, _: Body) -> Answer | None:
        if method != "GET" or names:
            return None
        return 200, _page("regions", [ANSWERS["droplet"]["region"]], query)

    def _actions(self, _: str, names: list[str], __: Query, ___: Body) -> Answer | None:
        action = self.actions.get(int(names[0]))
        return (200, {"action": action}) if action else None

    def _images(self, method: str, names: list[str], query: Query, _: Body) -> Answer | None:
        match method, names:
            case "GET", []:
                # The API promises no order; the newest first is one that a guess gets wrong.
                return 200, _page("images", list(reversed(self.snapshots.values())), query)
            case "DELETE", [snapshot_id] if int(snapshot_id) in self.snapshots:
                del self.snapshots[int(snapshot_id)]
                remove_tree(self._snapshots_dir / snapshot_id)
                return 204, None
        return None

    def _tags(self, method: str, names: list[str], query: Query, body: Body) -> Answer | None:
        match method, names:
            case "POST", []:
                return 201, {"tag": self._tag(body["name"])}
            case "GET", []:
                return 200, _page("tags", list(self.tags.values()), query)
            case "GET", [name] if name in self.tags:
                return 200, {"tag": self.tags[name]}
            case "DELETE", [name] if name in self.tags:
                del self.tags[name]
                return 204, None
        return None

    def _firewalls(self, method: str, names: list[str], query: Query, body: Body) -> Answer | None:
        match method, names:
            case "POST", []:
                return 202, {"firewall": self._create_firewall(body)}
            case "GET", []:
                return 200, _page("firewalls", list(self.firewalls.values()), query)
            case "GET", [firewall_id] if firewall_id in self.firewalls:
                return 200, {"firewall": self.firewalls[firewall_id]}
            case "DELETE", [firewall_id] if firewall_id in self.firewalls:
                del self.firewalls[firewall_id]
                self._update_walls()
                return 204, None
        return None

    def _droplets(self, method: str, names: list[str], query: Query, body: Body) -> Answer | None:
        match method, names:
            case "POST", []:
                return 202, self._create_droplet(body)
            case "GET", []:
                return 200, _page("droplets", self._matching_droplets(query), query)
            case "GET", [droplet_id] if int(droplet_id) in self.droplets:
                return 200, {"droplet": self.droplets[int(droplet_id)]}
            case "DELETE", [] if query.get("tag_name"):
                for droplet in self._matching_droplets(query):
                    self._destroy(droplet["id"])
                return 204, None
            case "DELETE", [droplet_id] if int(droplet_id) in self.droplets:
                self._destroy(int(droplet_id))
                return 204, None
            case _, [droplet_id, kind, *rest] if int(droplet_id) in self.droplets:
                return self._of_droplet(int(droplet_id), kind, rest, body)
        return None

    def _of_droplet(
        self, droplet_id: int, kind: str, names: list[str], body: Body
    ) -> Answer | None:
        """The answer to a request for a droplet's snapshots or actions."""
        if kind == "snapshots":
            snapshots = [
                snapshot
                for snapshot in self.snapshots.values()
                if snapshot["droplet"] == droplet_id
            ]
            return 200, {"snapshots": snapshots, "links": {}, "meta": {"total": len(snapshots)}}
        if kind != "actions":
            return None
        if names:
            return self._actions("GET", names, {}, {})
        machine = self.machines[droplet_id]
        if body["type"] in ("shutdown", "power_off"):
            if machine.running:
                machine.power_off()
            self.droplets[droplet_id]["status"] = "off"
        elif body["type"] == "snapshot":
            self._create_snapshot(droplet_id, body["name"])
        return 201, {"action": self._record_action(body["type"])}

    def _record_action(self, kind: str) -> dict[str, Any]:
        """The record of an action that has been carried out, for those who ask for its status."""
        action = {**ANSWERS["action"], "id": next(self._ids), "type": kind, "status": "completed"}
        self.actions[action["id"]] = action
        return action

    def _create_snapshot(self, droplet_id: int, name: str) -> None:
        """Make an image of a droplet that is off: what it has written over its own first image."""
        snapshot_id = next(self._ids)
        machine = self.machines[droplet_id]
        directory = self._snapshots_dir / str(snapshot_id)
        directory.mkdir(parents=True)
        for part in ("upper", "volumes"):
            run("cp", "-a", machine.directory / part, directory / part, timeout_s=120)
        image = {**ANSWERS["droplet"]["image"], "slug": "", "public": False, "id": snapshot_id}
        self.snapshots[snapshot_id] = {**image, "name": name, "droplet": droplet_id}

    # -- tags and firewalls

    def _tag(self, name: str) -> dict[str, Any]:
        """The record of a tag, made if it is new."""
        return self.tags.setdefault(name, {**copy.deepcopy(ANSWERS["tag"]), "name": name})

    def _create_firewall(self, body: Body) -> dict[str, Any]:
        """The record of a new firewall, which works at once; raises `Refusal` for a bad request."""
        # The message is the real service's: https://github.com/harmony-one/harmony-ops/issues/374
        if any(firewall["name"] == body["name"] for firewall in self.firewalls.values()):
            raise Refusal(409, "conflict", "duplicate name")
        tags = set(body.get("tags") or ())
        for rule in (body.get("inbound_rules") or []) + (body.get("outbound_rules") or []):
            peers = rule.get("sources") or rule.get("destinations") or {}
            tags |= set(peers.get("tags", ()))
        if unknown_tags := tags - self.tags.keys():
            raise Refusal(422, "unprocessable_entity", f"tag {min(unknown_tags)} does not exist")
        firewall = {
            **copy.deepcopy(ANSWERS["firewall"]),
            **{"droplet_ids": [], "tags": [], "inbound_rules": [], "outbound_rules": []},
            **{key: value for key, value in body.items() if value is not None},
            **{"id": str(uuid.uuid4()), "status": "succeeded", "pending_changes": []},
        }
        self.firewalls[firewall["id"]] = firewall
        self._update_walls()
        return firewall

    def _update_walls(self) -> None:
        """Have the lab's bridge follow the firewalls and droplets as they are now."""
        provider_firewall.build(self.lab, self.firewalls.values(), self.droplets.values())

    # -- droplets

    def _matching_droplets(self, query: Query) -> list[dict[str, Any]]:
        """The droplets with the tag and the name in a query, as far as it has them."""
        tag = query.get("tag_name")
        name = query.get("name")
        return [
            droplet
            for droplet in self.droplets.values()
            if (not tag or tag in droplet["tags"]) and (not name or name == droplet["name"])
        ]

    def _create_droplet(self, body: Body) -> dict[str, Any]:
        """Boot a machine as a request wants it, and return the body of the answer.

        Raises `Refusal` for a bad request.
        """
        image = body.get("image")
        if image not in IMAGES and image not in self.snapshots:
            message = f"You specified an invalid image for Droplet creation: {image}"
            raise Refusal(422, "unprocessable_entity", message)
        for key in ("region", "size"):
            if not body.get(key):
                raise Refusal(422, "unprocessable_entity", f"{key} is required")
        self._finish_removals()  # the new machine may have the name of one of them
        droplet = self._droplet_record(body)
        for name in droplet["tags"]:
            self._tag(name)
        machine = self._make_machine(droplet, body)
        self.droplets[droplet["id"]] = droplet
        self.machines[droplet["id"]] = machine
        self._update_walls()
        machine.boot()
        action = self._record_action("create")
        link = {
            "id": action["id"],
            "rel": "create",
            "href": f"{self.url}/v2/actions/{action['id']}",
        }
        return {"droplet": droplet, "links": {"actions": [link]}}

    def _droplet_record(self, body: Body) -> dict[str, Any]:
        """The record of a new droplet, with the first addresses that are free."""
        droplet_id = next(self._ids)
        used_addresses = {
            provider_firewall.addresses(droplet)[0] for droplet in self.droplets.values()
        }
        number = next(
            number for number in range(2, 250) if f"10.10.0.{number}" not in used_addresses
        )
        return {
            **copy.deepcopy(ANSWERS["droplet"]),
            **{"id": droplet_id, "name": body["name"], "status": "active"},
            "tags": list(body.get("tags") or ()),
            "features": ["private_networking"],  # no others, unlike the droplet of the OpenAPI file
            **{"backup_ids": [], "snapshot_ids": []},
            "image": self.snapshots.get(body["image"])
            or {**ANSWERS["droplet"]["image"], "slug": body["image"]},
            "region": {**ANSWERS["droplet"]["region"], "slug": body["region"]},
            "networks": {
                "v4": [
                    _interface(f"10.10.0.{number}", "255.255.0.0", GATEWAY, "private"),
                    _interface(f"{PUBLIC}.{number}", "255.255.255.0", OWNER, "public"),
                ],
                "v6": [],
            },
        }

    def _make_machine(self, droplet: dict[str, Any], body: Body) -> Machine | Droplet:
        """Make the machine that a droplet is, switched off, from an image or a snapshot."""
        private_address, public_address = provider_firewall.addresses(droplet)
        user_data = body.get("user_data") or "#cloud-config\n{}\n"
        keys = self._public_keys(body)
        region = self.virtual.get(droplet["name"])
        # A region's public network has the same addresses, on a bridge of its own.
        bridge = PUBLIC_BRIDGE if region else BRIDGE
        self.lab.run("ip", "route", "replace", public_address, "dev", bridge, "src", OWNER)
        if region:
            return region.droplet(
                droplet["name"], address=private_address, user_data=user_data, keys=keys
            )
        snapshot = self._snapshots_dir / str(body["image"])
        is_from_snapshot = snapshot.exists()
        # A machine of the lab has a shorter name than a droplet can have.
        name = droplet["name"] if len(droplet["name"]) <= 12 else f"d{droplet['id']}"
        machine = self.lab.machine(
            name,
            flavour=IMAGES.get(body["image"], "trixie"),
            address=private_address,
            user_data=user_data,
            layers=[snapshot / "upper"] if is_from_snapshot else (),
        )
        if is_from_snapshot:
            run("cp", "-a", f"{snapshot / 'volumes'}/.", machine.volumes, timeout_s=120)
        interfaces = {
            kind: [{"ipv4": {"ip_address": address}, "mac": "", "type": kind}]
            for kind, address in (("public", public_address), ("private", private_address))
        }
        document = {
            "droplet_id": droplet["id"],
            "hostname": droplet["name"],
            "user_data": user_data,
            "region": droplet["region"]["slug"],
            "interfaces": interfaces,
            "tags": droplet["tags"],
        }
        write_atomically(machine.directory / "metadata.json", json.dumps(document))
        let_in(machine, public_address, "\n".join(keys))
        if not is_from_snapshot:
            self.prepare(machine)
        return machine

    def _public_keys(self, body: Body) -> list[str]:
        """The keys that a request names, by their ids or by their fingerprints."""
        names = {str(name) for name in body.get("ssh_keys") or ()}
        keys = [key for key in self.keys if names & {str(key["id"]), key["fingerprint"]}]
        return [key["public_key"].strip() for key in keys]

    def _destroy(self, droplet_id: int) -> None:
        """Remove a droplet from the account at once, and its machine later, as the service does."""
        _, public_address = provider_firewall.addresses(self.droplets.pop(droplet_id))
        self.lab.run("ip", "route", "delete", public_address)
        machine = self.machines.pop(droplet_id)
        self._removals.append(self._remover.submit(machine.destroy))
        self._update_walls()

    def _finish_removals(self) -> None:
        """Wait until the machines of all deleted droplets are gone; raises what `destroy` does."""
        while self._removals:
            self._removals.pop().result()


def _interface(address: str, netmask: str, gateway: str, kind: str) -> dict[str, str]:
    return {"ip_address": address, "netmask": netmask, "gateway": gateway, "type": kind}


def _page(name: str, entries: list[dict[str, Any]], query: dict[str, str]) -> dict[str, Any]:
    """The page of a list that a query asks for: all entries are on the first, none on others."""
    page = entries if query.get("page", "1") == "1" else []
    return {name: page, "links": {}, "meta": {"total": len(entries)}}


class _Server(http.server.ThreadingHTTPServer):
    account: Account


class _Request(http.server.BaseHTTPRequestHandler):
    server: _Server
    protocol_version = "HTTP/1.1"

    def _serve(self) -> None:
        account = self.server.account
        length = int(self.headers.get("Content-Length") or 0)
        body = json.loads(self.rfile.read(length) or b"{}")
        try:
            if self.headers.get("Authorization") != f"Bearer {TOKEN}":
                raise Refusal(401, "unauthorized", "Unable to authenticate you")
            status, answer = account.answer(self.command, self.path, body)
        except Refusal as refusal:
            status, answer = refusal.answer
        data = b"" if answer is None else json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json; charset=utf-8")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_POST = do_DELETE = do_PUT = _serve

    def log_message(self, *_arguments: object) -> None:
        """Each request is in `Account.requests`."""


def let_in(machine: Machine, address: str | None, public_key: str) -> None:
    """Let the owner of that key log in to a machine that is off; `address` is a second one."""
    if address:
        drop_in = "/etc/systemd/network/10-host0.network.d/second.conf"
        machine.write(drop_in, f"[Network]\nAddress={address}/24\n")
    machine.write("/root/.ssh/authorized_keys", f"{public_key}\n", 0o600)
    units = machine.root / "etc/systemd/system"
    (units / "ssh.service").unlink(missing_ok=True)  # masked in every image (images.py)
    wants = units / "multi-user.target.wants/ssh.service"
    if not wants.is_symlink():
        wants.symlink_to("/usr/lib/systemd/system/ssh.service")


def make_laptop(home: Path) -> str:
    """Make an SSH key for the account's owner, and return its public half.

    The program `home`/bin/ssh logs in with it. It has a configuration of its own, since ssh(1)
    looks for ~/.ssh in the user's real home, whatever HOME says.
    """
    (home / "bin").mkdir(parents=True)
    key = home / "key"
    config = home / "ssh.conf"
    program = home / "bin/ssh"
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
    # accept-new: like somebody who answers "yes" at the first login.
    config.write_text(
        f"IdentityFile {key}\nUserKnownHostsFile {home}/known_hosts\n"
        "StrictHostKeyChecking accept-new\n"
    )
    program.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {config} "$@"\n')
    program.chmod(0o755)
    return key.with_suffix(".pub").read_text("ascii").strip()
