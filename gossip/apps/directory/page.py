"""Renders a directory as one HTML file that any web server can serve. All untrusted text is escaped.

The page's Content-Security-Policy allows only page.js, by its hash.
"""

import hashlib
from base64 import b64encode
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from html import escape
from pathlib import Path

from gossip.apps.directory.choosing import DEFAULT_HELP_HOURS, hours_saved
from gossip.apps.directory.entry import Entry
from gossip.util.units import duration, format_bytes

RUNS_SHOWN_MAX = 200  # a phone would take seconds to render more runs
HERE = Path(__file__).parent
STYLES = HERE.parent / "board" / "page" / "board.css", HERE / "page.css"
SCRIPT = HERE / "page.js"
WIDTH, HEIGHT = 340, 96  # size of the accuracy chart
LEFT, TOP, BOTTOM = 38, 8, 16  # the chart's margins, which hold its labels


def page(entries: Iterable[Entry], now: float) -> str:
    """Return the HTML page of the open runs, starting with those that need help most."""
    open_runs = sorted(
        (entry for entry in entries if entry.expires > now),
        key=lambda entry: -hours_saved(entry, now, DEFAULT_HELP_HOURS),
    )
    hidden_count = len(open_runs) - RUNS_SHOWN_MAX
    cards = "\n".join(_card(entry, now) for entry in open_runs[:RUNS_SHOWN_MAX])
    more_link = (
        f'<p class="soft">and {hidden_count:,} more in the <a href="list">whole list</a></p>'
        if hidden_count > 0
        else ""
    )
    empty_note = "" if open_runs else "<p>No run is open now.</p>"
    style = "\n".join(path.read_text(encoding="utf-8") for path in STYLES)
    script = SCRIPT.read_text(encoding="utf-8")
    allowed_sources = f"style-src '{_hash(style)}'; script-src '{_hash(script)}'"
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; {allowed_sources}; base-uri 'none'">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Training runs that you can help</title>
<style>{style}</style>
</head>
<body>
<header><span class="home">gossip</span></header>
<main>
<h1>Training runs that you can help</h1>
<p>These neural networks are trained by volunteers, on ordinary computers. Yours can join with one command:</p>
<div class="command"><code>gossip volunteer ADDRESS-OF-THIS-PAGE</code> <button hidden>Copy</button></div>
<p class="soft">You need no account, and Ctrl-C ends it. To install the command, get gossip's source from the people who
run this page, and run <code>pip install .</code> in its folder, with Python 3.14 or newer. PyPI's <code>gossip</code>
is an unrelated package.</p>
{empty_note}<div class="runs">
{cards}
</div>
{more_link}</main>
<script>{script}</script>
</body>
</html>
"""


def _hash(text: str) -> str:
    """Return the hash of a script or style in Content-Security-Policy format."""
    return f"sha256-{b64encode(hashlib.sha256(text.encode()).digest()).decode()}"


def _card(entry: Entry, now: float) -> str:
    time_left = "–" if entry.until is None or entry.until <= now else duration(entry.until - now)
    stats = (
        (f"{entry.members:,}", "member" if entry.members == 1 else "members"),
        (
            "–" if entry.accuracy is None else f"{100 * entry.accuracy:.1f} %",
            "local accuracy" if entry.needs_own_data else "accuracy",
        ),
        (time_left, "to go"),
    )
    stats_html = "".join(f"<div><b>{escape(number)}</b>{label}</div>" for number, label in stats)
    data = f" ({escape(entry.dataset[0].dataset_name)})" if entry.dataset else ""
    samples = "each member's own data" if entry.needs_own_data else f"{entry.samples:,} samples{data}"
    return f"""<article class="card">
<h2 dir="auto">{escape(entry.title)}</h2>
<p class="said" dir="auto">{escape(entry.description)}</p>
{_curve(entry.curve)}
<div class="big">{stats_html}</div>
<p class="soft">Its owner reported this {_time(entry.made)}.</p>
<p class="soft">{entry.parameters:,} parameters learn {entry.classes:,} classes from {samples}.
Needs {format_bytes(entry.memory_bytes)} of memory and {format_bytes(entry.disk_bytes)} of disk space.
{_speed(entry)}</p>
{_how_to_join(entry)}
</article>"""


def _time(unix_s: float) -> str:
    """Return a point in time, which page.js turns into an age. A static page may be read long after it was written."""
    moment = datetime.fromtimestamp(unix_s, UTC)
    return f'<time datetime="{moment:%Y-%m-%dT%H:%M:%SZ}">on {moment:%Y-%m-%d at %H:%M} UTC</time>'


def _how_to_join(entry: Entry) -> str:
    if not entry.needs_own_data:
        return "<p>Anyone can help, with the command above.</p>"
    return (
        "<p>For people who have such data themselves. YOUR-DATA is your folder of pictures, or your table. "
        f'It stays on your machine.</p>\n<div class="command"><code>gossip node YOUR-DATA --join {escape(entry.ticket)}'
        "</code> <button hidden>Copy</button></div>"
    )


def _speed(entry: Entry) -> str:
    if not entry.samples_per_s:
        return ""
    upload_note = (
        f" and sends {format_bytes(entry.upload_bytes_per_s * 3600)} an hour" if entry.upload_bytes_per_s else ""
    )
    return (
        f"A typical member trains on {entry.samples_per_s:,.10g} samples a second{upload_note}; slower ones help, too. "
    )


def _curve(points: Sequence[tuple[float, float]]) -> str:
    """Return an SVG chart of the (seconds, accuracy) points, or "" if there are fewer than two points."""
    if len(points) < 2 or points[-1][0] <= points[0][0]:
        return ""
    right = WIDTH - 4
    bottom = HEIGHT - BOTTOM
    top = TOP
    start = points[0][0]
    end = points[-1][0]
    coordinates = (
        f"{LEFT + (seconds - start) / (end - start) * (right - LEFT):.1f} {bottom - accuracy * (bottom - top):.1f}"
        for seconds, accuracy in points
    )
    grid_lines = "".join(
        f'<line x1="{LEFT}" x2="{right}" y1="{y}" y2="{y}"/>'
        f'<text x="{LEFT - 4}" y="{y + 3}" text-anchor="end">{label}</text>'
        for y, label in ((top, "100 %"), ((bottom + top) / 2, "50 %"), (bottom, "0"))
    )
    description = f"accuracy from {100 * points[0][1]:.0f} % to {100 * points[-1][1]:.0f} % in {duration(end - start)}"
    return (
        f'<svg class="curve" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{description}">{grid_lines}'
        f'<path d="M{" L".join(coordinates)}"/>'
        f'<text x="{right}" y="{HEIGHT - 3}" text-anchor="end">accuracy over {duration(end - start)}</text></svg>'
    )
