"""What `read_project` adds to Compose's model. A contract test compares the model itself."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from nodeagent.core.errors import SpecError, UsageError
from nodeagent.laptop.deploy.read.files import read_project
from tests.lab.scenarios.compose_files import generate, write_files

HASH = "$2a$12$abcDEF.ghi"


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path, monkeypatch):
    (tmp_path / "My Shop").mkdir()
    monkeypatch.chdir(tmp_path / "My Shop")


def read(*texts, files=None, environment=None, **options):
    """Read the texts as 1.yml, 2.yml and so on."""
    named = {f"{number}.yml": text for number, text in enumerate(texts, 1)}
    write_files(Path(), named | (files or {}))
    return read_project([Path(name) for name in named], environment or {}, **options)


def web(keys):
    return f"services:\n  web:\n    image: app\n    {keys}\n"


def lines(problems):
    return [str(each) for each in problems]


def key_paths(value, keys=()):
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield (*keys, key)
            yield from key_paths(inner, (*keys, key))


# -- Values and their places


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("deploy:", "(missing)"),
        ("user: 1000", "1000"),
        ("read_only: yes", True),
        ("command: [sleep, 1.50]", ["sleep", "1.50"]),
        ("command: echo f(x) # not for Compose", ["echo", "f(x)"]),
        ("command: 'echo f(x) #y'", ["echo", "f(x)"]),
        ("security_opt: [a, a]", ["a", "a"]),
        ("environment: {DAY: 2001-01-01, x-a: b}", {"DAY": "2001-01-01", "x-a": "b"}),
        ("enviroment: {A: [1, true]}", {"A": [1, True]}),
        ("logging: {drivr: a, x-b: c}", {"drivr": "a"}),
        ("hostname:\ta\tb\t# tabs\n\t\n    user: c\t", "a\tb"),
    ],
)
def test_a_value_that_compose_refuses_or_changes_is_read(keys, expected):
    project = read(web(keys))
    assert not project.problems
    assert project.model["services"]["web"].get(keys.partition(":")[0], "(missing)") == expected


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("init: hunter", "`init` must be true or false"),
        ("scale: -1", "`scale` must be 0 or more"),
        ("cpus: [hunter]", "`cpus` must be a number"),
        ("mem_limit: 1 hunter", "`mem_limit` must be a size"),
        ("stop_grace_period: 10", "`stop_grace_period` must be a duration"),
        ("deploy: hunter", "`deploy` must be a mapping"),
        ("ports: '80:80'", "`ports` must be a list"),
        ("ports: ['1-3:1-2']", "`ports` must be a port"),
        ("ports: [65536]", "`ports` must be a port"),
        ("ports: ['hunter:1:1']", "`ports` must be a port with a valid IP address"),
        ("volumes: ['data::/a']", "`volumes` must be SOURCE:TARGET"),
        ("volumes: [{type: bind}]", "a mount has no `target`"),
        ("command: echo 'hunter", "`command` must be a command whose quotes are closed"),
        ("environment: [A: hunter]", "`environment` must be a text"),
        ("user: !hunter x", "`user` has an unknown YAML tag"),
        ('user: "\\ud800"', "`user` has an invalid \\u escape"),
        ("user: ${WHO}", "the variable WHO is not set (write in .env: WHO=VALUE)"),
        ("user: $WHO", "the variable WHO is not set"),
        ("env_file: none.env", "none.env cannot be read"),
        ('env_file: "a\\0"', "cannot be read: its name is invalid"),
        ("extends: db", "extends db, which is not a service in 1.yml"),
        ("extends: {service: a, fil: b}", "did you mean `file`?"),
        ("extends: {service: a, file: 'https://example.com/a'}", "only local files"),
    ],
)
def test_a_wrong_value_is_left_out_and_has_a_problem(keys, message):
    project, key = read(web(keys)), keys.partition(":")[0]
    [problem] = project.problems
    assert (problem.file, problem.line, problem.path) == ("1.yml", 4, "service web")
    assert message in str(problem)
    assert problem.hint
    assert "hunter" not in str(problem)
    assert ("services", "web", key) in project.places
    assert key == "extends" or not project.model["services"]["web"].get(key)


@pytest.mark.parametrize(
    "keys",
    [
        "depends_on: db",
        "restart: ${UNSET}",
        "container_name: ${UNSET}",
        "shm_size: large",
        "extra_hosts: [name]",
        "devices: ['a:b:c:d']",
        "env_file: [{path: /dev/null, requird: false}]",
        "env_file: [{path: /dev/null, format: json}]",
        "ports: ['1-65535:1-65535']",
    ],
)
def test_a_wrong_value_that_can_matter_is_a_problem(keys):
    assert [(each.line, each.path) for each in read(web(keys)).problems] == [(4, "service web")]


@pytest.mark.parametrize("keys", ["build: {args: [A=$UNSET]}", "build: [a]", "expose: [$UNSET]"])
def test_a_wrong_value_that_cannot_matter_is_not_reported(keys):
    project = read(web(keys))
    assert (project.problems, project.notes) == ([], [])


def test_a_command_ends_where_it_does_in_compose_and_gets_a_note():
    project = read(web("command: build && serve"))
    assert project.model["services"]["web"]["command"] == ["build"]
    [note] = project.notes
    assert note.startswith("1.yml:4: service web: `command` ends at")


def test_no_value_at_any_key_causes_a_traceback():
    good = {
        "include": [{"path": ["part.yml"], "env_file": "/dev/null"}],
        "services": {
            "web": {
                "extends": {"file": "part.yml", "service": "db"},
                "env_file": [{"path": "/dev/null"}],
                "ports": [{"target": 1}],
                "volumes": [{"type": "bind", "source": ".", "target": "/a"}],
                **{"environment": ["A"], "secrets": ["a"], "profiles": ["*"], "build": "."},
            }
        },
        "secrets": {"a": {"file": "part.yml"}},
    }
    files = {"part.yml": "services: {db: }"}
    for *parents, last in key_paths(good):
        for value in ("null", "[[]]", "{a: }"):
            inner = changed = json.loads(json.dumps(good))
            for key in parents:
                inner = inner[key]
            inner[last] = "?"
            text = json.dumps(changed).replace('"?"', value)
            json.dumps(read(text, text, files=files, profiles=["*"]).model)


def test_each_value_has_the_place_where_it_was_last_set():
    files = {
        "lib/base.yml": "services:\n  base:\n    user: me\n",
        "part.yml": "\nservices:\n  db:\n    image: db\n",
    }
    first = """\
include: [part.yml]
x-shared: &shared
  hostname: a
services:
  web:
    <<: *shared
    extends: {file: lib/base.yml, service: base}
    image: old
    ports:
      - 80:80
      - 1-2:1-2
"""
    project = read(first, web("ports: ['80:80']"), files=files)
    expected = {
        ("web", "hostname"): ("1.yml", 3),
        ("web", "user"): ("lib/base.yml", 3),
        ("web", "image"): ("2.yml", 3),
        ("web", "ports", 0, "target"): ("2.yml", 4),
        ("web", "ports", 2, "published"): ("1.yml", 11),
        ("db", "image"): ("part.yml", 4),
        ("web",): ("1.yml", 5),  # where it is defined, and not in its base or in the override
    }
    places = {keys: project.place("services", *keys) for keys in expected}
    assert {keys: (place.file, place.line) for keys, place in places.items()} == expected
    assert ("services", "web", "networks") not in project.places  # a default


def test_mounts_of_local_paths_are_listed_as_they_were_written():
    mounts: list[object] = [
        "./a:/1",
        "~/b:/2",
        "C:\\c:/3",
        "${PWD}/d:/4",
        "$HOME:/5",
        "${DIR}:/6",
        "./f:/7",
    ]
    mounts += ["/srv:/8", "data:/9", {"type": "bind", "source": "e", "target": "/10/"}]
    project = read(
        web(f"volumes: {json.dumps(mounts)}"),
        web("volumes: [data:/7]"),
        environment={"PWD": "/here", "HOME": "/home/me", "DIR": "../up"},
    )
    assert {target: path for (_, target), path in project.local_mounts.items()} == {
        **{"/1": "./a", "/2": "~/b", "/3": "C:\\c", "/4": "${PWD}/d", "/5": "$HOME"},
        **{"/6": "../up", "/10": "e"},
    }


# -- Configs, secrets and volumes


def test_contents_are_read_byte_for_byte():
    Path("key").write_bytes(b"\xef\xbb\xbf\xff\r\n")
    text = "secrets: {a: {file: key}, b: {environment: B}, c: {content: 1.10}, d: {content: }}"
    project = read(text + "\nconfigs: {e: {content: $$é}}", environment={"B": "\udcff"})
    assert list(project.contents.values()) == [
        *("$é".encode(), b"\xef\xbb\xbf\xff\r\n", b"\xff", b"1.10", b""),
    ]
    assert not any("name" in entry for entry in project.model["secrets"].values())


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ("{content: b}", {"content": "b"}),
        ("{external: true}", {"external": True, "name": "a"}),
        ("{external: {name: b}}", {"external": True, "name": "b"}),
        ("{file: !reset , content: b}", {"name": "own", "content": "b"}),
    ],
)
def test_a_later_file_can_take_a_secret_from_elsewhere(later, expected):
    project = read("secrets: {a: {file: none, name: own}}", f"secrets: {{a: {later}}}")
    assert (project.model["secrets"]["a"], project.problems) == (expected, [])


@pytest.mark.parametrize(("key", "value"), [("name", "shared"), ("external", "true")])
def test_a_later_file_keeps_a_volumes_name_unless_it_resets_it(key, value):
    first = f"volumes: {{data: {{{key}: {value}}}}}"
    assert key in read(first, "volumes: {data: }").model["volumes"]["data"]
    assert read(first, f"volumes:\n  data:\n    {key}: !reset\n").model["volumes"] == {"data": {}}


def test_an_inactive_service_causes_no_problems():
    text = web("profiles: [tools]\n    user: $WHO\n    env_file: none\n    secrets: [a, b]")
    text += "secrets: {a: {file: none}, b: {environment: NONE}}"
    project = read(text)
    assert (project.problems, list(project.inactive_services)) == ([], ["web"])
    assert len(read(text, profiles=["tools"]).problems) == 4


# -- Variables and names


@pytest.mark.parametrize(
    ("text", "env_file", "fix"),
    [
        (web(f"environment: [HASH={HASH}]"), "", "$$"),
        (web("labels: {auth: 'me:$apr1$ABC$DEF/$GHI'}"), "", "$$"),
        (web("environment: {PASSWORD: x$ABC}"), "", "$$"),
        (web("user: me"), f"HASH={HASH}", "HASH='…'"),
        (web("user: me"), f'HASH="{HASH}"', "HASH='…'"),
        ("secrets: {a: {environment: $PASSWORD}}", "PASSWORD=abcDEF", "without a $"),
    ],
)
def test_no_part_of_a_password_is_printed(text, env_file, fix):
    [problem] = lines(read(text, files={".env": env_file}).problems)
    assert fix in problem
    assert not any(part in problem.lower() for part in ("abc", "def.", "ghi", "apr1"))


@pytest.mark.parametrize(
    ("text", "is_used"),
    [
        (web("user: ${TAG:-a}"), True),
        (web("environment: [TAG]"), True),
        (web("env_file: other.env"), True),
        ("secrets: {a: {environment: TAG}}", True),
        (web("env_file: .env"), False),  # the container gets the file's value
        (web("user: $$TAG"), False),
    ],
)
def test_a_used_variable_that_the_shell_overrides_is_named_without_its_values(text, is_used):
    files = {".env": "TAG=edited\nSAME=1\nB=$SAME", "other.env": "A=$TAG"}
    notes = read(text, files=files, environment={"TAG": "exported", "SAME": "1"}).notes
    expected = (
        "The variable TAG comes from your shell, which overrides its value in .env. "
        "To use the file's value, run `unset TAG`."
    )
    assert notes == [expected] * is_used


def test_variables_that_are_nested_too_deeply_get_that_cause():
    [problem] = read(web("user: " + "${A:-" * 52 + "a" + "}" * 52)).problems
    assert problem.message == "has more than 50 levels of variables inside variables"
    assert "$$" not in problem.hint


def test_a_path_is_local_if_its_variable_is_derived_from_a_local_directory():
    mounts = "volumes: ['$DATA/a:/1', '${UNSET:-$HOME/b}:/2', '$FULL:/3', '${FULL:-$HOME}:/4']"
    files = {".env": "DATA=${PWD}/data\nFULL=/srv/data"}
    project = read(web(mounts), files=files, environment={"PWD": "/here", "HOME": "/home/me"})
    assert [target for _, target in project.local_mounts] == ["/1", "/2"]


def test_an_unquoted_password_is_not_printed_as_an_alias():
    with pytest.raises(SpecError, match="in quotes") as raised:
        read(web("user: *hunter"))
    assert "hunter" not in str(raised.value)


def test_the_fixes_for_a_hash_keep_it_intact():
    text = web(f"environment: [A={HASH.replace('$', '$$')}, B=$B]")
    project = read(text, files={".env": f"B='{HASH}'"})
    assert project.model["services"]["web"]["environment"] == {"A": HASH, "B": HASH}


@pytest.mark.parametrize(
    ("top", "variable", "given", "expected"),
    [
        ("", "", None, ("myshop", None)),
        ("name: Shop", "", None, ("Shop", None)),
        ("", "other", None, ("other", "myshop")),
        ("name: shop", "other", None, ("other", "shop")),
        ("name: ${COMPOSE_PROJECT_NAME}", "other", None, ("other", None)),
        ("name: shop", "not.valid", None, ("shop", None)),
        ("name: shop", "other", "given", ("given", None)),
    ],
)
def test_the_name_of_the_stack_and_its_former_name(top, variable, given, expected):
    project = read(web("") + top, files={".env": f"COMPOSE_PROJECT_NAME={variable}"}, name=given)
    assert (project.name, project.former_name) == expected


@pytest.mark.parametrize(("top", "given"), [("name: a b", None), ("", "-a"), ("", "")])
def test_an_invalid_name_is_a_usage_error(top, given):
    with pytest.raises(UsageError, match="--name STACK"):
        read(web("") + top, name=given)


@pytest.mark.parametrize(
    ("name", "env_file", "expected"),
    [
        ("${COMPOSE_PROJECT_NAME}", "", "given"),
        ("${COMPOSE_PROJECT_NAME}", "COMPOSE_PROJECT_NAME=own", "own"),
        ("${COMPOSE_PROJECT_NAME:-default}", "", "default"),
    ],
)
def test_the_stacks_name_does_not_rename_a_volume_that_had_a_name(name, env_file, expected):
    project = read(f"volumes: {{data: {{name: '{name}'}}}}", files={".env": env_file}, name="given")
    assert project.model["volumes"]["data"]["name"] == expected


# -- Editors and limits


@pytest.mark.parametrize(
    "save",
    [
        pytest.param(lambda text: text.encode("utf-8-sig"), id="bom"),
        pytest.param(lambda text: text.replace("\n", "\r\n").encode("utf-16"), id="utf-16-crlf"),
        pytest.param(lambda text: text.replace("\n", "\r").encode(), id="cr"),
        pytest.param(lambda text: text.rstrip("\n").encode(), id="no-final-newline"),
        pytest.param(lambda text: text.replace("\n", " \t\n").encode(), id="trailing-blanks"),
    ],
)
def test_files_give_the_same_result_however_they_were_saved(save):
    example = generate(2, Path())
    for file in Path().rglob("*.env"):  # blanks count in quotes, and with `format: raw`
        file.write_text("" if "raw" in file.name else file.read_text().replace("two\n", ""))
    before = example.read()
    for file in [*Path().rglob("*.yml"), *Path().rglob("*.env")]:
        if file.stat().st_size:
            file.write_bytes(save(file.read_text()))
    after = example.read()
    assert (after.model, after.places, after.problems) == (before.model, before.places, [])


@pytest.mark.parametrize(
    ("text", "other"),
    [
        ("services: {a: {extends: a}}", ""),
        ("services: {a: {extends: b}, b: {extends: a}}", ""),
        (
            "services: {a: {extends: {file: b.yml, service: b}}}",
            "services: {b: {extends: {file: ./1.yml, service: a}}}",
        ),
        ("include: [1.yml]", ""),
        ("include: [b.yml]", "include: ['../My Shop/1.yml']"),
    ],
)
def test_a_cycle_is_refused(text, other):
    problems = read(text, files={"b.yml": other}).problems
    assert problems
    assert all("each other" in each.message and each.line == 1 for each in problems)


def doubling(first, template):
    return [first, *(template.format(new=number + 1, old=number) for number in range(40))]


EXPLOSIONS = {
    "aliases": {
        "1.yml": "\n".join(doubling("x-0: &a0 [a]", "x-{new}: &a{new} [*a{old}, *a{old}]"))
    },
    "levels of nesting": {"1.yml": "services: &a {web: *a}"},
    "1000 includes": {f"{n}.yml": f"include: [{n + 1}.yml, {n + 1}.yml]" for n in range(1, 40)},
    "levels of includes": {f"{n}.yml": f"include: [{n + 1}.yml]" for n in range(1, 60)},
    "levels of `extends`": {
        "1.yml": "services:\n" + "".join(f"  s{n}: {{extends: s{n + 1}}}\n" for n in range(60))
    },
    "characters": {
        "1.yml": "configs: {a: {content: [" + "$A9, " * 200 + "]}}",
        ".env": "\n".join(doubling("A0=" + "a" * 1000, "A{new}=${{A{old}}}${{A{old}}}")[:10]),
    },
    "20000 values": {"1.yml": web(f"ports: [{'1-1000, ' * 5}]")},
}


@pytest.mark.parametrize("limit", EXPLOSIONS)
def test_files_that_stand_for_too_much_are_refused(limit, monkeypatch):
    monkeypatch.setattr("nodeagent.laptop.deploy.read.files.MAX_PROJECT_VALUES", 20_000)
    write_files(Path(), EXPLOSIONS[limit])
    with pytest.raises(SpecError, match=limit):
        read_project([Path("1.yml")], {})
