"""The options with which a command takes a Hugging Face model as its job, and the summary of its data."""

import functools
import inspect
from collections.abc import Callable, Collection
from typing import Annotated, Any

import typer

from wavelet.jobs.catalogue import is_model
from wavelet.jobs.overwriting import check_outputs_of_job
from wavelet.jobs.settings import FineTuning, TrainingData
from wavelet.tools.cli.options import FINE_TUNING, CommandError, refusing
from wavelet.tools.report.progress import tell

_option = functools.partial(typer.Option, rich_help_panel="With a Hugging Face model")
_OUTPUT_FILES = ("json", "report", "trace")


def _template(description: str) -> Any:
    return Annotated[str | None, _option(metavar="TEMPLATE", help=description)]


_OPTIONS = {
    "data": Annotated[
        list[str] | None,
        _option(
            metavar="PATH",
            help="A CSV, TSV, JSON, Parquet or text file, a folder of those or of images, or a pattern. Repeatable.",
        ),
    ],
    "validation": Annotated[
        list[str] | None, _option(metavar="PATH", help="Data to evaluate on, as for --data.", show_default="held out")
    ],
    "encoding": Annotated[
        str | None, _option(metavar="NAME", help="The encoding of files that are not UTF-8, such as windows-1251.")
    ],
    "rows_in": Annotated[
        str | None, _option(metavar="KEY", help="The list of rows inside a JSON object, such as train or data.items.")
    ],
    "paragraphs": Annotated[bool | None, _option("--paragraphs", help="Divide plain text at blank lines.")],
    "prompt": _template('The prompt, with columns in braces: "{context} {question}".'),
    "answer": _template('The text to generate, such as "{answers.text[0]}".'),
    "system": _template("The system prompt."),
    "text": _template("The text to classify, to score, or to learn whole."),
    "pair": _template("A second text beside the first."),
    "image": _template('The path of each image in a table, such as "train/{id}.jpg".'),
    "label": _template("The class or the score."),
    "task": Annotated[str | None, _option(help="classification, regression or lm.", show_default="by the columns")],
    "text_column": Annotated[
        str | None, _option(help="The name or number of the column of texts, prompts or chats.", show_default="text")
    ],
    "pair_column": Annotated[str | None, _option(help="The column of a second text.", show_default="by its name")],
    "label_column": Annotated[str | None, _option(help="The column of the classes or scores.", show_default="label")],
    "answer_column": Annotated[
        str | None, _option(help="The column of the texts to generate.", show_default="by its name")
    ],
    "reasoning_column": Annotated[
        str | None, _option(help="A column or message field to train on before each answer, between think tags.")
    ],
    "ignore_column": Annotated[
        list[str] | None, _option(metavar="NAME", help="A column or message field to ignore. May be repeated.")
    ],
    "drop_rows": Annotated[
        list[str] | None, _option(metavar="COLUMN=VALUE", help="Leave out the rows with this value. May be repeated.")
    ],
    "lora": Annotated[int | None, _option(min=1, max=4096, metavar="RANK", help="Train LoRA adapters of this rank.")],
    "lora_dropout": Annotated[float | None, _option(help="Dropout before the LoRA adapters.", show_default="0.05")],
    "lora_alpha": Annotated[float | None, _option(help="The adapters are scaled by alpha / rank.", show_default="8")],
    "lora_target": Annotated[
        list[str] | None,
        _option(metavar="NAME", help="A layer to adapt, such as q_proj, or all-linear. May be repeated."),
    ],
    "weight_decay": Annotated[float | None, _option(help="Weight decay of AdamW.", show_default="0.01")],
    "learning_rate": Annotated[
        float | None,
        _option("--learning-rate", "--lr", help="Learning rate of all weights.", show_default="by the model"),
    ],
    "max_length": Annotated[int | None, _option(min=4, help="Truncate texts to this many tokens.", show_default="512")],
    "image_size": Annotated[
        int | None,
        _option(min=8, max=4096, metavar="PIXELS", help="Resize images to this side.", show_default="the model's"),
    ],
}


def with_fine_tuning(command: Callable[..., None], only: Collection[str] = _OPTIONS) -> Callable[..., None]:
    """Add ``--data`` and related options to a command that takes a job or a model. It finds them in `FINE_TUNING`.

    ``only`` names the options that the command takes.
    """
    parameters = dict(inspect.signature(command, eval_str=True).parameters)
    takes_job = bool(parameters.keys() & {"job", "jobs"})
    if not takes_job and "model" not in parameters:
        return command

    @functools.wraps(command)
    def extended(**arguments: Any) -> None:
        given = {name: value for name in only if (value := arguments.pop(name)) not in (None, [])}
        job = arguments.get("job") or arguments.get("jobs")
        if takes_job and given and (not job or str(job).endswith(".json")):
            raise CommandError(f"--{next(iter(given)).replace('_', '-')} needs a Hugging Face model as JOB")
        with refusing(ValueError):
            settings = _settings(given) if given else None
            if takes_job and settings:
                files = {f"--{name}": arguments[name] for name in _OUTPUT_FILES if arguments.get(name)}
                check_outputs_of_job(files, arguments.get("model"), settings)
        token = FINE_TUNING.set(settings)
        try:
            command(**arguments)
        finally:
            FINE_TUNING.reset(token)

    for name in only:
        annotation = _OPTIONS[name]
        parameters[name] = inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation)
    # The help orders its panels by their first options, and the data matters more than a command's tuning.
    ordered = sorted(parameters.values(), key=lambda parameter: (parameter.kind, parameter.name not in _OPTIONS))
    extended.__signature__ = inspect.Signature(ordered)  # type: ignore[attr-defined]
    extended.__annotations__ = {name: parameter.annotation for name, parameter in parameters.items()}
    return extended


def _settings(given: dict[str, Any]) -> FineTuning:
    sources: dict[str, Any] = {}
    for name in given.keys() & {"data", "validation"}:
        first, *more = given[name]
        sources |= {name: first, f"more_{name}": more or None}
    return FineTuning(**(given | sources))


def read_and_show_data(job: str) -> TrainingData | None:
    """Read and summarize the data for a Hugging Face model. Return None for other jobs, which read their own data."""
    settings = FINE_TUNING.get()
    if settings is None or not is_model(job, settings):
        return None
    with refusing(ValueError):
        data = settings.read_data(job)
    tell("\n".join(data.summary()))
    return data


def check_model(job: str, data: TrainingData) -> None:
    """End a dry run by comparing the model's configuration with the task, and say what has been checked."""
    from wavelet.jobs.pretrained import configuration

    settings = FINE_TUNING.get()
    assert settings is not None
    try:
        with refusing(ValueError):
            configuration(job, data.examples, settings)
    except ImportError as error:
        tell(f"The model was not checked. {error}")
    else:
        processor = "image processor" if data.examples.are_images else "tokenizer"
        tell(f"The configuration of {job} suits this task. Its {processor} and weights were not loaded.")
