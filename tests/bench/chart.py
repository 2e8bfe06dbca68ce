#!/usr/bin/env python3
"""Turns the JSON output of `luna-bench run --json FILE` into the first table and the chart of docs/reference/performance.md.

    chart.py FILE CHART.svg

It uses the random I/O rows of block devices. The table goes to the standard output.
"""

import json
import re
import sys
from dataclasses import dataclass

IO_BYTES = 4096
BAR_LEFT = 250
FULL_BAR_WIDTH = 380
ROW_HEIGHT = 24
TOP = 56


@dataclass(frozen=True, order=True)
class Result:
    lun_latency_ms: int
    depth: int
    operation: str
    iops: float
    bare_iops: float

    @property
    def ratio(self) -> float:
        return self.iops / self.bare_iops


def read_results(path: str) -> list[Result]:
    with open(path, encoding="utf-8") as file:
        rows = json.load(file)["bars"]
    results = []
    for row in rows:
        name = re.fullmatch(r"rand(read|write)-(\d+)", row["row"])
        if name and row["lun"] == "device" and row["median"] and row["reference"]:
            results.append(Result(row["latency_ms"], int(name[2]), name[1], row["median"], row["reference"]))
    if not results:
        sys.exit(f"chart.py: {path} has no random I/O on a block device; run luna-bench with --device")
    return sorted(results)


def table(results: list[Result]) -> str:
    lines = ["| LUN latency | queue depth | I/O | bare LUN, IOPS | Luna, IOPS | MB/s | latency | ratio |", "|---|---|---|---|---|---|---|---|"]
    for result in results:
        megabytes = result.iops * IO_BYTES / 1e6
        # Little's law: the mean latency is the number of I/Os in flight divided by their rate.
        latency_ms = 1000 * result.depth / result.iops
        lines.append(
            f"| {result.lun_latency_ms} ms | {result.depth} | {result.operation} | {result.bare_iops:,.0f} | {result.iops:,.0f} "
            f"| {megabytes:,.1f} | {latency_ms:.2f} ms | {result.ratio:.2f} |"
        )
    return "\n".join(lines)


def chart(results: list[Result]) -> str:
    height = TOP + ROW_HEIGHT * len(results) + 12
    full = BAR_LEFT + FULL_BAR_WIDTH
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="760" height="{height}" font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        '<text x="12" y="22" font-weight="bold">4 KiB random I/O on an image file: IOPS relative to the bare LUN</text>',
        f'<text x="{full}" y="{TOP - 10}" text-anchor="middle" fill="#555">bare LUN</text>',
        f'<line x1="{full}" y1="{TOP - 4}" x2="{full}" y2="{height - 8}" stroke="#555" stroke-dasharray="4 3"/>',
    ]
    for index, result in enumerate(results):
        top = TOP + ROW_HEIGHT * index
        width = round(FULL_BAR_WIDTH * result.ratio)
        color = "#2b6cb0" if result.operation == "read" else "#c05621"
        label = f"{result.lun_latency_ms} ms LUN, queue depth {result.depth}, {result.operation}"
        parts += [
            f'<text x="{BAR_LEFT - 8}" y="{top + 14}" text-anchor="end">{label}</text>',
            f'<rect x="{BAR_LEFT}" y="{top}" width="{width}" height="18" fill="{color}"/>',
            f'<text x="{BAR_LEFT + width - 6}" y="{top + 14}" text-anchor="end" fill="white">{result.ratio:.2f}</text>',
        ]
    return "\n".join([*parts, "</svg>\n"])


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    results = read_results(sys.argv[1])
    with open(sys.argv[2], "w", encoding="utf-8") as file:
        file.write(chart(results))
    print(table(results))


if __name__ == "__main__":
    main()
