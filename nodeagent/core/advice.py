"""The record for a problem and its fix, and its two layouts.

`str(advice)` is what a pipe, the journal and another release receive. `render` is for a terminal:

    advise("birch is paused: run", "nodeagent resume").then(", and push again")

    birch is paused: run nodeagent resume, and push again        birch is paused: run
                                                                     nodeagent resume
                                                                   and push again

Whoever gives the advice says what is a command. Nothing is inferred from a text. The records cross
machines through core/json_records.py; apply `printable` to what a node has sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Literal, NoReturn

from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass

Risk = Literal[
    "read-only",
    "safe",  # it stops nothing and deletes nothing
    "restarts",
    "stops",  # a program or a port that somebody else may need
    "unknown",  # nobody has judged it, or the commands are left to the owner
    "loses-data",
]
Form = Literal[
    "command",  # if it is too long, it is continued with `\`
    "prose",  # a sentence that leaves the commands to the owner
    "verbatim",  # 0.7.0 does not say which of these it has sent, so it is never wrapped
]
#: Where a detail goes in `str()`. A terminal gets each on its own line, except a short hint.
Position = Literal["below", "indented", "inline", "parentheses"]

MIN_LONG_HINT_CHARACTERS = 40
_INDENT = "  "


@frozen_dataclass
class Fix:
    """A command to type, with where to run it and what it risks."""

    command: str
    risk: Risk = "unknown"
    place: str | None = ""  # as it follows "on"; "" for the advising machine, None if unknown
    comment: str = ""  # what the owner has to know before typing it
    stops_engine: bool = False  # and its containers, even if only for a restart
    updates_service: bool = False  # so the Swarm restarts tasks that it had given up on
    form: Form = "command"

    def __str__(self) -> str:
        """Return a line that can be pasted into a shell: `COMMAND  # on PLACE, COMMENT`."""
        remarks = ", ".join(filter(None, (self.place and f"on {self.place}", self.comment)))
        return f"{self.command}  # {remarks}" if remarks else self.command


@frozen_dataclass
class Advice:
    """A sentence, then its commands, then the details, each of which can have commands too."""

    sentence: str
    commands: tuple[Fix, ...] = ()
    details: tuple[Advice, ...] = ()
    position: Position = "below"  # if this is a detail

    def then(self, rest: Line, *commands: str | Fix) -> Advice:
        """Continue the sentence. `rest` begins with its punctuation, which a terminal omits."""
        return self._with_details("inline", [advise(rest, *commands)])

    def with_hint(self, hint: Line) -> Advice:
        return self._with_details("parentheses", [hint])

    def below(self, *lines: Line) -> Advice:
        return self._with_details("below", lines)

    def indented(self, *lines: Line) -> Advice:
        return self._with_details("indented", lines)

    def after(self, prefix: str) -> Advice:
        return replace(self, sentence=prefix + self.sentence)

    def map(self, change: Callable[[str], str]) -> Advice:
        """Apply a function such as `one_line` to every text."""
        commands = tuple(
            replace(
                fix,
                command=change(fix.command),
                place=fix.place and change(fix.place),
                comment=change(fix.comment),
            )
            for fix in self.commands
        )
        details = tuple(detail.map(change) for detail in self.details)
        return Advice(change(self.sentence), commands, details, self.position)

    def _with_details(self, position: Position, lines: Iterable[Line]) -> Advice:
        added = (replace(advise(line), position=position) for line in lines)
        return replace(self, details=(*self.details, *added))

    def __bool__(self) -> bool:
        return bool(self.sentence or self.commands or self.details)

    def __str__(self) -> str:
        if self.sentence and len(self.commands) == 1:
            text = f"{self.sentence} {self.commands[0]}"
        else:
            commands = [f"{_INDENT}{fix}" for fix in self.commands]
            text = "\n".join(filter(None, [self.sentence, *commands]))
        for detail in self.details:
            if detail.position == "parentheses":
                text += f" ({detail!s})" if detail else ""
            else:
                separator = {"inline": "", "below": "\n", "indented": f"\n{_INDENT}"}
                text += separator[detail.position] + str(detail)
        return text

    def __format__(self, _spec: str) -> NoReturn:
        raise TypeError("an f-string would turn commands into words: use a method, or str()")


#: What can be printed. A `Fix` is an indented command, in both layouts.
Line = str | Fix | Advice
Say = Callable[[Line], None]  # prints a line for the operator


def advise(sentence: Line, *commands: str | Fix) -> Advice:
    """Return a sentence that ends with commands. A pipe gets a single command on the same line."""
    fixes = tuple(Fix(each) if isinstance(each, str) else each for each in commands)
    if isinstance(sentence, str):
        return Advice(sentence, fixes)
    if isinstance(sentence, Fix):
        return Advice("", (sentence, *fixes))
    return sentence.below(*fixes) if fixes else sentence


def join_lines(lines: Iterable[Line]) -> Advice:
    """Return the lines as one record."""
    first, *rest = [*lines] or [""]
    return advise(first).below(*rest)


def printable(line: Line) -> Line:
    """Apply `one_line` to each text, for advice that contains what a node has sent."""
    return one_line(line) if isinstance(line, str) else advise(line).map(one_line)


def as_text(line: Line) -> str:
    """Return what a pipe receives."""
    return line if isinstance(line, str) else str(advise(line))


def render(advice: Line, columns: int, indent: str = "") -> list[str]:
    """Return the lines for a terminal. Only a longer word, such as a path, exceeds its width."""
    from nodeagent.core.wrap_text import wrap_command, wrap_words

    lines = []
    for margin, content in _rows(advise(advice), indent):
        if isinstance(content, Fix) and content.form != "prose":
            text = str(content)
            is_command = content.form == "command"
            lines += wrap_command(text, columns, margin) if is_command else [margin + text]
            continue
        for line in f"{margin}{content}".split("\n"):
            depth = len(line) - len(line.lstrip(" "))
            lines += wrap_words(line, columns, " " * depth + _INDENT)
    return lines


def _rows(advice: Advice, margin: str, base: str | None = None) -> Iterator[tuple[str, str | Fix]]:
    """Yield each text and command with its margin. What follows the sentence counts from `base`."""
    base = margin if base is None else base
    sentence, details = advice.sentence, [*advice.details]
    while details and not advice.commands and _stays_on_line(details[0]):
        detail = details.pop(0)
        if detail.position == "inline":  # its commands are now the sentence's
            sentence += detail.sentence
            advice, details = detail, [*detail.details, *details]
        else:
            sentence = str(Advice(sentence, details=(detail,)))
    if sentence or not advice.commands:
        yield margin, sentence
    is_single = sentence and len(advice.commands) == 1
    for fix in advice.commands:
        yield base + _INDENT * (2 if is_single else 1), fix
    for detail in details:
        if detail.position == "below":
            yield from _rows(detail, base)
        elif detail:
            start = detail.sentence.lstrip(",;:. " if detail.position == "inline" else "")
            yield from _rows(replace(detail, sentence=start), base + _INDENT, base)


def _stays_on_line(detail: Advice) -> bool:
    if detail.position == "parentheses":
        is_short = len(detail.sentence) < MIN_LONG_HINT_CHARACTERS
        return is_short and not detail.commands and not detail.details
    return detail.position == "inline"
