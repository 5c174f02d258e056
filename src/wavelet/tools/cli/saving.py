"""Saves and resumes the checkpoints of `wavelet train`."""

import sys
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple

from wavelet._utils.text.warnings import CheckpointWarning, warn
from wavelet.checkpoints import CheckpointError, Checkpoints
from wavelet.jobs import Job
from wavelet.jobs.best_epoch import BestEpoch
from wavelet.jobs.data.image_files import ImageDecoding
from wavelet.jobs.loops import WavesLoop
from wavelet.jobs.position import LoaderPosition
from wavelet.jobs.pretrained import PretrainedJob
from wavelet.jobs.settings import DataRules, TrainingData
from wavelet.tools.cli.options import FINE_TUNING, CommandError, refusing
from wavelet.tools.cli.ranks import speaker
from wavelet.tools.cli.signals import StopSignal, Terminated
from wavelet.tools.report.progress import tell

_GROUPS = "parameter groups"
_RULES = "data rules"
_ENCODING = "--encoding"
_HOW_TO_RESUME = "To continue, repeat the command with --resume auto"
_CHANGED_CHOICES_WARNING = (
    "the saved run wrote a second letter before choices that have their own, and this release does not. The run goes "
    "on with the same examples in the new form. To train on one form only, start afresh."
)


class SavedRun(NamedTuple):
    """What a job must know of a checkpoint before it reads its data."""

    num_groups: int
    rules: DataRules
    encoding: str | None


def saved_run(folder: Path, resume: int | str) -> SavedRun | None:
    """Describe the checkpoint that the run will resume, or return None if there is none."""
    try:
        with warnings.catch_warnings(), Checkpoints(folder) as checkpoints:
            warnings.simplefilter("ignore", CheckpointWarning)
            saved = checkpoints.load(resume if isinstance(resume, int) else None).values.get("run", {})
    except (ValueError, CheckpointError) as error:
        if isinstance(resume, int):
            raise CommandError(str(error)) from error
        return None  # `Saver.begin` starts afresh, or reports that all checkpoints are damaged.
    num_groups = int(saved.get(_GROUPS, 1))  # up to 0.6.0, a pretrained model had one
    return SavedRun(num_groups, DataRules(**saved.get(_RULES, {})), saved.get(_ENCODING))


class Saver:
    """Yields a run's batches, and saves a checkpoint at regular intervals and at the end.

    Args:
        folder: The checkpoint folder, which is created if necessary.
        options: The engine's arguments, some of which a resumed run must repeat.
        stop: Tells when a signal asks the run to end early.
        epochs: The number of epochs, or None to repeat forever.
        every: The number of batches between checkpoints, or None to save only at the end.
        schedule: The learning-rate schedule in words, if the options ask for one.
        data: The examples, if they come from ``--data``.
        best: The weights that ``--keep-best`` has kept, which are saved too.

    Raises:
        CommandError: The folder cannot be written.
    """

    def __init__(
        self,
        folder: Path,
        job: Job,
        loop: WavesLoop,
        options: dict[str, Any],
        *,
        stop: StopSignal,
        epochs: int | None,
        every: int | None,
        keep: int,
        schedule: str | None,
        data: TrainingData | None,
        best: BestEpoch | None = None,
    ) -> None:
        settings = FINE_TUNING.get()
        self._run = {  # the settings that a resumed run must match
            "job": job.name,
            "seed": job.seed,
            "samples per batch": job.samples_per_batch,
            "optimizer": type(job.optimizer).__name__,
            **{name: options[name] for name in ("update", "waves", "accumulate", "resync", "compile")},
            "learning-rate schedule": schedule,
            "data": data.fingerprint() if data else None,
            "--image-size": settings.image_size if settings else None,
            "--keep-best": True if best else None,
        }
        with refusing(ValueError):
            self._checkpoints = Checkpoints(folder, keep=keep)
        try:
            folder.mkdir(parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=folder).close()
        except OSError as error:
            raise CommandError(f"--save {folder}: the folder cannot be written ({error.strerror})") from error
        self.num_batches = 0
        """The batches yielded since the run began, in this process or an earlier one."""
        self.position: LoaderPosition[Any] = LoaderPosition(job.loader, epochs)
        """Where the run is in its loader."""
        self._folder, self._loop, self._every = folder, loop, every
        self._saved: int | None = None
        self._end: int | None = None  # the last step of any rank, if the ranks' loaders differ in length
        self._stop = stop
        self._num_groups = len(job.optimizer.param_groups)
        self._rules = data.rules if data else None
        self._encoding = settings.encoding if settings else None
        self._parts: dict[str, Any] = {"engine": loop.engine, "batches": self.position}
        if best is not None:
            self._parts["best"] = best
        self._pixel_reader = job.pixel_reader if isinstance(job, PretrainedJob) else None

    def begin(self, resume: int | str, *, force: bool) -> bool:
        """Resume from a checkpoint or start afresh, and return whether a checkpoint was loaded.

        Args:
            resume: ``auto``, ``never`` or a step.
            force: Whether a fresh start may replace existing checkpoints.

        Raises:
            CommandError: The checkpoint is missing or from another run, or a fresh start finds existing checkpoints.
        """
        with refusing(ValueError, CheckpointError):
            self._checkpoints._claim()
            if resume == "never" and force:
                self._checkpoints.start_over()
                return False
            newest = self._checkpoints.latest()
            if resume == "never" and newest is not None:
                raise CommandError(
                    f"{self._folder} holds checkpoints (the newest of step {newest}): add --resume auto to resume, or "
                    "--force to start afresh"
                )
            if newest is None and not isinstance(resume, int):
                return False
            parts: dict[str, Any]
            for parts in ({}, self._parts):  # validate, then restore
                found = self._checkpoints.load(resume if isinstance(resume, int) else None, **parts)
                self._check(found.step, found.values.get("run", {}))
            self._resume_reading(found.values.get("run", {}))
            self.num_batches = self._saved = found.step
            return True

    def batches(self) -> Iterator[Any]:
        """Yield the remaining batches, and save at intervals. Give each batch to the loop before taking the next.

        All ranks must save together. So once the shortest loader has run out, only the final checkpoint is saved.
        """
        lefts = self._checkpoints._ranks.gather(self.position.num_left())
        ends = [self.num_batches + left for left in lefts if left is not None]
        last = min(ends) if len(ends) == len(lefts) else None
        self._end = max(ends) if last is not None and last < max(ends) else None
        while not self._ends_here(last):
            try:
                batch = next(self.position)
            except StopIteration:
                return
            except RuntimeError:
                if self._stop.may_have_ended_workers():
                    return
                raise
            self.num_batches += 1
            yield batch
            if self._every and self.num_batches % self._every == 0 and (last is None or self.num_batches <= last):
                self._save()

    def finish(self) -> None:
        """Save after the last batch, and wait until the checkpoint is written.

        Raises:
            Terminated: This rank or another has received a signal.
        """
        if self._end is not None:
            self._loop.flush()  # here a rank without batches joins the other ranks' remaining updates
            self.num_batches = self._end
        if self.num_batches != self._saved:
            self._save()
        self._checkpoints.wait()
        if number := max(self._checkpoints._ranks.gather(self._stop.number)):
            raise Terminated(number, f"step {self.num_batches} is saved in {self._folder}. {_HOW_TO_RESUME}")

    def __enter__(self) -> Saver:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._checkpoints.__exit__(kind, error, trace)
        if isinstance(error, Exception | KeyboardInterrupt) and not isinstance(error, Terminated):
            saved = "nothing" if self._saved is None else f"step {self._saved}"
            lost = self.num_batches - (self._saved or 0)
            print(f"{speaker()}: {saved} is saved in {self._folder}, and {lost} batches are lost", file=sys.stderr)

    def _ends_here(self, last: int | None) -> bool:
        """Whether a signal ends the run after this batch. Past step ``last`` it cannot, as some ranks are done."""
        check = self._loop.engine.runtime.check
        ends = (last is None or self.num_batches <= last) and self._stop.is_behind(self.num_batches, check)
        if ends:
            self._end = None
        return ends

    def _save(self) -> None:
        engine = self._loop.engine
        run = {**self._run, "waves": engine.waves, "update": engine.update, _GROUPS: self._num_groups}
        if self._rules is not None:
            run[_RULES] = self._rules._asdict()
        if self._encoding:
            run[_ENCODING] = self._encoding
        if self._pixel_reader:
            run["image decoding"] = self._pixel_reader.decoding._asdict()
        self._checkpoints.save(self.num_batches, **self._parts, run=run)
        self._saved = self.num_batches

    def _resume_reading(self, saved: dict[str, Any]) -> None:
        """Keep the saved run's pixels, and say where this release reads the same data in another way."""
        if saved.get("data") not in (None, self._run["data"]):  # It has matched the fingerprint of an earlier release.
            self.position.expect_changed_batches()
            warn(_CHANGED_CHOICES_WARNING, CheckpointWarning)
        decoding = ImageDecoding(**saved.get("image decoding", {}))
        if self._pixel_reader and self._pixel_reader.decoding != decoding:
            self._pixel_reader.decoding = decoding
            size = f"at {decoding.draft_size} pixels or more" if decoding.draft_size else "in full"
            tell(
                f"As in the saved run, JPEGs are decoded {size}, and images of more than 8 bits are scaled from the "
                f"levels {decoding.black_level:,} to {decoding.white_level:,}."
            )

    def _has_same_data(self, fingerprint: str | None) -> bool:
        if fingerprint in (None, self._run["data"]):  # earlier releases have not stored it
            return True
        settings = FINE_TUNING.get()
        return self._run["data"] is not None and settings is not None and fingerprint == settings.released_fingerprint()

    def _check(self, step: int, saved: dict[str, Any]) -> None:
        if not self._has_same_data(saved.get("data")):
            raise CommandError(
                f"the checkpoint of step {step} in {self._folder} was trained on other examples: give the same data "
                "and the same options for reading it, or another folder to --save"
            )
        for name, mine in self._run.items():
            theirs = saved.get(name)
            if theirs != mine and name != "data" and (name, mine) not in (("waves", "auto"), ("update", None)):
                raise CommandError(
                    f"the checkpoint of step {step} in {self._folder} was saved with {name} {theirs}, and this run has "
                    f"{name} {mine}: give the same, or another folder to --save"
                )
