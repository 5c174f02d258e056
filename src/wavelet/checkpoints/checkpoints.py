"""Defines `Checkpoints`, which saves, loads and prunes the checkpoints of a run in one folder."""

import os
from concurrent.futures import Future, wait
from functools import partial
from types import TracebackType
from typing import Any, NamedTuple

from wavelet._utils.fork import quiet_before_fork
from wavelet._utils.formats.versions import NewerFormatError
from wavelet._utils.interrupts import interrupts_later
from wavelet._utils.text.warnings import CheckpointWarning, warn
from wavelet.checkpoints.contents import Contents, Found, is_stateful
from wavelet.checkpoints.folder import Folder
from wavelet.checkpoints.ranks import CheckpointError, SavingRanks, reason


class Loaded(NamedTuple):
    """The result of `Checkpoints.load`.

    Args:
        step: The step of the loaded checkpoint.
        values: The entries that were saved as tensors or plain values, by name.
        num_ranks: The number of ranks that saved the checkpoint.
    """

    step: int
    values: dict[str, Any]
    num_ranks: int


class _NewerCheckpointError(NewerFormatError, CheckpointError):
    """A checkpoint that cannot be read because a newer Wavelet wrote it."""


class Checkpoints:
    """A folder with the latest checkpoints of a run. Each checkpoint is written atomically.

    If torch.distributed is initialized, all ranks must create this object with a shared ``folder``, and call each
    method at the same batch. Replicated state is written once, and the ranks share that work.

    Args:
        folder: The folder, which the first save creates.
        keep: The number of checkpoints to keep.
        asynchronous: Whether to copy the state to CPU memory and write it in the background. The next call then raises
            any write error, and a save waits for the previous one.
        group: The ranks that save together, as a ProcessGroup or a one-dimensional DeviceMesh; all by default. Saving
            uses a separate gloo group of these ranks.

    Raises:
        ValueError: ``keep`` is below 1, or ``folder`` is a file.
    """

    def __init__(
        self, folder: str | os.PathLike[str], *, keep: int = 2, asynchronous: bool = True, group: Any = None
    ) -> None:
        from wavelet.checkpoints import storage  # Import this now, so its half second does not delay the first save.

        if not isinstance(keep, int) or isinstance(keep, bool) or keep < 1:
            raise ValueError(f"keep={keep!r} is not possible: give a whole number from 1.")
        self._storage = storage
        self._folder = Folder(folder)
        self._keep = keep
        self._asynchronous = asynchronous
        self._ranks = SavingRanks(group)
        self._writing: Future[None] | None = None  # a save under way
        quiet_before_fork(self)

    def save(self, step: int, **parts: Any) -> None:
        """Save the keyword arguments as the checkpoint of ``step``.

        Args:
            step: The position in the whole run, such as the number of batches. It must increase with each save.
            parts: The entries to save: an engine; other objects with ``state_dict`` and ``load_state_dict``, which are
                saved per rank; and tensors or plain values, which are taken from rank 0.

        Raises:
            ValueError: The folder has checkpoints of another run and neither `load` nor `start_over` was called,
                ``step`` is below the previous step, an entry cannot be saved, or the ranks passed different arguments.
            CheckpointError: This write or the previous one failed.
        """
        self._ranks.check()
        self.wait()
        if not isinstance(step, int) or isinstance(step, bool) or step < 0:
            raise ValueError(f"step={step!r} is not possible: give a whole number from 0.")
        self._ranks.of_first(lambda: self._prepare(step))
        what = f"step {step} was not saved"
        contents = self._ranks.together(lambda: Contents(parts, self._ranks, copy=self._asynchronous), what)
        if len(set(self._ranks.gather((step, contents.fingerprint)))) > 1:
            raise ValueError(f"{what}: the ranks passed different steps, entries or models; they must be the same.")
        done: Future[None] = Future()
        with interrupts_later():  # Ctrl-C here would leave a write that is never completed or awaited.
            upload = self._storage.write(self._folder.partial(step), contents.tensors, self._ranks)
            upload.add_done_callback(lambda upload: self._finish(step, upload, done))
            self._writing = done
        if not self._asynchronous:
            try:
                self.wait()
            except KeyboardInterrupt:
                self.wait_until_idle()  # The writer is reading the live tensors, which must not change.
                raise

    def latest(self) -> int | None:
        """Return the step of the newest intact checkpoint, or None if there is none. Warn about newer, damaged ones.

        Raises:
            CheckpointError: The folder has checkpoints, but none can be read.
        """
        self._ranks.check()
        self.wait()
        whole = self._ranks.of_first(self._intact_steps)
        return whole[-1] if whole else None

    def load(self, step: int | None = None, **parts: Any) -> Loaded:
        """Restore the given objects from the checkpoint of ``step``, by default the newest intact one.

        With the same world size, the run resumes bit for bit. If the world size has changed, all ranks get the
        replicated state and rank 0's buffers, and share the accumulated gradients, which only an asynchronous rule
        drops. Existing ranks keep their random state, and new ranks derive theirs from rank 0's.

        When the next save completes, the checkpoints after ``step`` are renamed to ``*.abandoned``, and stay.

        Args:
            step: The step to load. All ranks use rank 0's value.
            parts: Objects with ``load_state_dict``, under the names they were saved with. Saved tensors and plain
                values are always returned.

        Raises:
            ValueError: The checkpoint or an entry does not exist, or an object rejects its saved state.
            CheckpointError: The checkpoint cannot be read or, without ``step``, none can.
        """
        self._ranks.check()
        self.wait()
        for name, part in parts.items():
            if not is_stateful(part):
                raise ValueError(f"{name} has no load_state_dict: leave it out, and take it from the values returned.")
        candidates = self._ranks.of_first(lambda: self._candidates(step))
        for number, candidate in enumerate(candidates):
            try:
                read = partial(self._read, candidate, parts)
                loaded, states, dropped = self._ranks.together(read, f"step {candidate} was not loaded")
                break
            except NewerFormatError:
                raise  # Do not fall back to an older checkpoint, since the run would then abandon the newer one.
            except CheckpointError as error:
                self._folder.unread.add(candidate)
                if number == len(candidates) - 1:
                    raise
                self._warn(f"{error} Loading step {candidates[number + 1]} instead.")

        def give() -> None:
            for name, part in parts.items():
                part.load_state_dict(states[name])

        self._ranks.together(give, f"step {candidate} was not loaded")
        if dropped:
            self._warn(
                f"{self._folder.of(candidate)} was saved by {loaded.num_ranks} ranks during an accumulation: its "
                "gradients are dropped, and a new accumulation begins."
            )
        self._folder.go_on_from(candidate)
        return loaded

    def start_over(self) -> None:
        """Begin a new run. Existing checkpoints are removed when the first new one is complete."""
        self.wait()
        self._folder.go_on_from(None)

    def _claim(self) -> None:
        """Raise now, rather than at the first save, if another process saves in the folder. The CLI calls this."""
        self._ranks.of_first(self._folder.claim)

    def wait(self) -> None:
        """Wait for the background write to finish.

        Raises:
            CheckpointError: The last save failed. Earlier checkpoints are intact.
        """
        if self._writing is not None:
            self._writing.exception()  # If Ctrl-C interrupts this wait, the write stays pending.
            done, self._writing = self._writing, None
            done.result()

    def close(self) -> None:
        """Call `wait`, then release the folder and the process group. Closing twice is allowed."""
        try:
            self.wait()
        finally:
            self._folder.release()
            self._ranks.close()

    def __enter__(self) -> Checkpoints:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.close()
        except CheckpointError as failure:
            if kind is None:
                raise
            warn(str(failure), CheckpointWarning)  # Raising would hide the earlier error.

    # On rank 0.

    def _intact_steps(self) -> list[int]:
        whole, torn = self._folder.split()
        if torn and not whole:
            flaws = "; ".join(f"step {step} is damaged: {flaw}" for step, flaw in torn.items())
            raise CheckpointError(
                f"{self._folder.path} holds checkpoints, and none can be read ({flaws}). Restore a backup, give "
                "another folder, or replace them with start_over(), which is --force on the command line."
            )
        for step, flaw in torn.items():
            if step > whole[-1]:
                self._warn(f"{self._folder.of(step)} is damaged: {flaw}. Step {whole[-1]} is used instead.")
        return whole

    def _candidates(self, step: int | None) -> list[int]:
        if step is None:
            whole = self._intact_steps()
            if not whole:
                raise ValueError(f"{self._folder.path} holds no intact checkpoint: start afresh instead.")
            return whole[::-1]
        whole, torn = self._folder.split()
        if step in torn:
            raise ValueError(f"{self._folder.of(step)} is damaged: {torn[step]}. The intact steps are {whole}.")
        if step not in whole:
            there = f"there are {', '.join(map(str, whole))}" if whole else "there is none"
            raise ValueError(f"{self._folder.path} holds no checkpoint of step {step}: {there}.")
        return [step]

    def _prepare(self, step: int) -> None:
        try:
            self._folder.prepare(step)
        except OSError as error:
            raise CheckpointError(f"step {step} was not saved in {self._folder.path} ({reason(error)}).") from error
        if later := self._folder.steps_to_abandon():
            self._warn(
                f"The run has gone back, so its later checkpoints ({', '.join(map(str, later))}) are kept as "
                f"{self._folder.path / 'step-*.abandoned'}. Remove them once you no longer need them."
            )

    # On all ranks.

    def _finish(self, step: int, upload: Future[Any], done: Future[None]) -> None:
        """Keep or discard a checkpoint once its write has ended on all ranks, and report the result to ``done``."""
        error = upload.exception()
        try:
            failure = self._ranks.of_first(lambda: self._publish(step, error))
        except Exception as broken:  # the other ranks are gone
            error, failure = broken, reason(broken).rstrip(".")
        if failure is None:
            done.set_result(None)
        else:
            sentence = f"step {step} was not saved in {self._folder.path} ({failure})"
            failed = CheckpointError(f"{sentence}. The checkpoints that were there are intact.")
            failed.__cause__ = error
            done.set_exception(failed)

    def _publish(self, step: int, error: BaseException | None) -> str | None:
        """Rename the new checkpoint into place and return None, or remove it and return what has failed."""
        if error is None:
            try:
                self._folder.publish(step, self._keep)
            except OSError as refused:
                error = refused
        if error is not None:
            self._folder.give_up(step)
        return None if error is None else reason(error)

    def _read(self, step: int, parts: dict[str, Any]) -> tuple[Loaded, dict[str, Any], bool]:
        path = self._folder.of(step)
        try:
            found = Found(self._storage.Stored(path), self._ranks)
            lacking = [name for name in parts if name not in found.names or found.kind(name) == "value"]
            if not lacking:
                states, dropped = found.states(parts)
                return Loaded(step, found.values(), found.num_ranks), states, dropped
        except NewerFormatError as error:
            raise _NewerCheckpointError(f"{path}: {error}") from None
        except Exception as error:  # Damaged data can raise any kind of exception.
            raise CheckpointError(f"{path} cannot be read ({reason(error)}).") from error
        there = ", ".join(sorted(found.names)) or "none"
        raise ValueError(f"{path} holds no entry {lacking[0]!r} with a state_dict: it has {there}.")

    def _warn(self, sentence: str) -> None:
        if self._ranks.rank == 0:
            warn(sentence, CheckpointWarning)

    def wait_until_idle(self) -> None:
        """Wait for the background write to end, without raising its error.

        This is also called before a fork, so that the child cannot inherit a lock that the writer thread holds.
        """
        if self._writing is not None:
            wait([self._writing])
