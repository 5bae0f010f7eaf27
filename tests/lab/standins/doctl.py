"""A stand-in for doctl, where none is named to the lab: what the project's pages type, and no more.

It takes and refuses what doctl 1.99 does (github.com/digitalocean/doctl), and asks the service that
DIGITALOCEAN_API_URL names: that of account.py. `COMMANDS` has a function for each command. Only
Python's standard library is needed. The tests run the real doctl in its place when
NODEAGENT_LAB_DOCTL names one.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NoReturn

Row = Mapping[str, str]  # of a table on the terminal: texts by the names of their columns


def fail(message: str) -> NoReturn:
    """End the program as doctl does."""
    print(f"Error: {message}", file=sys.stderr)
    sys.exit(1)


def ask(method: str, path: str, body: object = None) -> Any:
    """Send one request to the service and return its answer, None if that is empty.

    Ends the program if the service refuses.
    """
    url = os.environ["DIGITALOCEAN_API_URL"].rstrip("/") + path
    token = os.environ["DIGITALOCEAN_ACCESS_TOKEN"]
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    try:
        request = urllib.request.Request(url, data, headers, method=method)
        with urllib.request.urlopen(request, timeout=60) as answer:
            return json.loads(answer.read() or b"null")
    except urllib.error.HTTPError as error:
        message = json.loads(error.read())["message"]
        fail(f"{method} {url}: {error.code} {message}")


def show(rows: Sequence[Row], options: argparse.Namespace, columns: Sequence[str]) -> None:
    """Print a table of the columns that `--format` names, or of all."""
    names = options.format.split(",") if options.format else columns
    for name in names:
        if name not in columns:
            fail(f'unknown column "{name}"')
    lines = [[row[name] for name in names] for row in rows]
    if not options.no_header:
        lines.insert(0, list(names))
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        print("    ".join(f"{cell:{width}}" for cell, width in zip(line, widths, strict=True)))


def rules(text: str, side: str) -> list[dict[str, Any]]:
    """The rules in the value of a flag, as the service takes them.

    They stand in the flag with a space between two rules, and a comma between the pairs of each:
    "protocol:tcp,ports:22,address:0.0.0.0/0". `side` is the key for the addresses and tags at the
    other end: "sources" or "destinations".
    """
    parsed_rules = []
    for rule_text in text.split(" "):
        rule: dict[str, Any] = {}
        peers: dict[str, list[str]] = {}
        for pair in rule_text.split(","):
            key, colon, value = pair.partition(":")
            if not colon:
                fail(f"Unexpected input value [[{pair}]], must be a key:value pair")
            if key == "address":
                peers.setdefault("addresses", []).append(value)
            elif key == "tag":
                peers.setdefault("tags", []).append(value)
            else:
                rule[key] = value
        parsed_rules.append({**rule, side: peers})
    return parsed_rules


DROPLET = ("ID", "Name", "PublicIPv4", "PrivateIPv4", "Tags")


def droplet_row(droplet: Mapping[str, Any]) -> Row:
    """A droplet's row, with the columns `DROPLET`."""
    addresses = {
        interface["type"]: interface["ip_address"] for interface in droplet["networks"]["v4"]
    }
    return {
        "ID": str(droplet["id"]),
        "Name": droplet["name"],
        "PublicIPv4": addresses["public"],
        "PrivateIPv4": addresses["private"],
        "Tags": ",".join(droplet["tags"]),
    }


NAMED = ("ID", "Name")


def named_row(record: Mapping[str, Any]) -> Row:
    """The row of anything else that has an id and a name, with the columns `NAMED`."""
    return {"ID": str(record["id"]), "Name": record["name"]}


# -- one function for each command


def create_droplets(options: argparse.Namespace) -> None:
    user_data = ""
    if options.user_data_file:
        with open(options.user_data_file, encoding="utf-8") as file:
            user_data = file.read()

    def create(name: str) -> Any:
        body = {
            "name": name,
            "region": options.region,
            "size": options.size,
            "image": int(options.image) if options.image.isdigit() else options.image,
            "ssh_keys": options.ssh_keys.split(","),
            "tags": options.tag_names.split(",") if options.tag_names else [],
            "user_data": user_data,
        }
        # The service answers when the droplet is made, so that --wait changes nothing.
        return ask("POST", "/v2/droplets", body)["droplet"]

    with ThreadPoolExecutor(len(options.names)) as pool:
        rows = [droplet_row(droplet) for droplet in pool.map(create, options.names)]
    show(rows, options, DROPLET)


def list_droplets(options: argparse.Namespace) -> None:
    path = f"/v2/droplets?tag_name={options.tag_name}&page=1&per_page=200"
    droplets = ask("GET", path)["droplets"]
    show([droplet_row(droplet) for droplet in droplets], options, DROPLET)


def get_droplet(options: argparse.Namespace) -> None:
    droplets = ask("GET", f"/v2/droplets?name={options.names[0]}&page=1&per_page=200")["droplets"]
    if len(droplets) != 1:
        fail(f'Droplet with the name "{options.names[0]}" could not be found')
    show([droplet_row(droplets[0])], options, DROPLET)


def delete_droplets(options: argparse.Namespace) -> None:
    if not ask("GET", f"/v2/droplets?tag_name={options.tag_name}&page=1")["droplets"]:
        print(f'Nothing to delete: no Droplets are using the "{options.tag_name}" tag')
        return
    ask("DELETE", f"/v2/droplets?tag_name={options.tag_name}")


def create_firewall(options: argparse.Namespace) -> None:
    body = {
        "name": options.name,
        "inbound_rules": rules(options.inbound_rules, "sources"),
        "outbound_rules": rules(options.outbound_rules, "destinations"),
        "tags": options.tag_names.split(","),
    }
    firewall = ask("POST", "/v2/firewalls", body)["firewall"]
    show([named_row(firewall)], options, NAMED)


def list_firewalls(options: argparse.Namespace) -> None:
    firewalls = ask("GET", "/v2/firewalls?page=1&per_page=200")["firewalls"]
    show([named_row(firewall) for firewall in firewalls], options, NAMED)


def delete_firewalls(options: argparse.Namespace) -> None:
    for firewall_id in options.names:
        ask("DELETE", f"/v2/firewalls/{firewall_id}")


def create_tag(options: argparse.Namespace) -> None:
    tag = ask("POST", "/v2/tags", {"name": options.names[0]})["tag"]
    droplet_count = str(tag["resources"]["droplets"]["count"])
    row = {"Name": tag["name"], "DropletCount": droplet_count}
    show([row], options, ("Name", "DropletCount"))


def delete_tags(options: argparse.Namespace) -> None:
    for name in options.names:
        ask("DELETE", f"/v2/tags/{name}")


def list_keys(options: argparse.Namespace) -> None:
    keys = ask("GET", "/v2/account/keys?page=1&per_page=200")["ssh_keys"]
    show([named_row(key) for key in keys], options, NAMED)


def list_images(options: argparse.Namespace) -> None:
    images = ask("GET", "/v2/images?private=true&page=1&per_page=200")["images"]
    show([named_row(image) for image in images], options, NAMED)


def log_in(options: argparse.Namespace) -> None:
    """Become an `ssh` to the droplet."""
    for droplet in ask("GET", "/v2/droplets?page=1&per_page=200")["droplets"]:
        if droplet["name"] == options.names[0]:
            command = ["ssh", f"root@{droplet_row(droplet)['PublicIPv4']}"]
            if options.ssh_command:
                command.append(options.ssh_command)
            os.execvp("ssh", command)
    fail("Could not find Droplet")


# -- the command line

#: The flags of commands that print a table.
TABLE = ("--format", "--no-header")
#: By command: its function, its flags (those with `=` take a value), and those that it must have.
COMMANDS: Mapping[str, tuple[Callable[[argparse.Namespace], None], tuple[str, ...], str]] = {
    "ssh-key list": (list_keys, TABLE, ""),
    "image list-user": (list_images, TABLE, ""),
    "tag create": (create_tag, TABLE, ""),
    "tag delete": (delete_tags, ("--force",), ""),
    "firewall create": (
        create_firewall,
        (*TABLE, "--name=", "--tag-names=", "--inbound-rules=", "--outbound-rules="),
        "--name",
    ),
    "firewall list": (list_firewalls, TABLE, ""),
    "firewall delete": (delete_firewalls, ("--force",), ""),
    "droplet create": (
        create_droplets,
        (
            *TABLE,
            *("--tag-names=", "--region=", "--size=", "--image=", "--ssh-keys=", "--wait"),
            "--user-data-file=",
        ),
        "--size --image",
    ),
    "droplet list": (list_droplets, (*TABLE, "--tag-name="), ""),
    "droplet get": (get_droplet, TABLE, ""),
    "droplet delete": (delete_droplets, ("--tag-name=", "--force"), ""),
    "ssh": (log_in, ("--ssh-command=",), ""),
}


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        fail(message)


def main(words: Sequence[str]) -> None:
    if not words or words[0] != "compute":
        fail(f'unknown command "{" ".join(words[:1])}" for "doctl"')
    typed = " ".join(words[1:])
    name = next((name for name in COMMANDS if typed.startswith(f"{name} ")), "")
    if not name:
        fail(f'unknown command "{" ".join(words[1:3])}" for "doctl compute"')
    run, flags, required_flags = COMMANDS[name]
    parser = Parser(prog="doctl", allow_abbrev=False, add_help=False)
    parser.add_argument("names", nargs="*")
    for flag in flags:
        if flag.endswith("=") or flag == "--format":
            flag = flag.rstrip("=")
            parser.add_argument(flag, default="", required=flag in required_flags.split())
        else:
            parser.add_argument(flag, action="store_true")
    run(parser.parse_intermixed_args(words[1 + len(name.split()) :]))


if __name__ == "__main__":
    main(sys.argv[1:])
