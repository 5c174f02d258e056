"""``wavelet run``. It bypasses the other commands' program, which sets up streams, warnings and ranks for itself."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from wavelet.integrations.launcher.patch import METHODS, RULES, CommandPatch, options_for
from wavelet.integrations.launcher.script import (
    forget_wavelet,
    hide_launcher_in_traceback,
    installed_command,
    module_named_like_wavelet,
    run_module,
    run_script,
)
from wavelet.integrations.summary import SUMMARY
from wavelet.tape.switches import Switches, flag_for

_SWITCHES = {
    "skip": "Skip the padding. That is the default on a CPU. On a GPU it also brings CUDA graphs.",
    "fast_dropout": "Draw dropout masks from a faster generator.",
    "chunk_loss": "Fuse a large output layer with its cross-entropy.",
    "fast_attention": "Use the kernel for attention.",
    "fast_products": "Use the kernel for linear layers.",
    "channels_last": "Give convolutions channels-last activations.",
    "fast_convolutions": "Use the kernels for convolutional networks.",
}


class ScriptLaunch(NamedTuple):
    """A script or a module with its arguments, and the options of its patch."""

    target: str
    is_module: bool
    arguments: Sequence[str]
    options: dict[str, Any]


def launch(arguments: Sequence[str]) -> None:
    """Run the script that the arguments after ``run`` name. Whatever ends the script is raised from here."""
    parser = _parser()
    target, is_module, scripts_arguments, options = read_launch(parser, parser.parse_args(arguments))
    if own_module := module_named_like_wavelet(target, is_module=is_module):
        lost = [flag_for(name, True) for name in ("update", "exchange") if name in options]
        losses = "".join(f" and without {what}" for what in ["the budget"] * ("budget" in options) + lost)
        print(
            f"Wavelet: the script runs without optimizations{losses}, because {own_module} has the name of "
            "Wavelet's package. Rename that module to get them.",
            file=sys.stderr,
        )
        forget_wavelet()
    else:
        CommandPatch(options)
    run = run_module if is_module else run_script
    try:
        run(target, scripts_arguments)
    except SystemExit as end:
        if end.code:
            SUMMARY.note_failure(SystemExit(end.code))  # without the frames of the script
        raise
    except BaseException as error:
        SUMMARY.note_failure(error)
        hide_launcher_in_traceback()
        raise


def read_launch(parser: argparse.ArgumentParser, given: argparse.Namespace) -> ScriptLaunch:
    """Check what `add_launch_arguments` has parsed. A mistake ends the program with the parser's message."""
    words = given.script[1:] if given.script[:1] == ["--"] else given.script
    if not words:
        parser.error("name a script, or a module after -m")
    target, *scripts_arguments = words
    if not given.is_module and not Path(target).exists() and (command := installed_command(target)):
        target = command
    if not given.is_module and not Path(target).exists():
        hint = f". Write {parser.prog} in place of python, and not before it" if target.startswith("python") else ""
        parser.error(f"there is no file {target!r}, and no such command that is written in Python{hint}")
    try:
        switches = {name: value for name in vars(Switches()) if (value := getattr(given, name)) is not None}
        methods = {name: getattr(given, name) for name in METHODS}
        options = options_for(**methods, fast_evaluation=not given.no_fast_evaluation, **switches)
    except ValueError as error:
        parser.error(str(error))
    return ScriptLaunch(target, given.is_module, scripts_arguments, options)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "wavelet run",
        usage="wavelet run [OPTIONS] (SCRIPT | COMMAND | -m MODULE) [ARGS ...]",
        description="Run any training script with Wavelet, without an edit.",
        epilog="On several ranks: torchrun --nproc-per-node 2 -m wavelet run --waves train.py",
        allow_abbrev=False,
    )
    add_launch_arguments(parser)
    return parser


def add_launch_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the launcher's flags, and the script with its own arguments."""
    parser.add_argument("--waves", action="store_true", help="Hide half of DDP's all-reduce behind the next forward.")
    parser.add_argument("--update", metavar="RULE", help=f"Change the update, to {' or '.join(RULES[1:])}.")
    parser.add_argument("--exchange", help='Replace DDP\'s all-reduce by a strategy, such as "DiLoCo(period=30)".')
    parser.add_argument("--budget", help="Limit a Trainer's memory: auto, a ratio such as 1.25x, or 2GiB.")
    parser.add_argument("--no-fast-evaluation", action="store_true", help="Leave evaluation as the script has it.")
    for name, meaning in _SWITCHES.items():
        parser.add_argument(flag_for(name, True), action=argparse.BooleanOptionalAction, help=meaning)
    parser.add_argument("--audit", type=int, metavar="N", help="Compare every Nth forward's results with torch's.")
    parser.add_argument("-m", dest="is_module", action="store_true", help="Run a module, as python -m does.")
    parser.add_argument("script", nargs=argparse.REMAINDER, metavar="SCRIPT", help="It gets all that follows it.")
