"""The arguments, the messages and the exit code of ``wavelet compare``."""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from wavelet._utils.termination import exiting_on_termination
from wavelet._utils.text.terminal import tolerate_any_character
from wavelet.integrations.launcher.command import add_launch_arguments, read_launch
from wavelet.integrations.launcher.script import module_named_like_wavelet
from wavelet.tape.switches import flag_for
from wavelet.tools.compare.probe import MIN_UPDATES, UPDATES_ON_CPU, UPDATES_ON_GPU
from wavelet.tools.compare.runs import ScriptFailed, is_first_rank, run_both
from wavelet.tools.compare.verdict import describe, judge
from wavelet.tools.report.outputfile import JsonFile

_NOTICE = (
    "wavelet compare: the script runs twice, under python and under wavelet run. Each run is killed after "
    "{} updates, so that no finally block or exit handler runs. What it saves before then is saved by both runs."
)
_HAS_LAUNCHER = "both runs have had Wavelet: leave wavelet run out of the script's command."
_LACKS_LAUNCHER = (
    "neither run has had Wavelet, since the script trains in a process that it starts: compare the script that "
    "this process runs, if there is one."
)
_INTERRUPTED = 130


def compare(arguments: Sequence[str]) -> int:
    """Run the command, and return its exit code. Under torchrun, only the first rank prints and judges."""
    parser = _parser()
    given = parser.parse_args(arguments)
    launch = read_launch(parser, given)
    if own_module := module_named_like_wavelet(launch.target, is_module=launch.is_module):
        parser.error(f"{own_module} has the name of Wavelet's package: rename it")
    if given.updates is not None and given.updates < MIN_UPDATES:
        parser.error(f"--updates must be at least {MIN_UPDATES}")
    try:
        result_file = JsonFile(given.json, force=given.force) if given.json and is_first_rank() else None
    except ValueError as error:
        parser.error(str(error))

    tolerate_any_character(sys.stdout)
    if is_first_rank():
        print(_NOTICE.format(given.updates or f"{UPDATES_ON_CPU} (on a GPU {UPDATES_ON_GPU})"), file=sys.stderr)
    script = [*["-m"] * launch.is_module, launch.target, *launch.arguments]
    flags = [flag_for(name, value) for name, value in launch.options.items()]
    try:
        with exiting_on_termination():
            plain, ours = run_both(script, flags, given.updates)
    except ScriptFailed as failure:
        print(f"wavelet compare: {failure}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return _INTERRUPTED
    if plain is None or ours is None:
        return 0
    if plain.record.has_launcher or not ours.record.has_launcher:
        print(f"wavelet compare: {_HAS_LAUNCHER if plain.record.has_launcher else _LACKS_LAUNCHER}", file=sys.stderr)
        return 1
    verdict = judge(plain, ours, changes_update="update" in launch.options or "exchange" in launch.options)
    if result_file is not None:
        result_file.write({"command": "compare", "script": script, "flags": flags, **asdict(verdict)})
    print(describe(verdict))
    return int(verdict.gradient.differs)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "wavelet compare",
        usage="wavelet compare [OPTIONS] (SCRIPT | COMMAND | -m MODULE) [ARGS ...]",
        description="Run a training script with and without Wavelet, and compare its speed, memory and gradient.",
        epilog="On several ranks: torchrun --nproc-per-node 2 -m wavelet compare --waves train.py",
        allow_abbrev=False,
    )
    default = f"{UPDATES_ON_CPU}, and on a GPU {UPDATES_ON_GPU}"
    parser.add_argument("--updates", type=int, metavar="N", help=f"Stop each run after N updates (default: {default}).")
    parser.add_argument("--json", type=Path, metavar="FILE", help="Also write the results to this file.")
    parser.add_argument("--force", action="store_true", help="Overwrite that file.")
    add_launch_arguments(parser)
    return parser
