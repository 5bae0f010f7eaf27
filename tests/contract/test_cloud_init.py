"""What the program knows of cloud-init, held against this machine's and those of the lab."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from nodeagent.agent.steps.identity import PLACEHOLDER_INSTANCE_IDS
from nodeagent.core import paths
from nodeagent.laptop import user_data
from tests import programs
from tests.contract.surroundings import needs_root
from tests.lab.rig import images
from tests.lab.rig.flavours import FLAVOURS
from tests.unit.laptop.user_data.test_merge_user_data import SCRIPT, TEMPLATE, merge, ours
from tests.unit.variants import full


@pytest.mark.lab
@needs_root
@pytest.mark.parametrize("name", [name if name == "trixie" else full(name) for name in FLAVOURS])
def test_ids_that_cloud_init_gives_to_many_machines_name_none(name: str) -> None:
    """They are constants of its sources of data."""
    top = images.debian_rootfs(FLAVOURS[name]) / "usr/lib/python3/dist-packages/cloudinit/sources"
    text = "\n".join(path.read_text("utf-8") for path in top.glob("*.py"))
    shared = set(re.findall(r"""["'](iid-[a-z0-9-]+)["']""", text))
    assert "iid-datasource" in shared, "they can be found"
    assert shared <= set(PLACEHOLDER_INSTANCE_IDS)


# Has cloud-init split, render and merge each user-data on standard input, below a directory of the
# test. It runs none of its modules. Prints the cloud-config and the scripts that result.
CONSUME = """
import importlib.util, json, os, sys, types  # the first for cloud-init 22.4, which forgets it
from cloudinit import handlers, helpers, user_data, util
from cloudinit.config import schema
from cloudinit.handlers import cloud_config, jinja_template, shell_script

results = []
for number, text in enumerate(json.load(sys.stdin)):
    top = f"{sys.argv[1]}/{number}"
    source = types.SimpleNamespace(get_instance_id=lambda: "i")
    paths = helpers.Paths({"cloud_dir": top, "run_dir": top}, source)
    util.write_file(paths.get_runpath("instance_data_sensitive"), '{"v1": {"region": "ams3"}}')
    plain = [cloud_config.CloudConfigPartHandler(paths), shell_script.ShellScriptPartHandler(paths)]
    by_type = helpers.ContentHandlers()
    for handler in (*plain, jinja_template.JinjaTemplatePartHandler(paths, sub_handlers=plain)):
        by_type.register(handler)
    data = {"handlers": by_type, "data": None, "frequency": "once-per-instance", "excluded": []}
    handlers.walk(user_data.UserDataProcessor(paths).process(text), handlers.walker_callback, data)
    handlers.call_end(plain[0], None, "once-per-instance")
    config = util.read_conf(paths.get_ipath("cloud_config"))
    schema.validate_cloudconfig_schema(config, schema.get_schema(), strict=number == 0)
    folder = paths.get_ipath_cur("scripts")
    names = sorted(os.listdir(folder)) if os.path.isdir(folder) else []
    scripts = {name: open(f"{folder}/{name}").read() for name in names}
    results.append({"config": config, "scripts": scripts})

seen = []
semaphore = f"{paths.get_ipath('sem')}/config_scripts_user"
note = lambda: seen.append(os.path.exists(semaphore))
helpers.Runners(paths).run("config-scripts-user", note, [], freq="once-per-instance")
defaults = helpers.Paths({})
folders = [defaults.get_ipath_cur(name) for name in ("scripts", "sem")]
print(json.dumps({"results": results, "folders": folders, "semaphore_comes_first": seen}))
"""
OWN = """\
#cloud-config
package_update: yes
users:
- {name: deploy, groups: &groups [docker], lock_passwd: no}
- {name: backup, groups: *groups}
packages: [ufw]
bootcmd: [echo early]
write_files:
- {path: /etc/motd, permissions: '0644', content: "Zürich \\n\\tno\\n"}
runcmd:
- ufw --force enable
- [chmod, '0644', /etc/motd]
"""
# cloud-init reads an octal number here as it is meant, although its schema asks for a string.
OCTAL = OWN.replace("permissions: '0644'", "permissions: 0644")


def test_cloud_init_finds_all_of_both_sides_in_merged_user_data(tmp_path: Path) -> None:
    program = programs.need("cloud-init", package="cloud-init")
    python = program.read_text("utf-8").splitlines()[0].removeprefix("#!").split()
    own_texts = [OWN, OCTAL, TEMPLATE, SCRIPT]
    finished = subprocess.run(
        [*python, "-c", CONSUME, str(tmp_path)],
        input=json.dumps([merge(own) for own in own_texts]),
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert finished.returncode == 0, finished.stderr
    answer = json.loads(finished.stdout)
    results = answer["results"]

    rendered = TEMPLATE.replace("{{ v1.region }}", "ams3")
    own_configs = [yaml.safe_load(text) for text in (OWN, OCTAL, rendered, "{}")]
    [our_bootcmd] = yaml.safe_load(ours())["bootcmd"]
    our_paths = [file.path for file in user_data.parse_files(ours())]
    our_paths.append(user_data.LAST_SCRIPT_PATH)
    for own_config, result in zip(own_configs, results, strict=True):
        config = result["config"]
        config["bootcmd"].remove(our_bootcmd)
        files = {entry["path"]: entry for entry in config["write_files"]}
        assert "exec python3" in files[str(paths.CLOUD_INIT_SCRIPT)]["content"]
        for path in our_paths:
            config["write_files"].remove(files[path])
        assert {key: value for key, value in config.items() if value} == own_config

    [(script_name, script)] = results[-1]["scripts"].items()
    assert script == SCRIPT
    last_script = Path(user_data.LAST_SCRIPT_PATH)
    semaphore = Path(user_data.SCRIPTS_USER_SEMAPHORE)
    assert max(script_name, "runcmd") < last_script.name
    assert answer["folders"] == [str(last_script.parent), str(semaphore.parent)]
    assert answer["semaphore_comes_first"] == [True]
