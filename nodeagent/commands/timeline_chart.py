"""Draws the timeline of boots as a bar chart, for a terminal or as an SVG image.

Each node has one row for the time before nodeagent started, and one row for each step. Boots that
overlap in time, such as those of a new cluster, share an axis, which shows who waited for whom.
Long phases are labelled with a description.
"""

from __future__ import annotations

import itertools
import math
import textwrap
import time
from collections.abc import Iterable, Iterator
from html import escape
from typing import NamedTuple

from nodeagent.agent.timeline import MIN_PHASE_SHARE, Boot, Phase
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.shared.reports.diagnose_report import Paint


class BarStyle(NamedTuple):
    """How a state is drawn in a terminal. For the SVG image, `SVG_CSS` has its colour."""

    symbol: str  # the character that fills its bar
    colour: str  # a parameter of ECMA-48's SGR sequence
    description: str  # of a long bar, formatted with its seconds and message; "" for none


BAR_STYLES = {
    "": BarStyle(" ", "", ""),
    "machine": BarStyle("-", "2", ""),  # what comes before nodeagent runs
    "done": BarStyle("#", "32", ""),
    "changing": BarStyle("#", "32", "{:.1f} s to {}"),
    "waiting": BarStyle(".", "33", "{:.1f} s of waiting for {}"),
    "failing": BarStyle("!", "31", "{:.1f} s of failing: {}"),
    "blocked": BarStyle("X", "31;1", "{:.1f} s blocked: {}"),
    "due": BarStyle("X", "31;1", "{:.1f} s paused, and due: {}"),
}
UNKNOWN_BAR_STYLE = BarStyle("?", "", "{:.1f} s: {}")

LONG_CHANGE_SHARE = 0.03  # of its axis: a change that took less is not described

# Dimensions of the SVG image, in pixels.
WIDTH = 840
LEFT_MARGIN = 84  # for the names of steps
RIGHT_MARGIN = 20
ROW_HEIGHT = 17
LETTER_WIDTH = 5.8  # on average
GRID_INTERVALS_S = (0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600)
MAX_TICKS = 10
SVG_CSS = """
text { font: 11px system-ui, "DejaVu Sans", sans-serif; fill: #59636e }
text { paint-order: stroke; stroke: #fff; stroke-width: 3px }
.node { font-weight: 600; font-size: 13px; fill: #1f2328 }
text.end { text-anchor: end } text.middle { text-anchor: middle }
path { stroke: #d1d9e0 } .paper { fill: #fff } .machine { fill: #b6bfc9 }
.done, .changing { fill: #2da44e } .waiting { fill: #e0a82e }
.failing, .blocked, .due { fill: #cf222e }
@media (prefers-color-scheme: dark) {
text { fill: #9198a1; stroke: #0d1117 } .node { fill: #f0f6fc }
path { stroke: #30363d } .paper { fill: #0d1117 } .machine { fill: #59636e }
.done, .changing { fill: #3fb950 } .waiting { fill: #d29922 }
.failing, .blocked, .due { fill: #f85149 }
}
"""


@frozen_dataclass
class Bar:
    """One phase of a step; times are in s since its axis begins."""

    state: str
    message: str
    began_s: float
    ended_s: float
    is_last: bool = False  # nothing came after it

    @property
    def duration_s(self) -> float:
        return self.ended_s - self.began_s

    @property
    def description(self) -> str:
        style = BAR_STYLES.get(self.state, UNKNOWN_BAR_STYLE)
        return style.description.format(self.duration_s, self.message)


@frozen_dataclass
class Axis:
    """The time axis of boots that overlap. It begins with the earliest of them."""

    boots: list[Boot]
    began: float  # in s since 1970
    span_s: float

    @property
    def tick_s(self) -> float:
        """The time between two lines of the image's grid."""
        for tick_s in GRID_INTERVALS_S:
            if self.span_s / tick_s <= MAX_TICKS:
                return tick_s
        return self.span_s

    def rows(self, boot: Boot) -> Iterator[tuple[str, list[Bar]]]:
        """Yield each row's name and bars; where the axis has several nodes, only long bars."""
        offset_s = boot.began - self.began
        before_agent = Bar("machine", "", offset_s, offset_s + boot.agent_s)
        yield "boot", [before_agent]
        for step, phases in boot.steps.items():
            bars = [_phase_as_bar(phase, boot, offset_s) for phase in phases]
            if len(self.boots) > 1:
                bars = [bar for bar in bars if self._is_long(bar, MIN_PHASE_SHARE)]
            if bars:
                yield step, bars

    def bars_to_describe(self, bars: list[Bar]) -> list[Bar]:
        """Return the bars that need a description: long ones, and phases that have not ended."""
        described_bars = []
        for bar in bars:
            share = LONG_CHANGE_SHARE if bar.state == "changing" else MIN_PHASE_SHARE
            if self._is_long(bar, share) and bar.description:
                described_bars.append(bar)
        return described_bars

    def _is_long(self, bar: Bar, share: float) -> bool:
        return bar.is_last or bar.duration_s >= share * self.span_s


def _phase_as_bar(phase: Phase, boot: Boot, offset_s: float) -> Bar:
    """Return a phase as a bar; its boot began `offset_s` after the axis."""
    ended_s = phase.ended_s
    if ended_s is None:
        ended_s = boot.last_s
    return Bar(
        state=phase.state,
        message=phase.message,
        began_s=offset_s + phase.began_s,
        ended_s=offset_s + ended_s,
        is_last=phase.ended_s is None,
    )


def axes(boots: Iterable[Boot]) -> list[Axis]:
    """Group boots whose times overlap, and give each group an axis."""
    groups: list[list[Boot]] = []
    last_end = -math.inf
    boots_by_time = sorted(boots, key=lambda boot: boot.began)
    for boot in boots_by_time:
        if boot.began > last_end:
            groups.append([])
        groups[-1].append(boot)
        last_end = max(last_end, boot.began + boot.last_s)
    return [_make_axis(group) for group in groups]


def _make_axis(boots: list[Boot]) -> Axis:
    began = min(boot.began for boot in boots)
    ended = max(boot.began + boot.last_s for boot in boots)
    span_s = ended - began or 1.0  # never 0, because times are divided by it
    boots_by_name = sorted(boots, key=lambda boot: boot.node)
    return Axis(boots_by_name, began, span_s)


def _headline(boot: Boot) -> str:
    if boot.ready_s is None:
        return f"not ready {boot.last_s:.1f} s after its boot began"
    return f"ready {boot.ready_s:.1f} s after its boot began"


def text_chart(boots: Iterable[Boot], columns: int, paint: Paint) -> str:
    """Return the boots for a terminal `columns` wide."""
    lines: list[str] = []
    for axis in axes(boots):
        for boot in axis.boots:
            lines += _boot_lines(axis, boot, columns, paint)
    return "\n".join(lines) + "\n"


def _boot_lines(axis: Axis, boot: Boot, columns: int, paint: Paint) -> Iterator[str]:
    """Yield the headline of a boot; then each row's bars, with the long ones described below."""
    began = time.gmtime(boot.began)
    date = time.strftime("%Y-%m-%d %H:%M:%S UTC", began)
    headline = f"{boot.node}: {_headline(boot)}, {date}"
    yield headline[:columns]
    digits = len(f"{axis.span_s:.1f}")
    bars_width = columns - 2 * digits - 19  # 19: the name, both units and what is between them
    for name, bars in axis.rows(boot):
        drawn_bars = _draw_bars(bars, bars_width, axis.span_s, paint)
        began_s = bars[0].began_s
        ended_s = bars[-1].ended_s
        times = f"{began_s:{digits}.1f} to {ended_s:{digits}.1f} s"
        yield f"  {name:9.9} {drawn_bars} {times}"
        for bar in axis.bars_to_describe(bars):
            yield from _indented(bar.description, columns)


def _indented(description: str, columns: int) -> Iterator[str]:
    """Break a description into lines that are shown below the bars."""
    width = max(columns - 14, 20)
    first, *rest = textwrap.wrap(description, width, break_on_hyphens=False)
    yield " " * 12 + first
    for line in rest:
        yield " " * 14 + line


def _draw_bars(bars: list[Bar], width: int, span_s: float, paint: Paint) -> str:
    """Draw bars into a line of `width` characters, of which the shortest bar has one."""
    states = [""] * width
    for bar in bars:
        began_share = bar.began_s / span_s
        ended_share = bar.ended_s / span_s
        first = min(int(began_share * width), width - 1)
        end = min(math.ceil(ended_share * width), width)
        end = max(end, first + 1)
        states[first:end] = [bar.state] * (end - first)
    styles = [BAR_STYLES.get(state, UNKNOWN_BAR_STYLE) for state in states]
    line = ""
    for style, equal_styles in itertools.groupby(styles):
        symbols = style.symbol * len(list(equal_styles))
        line += paint(symbols, style.colour)
    return line


def svg_chart(boots: Iterable[Boot]) -> str:
    """Return the boots as an SVG image, for light and dark pages."""
    image = _SvgImage()
    for axis in axes(boots):
        top = image.y
        for boot in axis.boots:
            image.draw_boot(axis, boot)
        image.draw_grid(axis, top)
        image.y += 2 * ROW_HEIGHT
    return image.render()


class _SvgImage:
    """An SVG that grows downwards: `y` is the base line of what was drawn last."""

    def __init__(self) -> None:
        self.y = 10
        self._grid: list[str] = []
        self._shapes: list[str] = []

    def draw_boot(self, axis: Axis, boot: Boot) -> None:
        """Draw the headline of a boot, and a row for each step."""
        self.y += ROW_HEIGHT + 6
        node = f'<tspan class="node">{escape(boot.node)}</tspan>'
        self._shapes.append(f'<text x="10" y="{self.y}">{node} {_headline(boot)}</text>')
        scale = _pixels_per_s(axis)
        for name, bars in axis.rows(boot):
            self.y += ROW_HEIGHT
            self._shapes.append(_text_element(10, self.y, name))
            self._shapes += [_rectangle(bar, self.y, scale) for bar in bars]
            label = _label(bars, axis.bars_to_describe(bars), self.y, scale)
            self._shapes.append(label)

    def draw_grid(self, axis: Axis, top: int) -> None:
        """Draw the axis' lines behind its boots, and the times below them."""
        scale = _pixels_per_s(axis)
        last_tick = int(axis.span_s / axis.tick_s)
        for tick in range(last_tick + 1):
            time_s = tick * axis.tick_s
            x = LEFT_MARGIN + time_s * scale
            line = f'<path d="M{x:.1f} {top + 6}V{self.y + 8}"/>'
            self._grid.append(line)
            time_below = _text_element(x, self.y + 20, f"{time_s:g} s", "middle")
            self._shapes.append(time_below)

    def render(self) -> str:
        height = self.y
        shapes = "\n".join(self._grid + self._shapes)  # what comes later is drawn on top
        return (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" '
            f'width="{WIDTH}" height="{height}" role="img" '
            'aria-label="where the time of a boot went">'
            f"<style>{SVG_CSS}</style>"
            f'<rect width="{WIDTH}" height="{height}" rx="8" class="paper"/>'
            f"\n{shapes}\n</svg>\n"
        )


def _pixels_per_s(axis: Axis) -> float:
    return (WIDTH - LEFT_MARGIN - RIGHT_MARGIN) / axis.span_s


def _text_element(x: float, y: float, content: str, css_class: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y}" class="{css_class}">{escape(content)}</text>'


def _rectangle(bar: Bar, y: int, scale: float) -> str:
    """Draw a bar, which shows its description under the mouse; the shortest is 1.5 pixels wide."""
    x = LEFT_MARGIN + bar.began_s * scale
    width = max(bar.duration_s * scale, 1.5)
    title = escape(bar.description or bar.state)
    return (
        f'<rect x="{x:.1f}" y="{y - 10}" width="{width:.1f}" height="12" rx="1.5" '
        f'class="{escape(bar.state)}"><title>{title}</title></rect>'
    )


def _label(bars: list[Bar], described_bars: list[Bar], y: int, scale: float) -> str:
    """Describe what took longest, on the side of the bars that has more space."""
    if not described_bars:
        return ""
    longest = max(described_bars, key=lambda bar: bar.duration_s)
    bars_begin = LEFT_MARGIN + bars[0].began_s * scale
    bars_end = LEFT_MARGIN + bars[-1].ended_s * scale
    space_before = bars_begin - LEFT_MARGIN
    space_after = WIDTH - RIGHT_MARGIN - bars_end
    space = max(space_before, space_after)
    letters = max(int(space / LETTER_WIDTH), 1)
    content = textwrap.shorten(longest.description, letters, placeholder=" …")
    if space_before > space_after:
        return _text_element(bars_begin - 6, y, content, "end")
    return _text_element(bars_end + 6, y, content)
