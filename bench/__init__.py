"""The benchmarks. docs/performance/ has their results, and the docstring of each `command.py` has its method.

Workloads are seeded, and speeds are compared as ratios within one run. A trial is one measurement, and the trials of
the things being compared alternate.

To add a benchmark, write `NAME/command.py` with a function `run(request: Request) -> Outcome`, and add its name and
options to the table in `totalorder/cli/bench.py`. Choose the sizes with `request.size.pick`, or with a table `PLANS` if
there are many. The command prints the outcome as tables or JSON. `kernel` is a short example, and `harness` has the
shared parts.
"""
