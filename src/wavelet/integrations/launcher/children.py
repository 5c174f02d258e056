"""Passes the launcher on to the processes in which a framework runs the script, or runs it again for other ranks."""

import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

from wavelet._utils.attributes import replaced_attributes
from wavelet.integrations.launcher.wrapping import FrameworkPatch, Wrapper
from wavelet.integrations.summary import SUMMARY

_PACKAGE = "wavelet"
_LIGHTNING_PACKAGES = "lightning.pytorch", "pytorch_lightning", "lightning.fabric", "lightning_fabric"
_LAUNCHERS = (
    ("torch.distributed.run", "run"),
    ("accelerate.commands.launch", "simple_launcher"),
    ("accelerate.commands.launch", "deepspeed_launcher"),
)
"""They take the parsed arguments of their command. Accelerate's for several GPUs calls torchrun's."""
_TRLS_COMMANDS = "trl.cli.commands.training"


def wrappers_for_children(flags: Sequence[str]) -> Iterator[Wrapper]:
    """Yield the wrappers that put ``wavelet run`` and these flags before the script."""
    command = ["run", *flags]
    yield from _for_lightning(command)
    for module, name in _LAUNCHERS:
        yield Wrapper(module, name, partial(_launch, command))
    yield Wrapper(_TRLS_COMMANDS, "TrainingCommand.run", partial(_run_trl, command))


def _with_launcher(command: Sequence[str], words: Sequence[str]) -> list[str]:
    python, *script = words
    return [python, "-m", _PACKAGE, *command, *script]


def _for_lightning(command: Sequence[str]) -> Iterator[Wrapper]:
    """Under a budget, a rank without Wavelet would also call other collectives than the first one."""

    def basic(_: FrameworkPatch, plain: Callable[..., Any]) -> list[str]:
        return _with_launcher(command, plain())

    def under_hydra(_: FrameworkPatch, plain: Callable[..., Any], local_rank: int) -> tuple[list[str], str]:
        words, folder = plain(local_rank)
        return _with_launcher(command, words), folder

    for package in _LIGHTNING_PACKAGES:
        yield Wrapper(f"{package}.strategies.launchers.subprocess_script", "_basic_subprocess_cmd", basic)
        yield Wrapper(f"{package}.strategies.launchers.subprocess_script", "_hydra_subprocess_cmd", under_hydra)


def _launch(command: Sequence[str], _: FrameworkPatch, plain: Callable[..., Any], args: Any) -> Any:
    if not (args.no_python or getattr(args, "run_path", False)):  # these options cannot run a module
        SUMMARY.is_left_to_children = True
        if not (args.module and args.training_script == _PACKAGE):
            script = [*(["-m"] if args.module else []), args.training_script, *args.training_script_args]
            args.module, args.training_script, args.training_script_args = True, _PACKAGE, [*command, *script]
    return plain(args)


def _run_trl(command: Sequence[str], _: FrameworkPatch, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """For a single process, TRL's command starts its script without any of the `_LAUNCHERS`."""

    def run(words: Sequence[str], *, check: bool = False, **options: Any) -> Any:
        SUMMARY.is_left_to_children = True
        return subprocess.run(_with_launcher(command, words), check=check, **options)

    stand_in = SimpleNamespace(**vars(subprocess) | {"run": run})
    with replaced_attributes(sys.modules[_TRLS_COMMANDS], subprocess=stand_in):
        return plain(*args, **kwargs)
