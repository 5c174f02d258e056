"""Passes the launcher on to the processes in which a framework runs the script, or runs it again for other ranks."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from wavelet.integrations.launcher.wrapping import FrameworkPatch, Wrapper
from wavelet.integrations.summary import SUMMARY

_PACKAGE = "wavelet"
_LIGHTNING_PACKAGES = "lightning.pytorch", "pytorch_lightning", "lightning.fabric", "lightning_fabric"
_ACCELERATE_LAUNCHERS = "simple_launcher", "multi_gpu_launcher", "deepspeed_launcher"
"""Those for TPUs and SageMaker cannot run a module."""


def wrappers_for_children(flags: Sequence[str]) -> Iterator[Wrapper]:
    """Yield the wrappers that put ``wavelet run`` and these flags before the script."""
    yield from _for_lightning(["-m", _PACKAGE, "run", *flags])
    yield from _for_accelerate(["run", *flags])


def _for_lightning(launcher: Sequence[str]) -> Iterator[Wrapper]:
    """Under a budget, a rank without Wavelet would also call other collectives than the first one."""

    def launched(command: Sequence[str]) -> list[str]:
        python, *script = command
        return [python, *launcher, *script]

    def basic(_: FrameworkPatch, plain: Callable[..., Any]) -> list[str]:
        return launched(plain())

    def under_hydra(_: FrameworkPatch, plain: Callable[..., Any], local_rank: int) -> tuple[list[str], str]:
        command, folder = plain(local_rank)
        return launched(command), folder

    for package in _LIGHTNING_PACKAGES:
        yield Wrapper(f"{package}.strategies.launchers.subprocess_script", "_basic_subprocess_cmd", basic)
        yield Wrapper(f"{package}.strategies.launchers.subprocess_script", "_hydra_subprocess_cmd", under_hydra)


def _for_accelerate(command: Sequence[str]) -> Iterator[Wrapper]:
    """``accelerate launch`` trains only in its children, and TRL's command goes through it."""

    def launch(_: FrameworkPatch, plain: Callable[..., Any], args: Any) -> Any:
        if not args.no_python:
            SUMMARY.is_left_to_children = True
            if not (args.module and args.training_script == _PACKAGE):
                script = [*(["-m"] if args.module else []), args.training_script, *args.training_script_args]
                args.module, args.training_script, args.training_script_args = True, _PACKAGE, [*command, *script]
        return plain(args)

    for name in _ACCELERATE_LAUNCHERS:
        yield Wrapper("accelerate.commands.launch", name, launch)
