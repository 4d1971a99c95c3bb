"""Feeds mutated and enlarged samples to every decoder for a given time (`make fuzz`).

There are two engines. The built-in one is seeded and understands JSON. atheris, if installed, is coverage-guided and
writes its findings to .cache/fuzz. Both stop at the first input that raises anything but a totalorder error or uses too
much time or memory, and print how to reproduce it.
"""

import argparse
import random
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests" / "support"))
_FOUND = Path(".cache") / "fuzz"


def by_seed(seed: int, seconds: float, only: str) -> int:
    """Runs consecutive seeds, starting at `seed`, for `seconds`. Returns the exit code."""
    from builders.hostile_input import TARGETS, attack, mutated

    targets = [target for target in TARGETS if only in target.name]
    ends_s, tried, decoded = time.monotonic() + seconds, 0, 0
    while time.monotonic() < ends_s:
        for target in targets:
            data = mutated(target, random.Random(f"{seed} {target.name}"))
            try:
                decoded += attack(target, data)
            except BaseException as error:
                if not isinstance(error, KeyboardInterrupt):
                    again = f'make fuzz SEED={seed} SECONDS=0.001 ONLY="{target.name}"'
                    print(f"fuzz: {target.name} at seed {seed}: {error!r}\nfuzz: repeat it: {again}", file=sys.stderr)
                raise
            tried += 1
        seed += 1
    print(f"fuzz: {tried:,} inputs in {seconds:g} s, {decoded:,} decoded, the others rejected; next seed {seed}")
    return 0


def by_coverage(seconds: float, only: str) -> None:
    """Runs atheris. The first byte of its input selects the target, and the rest is passed to that target."""
    import atheris
    import pandas  # noqa: F401  # Otherwise pyarrow imports it lazily, and those seconds count against an input.

    import totalorder.sequencer.kernel  # noqa: F401  # Import it first: numba cannot compile instrumented code.

    with atheris.instrument_imports(include=["totalorder.sequencer", "totalorder.streaming.checkpoint.domain_record"]):
        from builders.hostile_input import TARGETS, attack

    targets = [target for target in TARGETS if only in target.name]
    corpus = _FOUND / "corpus"
    corpus.mkdir(parents=True, exist_ok=True)
    for at, target in enumerate(targets):
        for number, sample in enumerate(target.samples):
            (corpus / f"sample-{at}-{number}").write_bytes(bytes([at]) + sample)

    def one(data: bytes) -> None:
        if data:
            attack(targets[data[0] % len(targets)], data[1:])

    options = [f"-max_total_time={int(seconds)}", f"-artifact_prefix={_FOUND}/", "-timeout=10", "-rss_limit_mb=2048"]
    atheris.Setup([sys.argv[0], *options, str(corpus)], one)
    atheris.Fuzz()


def main() -> int:
    """Parses the command line and runs the selected engine."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--only", default="", help="run only the targets whose name contains this text")
    parser.add_argument("--engine", choices=["seed", "atheris"], default="seed")
    given = parser.parse_args()
    if given.engine == "seed":
        return by_seed(given.seed, given.seconds, given.only)
    by_coverage(given.seconds, given.only)
    return 0


if __name__ == "__main__":
    sys.exit(main())
