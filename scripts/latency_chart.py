"""Draws the README's chart from the latency table in docs/performance/rates.md. Run it after changing that table."""

from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

DOCS = Path(__file__).resolve().parent.parent / "docs"


def main() -> None:
    table = (
        (DOCS / "performance/rates.md").read_text(encoding="utf-8").partition("| live p50 |")[2].partition("\n\n")[0]
    )
    rows = [line.replace(",", "").split("|")[2:5] for line in table.splitlines() if line.startswith("| 4 |")]
    rates, live, plain = ([int(cell) for cell in column] for column in zip(*rows, strict=True))
    figure = Figure(figsize=(6.4, 2.8), layout="constrained")
    axes = figure.subplots()
    axes.loglog(rates, live, "o-", color="tab:blue", label="totalorder, live=True")
    axes.loglog(rates, plain, "s-", color="tab:gray", label="plain consumer, no common order")
    axes.set_xticks(rates, [f"{rate:,}" for rate in rates])
    axes.set_yticks(ticks := [5, 10, 20, 50, 100], map(str, ticks))
    axes.set(xlabel="Events per second, in 4 partitions on two cores", ylabel="Median latency, ms")
    axes.minorticks_off()
    axes.grid(alpha=0.3)
    axes.legend()
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "totalorder"}):
        figure.savefig(DOCS / "figures/latency.svg", metadata={"Date": None})


if __name__ == "__main__":
    main()
