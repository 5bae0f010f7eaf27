"""A driver that runs the agent and adds up where its processor time goes; see agent_profile.py.

On SIGUSR1 it writes the seconds so far to /run/driver/profile.json, by what used them. It imports
nothing that takes time before the agent does.
"""

import _signal  # type: ignore[import-not-found]  # `signal` would import `enum` too early
import _thread
import os
import sys
import time

PROFILE = "/run/driver/profile.json"

seconds = {"systemd's sandbox, and Python's start": time.thread_time()}
main_thread = _thread.get_ident()
#: By thread: the time of its imports so far.
imported_s: dict[int, float] = {}


def add(kind: str, more_s: float) -> None:
    seconds[kind] = seconds.get(kind, 0.0) + more_s


def owner_of(module: str) -> str:
    package = module.partition(".")[0]
    if package == "nodeagent":
        return package
    return "Python's standard library" if package in sys.stdlib_module_names else "other libraries"


def timed_import(module: str, importer: object) -> object:
    """Count the time of an import, without that of the imports within it."""
    thread = _thread.get_ident()
    began_s, earlier_s = time.thread_time(), imported_s.get(thread, 0.0)
    try:
        return find_and_load(module, importer)
    finally:
        whole_s = time.thread_time() - began_s
        nested_s = imported_s.get(thread, 0.0) - earlier_s
        add(f"imports: {owner_of(module)}", whole_s - nested_s)
        imported_s[thread] = earlier_s + whole_s


def timed_waitpid(pid: int, options: int) -> tuple[int, int]:
    """Count the time of a program that has ended. The helper process may outlive a measurement."""
    try:
        with open(f"/proc/{pid}/comm", "rb") as file:
            is_helper = file.read().startswith(b"python")
    except OSError:
        is_helper = False  # `wait4` raises the error that the caller expects
    ended, status, used = os.wait4(pid, options)
    if ended and not is_helper:
        add("systemctl and other programs", used.ru_utime + used.ru_stime)
    return ended, status


def write_profile(*_signal_and_frame: object) -> None:
    """Python runs this in the main thread, which is the agent's loop."""
    import json

    main_s, main_imports_s = time.thread_time(), imported_s[main_thread]
    other_imports_s = sum(imported_s.values()) - main_imports_s
    start_s = next(iter(seconds.values()))
    threads = {
        "the loop's rounds": main_s - start_s - main_imports_s,
        "other threads": time.process_time() - main_s - other_imports_s,
    }
    with open(f"{PROFILE}.new", "w", encoding="utf-8") as file:
        json.dump({**seconds, **threads}, file)
    os.rename(f"{PROFILE}.new", PROFILE)


if __name__ == "__main__":
    importlib_core = vars(sys.modules["_frozen_importlib"])
    find_and_load = importlib_core["_find_and_load"]  # Python calls it for each new module
    importlib_core["_find_and_load"] = timed_import
    os.waitpid = timed_waitpid
    _signal.signal(_signal.SIGUSR1, write_profile)

    from nodeagent import cli

    sys.exit(cli.main(["run"]))
