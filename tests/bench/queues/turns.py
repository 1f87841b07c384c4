"""Measures running servers in turns, with RabbitMQ's PerfTest or with the Java client of RocketMQ or ActiveMQ.

    turns.py amqp|rocketmq|openwire CLASSPATH NAME=HOST:PORT=PID...

The first server is compared with each of the others. The process must run on this machine, because its CPU time and its
memory are read from /proc. Each side is warmed up before each row. See docs/reference/benchmarks.md.
"""

import argparse
import os
import pathlib
import re
import statistics
import subprocess
import uuid

HERE = pathlib.Path(__file__).resolve().parent
RATES = {"1,000/s": 1_000, "5,000/s": 5_000, "flat-out": 0}
# JMS sends synchronously, so each row also has a number of producers.
JMS_LOADS = {"1,000/s": (1_000, 10), "one producer": (0, 1), "fifty producers": (0, 50)}
# The load's first seconds are not measured, because its JVM is still compiling.
SETTLE_SECONDS = 10
# A turn at a fixed rate is reported as unequal if it misses the rate by more than this share.
RATE_TOLERANCE = 0.03


def cpu_seconds(pid):
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_mb(pid):
    return int(pathlib.Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6


def command(options, address, rate, seconds):
    java, name = ["java", "-XX:+UseSerialGC", "-cp", options.classpath], f"bench-{uuid.uuid4().hex[:8]}"
    if options.protocol == "rocketmq":
        return [*java, str(HERE / "Load.java"), address, name, str(rate), str(seconds)]
    if options.protocol == "openwire":
        return [*java, str(HERE / "JmsLoad.java"), address, name, *map(str, rate), str(seconds)]
    flags = f"--uri amqp://{address} --quorum-queue --queue {name} --size 1024 --confirm 500 --qos 500 --multi-ack-every 50 --time {seconds}"
    return [*java, "com.rabbitmq.perf.PerfTest", *flags.split(), *(["--rate", str(rate)] if rate else [])]


def turn(options, address, pid, rate, seconds):
    """Returns the received messages per second, the server's CPU time for each in microseconds, and its memory."""
    samples = []
    with subprocess.Popen(command(options, address, rate, SETTLE_SECONDS + seconds), stdout=subprocess.PIPE, text=True) as load:
        for line in load.stdout:
            if received := re.search(r"time:? ([\d.]+) ?s.*received: (\d+) msg/s", line):
                samples.append((float(received[1]), int(received[2]), cpu_seconds(pid)))
    first, *rest = [sample for sample in samples if sample[0] >= SETTLE_SECONDS]
    messages = sum(now[1] * (now[0] - before[0]) for before, now in zip([first, *rest], rest))
    return messages / (rest[-1][0] - first[0]), (rest[-1][2] - first[2]) / messages * 1e6, resident_mb(pid)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("protocol", choices=["amqp", "rocketmq", "openwire"])
    parser.add_argument("classpath")
    parser.add_argument("sides", nargs="+", type=lambda text: text.split("="))
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--seconds", type=int, default=15)
    parser.add_argument("--warm-up", type=int, default=40, help="seconds of full load for each side before the first row")
    options = parser.parse_args()
    rows = JMS_LOADS if options.protocol == "openwire" else RATES
    *_, heaviest = rows.values()
    for _, address, pid in options.sides if options.warm_up else []:
        turn(options, address, pid, heaviest, options.warm_up)
    for row, rate in rows.items():
        rounds = [[turn(options, address, pid, rate, options.seconds) for _, address, pid in options.sides] for _ in range(options.rounds)]
        for index, (name, *_) in enumerate(options.sides):
            received, cpu, memory = (statistics.mean(column) for column in zip(*(turns[index] for turns in rounds)))
            ratios = [", ".join(f"{turns[0][column] / turns[index][column]:.2f}" for turns in rounds) for column in (0, 1)]
            compared = f"; the first side has {ratios[0]} of its rate and {ratios[1]} of its CPU" if index else ""
            print(f"{row}, {name}: {received:.0f} messages/s, {cpu:.1f} µs of CPU each, {memory:.0f} MB{compared}", flush=True)
            target = rate[0] if options.protocol == "openwire" else rate
            if missed := [f"{turns[index][0]:.0f}" for turns in rounds if target and abs(turns[index][0] / target - 1) > RATE_TOLERANCE]:
                print(f"The loads of this row are unequal, because {name} had turns at {', '.join(missed)} messages/s.", flush=True)


if __name__ == "__main__":
    main()
