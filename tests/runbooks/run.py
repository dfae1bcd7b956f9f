"""Runs the procedures in docs/operations as written, and fails if one has no test. It needs root and iproute2:

    sudo python3 -B tests/runbooks/run.py target/debug/coracle [FILTER]

Each `test_` function in a `test_*.py` file receives its own machines. A file's `NOT_RUN` lists the sections that cannot
run here, with the reason.
"""

import importlib
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from _manual import MANUAL, used
from _site import ADDRESSES, Site

MODULES = [importlib.import_module(file.stem) for file in sorted(Path(__file__).parent.glob("test_*.py"))]
TESTS = {
    f"{module.__name__}.{name}": test
    for module in MODULES
    for name, test in vars(module).items()
    if name.startswith("test_")
}
NOT_RUN = {name: reason for module in MODULES for name, reason in getattr(module, "NOT_RUN", {}).items()}
COVERED = "covered: "


def run_here(binary: Path, name: str) -> None:
    site = Site(binary)
    try:
        TESTS[name](site)
    except Exception:
        for host in filter(site.log, ADDRESSES):
            print(f"== {host}", *site.log(host).splitlines()[-12:], sep="\n")
        raise
    print(*(COVERED + procedure for procedure in used), sep="\n")


def run_isolated(binary: Path, name: str) -> bool:
    """Runs a test in namespaces that no process, mount or packet can leave."""
    isolate = ["unshare", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
    command, start = [*isolate, sys.executable, "-Bu", __file__, str(binary), "--isolated", name], time.monotonic()
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    lines = done.stdout.splitlines()
    used.update(line.removeprefix(COVERED) for line in lines if line.startswith(COVERED))
    result = "\n".join([*lines[-120:], "FAILED"]) if done.returncode else "ok"
    print(f"{result}  {name} ({time.monotonic() - start:.0f} s)", flush=True)
    return done.returncode == 0


def check_coverage() -> None:
    expected = [item for name, section in MANUAL.items() if name not in NOT_RUN for item in section.procedures()]
    problems = [f"no test runs {procedure}" for procedure in expected if procedure not in used]
    problems += [f"NOT_RUN lists an unknown section: {name}" for name in NOT_RUN if name not in MANUAL]
    if problems:
        sys.exit("\n".join(problems))
    print(f"ran {len(expected)} procedures", *(f"not run: {name}: {why}" for name, why in NOT_RUN.items()), sep="\n")


def main(binary: Path, pattern: str = "") -> None:
    names = [name for name in TESTS if pattern in name]
    if not names:
        sys.exit(f"no test matches {pattern!r}")
    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(lambda name: run_isolated(binary, name), names))
    if not all(results):
        sys.exit(f"{results.count(False)} of {len(results)} tests failed")
    if not pattern:
        check_coverage()


if __name__ == "__main__":
    match sys.argv[1:]:
        case [program, "--isolated", test_name]:
            run_here(Path(program), test_name)
        case [program, *rest] if len(rest) <= 1 and os.geteuid() == 0 and Path(program).is_file():
            main(Path(program).resolve(), *rest)
        case _:
            sys.exit(f"usage, as root: {sys.argv[0]} BINARY [FILTER]")
