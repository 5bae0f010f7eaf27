"""Runs one of the laptop's remote functions on a lab machine that has no SSH."""

import json

from nodeagent.machine.ssh import interpreter


def call_on(machine, function, *arguments):
    """Return the result as JSON."""
    modules = interpreter.modules_for(function.__module__)
    request = {"module": function.__module__, "function": function.__name__, "arguments": arguments}
    request["digests"] = {name: interpreter._digest(name) for name in modules}
    request["sources"] = {name: interpreter._source(name) for name in modules}
    line = json.dumps({**request, "mark": "", "is_stream": True}) + "\n"
    return json.loads(machine.run(*interpreter.server_command(), input=line, timeout_s=120).stdout)
