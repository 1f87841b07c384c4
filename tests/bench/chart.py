"""Draws docs/reference/benchmarks.svg from the outputs of the four comparisons in tests/bench/results.

    python3 tests/bench/chart.py > docs/reference/benchmarks.svg
"""

import html
import pathlib
import re
import statistics

RESULTS = pathlib.Path(__file__).resolve().parent / "results"
PEERS = {"pulsar": "Apache Pulsar", "kafka": "Apache Kafka, without syncs", "amqp": "RabbitMQ", "rocketmq": "RocketMQ"}
WIDTH = 760
LINE_HEIGHT = 20
BARS_LEFT = 320
# The length of a bar for a ratio of 1.
UNIT = 300
# A longer bar is cut at this ratio, so that its figure stays in the picture.
LONGEST = 1.3


def ratios_of(output: str) -> list[tuple[str, float]]:
    """Returns each load with its CPU ratio, from a table of `bench` or from the lines of turns.py."""
    ratios = []
    for line in output.splitlines():
        if row := re.match(r"\| (.+?) \|.*?\*\*([\d.]+)\*\*", line):
            ratios.append((row[1], float(row[2])))
        elif row := re.match(r"(\S+), \w+: .* of its rate and (.+) of its CPU", line):
            ratios.append((row[1], statistics.mean(float(ratio) for ratio in row[2].split(", "))))
    return ratios


def text(x: float, y: int, content: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y}" {attributes}>{html.escape(content)}</text>'


def main() -> None:
    y = 26
    shapes = [text(12, y, "Magnetar's server CPU time for each message, as a fraction of the other system's", 'font-weight="bold"')]
    y += LINE_HEIGHT
    shapes.append(text(BARS_LEFT + UNIT, y, "equal", 'text-anchor="middle"'))
    top = y + 6
    for name, title in PEERS.items():
        y += LINE_HEIGHT + 4
        shapes.append(text(12, y, title, 'font-weight="bold"'))
        for load, ratio in ratios_of((RESULTS / f"{name}.txt").read_text()):
            y += LINE_HEIGHT
            colour = "#2f6db5" if ratio <= 1 else "#c2571a"
            length = min(ratio, LONGEST) * UNIT
            shapes.append(text(BARS_LEFT - 8, y, load, 'text-anchor="end"'))
            shapes.append(f'<rect x="{BARS_LEFT}" y="{y - 12}" width="{length:.0f}" height="14" fill="{colour}"/>')
            shapes.append(text(BARS_LEFT + length + 6, y, f"{ratio:.2f}"))
    height = y + LINE_HEIGHT
    print(f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" font-family="sans-serif" font-size="13">')
    print('<rect width="100%" height="100%" fill="white"/>')
    print(f'<path d="M{BARS_LEFT + UNIT} {top}V{y + 6}" stroke="#999" stroke-dasharray="4"/>')
    print("\n".join(shapes))
    print("</svg>")


if __name__ == "__main__":
    main()
