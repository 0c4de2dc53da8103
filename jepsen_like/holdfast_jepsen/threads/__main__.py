"""Repeats one seed of the thread simulation: `python -m holdfast_jepsen.threads SEED`."""

import argparse
import sys

from holdfast_jepsen.threads.workload import run_seed

if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m holdfast_jepsen.threads")
    parser.add_argument("seed", type=int)
    report = run_seed(parser.parse_args().seed)
    print(f"{report.lines} lines; reached {dict(report.reached)}")
    print("\n".join(report.violations) or "valid")
    sys.exit(bool(report.violations))
