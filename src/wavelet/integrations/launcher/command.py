"""``wavelet run``. It bypasses the other commands' program, which sets up streams, warnings and ranks for itself."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from wavelet.integrations.launcher.patch import CommandPatch, options_for
from wavelet.integrations.launcher.script import (
    forget_wavelet,
    hide_launcher_in_traceback,
    module_named_like_wavelet,
    run_module,
    run_script,
)
from wavelet.integrations.summary import SUMMARY


def launch(arguments: Sequence[str]) -> None:
    """Run the script that the arguments after ``run`` name. Whatever ends the script is raised from here."""
    parser = _parser()
    given = parser.parse_args(arguments)
    words = given.script[1:] if given.script[:1] == ["--"] else given.script
    if not words:
        parser.error("name a script, or a module after -m")
    target, *scripts_arguments = words
    if not given.is_module and not Path(target).exists():
        hint = ". Write wavelet run in place of python, and not before it" if target.startswith("python") else ""
        parser.error(f"there is no file {target!r}{hint}")
    try:
        fast_evaluation = not given.no_fast_evaluation
        options = options_for(given.budget, fast_evaluation=fast_evaluation, waves=given.waves, skip=given.skip)
    except ValueError as error:
        parser.error(str(error))

    flags = [] if given.budget is None else [f"--budget={given.budget}"]
    if given.no_fast_evaluation:
        flags.append("--no-fast-evaluation")
    if given.waves:
        flags.append("--waves")
    if given.skip:
        flags.append("--skip")
    if own_module := module_named_like_wavelet(target, is_module=given.is_module):
        budget_note = "" if given.budget is None else " and without the budget"
        print(
            f"Wavelet: the script runs without optimizations{budget_note}, because {own_module} has the name of "
            "Wavelet's package. Rename that module to get them.",
            file=sys.stderr,
        )
        forget_wavelet()
    else:
        CommandPatch(options, flags)
    run = run_module if given.is_module else run_script
    try:
        run(target, scripts_arguments)
    except SystemExit as end:
        if end.code:
            SUMMARY.note_failure()
        raise
    except BaseException:
        SUMMARY.note_failure()
        hide_launcher_in_traceback()
        raise


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "wavelet run",
        usage="wavelet run [--skip] [--waves | --budget BUDGET] [--no-fast-evaluation] (SCRIPT | -m MODULE) [ARGS ...]",
        description="Run any training script with Wavelet, without an edit.",
        epilog="On several ranks: torchrun --nproc-per-node 2 -m wavelet run --waves train.py",
        allow_abbrev=False,
    )
    parser.add_argument("--skip", action="store_true", help="On a GPU, skip the padding and use CUDA graphs.")
    parser.add_argument("--waves", action="store_true", help="Hide half of DDP's all-reduce behind the next forward.")
    parser.add_argument("--budget", help="Limit a Trainer's memory: auto, a ratio such as 1.25x, or 2GiB.")
    parser.add_argument("--no-fast-evaluation", action="store_true", help="Leave evaluation as the script has it.")
    parser.add_argument("-m", dest="is_module", action="store_true", help="Run a module, as python -m does.")
    parser.add_argument("script", nargs=argparse.REMAINDER, metavar="SCRIPT", help="It gets all that follows it.")
    return parser
