"""Marks a line of output as a machine's progress, as the end of a command, or as verbatim."""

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


class Verbatim(str):
    """A line that is not wrapped, because it comes from a node and could be a command."""


class Done(str):
    """The line that says that a command's work is done. Nothing interrupts the command after it."""
