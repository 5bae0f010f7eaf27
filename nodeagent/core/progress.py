"""Marks a line of output as a machine's progress, or as the end of a command's work."""

from __future__ import annotations


class Progress(str):
    """The line `MACHINE: ACTIVITY`. On a terminal, it replaces the machine's previous one.

    What has to stay on the screen, such as a warning or a host key, is an ordinary string.
    """

    machine: str

    @classmethod
    def of(cls, machine: str, activity: str) -> Progress:
        line = cls(f"{machine}: {activity}")
        line.machine = machine
        return line


class Done(str):
    """The line that says that a command's work is done. Nothing interrupts the command after it."""
