"""Keeps the user-data and the keys of a cluster's directory up to date."""

from __future__ import annotations

import dataclasses

from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError, Secret
from nodeagent.laptop.directory import renew_secrets_json, write_keys_and_user_data
from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.ssh.install_and_wait import SshInstaller
from nodeagent.laptop.user_data import cloud_config
from nodeagent.machine.protocols import Pki
from nodeagent.spec import spec
from nodeagent.spec.keys import Agent, Cluster
from nodeagent.spec.spec import Role, Spec


def renew_user_data(
    directory: ClusterDirectory, installer: SshInstaller, server: Target, pki: Pki
) -> str:
    """Write the user-data and the keys that this server has now; return the servers' user-data.

    That has all from which the workers' is made, and is written after it. So the workers' is
    fetched only if the servers' has changed.
    """
    for_servers = fetch_user_data(directory, installer, server, "server")
    server_file = directory.user_data_file("server")
    worker_file = directory.user_data_file("worker")
    texts = {server_file: directory.with_own_cloud_config(for_servers)}
    is_current = directory.files.read(server_file) == texts[server_file]
    if not is_current or not directory.files.exists(worker_file):
        for_workers = fetch_user_data(directory, installer, server, "worker")
        texts = {worker_file: directory.with_own_cloud_config(for_workers), **texts}
    directory.ignore_keys_in_git()
    notice = renew_secrets_json.renew(directory, secrets_in_user_data(for_servers), pki)
    if notice:
        installer.say(notice)
    write_keys_and_user_data.replace_user_data(texts, directory.files)
    return for_servers


def fetch_user_data(
    directory: ClusterDirectory, installer: SshInstaller, server: Target, role: Role
) -> str:
    """Return a server's user-data, without the settings that the directory gives only to it."""
    user_data = installer.fetch_user_data(server, role)
    own_sections = set(directory.node_yaml(server.name).content or ())
    if not own_sections:
        return user_data
    source = f"the user-data of {server.name}"
    node = spec.parse(_staged_text(user_data, "node.yaml"), source, Spec)
    shared = directory.cluster_yaml().parse_for(node)
    values = {
        field.name: getattr(shared if field.name in own_sections else node, field.name)
        for field in dataclasses.fields(Cluster)
    }
    try:
        values["agent"] = Agent(
            sha256=json_text.parse(_staged_text(user_data, "bootstrap.json")).get("sha256")
        )
    except (ValueError, AttributeError) as error:
        raise HostError("read", source, "it names no release") from error
    keys = secrets_in_user_data(user_data)
    return cloud_config.render(Cluster(**values), role, Secret(keys) if keys else None)


def secrets_in_user_data(user_data: str) -> str:
    """Return the text of secrets.json; "" for a cluster without security."""
    return _staged_text(user_data, write_keys_and_user_data.SECRETS_FILE_NAME)


def _staged_text(user_data: str, name: str) -> str:
    path = str(paths.USER_DATA_FILES / name)
    return next(
        (file.text for file in cloud_config.parse_files(user_data) if file.path == path), ""
    )
