"""Nodes that are not there: what many agents ask of Consul's servers, from one process.

A stand-in for `thousand_workers.py`, which says what it leaves out. It runs in a server's network,
takes JSON lines on standard input and answers each with one:

- `{"join": [NODE, …], "admin": TOKEN, …}` makes these nodes known to Consul, as the servers do;
- `{"start": [[METHOD, PATH, BODY], …], "like": NODE}` has all of them ask this at once, as after a
  boot, and returns how many seconds it took until the last had its answers;
- `{"begin": [[METHOD, PATH, BODY], …], "like": NODE}` has each of them ask this once a minute from
  now on, with its own name, and hold a blocking query as agents do;
- `{"changed": TEXT}` returns when each of them has seen this text in the key `bench`.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import random
import sys
import time
import uuid
from collections.abc import AsyncIterator
from typing import Any

PORT = 8500
MINUTE_S = 60
AT_ONCE = 8  # nodes that are made known together
#: Consul takes 200 connections from one address (`limits.http_max_conns_per_client`). Every node
#: has two, and those whose blocking query was left count until that ends.
NODES_OF_AN_ADDRESS = 40


class Node:
    """A worker, by its name; `number` is different for each."""

    def __init__(self, name: str, number: int, prefix: str) -> None:
        self.name, self.number, self.prefix = name, number, prefix
        self.token = str(uuid.uuid4())
        self.seen: dict[str, float] = {}  # when a text was first seen in the key `bench`
        self.failed = 0

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[Connection]:
        address = f"127.0.1.{self.number // NODES_OF_AN_ADDRESS + 1}"
        reader, writer = await asyncio.open_connection("127.0.0.1", PORT, local_addr=(address, 0))
        try:
            yield Connection(reader, writer, self.token)
        finally:
            writer.close()

    async def start(self, requests: Any, like: str) -> None:
        """Ask once, as the agent of the worker `like` did when it started."""
        async with self.connected() as connection:
            await self._ask_all(connection, self._own(requests, like))

    async def rest(self, minute: Any, like: str) -> None:
        """Ask as the agent of the worker `like` did, beginning somewhere in its minute."""
        minute = self._own(minute, like)
        async with self.connected() as connection:
            await asyncio.sleep(random.uniform(0, MINUTE_S))
            while True:
                began = time.monotonic()
                await self._ask_all(connection, minute)
                await asyncio.sleep(MINUTE_S - (time.monotonic() - began))

    def _own(self, requests: Any, like: str) -> Any:
        return json.loads(json.dumps(requests).replace(like, self.name))

    async def _ask_all(self, connection: Connection, requests: Any) -> None:
        for method, path, body in requests:
            status, _, _ = await connection.ask(method, path, body)
            self.failed += status >= 400 and status != 404  # no such key is an answer

    async def watch(self) -> None:
        """Have a blocking query open all the time."""
        index, key = "0", f"{self.prefix}worker/bench"
        async with self.connected() as connection:
            while True:
                path = f"/v1/kv/{self.prefix}worker/?recurse=1&index={index}&wait=300s"
                _, index, rows = await connection.ask("GET", path, None)
                for row in rows or ():
                    if row["Key"] == key:
                        text = base64.b64decode(row["Value"] or "").decode()
                        self.seen.setdefault(text, time.time())


class Connection:
    """HTTP/1.1 on a connection that is kept."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, token: str
    ) -> None:
        self.reader, self.writer, self.token = reader, writer, token

    async def ask(self, method: str, path: str, body: Any) -> tuple[int, str, Any]:
        """Return the status, Consul's index and the answer."""
        data = b"" if body is None else json.dumps(body).encode()
        head = (
            f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nX-Consul-Token: {self.token}\r\n"
            f"Content-Length: {len(data)}\r\n\r\n"
        )
        self.writer.write(head.encode() + data)
        status = int((await self.reader.readline()).split()[1])
        headers = {}
        while line := (await self.reader.readline()).decode().strip():
            name, _, value = line.partition(": ")
            headers[name.lower()] = value
        text = b""
        if headers.get("transfer-encoding") == "chunked":
            while size := int(await self.reader.readline(), 16):
                text += (await self.reader.readexactly(size + 2))[:-2]
            await self.reader.readline()
        else:
            text = await self.reader.readexactly(int(headers.get("content-length", 0)))
        is_json = "json" in headers.get("content-type", "")
        return status, headers.get("x-consul-index", "0"), json.loads(text) if is_json else None


async def make_known(node: Node, admin: str, like: dict[str, Any]) -> None:
    """Give it a token, keys and an entry in the catalogue, `like` those of a real worker."""

    def own(value: Any) -> Any:
        return json.loads(json.dumps(value).replace(like["name"], node.name))

    policy = {"Name": f"nodeagent-demo-node-{node.name}", "Rules": own(like["rules"])}
    token = {"SecretID": node.token, "Policies": [{"Name": policy["Name"]}]}
    keys = [{"KV": {"Verb": "set", **each}} for each in own(like["keys"])]
    address = f"10.20.{node.number // 250}.{node.number % 250 + 1}"
    entry = {**own(like["entry"]), "Node": node.name, "Address": address}
    bodies = {"acl/policy": policy, "acl/token": token, "txn": keys, "catalog/register": entry}
    async with node.connected() as connection:
        connection.token = admin
        for path, body in bodies.items():
            status, _, answer = await connection.ask("PUT", f"/v1/{path}", body)
            if status != 200:
                raise RuntimeError(f"{path}: {status} {answer}")


async def end(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def main() -> None:
    nodes: list[Node] = []
    tasks: list[asyncio.Task[None]] = []
    reader = asyncio.StreamReader(limit=1 << 24)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while line := await reader.readline():
        command = json.loads(line)
        answer: Any = None
        if "join" in command:
            new = [
                Node(name, len(nodes) + i, command["prefix"])
                for i, name in enumerate(command["join"])
            ]
            nodes += new
            slots = asyncio.Semaphore(AT_ONCE)

            async def join(node: Node, slots: asyncio.Semaphore, command: Any) -> None:
                async with slots:
                    await make_known(node, command["admin"], command["like"])

            await asyncio.gather(*(join(node, slots, command) for node in new))
        elif "start" in command:
            await end(tasks)
            tasks = []
            began = time.monotonic()
            await asyncio.gather(*(node.start(command["start"], command["like"]) for node in nodes))
            answer = time.monotonic() - began
        elif "begin" in command:
            await end(tasks)
            tasks = [
                loop.create_task(work)
                for node in nodes
                for work in (node.watch(), node.rest(command["begin"], command["like"]))
            ]
        elif "changed" in command:
            text = command["changed"]
            while not all(text in node.seen for node in nodes):
                await asyncio.sleep(0.01)
                for task in tasks:
                    if task.done():
                        task.result()  # raises what ended it
            answer = [node.seen[text] for node in nodes]
        print(json.dumps({"answer": answer, "failed": sum(n.failed for n in nodes)}), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
