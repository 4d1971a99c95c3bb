"""Renders audit results as one HTML file with verdicts, latencies and charts of the deliveries.

The page needs no network access or JavaScript, and follows the reader's light or dark theme.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from html import escape
from itertools import pairwise
from pathlib import Path
from typing import Any
from unicodedata import east_asian_width

from totalorder.errors import SettingsError
from totalorder.sinks.audit.definitions import audits, choose
from totalorder.sinks.audit.verdicts import AuditRunner, Result, Verdict

MAX_LANES = 12
MAX_EVENTS = 48
MAX_GROUPS = 24
"""The maximum number of topics in the latency chart. All subscribers are shown."""
MAX_LOST = 12
"""The maximum number of losses that are listed individually."""

# Selects a window of the total order around the first out-of-order delivery, or else around the middle, and the
# subscribers with the most deliveries in it.
_WINDOW = """
WITH received AS (
  SELECT *, lag(g) OVER (PARTITION BY subscriber ORDER BY generation, delivery_index) AS previous_g
  FROM deliveries
  WHERE coalesce(tag, 'out_of_order') = 'out_of_order'
    AND NOT coalesce(inferred OR outcome IN ('filtered', 'unstarted'), false)
),
centre AS (
  SELECT coalesce(min(g) FILTER (WHERE g < previous_g), percentile_approx(g, 0.5)) AS g FROM received
),
shown AS (
  SELECT one.g FROM (SELECT DISTINCT g FROM received) AS one CROSS JOIN centre
  ORDER BY abs(one.g - centre.g) LIMIT {events}
),
busiest AS (
  SELECT subscriber FROM received WHERE g IN (SELECT g FROM shown)
  GROUP BY subscriber ORDER BY count(*) DESC, subscriber LIMIT {lanes}
)
SELECT subscriber, topic, n, g, unix_millis(delivered_time) AS at_ms
FROM received
WHERE g IN (SELECT g FROM shown) AND subscriber IN (SELECT subscriber FROM busiest)
ORDER BY subscriber, generation, delivery_index
"""

# The histogram has four bins for each doubling of the latency in milliseconds.
_BINS = (
    "SELECT int(floor(4 * log2(greatest({0}, 1)))) AS bin, count(*) FROM latencies WHERE {0} IS NOT NULL GROUP BY bin"
)
LATENCIES = _BINS.format("to_delivery")
_OLD_LATENCIES = _BINS.format("to_old_receipt")
_BINS_A_DOUBLING = 4
# A window also has the batch before its first one.
_SCOPE = """
SELECT max(domain), min(batch_time) FILTER (WHERE batch > after_batch),
  max(batch_time) FILTER (WHERE batch > after_batch)
FROM batches CROSS JOIN complete
"""
QUERIES = (_WINDOW, LATENCIES, _SCOPE)
"""The report's own queries, so that an auditor can be opened for them."""


@dataclass(frozen=True, kw_only=True)
class Received:
    """One delivery in the charts."""

    subscriber: str
    topic: str
    n: int
    g: int
    at_ms: int


@dataclass(frozen=True, kw_only=True)
class Figures:
    """The report's data other than verdicts: ordered deliveries, histogram counts and percentiles."""

    received: Sequence[Received]
    bins: Mapping[int, int]
    percentiles: Sequence[Mapping[str, Any]]
    known: tuple[int, int]
    not_judged: Sequence[str]
    lost: Sequence[Mapping[str, Any]]
    """Rows of the audit `losses`."""
    after_g: int = 0
    """The position after which the audited window starts."""
    not_compared: Sequence[str] = ()
    """What was not checked because earlier rows are deleted."""
    domain: str | None = None
    period: tuple[str, str] | None = None
    """The times of the first and the last batch, in UTC."""
    charted: str = "to_delivery"
    """The part of the latency that the charts show. It is "to_old_receipt" if no row has a delivery time."""


def write_report(
    path: Path, auditor: AuditRunner, results: Sequence[Result], *, tables: str, not_compared: Sequence[str] = ()
) -> None:
    """Queries the chart data and writes the report. Raises SettingsError if the file cannot be written."""
    columns, window = auditor.query(_WINDOW.format(events=MAX_EVENTS, lanes=MAX_LANES))
    latency, losses = choose(["latency", "losses"])
    measured = auditor.ask(latency, max_rows=30_000)
    ((domain, first_time, last_time),) = auditor.query(_SCOPE)[1]
    bins = auditor.query(LATENCIES)[1]
    figures = Figures(
        received=[Received(**dict(zip(columns, row, strict=True))) for row in window],
        bins=Counter(dict(bins or auditor.query(_OLD_LATENCIES)[1])),
        percentiles=by_group(_as_dicts(measured)),
        known=auditor.known(),
        not_judged=auditor.not_judged(),
        lost=_as_dicts(auditor.ask(losses, max_rows=MAX_LOST + 1)),
        after_g=auditor.window.after.g,
        not_compared=not_compared,
        domain=domain,
        period=None if first_time is None else (first_time, last_time),
        charted="to_delivery" if bins else "to_old_receipt",
    )
    try:
        path.write_text(page(results, figures, tables=tables, now=datetime.now(UTC)), encoding="utf-8")
    except OSError as error:
        raise SettingsError(f"Cannot write the report {path}: {error.strerror}") from None


def _as_dicts(result: Result) -> list[dict[str, Any]]:
    return [dict(zip(result.columns, row, strict=True)) for row in result.rows]


def by_group(rows: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Merges the `latency` audit's rows into one per group, with keys such as `to_stamp_p50`."""
    groups: dict[tuple[str | None, str | None], dict[str, Any]] = {}
    for row in rows:
        group = groups.setdefault(
            (row["topic"], row["subscriber"]), {name: row[name] for name in ("topic", "subscriber", "deliveries")}
        )
        group |= {f"{row['part']}_{name}": row[name] for name in ("p50", "p95", "p99")}
    return list(groups.values())


def page(results: Sequence[Result], figures: Figures, *, tables: str, now: datetime) -> str:
    """Returns the complete HTML page."""
    through_g, newest_g = figures.known
    count = Counter(result.verdict for result in results)
    judged = count["holds"] + count["violated"]
    empty = f"; {count['empty']} had nothing to check" if count["empty"] else ""
    names = ", ".join(figures.not_judged)
    not_judged = f"<p>Not checked (no receipts): {escape(names)}.</p>" if names else ""
    if figures.not_compared:
        not_judged += f"<p>Not checked (earlier rows are deleted): {escape(', '.join(figures.not_compared))}.</p>"
    start = f" from position {figures.after_g + 1:,}" if figures.after_g else ""
    incomplete_note = f" (positions up to {newest_g:,} are not complete yet)" if newest_g > through_g else ""
    lost = f'<p class="bad">{escape(_lost(figures.lost))}</p>' if figures.lost else ""
    scope = escape(_scope(figures))
    body = [
        f'<header><p class="kind">totalorder audit</p>{_headline(count, whole=not not_judged)}',
        f'<p class="scope">{scope}</p>',
        f"<p>{count['holds']} of {judged} audits hold{empty}.</p>",
        f"<p>Checked{start} through position {through_g:,} of the total order{incomplete_note}.</p>{not_judged}{lost}",
        *(_behind(result) for result in results if result.audit.name == "behind" and result.audit in audits()),
        f"<p>Tables: <code>{escape(tables)}</code>. Audited on {now:%Y-%m-%dT%H:%M}Z.</p></header>",
        _section("Verdicts", "", _verdicts(results)),
        *_pictures(figures.received),
        *_latencies(figures),
    ]
    head = f"{_HEAD}<title>{scope} - totalorder audit</title></head>"
    return f"<!doctype html>\n{head}<body>\n{''.join(body)}</body></html>\n"


def _scope(figures: Figures) -> str:
    """Names the domain, and the period in whole seconds."""
    domain = "Unknown domain" if figures.domain is None else f"Domain {figures.domain}"
    if figures.period is None:
        return f"{domain}, no batches"
    first, last = (time.partition(".")[0].replace(" ", "T") for time in figures.period)
    return f"{domain}, from {first}Z to {last}Z"


def _behind(result: Result) -> str:
    """Names the subscribers in the report `behind`, whose rows would otherwise stay folded."""
    names = ", ".join(f"{row['subscriber']} ({row['events']:,})" for row in _as_dicts(result))
    return (
        f"<p>Behind, with the number of events: {escape(names)}{' and more' if result.more else ''}.</p>"
        if names
        else ""
    )


def _lost(rows: Sequence[Mapping[str, Any]]) -> str:
    """Describes the events that were lost, for all subscribers or for one."""
    locations = [
        f"{row['kafka_topic']}[{row['partition']}]@{row['first_lost']} to {row['last_lost']} "
        f"(Kafka's id {row['topic_id']}), {row['how']}{f' by {name}' if (name := row['subscriber']) else ''}, "
        f"at position {row['lost_g']:,}"
        for row in rows[:MAX_LOST]
    ]
    more = "; and more" if len(rows) > MAX_LOST else ""
    return f"Lost: {'; '.join(locations)}{more}."


def _headline(count: Mapping[Verdict, int], *, whole: bool) -> str:
    if count["violated"]:
        return '<h1 class="bad">A guarantee was violated</h1>'
    if not count["holds"]:
        return "<h1>There was nothing to check</h1>"
    asked = "that was checked" if whole and not count["empty"] else "that could be checked"
    return f'<h1 class="good">Every guarantee {asked} held</h1>'


def _section(title: str, text: str, content: str) -> str:
    return f"<section><h2>{title}</h2>{f'<p>{text}</p>' if text else ''}{content}</section>\n"


# --- verdicts ---------------------------------------------------------------------------------------------------------


def _verdicts(results: Sequence[Result]) -> str:
    rows = "".join(_verdict(result) for result in results)
    head = '<tr><th>audit</th><th>verdict</th><th class="number">rows examined</th><th class="number">seconds</th></tr>'
    return f'<div class="wide"><table class="verdicts"><thead>{head}</thead><tbody>{rows}</tbody></table></div>'


def _verdict(result: Result) -> str:
    audit = result.audit
    how = "".join(
        f"<p><b>{word}</b> {escape(text)}</p>"
        for word, text in (("Proves:", audit.proves), ("How:", audit.how), ("Limits:", audit.limits))
        if text
    )
    details = f"<details><summary>{escape(result.title)}</summary>{how}<pre>{escape(audit.sql)}</pre></details>"
    shown = (
        f"<details{' open' if result.verdict == 'violated' else ''}><summary>rows</summary>{_rows(result)}</details>"
    )
    return (
        f'<tr><td>{details}{shown if result.rows else ""}</td><td><span class="verdict {result.verdict}">'
        f'{result.verdict}</span></td><td class="number">{result.rows_examined:,}</td>'
        f'<td class="number">{result.seconds:.1f}</td></tr>'
    )


def _rows(result: Result) -> str:
    def line(tag: str, values: Sequence[object]) -> str:
        cells = (escape(_cell(value)) for value in values)
        return f"<tr>{''.join(f'<{tag}>{cell}</{tag}>' for cell in cells)}</tr>"

    more = "<p>… and more</p>" if result.more else ""
    rows = "".join(line("td", row) for row in result.rows)
    return f'<div class="wide"><table class="rows">{line("th", result.columns)}{rows}</table></div>{more}'


def _cell(value: object) -> str:
    if isinstance(value, bytes | bytearray):
        return value.decode("utf-8", "backslashreplace")
    return "" if value is None else str(value)


# --- who received what when -------------------------------------------------------------------------------------------

_WIDTH, _LEFT, _RIGHT, _LANE, _TOP = 1080, 150, 20, 34, 26
_LARGE, _SMALL = 13, 11
"""The font sizes of names and of axis labels in the charts."""
_COLOURS = 8


@dataclass(frozen=True, kw_only=True)
class _Dot:
    lane: int
    x: float
    received: Received


def _pictures(received: Sequence[Received]) -> Iterator[str]:
    if not received:
        return
    topics = {topic: at for at, (topic, _) in enumerate(Counter(one.topic for one in received).most_common())}
    legend = "".join(
        f'<span><i class="c{_colour(topics, topic)}"></i>{escape(topic)}</span>' for topic in list(topics)[:_COLOURS]
    ) + ('<span><i class="c8"></i>others</span>' if len(topics) > _COLOURS else "")
    index_of = {g: at for at, g in enumerate(sorted({one.g for one in received}))}
    yield _section(
        "Delivery order",
        f"Each column is one of {len(index_of)} events in total order, taken around the first out-of-order delivery if "
        "there is one, or else from the middle. A dot means that the subscriber received the event. The line "
        "follows its delivery order, so it only moves right while the subscriber follows the total order. A step "
        "back is red.",
        f'<div class="legend">{legend}</div>'
        f"{_lanes(received, _by_order(received, index_of), topics, _order_axis(index_of))}",
    )
    first, last = min(one.at_ms for one in received), max(one.at_ms for one in received)
    yield _section(
        "The same deliveries over time",
        "A line joins the deliveries of one event to neighbouring subscribers. Slower subscribers receive events "
        "later, so the lines slant. Two lines cross only where two subscribers disagree about the order, or "
        "where one runs handlers concurrently.",
        f'<div class="legend">{legend}</div>'
        f"{_lanes(received, _by_time(received, first, last), topics, _time_axis(first, last), joined=True)}",
    )


def _colour(topics: Mapping[str, int], topic: str) -> int:
    return min(topics[topic], _COLOURS)


def _lane_numbers(received: Sequence[Received]) -> dict[str, int]:
    return {name: lane for lane, name in enumerate(sorted({one.subscriber for one in received}))}


def _by_order(received: Sequence[Received], index_of: Mapping[int, int]) -> list[_Dot]:
    lanes, step = _lane_numbers(received), (_WIDTH - _LEFT - _RIGHT) / max(len(index_of) - 1, 1)
    return [_Dot(lane=lanes[one.subscriber], x=_LEFT + step * index_of[one.g], received=one) for one in received]


def _by_time(received: Sequence[Received], first: int, last: int) -> list[_Dot]:
    lanes, step = _lane_numbers(received), (_WIDTH - _LEFT - _RIGHT) / max(last - first, 1)
    return [_Dot(lane=lanes[one.subscriber], x=_LEFT + step * (one.at_ms - first), received=one) for one in received]


def _y(lane: float) -> float:
    return _TOP + _LANE * (lane + 0.5)


def _lanes(
    received: Sequence[Received], dots: Sequence[_Dot], topics: Mapping[str, int], axis: str, *, joined: bool = False
) -> str:
    lanes = _lane_numbers(received)
    height = _TOP + _LANE * len(lanes) + 12
    names = "".join(
        f'<text x="{_LEFT - 14}" y="{_y(lane) + 4:.1f}" text-anchor="end">{escape(_short(name))}'
        f'<title>{escape(name)}</title></text><line class="rail" x1="{_LEFT}" x2="{_WIDTH - _RIGHT}" '
        f'y1="{_y(lane):.1f}" y2="{_y(lane):.1f}"/>'
        for name, lane in lanes.items()
    )
    lines = _joins(dots, topics) if joined else _paths(dots)
    circles = "".join(_circle(dot, _colour(topics, dot.received.topic)) for dot in dots)
    return _svg(height, f"{axis}{names}{lines}{circles}", "Deliveries by subscriber")


def _circle(dot: _Dot, colour: int) -> str:
    one = dot.received
    when = datetime.fromtimestamp(one.at_ms / 1000, UTC).isoformat(timespec="milliseconds")
    tooltip = escape(f"{one.subscriber} received {one.topic}#{one.n} (g {one.g}) at {when}")
    return f'<circle class="c{colour}" cx="{dot.x:.1f}" cy="{_y(dot.lane):.1f}" r="5"><title>{tooltip}</title></circle>'


def _paths(dots: Sequence[_Dot]) -> str:
    """Draws each subscriber's delivery order. A step back is an arc below the lane."""
    found = []
    for one, other in pairwise(dots):
        if one.lane != other.lane:
            continue
        y = _y(one.lane)
        if other.x >= one.x:
            found.append(f'<path class="way" d="M{one.x:.1f} {y:.1f}H{other.x:.1f}"/>')
        else:
            middle = (one.x + other.x) / 2
            found.append(
                f'<path class="back" d="M{one.x:.1f} {y:.1f}Q{middle:.1f} {y + 26:.1f} {other.x:.1f} {y:.1f}"/>'
            )
    return "".join(found)


def _joins(dots: Sequence[_Dot], topics: Mapping[str, int]) -> str:
    dot_of = {(dot.lane, dot.received.g): dot for dot in dots}
    return "".join(
        f'<path class="join s{_colour(topics, dot.received.topic)}" d="M{dot.x:.1f} {_y(lane):.1f}'
        f'L{below.x:.1f} {_y(lane + 1):.1f}"/>'
        for (lane, g), dot in dot_of.items()
        if (below := dot_of.get((lane + 1, g)))
    )


def _order_axis(index_of: Mapping[int, int]) -> str:
    step = (_WIDTH - _LEFT - _RIGHT) / max(len(index_of) - 1, 1)
    shown = [(g, at) for g, at in index_of.items() if at % 8 == 0]
    return "".join(_tick(_LEFT + step * at, f"g {g:,}") for g, at in shown)


def _time_axis(first: int, last: int) -> str:
    parts = 4 if last - first >= 4 else min(last - first, 1)  # a shorter span would repeat labels
    return "".join(
        _tick(
            _LEFT + (_WIDTH - _LEFT - _RIGHT) * part / max(parts, 1),
            f"+{(last - first) * part / max(parts, 1):,.0f} ms",
        )
        for part in range(parts + 1)
    )


def _tick(x: float, text: str) -> str:
    anchor = "middle" if x < _WIDTH - 50 else "end"
    return f'<text class="tick" x="{x:.1f}" y="14" text-anchor="{anchor}">{text}</text>'


def _short(name: str) -> str:
    """Truncates a name to fit the left margin."""
    room = _LEFT - 18
    if _text_width(name, _LARGE) <= room:
        return name
    return next(part for end in range(len(name), -1, -1) if _text_width(part := f"{name[:end]}…", _LARGE) <= room)


def _text_width(text: str, size: float) -> float:
    """Estimates the width of text at this font size. It errs on the wide side, because the font is unknown."""
    return size * sum(1.05 if _is_wide(letter) else 0.62 for letter in text)


def _is_wide(letter: str) -> bool:
    return letter in "MW@%mw…—" or east_asian_width(letter) in "WF"


def _svg(height: float, content: str, label: str) -> str:
    picture = f'<svg viewBox="0 0 {_WIDTH} {height:.0f}" role="img" aria-label="{label}">{content}</svg>'
    return f'<div class="wide">{picture}</div>'


# --- latencies --------------------------------------------------------------------------------------------------------

_FLOOR, _TALL = 160, 136
"""The histogram's baseline and its maximum bar height."""
_MAX_STEPS = 4
_HISTOGRAM = "in milliseconds; bar height: number of deliveries"
_STAGES = (
    ("to_stamp", "publish → stamp"),
    ("stamp_to_delivery", "stamp → deliver"),
    ("to_delivery", "publish → deliver"),
    ("to_old_receipt", "publish → receipt before 0.7.0"),
)


def _latencies(figures: Figures) -> Iterator[str]:
    whole = next((row for row in figures.percentiles if row["topic"] is None and row["subscriber"] is None), None)
    if whole is None or not figures.bins:
        return

    part = figures.charted
    label = dict(_STAGES)[part]
    text = f"{sum(figures.bins.values()):,} first deliveries, from the Kafka record's timestamp to the application."
    if whole.get("stamp_to_delivery_p50", 0) < 0:
        text += " A negative time means that a live subscriber got the event before its stamp."
    if "to_old_receipt_p50" in whole:
        text += " Rows from releases before 0.7.0 give only an upper limit, because they can have the stamp's time."
    yield _section("Delivery latency", text, _stages(whole) + _histogram(figures.bins, label))

    for kind in ("topic", "subscriber"):
        rows = [row for row in figures.percentiles if row[kind] is not None and f"{part}_p50" in row]
        busiest = sorted(rows, key=lambda row: -row["deliveries"])[: MAX_GROUPS if kind == "topic" else None]
        note = f"The {len(busiest)} busiest of {len(rows)}. " if len(busiest) < len(rows) else ""
        yield _section(
            f"{label.capitalize()}, by {kind}",
            f"{note}Times are in milliseconds. The bar spans the median to the 95th percentile, and the line extends "
            "to the 99th.",
            _bars(kind, busiest, part),
        )


def _stages(whole: Mapping[str, Any]) -> str:
    head = "".join(f'<th class="number">{name}</th>' for name in ("p50", "p95", "p99"))
    rows = "".join(
        f"<tr><td>{label}</td>"
        + "".join(f'<td class="number">{whole[f"{stage}_{p}"]:,} ms</td>' for p in ("p50", "p95", "p99"))
        + "</tr>"
        for stage, label in _STAGES
        if f"{stage}_p50" in whole
    )
    return f'<div class="wide"><table class="stages"><tr><th></th>{head}</tr>{rows}</table></div>'


def _histogram(bins: Mapping[int, int], label: str) -> str:
    low, high = min(bins), max(bins)
    counts = _round_steps(max(bins.values()))
    left = 14 + max(_text_width(f"{count:,}", _SMALL) for count in counts)
    width = min((_WIDTH - left - 40) / (high - low + 1), 60)
    right = left + width * (high - low + 1)
    shown = all(_text_width(f"{count:,}", _SMALL) < width for count in bins.values())
    content = [_count_line(count, counts[-1], left, right) for count in counts]
    content += [
        _bin(number, bins[number], counts[-1], left + width * (number - low), width, shown=shown)
        for number in sorted(bins)
    ]
    content.append(_bin_ticks(low, high, left, width))
    content.append(f'<text class="tick" x="{left:.1f}" y="{_FLOOR + 36}">{label} {_HISTOGRAM}</text>')
    return _svg(_FLOOR + 44, "".join(content), "Deliveries by latency")


def _round_steps(maximum: int) -> list[int]:
    """Returns 0 and a few round numbers, the last of which is at least `maximum`."""
    step = next(
        factor * 10**power for power in range(20) for factor in (1, 2, 5) if factor * 10**power * _MAX_STEPS >= maximum
    )
    return list(range(0, maximum + step, step))


def _count_line(count: int, maximum: int, left: float, right: float) -> str:
    y = _FLOOR - _TALL * count / maximum
    return (
        f'<text class="tick" x="{left - 8:.1f}" y="{y + 4:.1f}" text-anchor="end">{count:,}</text>'
        f'<line class="rail" x1="{left:.1f}" x2="{right:.1f}" y1="{y:.1f}" y2="{y:.1f}"/>'
    )


def _bin(number: int, count: int, maximum: int, x: float, width: float, *, shown: bool) -> str:
    tall = max(_TALL * count / maximum, 1)  # keeps very small bins visible
    tooltip = f"<title>{_edge(number)} to {_edge(number + 1)} ms: {count:,} deliveries</title>"
    size = f'x="{x + 1:.1f}" y="{_FLOOR - tall:.1f}" width="{width - 2:.1f}" height="{tall:.1f}"'
    coordinates = f'x="{x + width / 2:.1f}" y="{_FLOOR - tall - 4:.1f}"'
    text = f'<text class="tick" {coordinates} text-anchor="middle">{count:,}</text>' if shown else ""
    return f'<rect class="bar" {size}>{tooltip}</rect>{text}'


def _bin_ticks(low: int, high: int, left: float, width: float) -> str:
    """Labels the bin edges. If not all labels fit, it labels whole doublings only."""
    room = 12 + max(_text_width(_edge(number), _SMALL) for number in (low, high + 1))
    step = (
        1
        if width >= room
        else next(
            doublings * _BINS_A_DOUBLING for doublings in range(1, 100) if doublings * _BINS_A_DOUBLING * width >= room
        )
    )
    return "".join(
        f'<text class="tick" x="{left + width * (number - low):.1f}" y="{_FLOOR + 18}" text-anchor="middle">'
        f"{_edge(number)}</text>"
        for number in range(low, high + 2)
        if number % step == 0
    )


def _edge(number: int) -> str:
    """Formats a bin's start in milliseconds, precisely enough to differ from its neighbours."""
    start = 2 ** (number / _BINS_A_DOUBLING)
    return f"{start:,.0f}" if start >= 10 else f"{start:.1f}"


def _bars(kind: str, rows: Sequence[Mapping[str, Any]], part: str) -> str:
    captions = [" / ".join(f"{row[f'{part}_{p}']:,}" for p in ("p50", "p95", "p99")) for row in rows]
    room = 16 + max((_text_width(text, _SMALL) for text in captions), default=0)
    maximum = max((row[f"{part}_p99"] for row in rows), default=0)
    scale = (_WIDTH - _LEFT - room) / max(maximum, 1)
    content = [
        _bar(kind, row, part, text, scale, 8 + 24 * at)
        for at, (row, text) in enumerate(zip(rows, captions, strict=True))
    ]
    content.append(f'<line class="rail" x1="{_LEFT}" x2="{_LEFT}" y1="4" y2="{24 * len(rows) + 4}"/>')
    return _svg(24 * len(rows) + 12, "".join(content), f"Latency by {kind}")


def _bar(kind: str, row: Mapping[str, Any], part: str, caption: str, scale: float, y: float) -> str:
    p50, p95, p99 = (_LEFT + scale * max(row[f"{part}_{p}"], 0) for p in ("p50", "p95", "p99"))
    return (
        f'<text x="{_LEFT - 14}" y="{y + 12}" text-anchor="end">{escape(_short(row[kind]))}'
        f"<title>{escape(row[kind])}</title></text>"
        # The vertical end cap is drawn even if both percentiles are equal.
        f'<path class="whisker" d="M{p95:.1f} {y + 8}H{p99:.1f}M{p99:.1f} {y + 2}V{y + 14}"/>'
        f'<rect class="bar" x="{p50:.1f}" y="{y + 2}" width="{max(p95 - p50, 2):.1f}" height="12" rx="2"/>'
        f'<circle class="median" cx="{p50:.1f}" cy="{y + 8}" r="4"/>'
        f'<text class="tick" x="{p99 + 8:.1f}" y="{y + 12}">{caption}</text>'
    )


_HEAD = (
    """<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<meta name="color-scheme" content="light dark"><style>
:root{--ground:#fbfbfa;--text:#1d2125;--dim:#687076;--line:#d9dcdf;--card:#fff;--good:#18794e;--bad:#c62a2f;--bar:#4a7bd0;
--c0:#3b6fd4;--c1:#d9692b;--c2:#2f9e68;--c3:#a24bb5;--c4:#b8860b;--c5:#1797a6;--c6:#c9405f;--c7:#6d7a3a;--c8:#868e96}
@media(prefers-color-scheme:dark){:root{--ground:#15181b;--text:#e6e8ea;--dim:#9ba1a6;--line:#33393e;--card:#1c2024;
--good:#4cc38a;--bad:#ff6369;--bar:#6f9be8;--c0:#6f9ff0;--c1:#f0935c;--c2:#5cc794;--c3:#c983dc;--c4:#dcb04a;--c5:#4fc3d1;
--c6:#ee7b95;--c7:#a9b76c;--c8:#9ba1a6}}
*{box-sizing:border-box}
body{margin:0 auto;max-width:1160px;padding:32px 24px;background:var(--ground);color:var(--text);
font:15px/1.5 system-ui,sans-serif}h1{margin:0;font-size:30px}h2{margin:0 0 4px;font-size:18px}
p{margin:4px 0;max-width:85ch}header,section{margin-bottom:24px}
section{background:var(--card);border:1px solid var(--line);border-radius:8px;padding:16px 20px}
section>p,header p{color:var(--dim)}header .scope{color:var(--text);font-size:17px;overflow-wrap:anywhere}
.kind{text-transform:uppercase;letter-spacing:.08em;font-size:12px}
.good{color:var(--good)}.bad{color:var(--bad)}table{border-collapse:collapse;width:100%}
td,th{padding:6px 12px 6px 0;text-align:left;vertical-align:top;border-bottom:1px solid var(--line)}
th{color:var(--dim);font-weight:500;font-size:13px}
.number{text-align:right;font-variant-numeric:tabular-nums;white-space:nowrap}
.verdict{font-weight:600;font-size:13px;padding:1px 8px;border-radius:9px;border:1px solid currentColor;
color:var(--dim)}.verdict.holds{color:var(--good)}
.verdict.violated{color:#fff;background:var(--bad);border-color:var(--bad)}summary{cursor:pointer}
details details,details p,details pre{margin-left:16px}td>details+details{margin-left:16px}
@media(max-width:600px){body{padding:16px 8px}section{padding:12px}}
.verdicts td:first-child{min-width:230px}.verdicts summary{font-weight:500;overflow-wrap:break-word}
td>details+details>summary{color:var(--dim);font-weight:400;font-size:13px}
pre{overflow:auto;font-size:12px;padding:10px;background:var(--ground);border:1px solid var(--line);border-radius:6px}
.wide{overflow-x:auto}.rows{font-size:13px;width:auto}.rows td,.rows th{padding:2px 14px 2px 0;white-space:nowrap}
.stages{width:auto;margin:8px 0 16px}.stages td,.stages th{padding-right:32px}
code{font-size:13px;overflow-wrap:anywhere}summary,.legend span{overflow-wrap:anywhere}
svg{display:block;width:100%;min-width:720px;height:auto;margin-top:8px;font:13px system-ui,sans-serif}
text{fill:var(--text)}
.tick{fill:var(--dim);font-size:11px}.rail{stroke:var(--line)}.way{stroke:var(--dim);stroke-width:1.5;opacity:.6}
.back{stroke:var(--bad);stroke-width:2.5;fill:none}.join{stroke-width:1.5;opacity:.55}circle{stroke:var(--card)}
.bar{fill:var(--bar)}.whisker{stroke:var(--bar);stroke-width:2;fill:none}.median{fill:var(--text)}
.legend{display:flex;flex-wrap:wrap;gap:4px 16px;margin-top:8px;font-size:13px}
.legend i{display:inline-block;width:10px;height:10px;border-radius:50%;margin-right:6px}section{break-inside:avoid}
"""
    + "".join(f".c{n}{{fill:var(--c{n});background:var(--c{n})}}.s{n}{{stroke:var(--c{n})}}" for n in range(9))
    + """
</style>"""
)
