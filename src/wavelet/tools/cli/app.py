"""The `wavelet` program: it registers the commands, and turns their errors into messages and exit codes."""

import sys
import traceback
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import TracebackType
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup

from wavelet._utils.termination import exiting_on_termination
from wavelet._utils.text.terminal import tolerate_any_character
from wavelet._utils.text.warnings import WaveletWarning
from wavelet._utils.turns import RunFailed
from wavelet._version import __version__
from wavelet.jobs import JobFileError
from wavelet.tools.cli import script
from wavelet.tools.cli.advise import advise
from wavelet.tools.cli.bench import bench
from wavelet.tools.cli.doctor import doctor
from wavelet.tools.cli.evaluate import EVALUATE_OPTIONS, evaluate
from wavelet.tools.cli.fine_tuning import with_fine_tuning
from wavelet.tools.cli.jobs import jobs
from wavelet.tools.cli.options import CommandError
from wavelet.tools.cli.plan import plan, profile
from wavelet.tools.cli.predict import PREDICT_OPTIONS, predict
from wavelet.tools.cli.ranks import leave, meet, num_ranks, recorded, say_once, speaker
from wavelet.tools.cli.signals import Terminated
from wavelet.tools.cli.simulate import simulate
from wavelet.tools.cli.train import train
from wavelet.tools.report.progress import tell

# typer may carry a click of its own, so click's error for wrong usage is reached through typer.
UsageError: type[Exception] = typer.BadParameter.__mro__[1]


def _without_types_of_switches(parameters: list[Any]) -> list[Any]:
    """Clear the metavar of flags, since some versions of typer show ``<bool>`` as if a flag took a value."""
    for parameter in parameters:
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    return parameters


class _Command(TyperCommand):
    def get_params(self, ctx: Any) -> list[Any]:
        return _without_types_of_switches(super().get_params(ctx))


class _Group(TyperGroup):
    def get_params(self, ctx: Any) -> list[Any]:
        return _without_types_of_switches(super().get_params(ctx))


app = typer.Typer(
    cls=_Group,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="markdown",  # which wraps the paragraphs of a command's help to the terminal
    context_settings={"help_option_names": ["-h", "--help"]},
)
app.command(cls=_Command, context_settings=script.PASSES_ARGUMENTS_ON)(script.run)
app.command(cls=_Command, context_settings=script.PASSES_ARGUMENTS_ON)(script.compare)
app.command(cls=_Command)(with_fine_tuning(train))
app.command(cls=_Command)(with_fine_tuning(evaluate, EVALUATE_OPTIONS))
app.command(cls=_Command)(with_fine_tuning(predict, PREDICT_OPTIONS))
for command in (doctor, advise, bench, profile, plan, simulate, jobs):
    app.command(cls=_Command)(with_fine_tuning(command))


@app.callback(invoke_without_command=True)
def wavelet(
    context: typer.Context, version: Annotated[bool, typer.Option("--version", help="Print the version.")] = False
) -> None:
    """Train a PyTorch model faster and in less memory, with the gradient of your plain loop."""
    if version:
        print(__version__)
    elif context.invoked_subcommand is None:
        print(context.get_help())
    elif num_ranks() > 1 and context.invoked_subcommand not in ("train", "advise"):
        raise CommandError(f"wavelet {context.invoked_subcommand} works in one process: start it without torchrun")
    elif context.invoked_subcommand == "predict":  # It collects even its standard output in a temporary folder.
        context.with_resource(exiting_on_termination())


def run(arguments: Sequence[str] | None = None) -> int:
    """Run the command in `arguments`, or by default in `sys.argv`.

    Returns:
        The exit code: 0 on success, 1 if the run failed, 2 for a usage error, and 130 after Ctrl-C. Under ``--save`` or
        ``--output`` it is 143 after SIGTERM and 129 after SIGHUP.
    """
    for stream in (sys.stdout, sys.stderr):
        tolerate_any_character(stream)
    try:
        with meet(), _own_warnings_as_sentences():
            # On Windows, Click would expand a pattern that the user has put in quotes.
            settings = {"prog_name": "wavelet", "standalone_mode": False, "windows_expand_args": False}
            code = recorded(app)(args=arguments, **settings) or 0
    except UsageError as error:
        return _complain(2, _with_hint(error.format_message(), arguments), is_common=True)  # type: ignore[attr-defined]
    except CommandError as refusal:
        return _complain(2, str(refusal), is_common=True)
    except KeyboardInterrupt, typer.Abort:  # Abort is what older versions of typer make of it
        code = 130
    except Terminated as end:
        return _complain(end.exit_code, str(end), is_common=True)
    except RunFailed as failure:
        print(failure.details, file=sys.stderr)
        return _complain(1, f"the run failed: {failure.reason}")
    except JobFileError as error:
        traceback.print_exception(error.__cause__)
        return _complain(1, str(error))
    except Exception as error:
        traceback.print_exception(type(error), error, _from_the_command_on(error.__traceback__))
        return _complain(1, f"the run failed: {type(error).__name__}: {error}")
    return _complain(130, "interrupted") if code == 130 else leave(int(code))


@contextmanager
def _own_warnings_as_sentences() -> Iterator[None]:
    """Print Wavelet's warnings and plain UserWarnings without their file and line, which do not help the user."""

    def write(message: Warning | str, category: type[Warning], *place: Any) -> None:
        own = category is UserWarning or issubclass(category, WaveletWarning)
        text = f"wavelet: {message}\n" if own else warnings.formatwarning(message, category, *place[:2])
        print(text, end="", file=sys.stderr)

    with warnings.catch_warnings():
        warnings.showwarning = write  # type: ignore[assignment]
        yield


def _from_the_command_on(trace: TracebackType | None) -> TracebackType | None:
    """The part of a traceback that begins in a command, without the frames that lead there."""
    leading = (__name__, "typer", "click")
    while trace and trace.tb_next and trace.tb_frame.f_globals["__name__"].startswith(leading):
        trace = trace.tb_next
    return trace


def _with_hint(usage_error: str, arguments: Sequence[str] | None) -> str:
    """Explain the extra arguments that a shell makes of ``--data *.jsonl``, and ``--model`` in place of JOB."""
    typed = sys.argv if arguments is None else arguments
    has_stray_quote = any(word.startswith("'") or '"' in word for word in typed)
    if "extra argument" in usage_error and has_stray_quote and sys.platform == "win32":
        return f"{usage_error}. On Windows, use double quotes, and put no backslash before the closing one"
    if "extra argument" in usage_error and "--data" in typed:
        return f"{usage_error}. For several data files, put a pattern in quotes, or repeat --data"
    if "Missing argument" in usage_error and "--model" in typed:
        return f"{usage_error} Write the model to start from without --model, which is another name for --output"
    return usage_error


def _complain(code: int, sentence: str, *, is_common: bool = False) -> int:
    """Print why the command ends. A sentence that `is_common` to all ranks is printed by only one of them."""
    if is_common:
        say_once(f"wavelet: {sentence}")
    else:
        tell(f"{speaker()}: {sentence}", sys.stderr)
    return leave(code)
